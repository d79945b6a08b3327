//! Rule for old feature levels: only the state machine names them, to replay stored logs.

use crate::repo::{self, File, Finding};

/// The modules of `core` that do not run during a replay.
const OTHER_CORE_PATHS: [&str; 3] =
    ["core/src/compile", "core/src/launch/", "core/src/agent/automaton"];

fn forbidden_level_names(file: &File) -> Vec<Finding> {
    let is_state_machine = file.path.starts_with("core/src/")
        && !OTHER_CORE_PATHS.iter().any(|prefix| file.path.starts_with(prefix));
    if is_state_machine || !file.path.contains("/src/") {
        return Vec::new();
    }
    let lines = file.text.lines().zip(1..).filter(|(line, _)| line.contains("feature::replay"));
    lines.map(|(_, number)| Finding::new(&file.path, number, "names an old level")).collect()
}

#[test]
fn only_the_state_machine_names_old_levels() {
    let rule = "A cluster that serves requests has every level of feature::replay, so delete the \
                comparison (docs/adr/upgrades.md):";
    let findings: Vec<Finding> = repo::rust_files().flat_map(forbidden_level_names).collect();
    repo::assert_no_findings(rule, &findings);
}

#[test]
fn old_levels_outside_the_state_machine_are_reported() {
    let comparison = "if level < feature::replay::IMAGES {}\n";
    let finding_count = |path: &str| forbidden_level_names(&File::new(path, comparison)).len();
    for path in ["coordinator/src/api/mod.rs", "core/scheduler/src/lib.rs", "core/src/compile.rs"] {
        assert_eq!(finding_count(path), 1, "{path}");
    }
    assert_eq!(["core/src/apply/plan.rs", "core/tests/suite/schema.rs"].map(finding_count), [0; 2]);
}
