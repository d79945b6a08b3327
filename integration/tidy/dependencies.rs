//! Rules for dependencies: they point one way, each one is used, and all crates share one build.

use crate::crates::{self, manifests};
use crate::repo::{self, File, Finding};
use std::collections::BTreeSet;
use toml::Table;

/// Groups of crates, lowest first, and the groups that each may use. A crate belongs to the longest
/// directory here that contains it, and may use the other crates of its own group.
const LAYERS: [(&str, &[&str]); 19] = [
    ("common", &[]),
    ("core", &["common"]),
    ("core/scheduler", &["common", "core"]),
    ("core/autoscaler", &["common", "core", "core/scheduler"]),
    ("proto", &["common"]),
    // Only its tests use the scheduler: the agent links it.
    ("proto/convert", &["common", "core", "core/scheduler", "proto"]),
    ("runtime", &["common"]),
    ("runtime/allocator", &[]),
    ("client/present", &["common", "proto"]),
    ("client", &["common", "proto", "runtime", "client/present"]),
    ("cli/commands", &["common", "proto", "runtime", "client/present", "client", "portal"]),
    ("portal", &["common", "proto", "runtime", "client/present", "client"]),
    ("agent", &["common", "core", "proto", "proto/convert", "runtime"]),
    (
        "coordinator",
        &[
            "common",
            "core",
            "core/scheduler",
            "core/autoscaler",
            "proto",
            "proto/convert",
            "runtime",
            "client/present",
        ],
    ),
    (
        "provider",
        &["common", "core", "core/autoscaler", "proto", "proto/convert", "runtime", "client"],
    ),
    ("sim", &["common", "core", "core/scheduler", "core/autoscaler", "runtime/allocator"]),
    ("fake-nvml", &[]),
    ("cli", &["*"]),
    ("integration", &["*"]),
];
/// Third-party packages of the crates that do no I/O. A new one is a decision.
const PURE: [(&str, &[&str]); 5] = [
    ("core/table", &["minicbor"]),
    ("core/autoscaler", &["proptest"]),
    ("common", &["minicbor", "regex-lite", "saphyr-parser", "thiserror", "proptest"]),
    ("core", &["minicbor", "thiserror", "xxhash-rust", "proptest"]),
    ("core/scheduler", &["minicbor", "thiserror", "xxhash-rust", "proptest"]),
];
/// The crate that selects the features of all third-party packages.
const SELECTOR: &str = "integration/dependencies";
/// Packages that only generated code names, or the example that `integration` builds from the SDK.
const USED_ELSEWHERE: [&str; 3] = ["tonic-prost", "prost-types", "yard-sdk"];

/// Every dependency of a manifest, of any kind, with its settings.
fn dependencies(manifest: &File) -> Vec<(String, toml::Value)> {
    let root: Table = manifest.text.parse().expect("a manifest is TOML");
    let targets = root.get("target").and_then(|table| table.as_table());
    let targets = targets.into_iter().flat_map(Table::values).filter_map(|table| table.as_table());
    let shared = root.get("workspace").and_then(|table| table.as_table());
    let tables = targets.chain([&root]).chain(shared).flatten();
    let lists = tables.filter(|(name, _)| name.ends_with("dependencies"));
    lists.filter_map(|(_, list)| list.as_table().cloned()).flatten().collect()
}

/// The group of the crate in a directory.
fn layer(directory: &str) -> Option<(&'static str, &'static [&'static str])> {
    let contains = |name: &str| directory == name || directory.starts_with(&format!("{name}/"));
    LAYERS.into_iter().filter(|(name, _)| contains(name)).max_by_key(|(name, _)| name.len())
}

/// Dependencies that point the wrong way, or bring I/O where there may be none.
fn wrong_dependencies(directory: &str, manifest: &File) -> Vec<Finding> {
    let finding = |what| Finding::new(&manifest.path, 1, what);
    let Some((own, may_use)) = layer(directory) else {
        return vec![finding(format!("{directory} is not in the table LAYERS"))];
    };
    let shared = dependencies(repo::get("Cargo.toml"));
    let pure = PURE.iter().find(|(name, _)| *name == directory);
    let wrong = |(name, _): (String, _)| {
        let path = shared.iter().find(|(key, _)| *key == name).and_then(|(_, v)| v.get("path"));
        match path.and_then(|path| layer(path.as_str()?)) {
            Some((used, _)) => (used != own && may_use != ["*"] && !may_use.contains(&used))
                .then(|| format!("{directory} may use only {may_use:?}, not {name}")),
            None => pure
                .is_some_and(|(_, list)| !list.contains(&name.as_str()))
                .then(|| format!("{name} is not in the closed list of packages of {directory}")),
        }
    };
    dependencies(manifest).into_iter().filter_map(wrong).map(finding).collect()
}

/// Dependencies that no source of their crate names.
fn unused_dependencies(manifest: &File, sources: &[&File]) -> Vec<Finding> {
    let words: BTreeSet<&str> = sources.iter().flat_map(|file| repo::words(&file.text)).collect();
    let is_used = |name: &str| words.contains(name.replace('-', "_").as_str());
    let names = dependencies(manifest).into_iter().map(|(name, _)| name);
    let unused = names.filter(|name| !is_used(name) && !USED_ELSEWHERE.contains(&name.as_str()));
    unused.map(|name| Finding::new(&manifest.path, 1, format!("{name} is not used"))).collect()
}

/// Third-party packages that `cargo -p yard-dependencies` would build with other features than a
/// crate needs, and those that only the selector lists.
fn feature_drift(selector: &File, crates: &[&File]) -> Vec<Finding> {
    let third_party =
        |manifest| dependencies(manifest).into_iter().filter(|(name, _)| !name.starts_with("yard"));
    let selected: Vec<_> = third_party(selector).collect();
    let mut findings = Vec::new();
    let mut used = BTreeSet::new();
    for manifest in crates {
        for (name, settings) in third_party(manifest) {
            let features = settings.get("features");
            let covers = |(key, chosen): &(String, toml::Value)| {
                *key == name && (features.is_none() || features == chosen.get("features"))
            };
            if settings.get("workspace").is_none() || !selected.iter().any(covers) {
                let what = format!("{name} is not in {}, with the same features", selector.path);
                findings.push(Finding::new(&manifest.path, 1, what));
            }
            used.insert(name);
        }
    }
    let unused = selected.iter().filter(|(name, _)| !used.contains(name));
    findings.extend(unused.map(|(name, _)| Finding::new(&selector.path, 1, format!("{name}?"))));
    findings
}

#[test]
fn dependencies_point_one_way() {
    let findings: Vec<_> =
        manifests().flat_map(|(at, file)| wrong_dependencies(at, file)).collect();
    repo::assert_none("Move the code to the crate where it belongs (ARCHITECTURE.md):", &findings);
}

#[test]
fn every_dependency_is_used() {
    let mut findings = Vec::new();
    for (directory, manifest) in manifests().filter(|(directory, _)| *directory != SELECTOR) {
        let own = repo::rust_files().filter(|file| crates::owner(&file.path) == Some(directory));
        findings.extend(unused_dependencies(manifest, &own.collect::<Vec<_>>()));
    }
    let used: Vec<_> = manifests().flat_map(|(_, manifest)| dependencies(manifest)).collect();
    let shared = dependencies(repo::get("Cargo.toml")).into_iter();
    let unused = shared.filter(|(name, _)| !used.iter().any(|(key, _)| key == name));
    findings.extend(unused.map(|(name, _)| Finding::new("Cargo.toml", 1, name)));
    repo::assert_none("Remove these dependencies:", &findings);
}

#[test]
fn one_crate_selects_all_third_party_features() {
    let others: Vec<_> = manifests().filter(|(at, _)| *at != SELECTOR).map(|(_, m)| m).collect();
    let findings = feature_drift(repo::get(&format!("{SELECTOR}/Cargo.toml")), &others);
    repo::assert_none("List exactly the packages in use, or `cargo -p` rebuilds them:", &findings);
}

#[cfg(test)]
mod the_rules_can_fail {
    use super::*;

    fn manifest(text: &str) -> File {
        File::new("Cargo.toml", text)
    }

    #[test]
    fn on_dependencies_that_point_back() {
        let core = manifest("[dependencies]\nyard-core.workspace = true\n# yard-sim = 1\n");
        assert_eq!(wrong_dependencies("client/sdk", &core).len(), 1);
        assert_eq!(wrong_dependencies("agent/shim", &core).len(), 0);
        let agent = manifest("[dev-dependencies.yard-agent]\nworkspace = true\n");
        assert_eq!(wrong_dependencies("cli/commands", &agent).len(), 1);
        assert_eq!(wrong_dependencies("cli", &agent).len(), 0);
        assert_eq!(wrong_dependencies("new", &manifest("")).len(), 1, "an unknown crate");
    }

    #[test]
    fn on_runtimes_in_core() {
        let tokio =
            manifest("[target.'cfg(unix)'.dependencies]\ntokio = \"1\"\nminicbor = \"2\"\n");
        assert_eq!(wrong_dependencies("core", &tokio).len(), 1);
        assert_eq!(wrong_dependencies("agent", &tokio).len(), 0);
    }

    #[test]
    fn on_unused_dependencies() {
        let both = manifest("[dependencies]\narc-swap = \"1\"\narc = \"1\"\n");
        assert_eq!(unused_dependencies(&both, &[&File::new("a.rs", "arc_swap::A")]).len(), 1);
    }

    #[test]
    fn on_feature_drift() {
        let selector = manifest("[dependencies]\na.workspace = true\n");
        assert!(feature_drift(&selector, &[&selector]).is_empty());
        assert_eq!(feature_drift(&selector, &[]).len(), 1, "only the selector lists it");
        let more = manifest("[dependencies]\na = { workspace = true, features = [\"b\"] }\n");
        assert_eq!(feature_drift(&selector, &[&more]).len(), 1);
    }
}
