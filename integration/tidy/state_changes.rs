//! Rule for the replicated state: it changes only where commands are applied.

use crate::lexer::split_source;
use crate::repo::{self, File, Finding};

/// The paths whose code may change a `State`. The last one is the scheduler's forecast, which
/// changes only its private copy.
const STATE_CHANGING_PATHS: [&str; 3] =
    ["core/src/apply/", "core/src/state/", "core/scheduler/src/growth/world.rs"];
/// The methods that change a table of the state.
const MUTATING_METHODS: [&str; 6] = ["get_mut", "push", "insert", "remove", "set", "make_mut"];

/// Finds product code that takes the state mutably, or changes one of its tables. Tests are exempt:
/// they corrupt a state to check that the corruption is detected.
fn forbidden_state_changes(file: &File) -> Vec<Finding> {
    let is_product = file.path.contains("/src/") && !file.name().ends_with("tests.rs");
    if !is_product || STATE_CHANGING_PATHS.iter().any(|prefix| file.path.starts_with(prefix)) {
        return Vec::new();
    }
    let mut findings = Vec::new();
    for (line_index, line) in split_source(&file.text).code.iter().enumerate() {
        if line.contains("mod tests") {
            break;
        }
        let mut report =
            |message: &str| findings.push(Finding::new(&file.path, line_index + 1, message));
        if takes_state_mutably(line) {
            report("takes the state mutably; propose a command");
        }
        if changes_a_table(line) {
            report("changes a table of the state; propose a command");
        }
    }
    findings
}

/// Whether a line contains the type `&mut State`. Longer names that start with `State` do not
/// count.
fn takes_state_mutably(line: &str) -> bool {
    line.split("&mut State").skip(1).any(|rest| {
        let is_word_char = |c: char| c.is_alphanumeric() || c == '_';
        !rest.starts_with(is_word_char)
    })
}

/// Whether a line contains `state.<table>.<mutating method>(`.
fn changes_a_table(line: &str) -> bool {
    line.split("state.").skip(1).any(|rest| {
        let mut parts = rest.splitn(3, '.');
        let table = parts.next().unwrap_or_default();
        let method = parts.next().unwrap_or_default().split('(').next().unwrap_or_default();
        let is_identifier = table.chars().all(|c| c.is_alphanumeric() || c == '_');
        is_identifier && MUTATING_METHODS.contains(&method)
    })
}

#[test]
fn only_apply_changes_the_state() {
    let rule = "State changes only in State::apply (ARCHITECTURE.md, invariant 2):";
    let findings: Vec<Finding> = repo::rust_files().flat_map(forbidden_state_changes).collect();
    repo::assert_no_findings(rule, &findings);
}

#[test]
fn state_changes_outside_apply_are_reported() {
    let finding_count =
        |path: &str, text: &str| forbidden_state_changes(&File::new(path, text)).len();
    let mutable_borrow = "fn plan(state: &mut State, other: &mut StateOfPlan) {}\n";
    assert_eq!(finding_count("core/src/scheduler/mod.rs", mutable_borrow), 1);
    assert_eq!(finding_count("core/src/apply/plan.rs", mutable_borrow), 0);
    assert_eq!(finding_count("core/tests/check.rs", mutable_borrow), 0);
    let table_changes =
        "self.state.nodes.get_mut(id);\nstate.jobs.get(id).push(1);\n// state.a.push(1)\n";
    assert_eq!(finding_count("sim/src/member.rs", table_changes), 1);
    assert_eq!(finding_count("sim/src/member.rs", "let a = view.state.get_mut(id);\n"), 0);
}
