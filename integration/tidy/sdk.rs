//! Rule for the Rust SDK: its public modules are exactly those of a checked-in list. So a module
//! does not appear in the reference, or disappear from it, by accident.

use crate::lexer::split_source;
use crate::repo::{self, File, Finding};

/// The list of public modules, one path per line.
const MODULE_LIST: &str = "client/sdk/public_modules.txt";
/// The SDK's crate and the crates that it re-exports or exposes in signatures, with their sources.
const SDK_CRATES: [(&str, &str); 7] = [
    ("yard_client", "client/src"),
    ("yard_common", "common/src"),
    ("yard_present", "client/present/src"),
    ("yard_proto", "proto/src"),
    ("yard_runtime", "runtime/src"),
    ("yard_sdk", "client/sdk/src"),
    ("yard_steps", "runtime/steps/src"),
];

/// The names of the top-level modules of a file that are `pub`, and not `#[doc(hidden)]`.
fn declared_public_modules(file: &File) -> Vec<String> {
    let mut names = Vec::new();
    let mut is_hidden = false;
    for line in split_source(&file.text).code {
        is_hidden |= line.starts_with("#[doc(hidden)]");
        if let Some(declaration) = line.strip_prefix("pub mod ").filter(|_| !is_hidden) {
            names.extend(repo::words(declaration).next().map(str::to_string));
        }
        // An attribute applies only to the next item.
        if line.contains([';', '{']) {
            is_hidden = false;
        }
    }
    names
}

/// The paths of all public modules below the module `parent`, whose sources are in `directory`.
fn public_modules(parent: &str, directory: &str, files: &[File]) -> Vec<String> {
    let source_paths = ["/lib.rs", "/mod.rs", ".rs"].map(|suffix| format!("{directory}{suffix}"));
    let source = files.iter().find(|file| source_paths.contains(&file.path));
    let mut modules = Vec::new();
    for name in source.map(declared_public_modules).unwrap_or_default() {
        let module = format!("{parent}::{name}");
        modules.extend(public_modules(&module, &format!("{directory}/{name}"), files));
        modules.push(module);
    }
    modules
}

/// Finds the public modules that the list lacks, and the listed modules that are not public.
fn list_mismatches(list: &File, modules: &[String]) -> Vec<Finding> {
    let mut findings = Vec::new();
    for module in modules {
        if !list.text.lines().any(|line| line == module.as_str()) {
            let message = format!("{module} is new: mark it #[doc(hidden)], or list it");
            findings.push(Finding::new(&list.path, 1, message));
        }
    }
    for (line_index, line) in list.text.lines().enumerate() {
        if !line.starts_with('#') && !modules.iter().any(|module| module.as_str() == line) {
            let message = format!("{line} is released, and must stay a public module");
            findings.push(Finding::new(&list.path, line_index + 1, message));
        }
    }
    findings
}

#[test]
fn the_public_modules_of_the_sdk_are_listed() {
    let modules: Vec<String> = SDK_CRATES
        .into_iter()
        .flat_map(|(crate_name, directory)| public_modules(crate_name, directory, repo::files()))
        .collect();
    let findings = list_mismatches(repo::required_file(MODULE_LIST), &modules);
    repo::assert_no_findings("Decide what belongs to the Rust SDK (CONTRIBUTING.md):", &findings);
}

/// Tests that the rule reports bad input.
#[cfg(test)]
mod the_rules_can_fail {
    use super::*;

    #[test]
    fn new_and_removed_modules_are_reported() {
        let root = "#[doc(hidden)]\n/// Internal.\npub mod hidden;\npub mod a;\nmod private;\n";
        let files = [
            File::new("x/src/lib.rs", root),
            File::new("x/src/a/mod.rs", "pub mod b;\npub(crate) mod c;\n// pub mod d;\n"),
            File::new("x/src/hidden.rs", "pub mod e;\n"),
            File::new("x/src/private.rs", "pub mod f;\n"),
        ];
        let modules = public_modules("x", "x/src", &files);
        assert!(
            list_mismatches(&File::new("list", "# All.\nx::a\nx::a::b\n"), &modules).is_empty()
        );
        assert_eq!(
            list_mismatches(&File::new("list", "x::a\nx::hidden\n"), &modules),
            [
                Finding::new("list", 1, "x::a::b is new: mark it #[doc(hidden)], or list it"),
                Finding::new("list", 2, "x::hidden is released, and must stay a public module"),
            ]
        );
    }
}
