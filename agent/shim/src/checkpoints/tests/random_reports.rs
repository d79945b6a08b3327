//! Random programs report a save, and then write, overwrite, rename and delete files until they are
//! killed at a random point. A capture must then have the whole reported save, or be refused.

use super::reports::{Node, reported};
use crate::file_clock::wait_for_tick;
use proptest::collection::vec;
use proptest::prelude::*;
use std::fs::{self, File};
use std::os::fd::AsFd;
use std::path::Path;

const FILE_NAMES: [&str; 3] = ["model", "optimizer", "scheduler"];

#[derive(Clone, Copy, Debug)]
enum Operation {
    Overwrite,
    Truncate,
    Delete,
    WriteTemporary,
    RenameTemporary,
}

/// Does nothing if the operation's file is missing.
fn perform(operation: Operation, path: &Path) {
    let temporary = path.with_extension("tmp");
    let _ = match operation {
        Operation::Overwrite => fs::write(path, "later"),
        Operation::Truncate => fs::write(path, ""),
        Operation::Delete => fs::remove_file(path),
        Operation::WriteTemporary => fs::write(temporary, "later"),
        Operation::RenameTemporary => fs::rename(temporary, path),
    };
}

/// Each operation has the index of its file.
fn check(is_numbered: bool, operations: &[(Operation, usize)]) {
    let (node, restored) = (Node::with_files(None, &[]), Node::unstarted(None, false));
    let (saved, next) = if is_numbered { ("step-1", "step-2") } else { ("latest", "latest") };
    fs::create_dir(node.path(saved)).unwrap();
    for name in FILE_NAMES {
        fs::write(node.path(saved).join(name), "saved").unwrap();
    }
    let clock = tempfile::tempfile().unwrap();
    wait_for_tick(clock.as_fd());
    let reported_at = clock.metadata().unwrap().modified().unwrap();
    wait_for_tick(File::open(restored.path("")).unwrap().as_fd());
    for (operation, index) in operations {
        // A program with numbered saves only deletes in an older one.
        let save = if matches!(operation, Operation::Delete) { saved } else { next };
        fs::create_dir_all(node.path(save)).unwrap();
        perform(*operation, &node.path(save).join(FILE_NAMES[*index]));
    }
    let Ok(part) = node.try_capture(reported(saved, 1, reported_at, /* is_reporter */ true)) else {
        let deletes =
            operations.iter().any(|(operation, _)| matches!(operation, Operation::Delete));
        return assert!(deletes || !is_numbered && !operations.is_empty(), "the save is intact");
    };
    let (restored, _) = restored.started(&[&part], "");
    for name in FILE_NAMES {
        let text = fs::read_to_string(restored.path(saved).join(name));
        assert_eq!(text.ok().as_deref(), Some("saved"), "{name}");
    }
}

#[test]
fn a_save_that_has_lost_a_file_since_its_report_is_refused() {
    for is_numbered in [false, true] {
        check(is_numbered, &[(Operation::Delete, 1)]);
    }
}

fn config() -> ProptestConfig {
    let is_set = std::env::var_os("PROPTEST_CASES").is_some();
    let cases = if is_set { ProptestConfig::default().cases } else { 32 };
    ProptestConfig { cases, failure_persistence: None, ..ProptestConfig::default() }
}

fn operation() -> impl Strategy<Value = (Operation, usize)> {
    use Operation::{Delete, Overwrite, RenameTemporary, Truncate, WriteTemporary};
    let operations = vec![Overwrite, Truncate, Delete, WriteTemporary, RenameTemporary];
    (proptest::sample::select(operations), 0..FILE_NAMES.len())
}

proptest! {
    #![proptest_config(config())]

    #[test]
    fn with_a_report_every_capture_is_of_the_completed_save(
        is_numbered: bool,
        operations in vec(operation(), 0..5),
    ) {
        check(is_numbered, &operations);
    }
}
