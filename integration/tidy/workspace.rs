//! Rules for the workspace: where packages come from, and that every crate obeys the shared lints.

use crate::crates::manifests;
use crate::repo::{self, File, Finding};

/// Where every package of `Cargo.lock` comes from.
const PUBLIC_REGISTRY: &str = "registry+https://github.com/rust-lang/crates.io-index";

/// Crates that do not inherit the lints and the facts of the workspace.
fn stray_settings(manifest: &File) -> Vec<Finding> {
    let wanted = [
        "[lints]\nworkspace = true\n",
        "edition.workspace = true\n",
        "rust-version.workspace = true\n",
        "license.workspace = true\n",
    ];
    let missing = wanted.iter().filter(|part| !manifest.text.contains(**part));
    missing.map(|part| Finding::new(&manifest.path, 1, format!("{part:?} is missing"))).collect()
}

/// Packages that come from elsewhere than the public registry.
fn foreign_sources(lock: &File) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (at, line) in lock.text.lines().enumerate() {
        let Some(source) = line.strip_prefix("source = ") else { continue };
        if source.trim_matches('"') != PUBLIC_REGISTRY {
            findings.push(Finding::new(&lock.path, at + 1, format!("{source} is not crates.io")));
        }
    }
    findings
}

/// Settings of cargo that point to a registry of one's own.
fn private_registries(file: &File) -> Vec<Finding> {
    let numbered = file.text.lines().enumerate();
    let names_one = |line: &str| {
        ["[source", "[registr", "registry =", "registry=", "replace-with", "index ="]
            .iter()
            .any(|mark| line.trim_start().contains(mark) && !line.trim_start().starts_with('#'))
    };
    let found = numbered.filter(|(_, line)| names_one(line));
    found.map(|(at, line)| Finding::new(&file.path, at + 1, line.trim())).collect()
}

#[test]
fn every_crate_inherits_the_shared_settings() {
    let remedy = "Inherit these from the workspace:";
    let findings: Vec<Finding> = manifests().flat_map(|(_, file)| stray_settings(file)).collect();
    repo::assert_none(remedy, &findings);
    let workspace = &repo::get("Cargo.toml").text;
    for lint in ["unsafe_code = \"deny\"", "unwrap_used = \"deny\"", "missing_docs = \"warn\""] {
        assert!(workspace.contains(lint), "Cargo.toml has lost the lint {lint}");
    }
}

#[test]
fn packages_come_from_the_public_registry() {
    let settings = repo::files().iter().filter(|file| file.has_extension("toml"));
    let mut findings: Vec<Finding> = settings.flat_map(private_registries).collect();
    findings.extend(foreign_sources(repo::get("Cargo.lock")));
    repo::assert_none("Anyone must be able to build this from crates.io:", &findings);
}

#[cfg(test)]
mod the_rules_can_fail {
    use super::*;

    /// Number of findings of a check on a manifest.
    fn count(check: fn(&File) -> Vec<Finding>, path: &str, text: &str) -> usize {
        check(&File::new(path, text)).len()
    }

    #[test]
    fn on_settings_of_its_own() {
        let manifest = "edition = \"2021\"\nrust-version.workspace = true\n";
        assert_eq!(count(stray_settings, "x/Cargo.toml", manifest), 3);
    }

    #[test]
    fn on_private_registries() {
        let lock = format!("source = \"{PUBLIC_REGISTRY}\"\nsource = \"git+https://x\"\n");
        assert_eq!(count(foreign_sources, "Cargo.lock", &lock), 1);
        let config = "[source.crates-io]\nreplace-with = \"mine\"\n[registries.mine]\n";
        assert_eq!(count(private_registries, ".cargo/config.toml", config), 3);
        assert_eq!(count(private_registries, "Cargo.toml", "clap = \"4\"\n"), 0);
    }
}
