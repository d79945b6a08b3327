//! Rules for the workspace: packages come from crates.io, and every crate inherits the shared
//! settings and lints.

use crate::crates::manifests;
use crate::repo::{self, File, Finding};

/// The only allowed source of packages in `Cargo.lock`.
const PUBLIC_REGISTRY: &str = "registry+https://github.com/rust-lang/crates.io-index";

/// Finds the settings that a crate does not inherit from the workspace: lints, edition, Rust
/// version and license.
fn find_missing_inherited_settings(manifest: &File) -> Vec<Finding> {
    let required_settings = [
        "[lints]\nworkspace = true\n",
        "edition.workspace = true\n",
        "rust-version.workspace = true\n",
        "license.workspace = true\n",
    ];
    let missing = required_settings.iter().filter(|setting| !manifest.text.contains(**setting));
    missing
        .map(|setting| Finding::new(&manifest.path, 1, format!("{setting:?} is missing")))
        .collect()
}

/// Finds packages in `Cargo.lock` that do not come from crates.io.
fn find_non_public_sources(lock_file: &File) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (line_index, line) in lock_file.text.lines().enumerate() {
        let Some(source) = line.strip_prefix("source = ") else { continue };
        if source.trim_matches('"') != PUBLIC_REGISTRY {
            findings.push(Finding::new(
                &lock_file.path,
                line_index + 1,
                format!("{source} is not crates.io"),
            ));
        }
    }
    findings
}

/// Finds Cargo settings that point to a private registry.
fn find_private_registries(file: &File) -> Vec<Finding> {
    let indexed_lines = file.text.lines().enumerate();
    let mentions_registry = |line: &str| {
        ["[source", "[registr", "registry =", "registry=", "replace-with", "index ="]
            .iter()
            .any(|marker| line.trim_start().contains(marker) && !line.trim_start().starts_with('#'))
    };
    let matching_lines = indexed_lines.filter(|(_, line)| mentions_registry(line));
    matching_lines
        .map(|(line_index, line)| Finding::new(&file.path, line_index + 1, line.trim()))
        .collect()
}

#[test]
fn every_crate_inherits_the_shared_settings() {
    let remedy = "Inherit these from the workspace:";
    let findings: Vec<Finding> =
        manifests().flat_map(|(_, file)| find_missing_inherited_settings(file)).collect();
    repo::assert_no_findings(remedy, &findings);
    let workspace_manifest = &repo::required_file("Cargo.toml").text;
    for lint in ["unsafe_code = \"deny\"", "unwrap_used = \"deny\"", "missing_docs = \"warn\""] {
        assert!(workspace_manifest.contains(lint), "Cargo.toml has lost the lint {lint}");
    }
}

/// A crate that is missing from `default-members` would silently drop out of `cargo test`.
#[test]
fn every_product_crate_is_a_default_member() {
    let root: toml::Table = repo::required_file("Cargo.toml").text.parse().expect("it is TOML");
    let defaults = root["workspace"]["default-members"].as_array().expect("it is a list");
    let is_product =
        |directory: &str| !directory.starts_with("integration") && !directory.contains("/tests/");
    let findings: Vec<Finding> = manifests()
        .filter(|(directory, _)| is_product(directory) && !defaults.contains(&(*directory).into()))
        .map(|(directory, _)| Finding::new("Cargo.toml", 1, directory))
        .collect();
    repo::assert_no_findings("Add these to default-members:", &findings);
}

#[test]
fn packages_come_from_the_public_registry() {
    let toml_files = repo::files().iter().filter(|file| file.has_extension("toml"));
    let mut findings: Vec<Finding> = toml_files.flat_map(find_private_registries).collect();
    findings.extend(find_non_public_sources(repo::required_file("Cargo.lock")));
    repo::assert_no_findings("Anyone must be able to build this from crates.io:", &findings);
}

/// Tests that each rule reports bad input.
#[cfg(test)]
mod the_rules_can_fail {
    use super::*;

    /// The number of findings of a check on one file.
    fn finding_count(check: fn(&File) -> Vec<Finding>, path: &str, text: &str) -> usize {
        check(&File::new(path, text)).len()
    }

    #[test]
    fn settings_that_are_not_inherited_are_reported() {
        let manifest = "edition = \"2021\"\nrust-version.workspace = true\n";
        assert_eq!(finding_count(find_missing_inherited_settings, "x/Cargo.toml", manifest), 3);
    }

    #[test]
    fn private_registries_are_reported() {
        let lock_file = format!("source = \"{PUBLIC_REGISTRY}\"\nsource = \"git+https://x\"\n");
        assert_eq!(finding_count(find_non_public_sources, "Cargo.lock", &lock_file), 1);
        let config = "[source.crates-io]\nreplace-with = \"mine\"\n[registries.mine]\n";
        assert_eq!(finding_count(find_private_registries, ".cargo/config.toml", config), 3);
        assert_eq!(finding_count(find_private_registries, "Cargo.toml", "clap = \"4\"\n"), 0);
    }
}
