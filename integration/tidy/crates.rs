//! The crates of the workspace, their sources, and a rule for their module graphs.

use crate::lexer::layers;
use crate::repo::{self, File, Finding};
use std::collections::{BTreeMap, BTreeSet};

/// The manifests of the workspace's members, each with its directory.
pub(crate) fn manifests() -> impl Iterator<Item = (&'static str, &'static File)> {
    repo::files().iter().filter_map(|file| Some((file.path.strip_suffix("/Cargo.toml")?, file)))
}

/// The directory of the innermost crate that contains a path.
pub(crate) fn owner(path: &str) -> Option<&'static str> {
    static DIRECTORIES: std::sync::OnceLock<Vec<&str>> = std::sync::OnceLock::new();
    let directories = DIRECTORIES.get_or_init(|| manifests().map(|(name, _)| name).collect());
    let contains = |name: &&str| path.strip_prefix(*name).is_some_and(|rest| rest.starts_with('/'));
    directories.iter().copied().filter(contains).max_by_key(|name| name.len())
}

/// Whether a file is source of the product, rather than a test, a benchmark or an example.
pub(crate) fn is_product(file: &File) -> bool {
    let is_test = file.name().ends_with("tests.rs") || file.path.contains("/tests/");
    file.has_extension("rs") && file.path.contains("/src/") && !is_test
}

/// The part of a source file above its inline test module.
pub(crate) fn without_tests(file: &File) -> &str {
    let inline = |(at, marker): (usize, &str)| {
        let line = file.text[at + marker.len()..].lines().next()?;
        (line.contains("mod ") && line.ends_with('{')).then_some(at + 1)
    };
    let end = file.text.match_indices("\n#[cfg(test)]\n").find_map(inline);
    &file.text[..end.unwrap_or(file.text.len())]
}

/// The product sources of the crate in a directory.
fn sources(directory: &str) -> Vec<&'static File> {
    let prefix = format!("{directory}/src/");
    repo::files().iter().filter(|file| file.path.starts_with(&prefix) && is_product(file)).collect()
}

/// The first segment of each path in what follows `crate::`: `a::b`, or `{a::{b, c}, d}`.
fn first_segments(rest: &str) -> Vec<&str> {
    let word = |text| repo::words(text).next();
    if !rest.starts_with('{') {
        return word(rest).into_iter().collect();
    }
    let mut depth = 0;
    let mut found = Vec::new();
    for (at, symbol) in rest.char_indices() {
        depth += i32::from(symbol == '{') - i32::from(symbol == '}');
        let next = rest[at + symbol.len_utf8()..].trim_start();
        match (depth, symbol) {
            (0, _) => break,
            (1, '{' | ',') if !next.starts_with('}') => found.extend(word(next)),
            _ => {}
        }
    }
    found
}

/// Top-level modules of a crate that import themselves through others.
fn import_cycles(directory: &str, sources: &[&File]) -> Vec<Finding> {
    let mut imports: BTreeMap<&str, BTreeSet<String>> = BTreeMap::new();
    for file in sources.iter().filter(|file| file.name() != "lib.rs") {
        let inside = &file.path[directory.len() + "/src/".len()..];
        let module = inside.split(['/', '.']).next().unwrap_or(inside);
        let code = layers(without_tests(file)).code.join("\n");
        let used = code.split("crate::").skip(1).flat_map(first_segments);
        imports.entry(module).or_default().extend(used.filter(|u| *u != module).map(Into::into));
    }
    // A module that imports none of the others, or that none of them imports, is in no cycle.
    loop {
        let outside = |module: &&str| {
            !imports[module].iter().any(|used| imports.contains_key(used.as_str()))
                || !imports.values().any(|used| used.contains(*module))
        };
        let Some(module) = imports.keys().copied().find(outside) else { break };
        imports.remove(module);
    }
    let finding = |(module, used): (&&str, &BTreeSet<String>)| {
        let used: Vec<_> = used.iter().filter(|used| imports.contains_key(used.as_str())).collect();
        Finding::new(&format!("{directory}/src/{module}"), 1, format!("imports {used:?}"))
    };
    imports.iter().map(finding).collect()
}

#[test]
fn the_agents_modules_have_no_import_cycle() {
    let agent = manifests().filter(|(directory, _)| directory.starts_with("agent"));
    let findings: Vec<_> =
        agent.flat_map(|(directory, _)| import_cycles(directory, &sources(directory))).collect();
    repo::assert_none("Pass in the handle that a module needs, or move it down:", &findings);
}

#[cfg(test)]
mod the_rules_can_fail {
    use super::*;

    #[test]
    fn on_import_cycles() {
        let a = File::new("x/src/a/mod.rs", "use crate::{\n    b::{c, e},\n    d,\n};\n");
        let b = File::new("x/src/b.rs", "// crate::a\n#[cfg(test)]\nmod tests {\n crate::a }\n");
        let c = File::new("x/src/c.rs", "use crate::a::A;\n");
        assert!(import_cycles("x", &[&a, &b, &c]).is_empty());
        let d = File::new("x/src/d.rs", "fn f() { crate::c::g() }\n");
        assert_eq!(import_cycles("x", &[&a, &b, &c, &d]).len(), 3);
    }
}
