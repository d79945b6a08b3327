//! Tests that the generated reference pages match the code. `UPDATE=1` rewrites them.

use std::fs;
use std::path::{Path, PathBuf};
use yard_common::{environment, spec};

/// The top-level directories whose product code is searched for variables.
const PRODUCT_DIRECTORIES: [&str; 8] =
    ["agent", "cli", "client", "common", "coordinator", "core", "proto", "runtime"];

/// Variables that the code names, for example to reject them in a job file, but never sets or
/// reads.
const UNUSED_VARIABLES: [&str; 2] = ["YARD_MOUNT_ROOT", "YARD_SERVER"];

fn repository_root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

fn assert_page_is_current(name: &str, generated: &str) {
    let path = repository_root().join("docs/reference").join(name);
    if std::env::var_os("UPDATE").is_some() {
        fs::write(&path, generated).unwrap();
    }
    let is_current = fs::read_to_string(&path).unwrap() == generated;
    assert!(is_current, "{name} is out of date: UPDATE=1 cargo test -p yard-common reference");
}

/// Adds the Rust files below `directory`, except for tests, benchmarks and examples.
fn collect_product_sources(directory: &Path, source_paths: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        let stem = path.file_stem().unwrap().to_string_lossy().into_owned();
        if stem.ends_with("tests") || ["benches", "examples", "target"].contains(&stem.as_str()) {
            continue;
        }
        if path.is_dir() {
            collect_product_sources(&path, source_paths);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            source_paths.push(path);
        }
    }
}

/// Finds the `YARD_` variable names in a Rust source file: those at the start of a string literal,
/// and those after `export` in an embedded shell script. Skips the file's unit tests.
fn find_variable_names(source: &str) -> Vec<&str> {
    let code = source.split("#[cfg(test)]\nmod tests {").next().unwrap();
    let offsets = code.match_indices("YARD_").map(|(offset, _)| offset);
    offsets
        .filter(|&offset| code[..offset].ends_with('"') || code[..offset].ends_with("export "))
        .filter_map(|offset| {
            code[offset..].split(|c: char| !c.is_ascii_alphanumeric() && c != '_').next()
        })
        .collect()
}

fn is_documented(name: &str) -> bool {
    let groups = environment::JOB_VARIABLES.iter().chain(environment::CLI_AND_OPERATOR_VARIABLES);
    // A name that ends in `_` is a prefix, to which the code appends an id.
    let mut documented_names = groups.flat_map(environment::VariableGroup::names);
    documented_names.any(|documented_name| {
        documented_name == name || (name.ends_with('_') && documented_name.starts_with(name))
    })
}

#[test]
fn the_job_file_page_is_current() {
    let page = spec::reference_page();
    for field in ["image.ref", "mounts[].options.nconnect", "inputs.NAME.cache", "roles[].name"] {
        assert!(page.contains(&format!("\n| `{field}` |")), "{field} is missing:\n{page}");
    }
    assert_page_is_current("job-file.md", &page);
}

#[test]
fn the_environment_page_is_current() {
    assert_page_is_current("environment.md", &environment::reference_page());
}

#[test]
fn every_variable_in_the_code_is_documented() {
    let mut paths = Vec::new();
    for directory in PRODUCT_DIRECTORIES {
        collect_product_sources(&repository_root().join(directory), &mut paths);
    }
    // Skip the table of variables, which would match itself. Also skip `lints/launchers.rs`: its
    // strings are not variables, but prefixes that it searches for in users' scripts.
    paths.retain(|path| {
        !path.ends_with("common/src/environment.rs") && !path.ends_with("lints/launchers.rs")
    });
    let mut use_count = 0;
    let mut undocumented_uses = Vec::new();
    for path in paths {
        let source = fs::read_to_string(&path).unwrap();
        for name in find_variable_names(&source) {
            use_count += 1;
            if !is_documented(name) && !UNUSED_VARIABLES.contains(&name) {
                undocumented_uses.push(format!("{name} in {}", path.display()));
            }
        }
    }
    assert!(use_count >= 100, "only {use_count} uses of variables were found");
    assert!(
        undocumented_uses.is_empty(),
        "add to common/src/environment.rs: {undocumented_uses:#?}"
    );
}

#[test]
fn an_undocumented_variable_is_detected() {
    let variables =
        find_variable_names(r#"set("YARD_RANK"); set("YARD_NEW"); format!("YARD_OUTPUT_{id}")"#);
    let results: Vec<_> = variables.into_iter().map(|name| (name, is_documented(name))).collect();
    assert_eq!(results, [("YARD_RANK", true), ("YARD_NEW", false), ("YARD_OUTPUT_", true)]);
}
