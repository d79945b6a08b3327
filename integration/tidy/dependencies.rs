//! Rules for dependencies: they point one way, each one is used, and all crates select the same
//! features of third-party packages.

use crate::crates::{self, manifests};
use crate::repo::{self, File, Finding};
use std::collections::BTreeSet;
use toml::Table;

/// The layers of the architecture, each with the layers that it may use; `*` allows all. A layer is
/// a directory. A crate belongs to the deepest listed directory that contains it, and may also use
/// the other crates of that layer.
const LAYERS: [(&str, &[&str]); 21] = [
    ("common", &[]),
    ("core", &["common"]),
    ("core/scheduler", &["common", "core"]),
    ("core/autoscaler", &["common", "core", "core/scheduler"]),
    ("proto", &["common"]),
    // `core/scheduler` is listed only for the tests of `proto/convert`. The agent links
    // `proto/convert`, and must not depend on the scheduler.
    ("proto/convert", &["common", "core", "core/scheduler", "proto"]),
    ("runtime", &["common"]),
    ("runtime/allocator", &[]),
    ("client/present", &["common", "proto"]),
    ("client", &["common", "proto", "runtime", "client/present"]),
    ("cli/deploy", &["common", "runtime", "client/present"]),
    ("cli/slurm", &["common", "proto", "runtime", "client/present", "client"]),
    (
        "cli/commands",
        &[
            "common",
            "proto",
            "runtime",
            "client/present",
            "client",
            "portal",
            "cli/deploy",
            "cli/slurm",
        ],
    ),
    ("portal", &["common", "proto", "runtime", "client/present", "client"]),
    ("agent", &["common", "core", "proto", "proto/convert", "runtime"]),
    (
        "coordinator",
        &[
            "common",
            "core",
            "core/scheduler",
            "core/autoscaler",
            "core/watchdog",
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
    (
        "sim",
        &[
            "common",
            "core",
            "core/scheduler",
            "core/autoscaler",
            "core/health",
            "runtime/allocator",
        ],
    ),
    (TEST_ATTRIBUTES_LAYER, &[]),
    ("cli", &["*"]),
    ("integration", &["*"]),
];
/// The layer that the tests of every crate may use.
const TEST_ATTRIBUTES_LAYER: &str = "integration/attributes";
/// The only third-party packages that the crates without I/O may use. Adding one is a design
/// decision.
const PURE_CRATE_PACKAGES: [(&str, &[&str]); 6] = [
    ("common/text", &["csv-core", "encoding_rs", "serde_core", "serde_json"]),
    ("core/table", &["minicbor"]),
    ("core/autoscaler", &["proptest"]),
    (
        "common",
        &[
            "data-encoding",
            "minicbor",
            "regex-lite",
            "saphyr-parser",
            "serde_json",
            "strsim",
            "thiserror",
            "proptest",
        ],
    ),
    ("core", &["minicbor", "thiserror", "xxhash-rust", "proptest"]),
    ("core/scheduler", &["minicbor", "thiserror", "xxhash-rust", "proptest"]),
];
/// The crate that selects the features of all third-party packages.
const FEATURE_SELECTOR_CRATE: &str = "integration/dependencies";
/// Packages that a crate needs although its own sources do not name them. They are used only by
/// generated code, or by the SDK example that `integration` builds.
const INDIRECTLY_USED_PACKAGES: [&str; 3] = ["tonic-prost", "prost-types", "yard-sdk"];

/// Every dependency of a manifest, of any kind, with its settings.
fn dependencies(manifest: &File) -> Vec<(String, toml::Value)> {
    let root: Table = manifest.text.parse().expect("a manifest is TOML");
    let targets = root.get("target").and_then(|table| table.as_table());
    let targets = targets.into_iter().flat_map(Table::values).filter_map(|table| table.as_table());
    let workspace = root.get("workspace").and_then(|table| table.as_table());
    let tables = targets.chain([&root]).chain(workspace).flatten();
    let dependency_tables = tables.filter(|(name, _)| name.ends_with("dependencies"));
    dependency_tables.filter_map(|(_, value)| value.as_table().cloned()).flatten().collect()
}

/// The entry of [`LAYERS`] for the crate in a directory.
fn layer_of(directory: &str) -> Option<(&'static str, &'static [&'static str])> {
    let contains_crate =
        |layer_dir: &str| directory == layer_dir || directory.starts_with(&format!("{layer_dir}/"));
    LAYERS
        .into_iter()
        .filter(|(layer_dir, _)| contains_crate(layer_dir))
        .max_by_key(|(layer_dir, _)| layer_dir.len())
}

/// Finds dependencies on a layer that the crate may not use, and unlisted third-party packages in a
/// crate without I/O.
fn forbidden_dependencies(directory: &str, manifest: &File) -> Vec<Finding> {
    let to_finding = |message| Finding::new(&manifest.path, 1, message);
    let Some((own_layer, allowed_layers)) = layer_of(directory) else {
        return vec![to_finding(format!("{directory} is not in the table LAYERS"))];
    };
    let workspace_dependencies = dependencies(repo::required_file("Cargo.toml"));
    let pure_crate = PURE_CRATE_PACKAGES.iter().find(|(crate_dir, _)| *crate_dir == directory);
    let problem_with = |(name, _): (String, _)| {
        let entry = workspace_dependencies.iter().find(|(key, _)| *key == name);
        let path = entry.and_then(|(_, settings)| settings.get("path"));
        match path.and_then(|path| layer_of(path.as_str()?)) {
            Some((used_layer, _)) => {
                let is_allowed = used_layer == own_layer
                    || used_layer == TEST_ATTRIBUTES_LAYER
                    || allowed_layers == ["*"]
                    || allowed_layers.contains(&used_layer);
                (!is_allowed)
                    .then(|| format!("{directory} may use only {allowed_layers:?}, not {name}"))
            }
            None => pure_crate
                .is_some_and(|(_, packages)| !packages.contains(&name.as_str()))
                .then(|| format!("{name} is not in the closed list of packages of {directory}")),
        }
    };
    dependencies(manifest).into_iter().filter_map(problem_with).map(to_finding).collect()
}

/// Finds the dependencies that no source file of their crate names.
fn unused_dependencies(manifest: &File, sources: &[&File]) -> Vec<Finding> {
    let words: BTreeSet<&str> = sources.iter().flat_map(|file| repo::words(&file.text)).collect();
    let is_used = |name: &str| words.contains(name.replace('-', "_").as_str());
    let names = dependencies(manifest).into_iter().map(|(name, _)| name);
    let unused =
        names.filter(|name| !is_used(name) && !INDIRECTLY_USED_PACKAGES.contains(&name.as_str()));
    unused.map(|name| Finding::new(&manifest.path, 1, format!("{name} is not used"))).collect()
}

/// Finds third-party dependencies of a crate that are not inherited from the workspace, are missing
/// in the `selector` manifest ([`FEATURE_SELECTOR_CRATE`]), or have other features there. Also
/// finds packages that only `selector` lists.
fn feature_mismatches(selector: &File, crate_manifests: &[&File]) -> Vec<Finding> {
    let third_party_dependencies =
        |manifest| dependencies(manifest).into_iter().filter(|(name, _)| !name.starts_with("yard"));
    let selector_dependencies: Vec<_> = third_party_dependencies(selector).collect();
    let mut findings = Vec::new();
    let mut used_names = BTreeSet::new();
    for manifest in crate_manifests {
        for (name, settings) in third_party_dependencies(manifest) {
            let features = settings.get("features");
            let is_same_selection = |(key, selected_settings): &(String, toml::Value)| {
                *key == name
                    && (features.is_none() || features == selected_settings.get("features"))
            };
            if settings.get("workspace").is_none()
                || !selector_dependencies.iter().any(is_same_selection)
            {
                let message = format!("{name} is not in {}, with the same features", selector.path);
                findings.push(Finding::new(&manifest.path, 1, message));
            }
            used_names.insert(name);
        }
    }
    let unused = selector_dependencies.iter().filter(|(name, _)| !used_names.contains(name));
    findings.extend(
        unused.map(|(name, _)| Finding::new(&selector.path, 1, format!("no crate uses {name}"))),
    );
    findings
}

#[test]
fn dependencies_point_one_way() {
    let findings: Vec<_> = manifests()
        .flat_map(|(directory, manifest)| forbidden_dependencies(directory, manifest))
        .collect();
    repo::assert_no_findings(
        "Move the code to the crate where it belongs (ARCHITECTURE.md):",
        &findings,
    );
}

#[test]
fn every_dependency_is_used() {
    let mut findings = Vec::new();
    for (directory, manifest) in
        manifests().filter(|(directory, _)| *directory != FEATURE_SELECTOR_CRATE)
    {
        let crate_sources = repo::rust_files()
            .filter(|file| crates::crate_directory_of(&file.path) == Some(directory));
        findings.extend(unused_dependencies(manifest, &crate_sources.collect::<Vec<_>>()));
    }
    let crate_dependencies: Vec<_> =
        manifests().flat_map(|(_, manifest)| dependencies(manifest)).collect();
    let workspace_dependencies = dependencies(repo::required_file("Cargo.toml")).into_iter();
    let unused = workspace_dependencies
        .filter(|(name, _)| !crate_dependencies.iter().any(|(key, _)| key == name));
    findings.extend(unused.map(|(name, _)| Finding::new("Cargo.toml", 1, name)));
    repo::assert_no_findings("Remove these dependencies:", &findings);
}

#[test]
fn one_crate_selects_all_third_party_features() {
    let crate_manifests: Vec<_> = manifests()
        .filter(|(directory, _)| *directory != FEATURE_SELECTOR_CRATE)
        .map(|(_, manifest)| manifest)
        .collect();
    let findings = feature_mismatches(
        repo::required_file(&format!("{FEATURE_SELECTOR_CRATE}/Cargo.toml")),
        &crate_manifests,
    );
    repo::assert_no_findings(
        "List exactly the packages in use, or `cargo -p` rebuilds them:",
        &findings,
    );
}

#[cfg(test)]
mod the_rules_can_fail {
    use super::*;

    fn manifest(text: &str) -> File {
        File::new("Cargo.toml", text)
    }

    #[test]
    fn dependencies_on_a_forbidden_layer_are_reported() {
        let uses_core = manifest("[dependencies]\nyard-core.workspace = true\n# yard-sim = 1\n");
        assert_eq!(forbidden_dependencies("client/sdk", &uses_core).len(), 1);
        assert_eq!(forbidden_dependencies("agent/shim", &uses_core).len(), 0);
        let uses_agent = manifest("[dev-dependencies.yard-agent]\nworkspace = true\n");
        assert_eq!(forbidden_dependencies("cli/commands", &uses_agent).len(), 1);
        assert_eq!(forbidden_dependencies("cli", &uses_agent).len(), 0);
        assert_eq!(forbidden_dependencies("new", &manifest("")).len(), 1, "an unknown crate");
    }

    #[test]
    fn async_runtime_in_core_is_reported() {
        let uses_tokio =
            manifest("[target.'cfg(unix)'.dependencies]\ntokio = \"1\"\nminicbor = \"2\"\n");
        assert_eq!(forbidden_dependencies("core", &uses_tokio).len(), 1);
        assert_eq!(forbidden_dependencies("agent", &uses_tokio).len(), 0);
    }

    #[test]
    fn unused_dependencies_are_reported() {
        let two_dependencies = manifest("[dependencies]\narc-swap = \"1\"\narc = \"1\"\n");
        assert_eq!(
            unused_dependencies(&two_dependencies, &[&File::new("a.rs", "arc_swap::A")]).len(),
            1
        );
    }

    #[test]
    fn feature_mismatches_are_reported() {
        let selector = manifest("[dependencies]\na.workspace = true\n");
        assert!(feature_mismatches(&selector, &[&selector]).is_empty());
        assert_eq!(feature_mismatches(&selector, &[]).len(), 1, "only the selector lists it");
        let with_extra_feature =
            manifest("[dependencies]\na = { workspace = true, features = [\"b\"] }\n");
        assert_eq!(feature_mismatches(&selector, &[&with_extra_feature]).len(), 1);
    }
}
