//! Rule for modules: the top-level modules of a crate form no import cycle, except for a list that
//! may only shrink.
//!
//! An import is a path that names the module. A name that the crate's root re-exports is not
//! traced to its module.

use crate::crates::{is_product, manifests, without_tests};
use crate::lexer::split_source;
use crate::repo::{self, File, Finding};
use std::collections::{BTreeMap, BTreeSet};

/// The existing cycles: a crate's directory, and modules that all import each other, directly or
/// indirectly. Remove a module once it has left its cycle. Never add one.
const KNOWN_CYCLES: &[(&str, &str)] = &[
    ("cli", "backup daemon install"),
    ("cli/slurm", "commands job options status step submit"),
    ("client/present", "csv json output view"),
    ("client/sdk", "cluster credential"),
    ("common", "gpu limits"),
    (
        "coordinator",
        "backup batch_copies bucket bucket_index checkpoint_copies member overload replication \
         secrets sessions survivors",
    ),
    ("coordinator/consensus", "consistency raft"),
    ("coordinator/files", "attempts backup bucket bundles log_replicas"),
    ("coordinator/history", "audit damage database goodput jobs records usage"),
    (
        "core",
        "agent checkpoints command detail fit incidents job lease locality portal provision \
         resume search sharing state watchdog",
    ),
    ("core/health", "reading recovery"),
    (
        "core/scheduler",
        "backfill growth locality placement_request preemption promise quota repair round select \
         turn",
    ),
    ("core/scheduler", "node_index zones"),
    ("core/watchdog", "culprit fold rank restart_timeout"),
    ("proto/convert", "checkpoint detail task"),
    ("provider", "check driver"),
    ("runtime", "files reserved_space"),
    ("runtime", "identity tls"),
    (
        "sim",
        "client coverage faults ground_truth health input_cache invariants inventory_changes \
         leader machine machine_faults managed_checkpoints member net overload preemption raft \
         relay scenario shim simulated_agent watchdog workload world",
    ),
];

/// The names of top-level modules.
type Modules = BTreeSet<String>;

/// The product sources of the crate in a directory.
fn product_sources(directory: &str) -> Vec<&'static File> {
    let prefix = format!("{directory}/src/");
    repo::files().iter().filter(|file| file.path.starts_with(&prefix) && is_product(file)).collect()
}

/// The first segment of each path in `use_tree`, the text after `crate::`. For example, it returns
/// `a` for `a::b`, and `a` and `d` for `{a::{b, c}, d}`.
fn first_segments(use_tree: &str) -> Vec<&str> {
    let first_word = |text| repo::words(text).next();
    if !use_tree.starts_with('{') {
        return first_word(use_tree).into_iter().collect();
    }
    let mut depth = 0;
    let mut segments = Vec::new();
    for (offset, character) in use_tree.char_indices() {
        depth += i32::from(character == '{') - i32::from(character == '}');
        let remainder = use_tree[offset + character.len_utf8()..].trim_start();
        match (depth, character) {
            (0, _) => break,
            (1, '{' | ',') if !remainder.starts_with('}') => segments.extend(first_word(remainder)),
            _ => {}
        }
    }
    segments
}

/// The names that each top-level module of a crate imports from the crate's root.
fn imports_by_module(directory: &str, sources: &[&File]) -> BTreeMap<String, Modules> {
    let mut imports: BTreeMap<String, Modules> = BTreeMap::new();
    for file in sources {
        let relative_path = &file.path[directory.len() + "/src/".len()..];
        let module_path = relative_path.trim_end_matches(".rs").trim_end_matches("/mod");
        let module = module_path.split('/').next().unwrap_or(module_path);
        // The root's own items import freely, and each file in `bin` is a crate of its own.
        if ["lib", "main", "bin"].contains(&module) {
            continue;
        }
        let root_through_super = "super::".repeat(module_path.split('/').count());
        let code = split_source(without_tests(file)).code.join("\n");
        let code = code.replace(&root_through_super, "crate::");
        let imported = code.split("crate::").skip(1).flat_map(first_segments);
        let other_modules = imported.filter(|name| *name != module).map(Into::into);
        imports.entry(module.into()).or_default().extend(other_modules);
    }
    imports
}

/// The cycles of a crate: the strongly connected components of its import graph.
fn import_cycles(directory: &str, sources: &[&File]) -> BTreeSet<Modules> {
    let imports = imports_by_module(directory, sources);
    let reachable_from = |module: &String| {
        let mut reached = Modules::new();
        let mut pending = vec![module];
        while let Some(importer) = pending.pop() {
            let imported = imports.get(importer).into_iter().flatten();
            pending.extend(imported.filter(|name| reached.insert(name.to_string())));
        }
        reached
    };
    let reachable: BTreeMap<&String, Modules> =
        imports.keys().map(|module| (module, reachable_from(module))).collect();
    let cycle_of = |(module, reached): (&&String, &Modules)| -> Modules {
        let leads_back =
            |other: &&String| reachable.get(other).is_some_and(|names| names.contains(*module));
        reached.iter().filter(leads_back).cloned().collect()
    };
    reachable.iter().map(cycle_of).filter(|cycle| !cycle.is_empty()).collect()
}

/// Finds the cycles that `known_cycles` does not allow, and its entries that are outdated.
fn cycle_mismatches(cycles: &[(&str, Modules)], known_cycles: &[(&str, &str)]) -> Vec<Finding> {
    let known_cycles: Vec<(&str, Modules)> = known_cycles
        .iter()
        .map(|(directory, names)| (*directory, repo::words(names).map(Into::into).collect()))
        .collect();
    let to_finding = |(directory, cycle): &(&str, Modules), problem: &str| {
        Finding::new(&format!("{directory}/src"), 1, format!("{problem}: {cycle:?}"))
    };
    let unlisted = cycles.iter().filter(|cycle| !known_cycles.contains(cycle));
    let outdated = known_cycles.iter().filter(|cycle| !cycles.contains(cycle));
    let unlisted = unlisted.map(|cycle| to_finding(cycle, "these modules import each other"));
    unlisted.chain(outdated.map(|cycle| to_finding(cycle, "KNOWN_CYCLES is outdated"))).collect()
}

#[test]
fn modules_have_no_new_import_cycle() {
    let cycles_of_crate = |(directory, _): (&'static str, _)| {
        let cycles = import_cycles(directory, &product_sources(directory));
        cycles.into_iter().map(move |cycle| (directory, cycle))
    };
    let cycles: Vec<_> = manifests().flat_map(cycles_of_crate).collect();
    repo::assert_no_findings(
        "Pass in the handle that a module needs, or move it down. If a cycle has shrunk, update \
         KNOWN_CYCLES:",
        &cycle_mismatches(&cycles, KNOWN_CYCLES),
    );
}

/// Tries the rule on bad input, to show that it reports a violation.
#[cfg(test)]
mod the_rules_can_fail {
    use super::*;

    fn modules(names: &str) -> Modules {
        names.split(' ').map(Into::into).collect()
    }

    #[test]
    fn import_cycles_are_reported() {
        let module_a = File::new("x/src/a/mod.rs", "use crate::{\n    b::{c, e},\n    d,\n};\n");
        let module_b =
            File::new("x/src/b.rs", "// crate::a\n#[cfg(test)]\nmod tests {\n crate::a }\n");
        let module_c = File::new("x/src/c.rs", "use crate::a::A;\n");
        assert!(import_cycles("x", &[&module_a, &module_b, &module_c]).is_empty());
        for (path, text, is_cycle) in [
            ("x/src/d.rs", "fn f() { crate::c::g() }\n", true),
            ("x/src/d.rs", "use super::c;\n", true),
            ("x/src/d/e.rs", "use super::super::c;\n", true),
            ("x/src/d/e.rs", "use super::c;\n", false),
        ] {
            let sources = [&module_a, &module_b, &module_c, &File::new(path, text)];
            let expected: BTreeSet<_> = is_cycle.then(|| modules("a c d")).into_iter().collect();
            assert_eq!(import_cycles("x", &sources), expected, "{path}: {text}");
        }
    }

    #[test]
    fn the_list_must_match_the_cycles_exactly() {
        let cycles = [("x", modules("a b c"))];
        assert!(cycle_mismatches(&cycles, &[("x", "a b c")]).is_empty());
        assert_eq!(cycle_mismatches(&cycles, &[]).len(), 1, "a new cycle");
        assert_eq!(cycle_mismatches(&cycles, &[("x", "a b")]).len(), 2, "a grown cycle");
        assert_eq!(cycle_mismatches(&cycles, &[("x", "a b c d")]).len(), 2, "a shrunken cycle");
        assert_eq!(cycle_mismatches(&[], &[("x", "a b")]).len(), 1, "a removed cycle");
    }
}
