//! Scenario scripts: `tests/scenarios/*.txt` hold commands, `----`, and the expected output.
//!
//! Each block ends with an empty line; `#` starts a comment. The commands are listed in
//! `scenario/script.rs`. `UPDATE_SCENARIOS=1` rewrites the expected output, for review as a diff.

// These tests read files and an environment variable, which clippy forbids for the scheduler
// itself.
#![allow(clippy::disallowed_methods)]

use crate::scenario::ScriptRunner;
use std::path::{Path, PathBuf};

fn script_paths() -> Vec<PathBuf> {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/scenarios");
    let entries = std::fs::read_dir(&directory).expect("tests/scenarios can be read");
    let mut paths: Vec<_> = entries.map(|entry| entry.expect("an entry").path()).collect();
    paths.sort();
    paths
}

/// Runs a script, and returns its text with the actual output in place of the expected one.
fn run_script(text: &str) -> String {
    let mut runner = ScriptRunner::new();
    let mut actual_text = String::new();
    let mut commands: Vec<&str> = Vec::new();
    let mut lines = text.lines();
    while let Some(line) = lines.next() {
        actual_text.push_str(line);
        actual_text.push('\n');
        if line != "----" {
            let is_command = !line.starts_with('#') && !line.trim().is_empty();
            commands.extend(is_command.then_some(line));
            continue;
        }
        let outputs = commands.drain(..).map(|command| runner.run(command));
        let output: String = outputs.collect();
        actual_text.push_str(if output.is_empty() { "ok\n" } else { &output });
        // Skip the expected output: the caller compares the whole text.
        if lines.by_ref().find(|line| line.trim().is_empty()).is_some() {
            actual_text.push('\n');
        }
    }
    assert!(commands.is_empty(), "commands at the end without ----: {commands:?}");
    actual_text
}

#[test]
fn scenarios_produce_their_expected_output() {
    let should_update = std::env::var_os("UPDATE_SCENARIOS").is_some();
    let paths = script_paths();
    assert!(paths.len() >= 8, "scripts are missing");
    for path in paths {
        let expected = std::fs::read_to_string(&path).unwrap();
        let actual = run_script(&expected);
        if should_update {
            std::fs::write(&path, actual).unwrap();
            continue;
        }
        let first_difference = expected
            .lines()
            .zip(actual.lines())
            .find(|(expected_line, actual_line)| expected_line != actual_line);
        assert!(
            expected == actual,
            "{}: first difference (expected, actual): {first_difference:?}; actual text:\n{actual}",
            path.display()
        );
    }
}

#[test]
fn wrong_expected_output_is_detected() {
    let text = "join a cpus=4\nsubmit one\nplan\n----\nnothing\n";
    assert_ne!(run_script(text), text);
}
