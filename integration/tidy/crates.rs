//! Lists the crates of the workspace and their sources, and checks the modules of the agent's
//! crates for import cycles.

use crate::lexer::split_source;
use crate::repo::{self, File, Finding};
use std::collections::{BTreeMap, BTreeSet};

/// The directory and the `Cargo.toml` of each crate in the workspace.
pub(crate) fn manifests() -> impl Iterator<Item = (&'static str, &'static File)> {
    repo::files().iter().filter_map(|file| Some((file.path.strip_suffix("/Cargo.toml")?, file)))
}

/// The directory of the innermost crate that contains a path.
pub(crate) fn crate_directory_of(path: &str) -> Option<&'static str> {
    static DIRECTORIES: std::sync::OnceLock<Vec<&str>> = std::sync::OnceLock::new();
    let directories =
        DIRECTORIES.get_or_init(|| manifests().map(|(directory, _)| directory).collect());
    let contains_path =
        |directory: &&str| path.strip_prefix(*directory).is_some_and(|rest| rest.starts_with('/'));
    directories.iter().copied().filter(contains_path).max_by_key(|directory| directory.len())
}

/// Whether a file is a source file of the product, rather than a test, a benchmark or an example.
pub(crate) fn is_product(file: &File) -> bool {
    let is_test = file.name().ends_with("tests.rs") || file.path.contains("/tests/");
    file.has_extension("rs") && file.path.contains("/src/") && !is_test
}

/// The part of a source file above its inline test module.
pub(crate) fn without_tests(file: &File) -> &str {
    let test_module_start = |(offset, marker): (usize, &str)| {
        let line = file.text[offset + marker.len()..].lines().next()?;
        (line.contains("mod ") && line.ends_with('{')).then_some(offset + 1)
    };
    let test_module_offset =
        file.text.match_indices("\n#[cfg(test)]\n").find_map(test_module_start);
    &file.text[..test_module_offset.unwrap_or(file.text.len())]
}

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

/// Finds the top-level modules of a crate that import themselves through other modules.
fn import_cycles(directory: &str, sources: &[&File]) -> Vec<Finding> {
    let mut imports: BTreeMap<&str, BTreeSet<String>> = BTreeMap::new();
    for file in sources.iter().filter(|file| file.name() != "lib.rs") {
        let relative_path = &file.path[directory.len() + "/src/".len()..];
        let module = relative_path.split(['/', '.']).next().unwrap_or(relative_path);
        let code = split_source(without_tests(file)).code.join("\n");
        let imported = code.split("crate::").skip(1).flat_map(first_segments);
        let other_modules = imported.filter(|name| *name != module).map(Into::into);
        imports.entry(module).or_default().extend(other_modules);
    }
    // A module is in no cycle if it imports none of the remaining modules, or if none of them
    // imports it. Remove such modules repeatedly, so that only the cycles remain.
    loop {
        let is_outside_cycles = |module: &&str| {
            !imports[module].iter().any(|name| imports.contains_key(name.as_str()))
                || !imports.values().any(|imported| imported.contains(*module))
        };
        let Some(module) = imports.keys().copied().find(is_outside_cycles) else { break };
        imports.remove(module);
    }
    let to_finding = |(module, imported): (&&str, &BTreeSet<String>)| {
        let imports_in_cycle: Vec<_> =
            imported.iter().filter(|name| imports.contains_key(name.as_str())).collect();
        let line_number = 1;
        Finding::new(
            &format!("{directory}/src/{module}"),
            line_number,
            format!("imports {imports_in_cycle:?}"),
        )
    };
    imports.iter().map(to_finding).collect()
}

#[test]
fn agent_modules_have_no_import_cycle() {
    let agent_crates = manifests().filter(|(directory, _)| directory.starts_with("agent"));
    let findings: Vec<_> = agent_crates
        .flat_map(|(directory, _)| import_cycles(directory, &product_sources(directory)))
        .collect();
    repo::assert_no_findings("Pass in the handle that a module needs, or move it down:", &findings);
}

/// Tries the rule on bad input, to show that it reports a violation.
#[cfg(test)]
mod the_rules_can_fail {
    use super::*;

    #[test]
    fn import_cycles_are_reported() {
        let module_a = File::new("x/src/a/mod.rs", "use crate::{\n    b::{c, e},\n    d,\n};\n");
        let module_b =
            File::new("x/src/b.rs", "// crate::a\n#[cfg(test)]\nmod tests {\n crate::a }\n");
        let module_c = File::new("x/src/c.rs", "use crate::a::A;\n");
        assert!(import_cycles("x", &[&module_a, &module_b, &module_c]).is_empty());
        let module_d = File::new("x/src/d.rs", "fn f() { crate::c::g() }\n");
        assert_eq!(import_cycles("x", &[&module_a, &module_b, &module_c, &module_d]).len(), 3);
    }
}
