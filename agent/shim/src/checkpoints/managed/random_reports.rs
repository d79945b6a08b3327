//! Random programs report a save, and then write, overwrite, rename and delete files until they are
//! killed at a random point. A capture must then have the whole reported save, or be refused.

use super::{CaptureInput, CaptureOutcome, PartOwner, Scope, select, unpack};
use crate::file_clock::wait_for_tick;
use proptest::collection::vec;
use proptest::prelude::*;
use std::fs::{self, File};
use std::os::fd::AsFd;
use std::path::Path;
use std::time::SystemTime;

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
    let [directory, restored] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let (saved, next) = if is_numbered { ("step-1", "step-2") } else { ("latest", "latest") };
    fs::create_dir(directory.path().join(saved)).unwrap();
    for name in FILE_NAMES {
        fs::write(directory.path().join(saved).join(name), "saved").unwrap();
    }
    let clock = tempfile::tempfile().unwrap();
    wait_for_tick(clock.as_fd());
    let reported_at = select::changed_at(&clock.metadata().unwrap());
    wait_for_tick(File::open(restored.path()).unwrap().as_fd());
    for (operation, index) in operations {
        // A program with numbered saves only deletes in an older one.
        let save = if matches!(operation, Operation::Delete) { saved } else { next };
        fs::create_dir_all(directory.path().join(save)).unwrap();
        perform(*operation, &directory.path().join(save).join(FILE_NAMES[*index]));
    }
    let scope = Scope {
        directory: directory.path().into(),
        job_directory: directory.path().into(),
        format: None,
        checkpoint: Some((saved.into(), 1)),
        restored_at: SystemTime::UNIX_EPOCH,
        has_succeeded: false,
        keep_count: Some(1),
        shim_dir: None,
        position: 0,
    };
    let input = CaptureInput {
        scope,
        is_reporter: true,
        node_count: 1,
        reported_at,
        known_fingerprint: None,
        kept_steps: Vec::new(),
        uses_chunks: true,
        may_borrow: false,
        shared_count_max: 0,
        reusable_hashes: Vec::new(),
    };
    let (CaptureOutcome::Captured(_), mut archive) = super::tests::try_capture(&input) else {
        let deletes =
            operations.iter().any(|(operation, _)| matches!(operation, Operation::Delete));
        return assert!(deletes || !is_numbered && !operations.is_empty(), "the save is intact");
    };
    let mut bytes = Vec::new();
    std::io::Read::read_to_end(&mut archive, &mut bytes).unwrap();
    unpack::unpack_archives(&[&bytes], restored.path(), PartOwner::ThisNode);
    for name in FILE_NAMES {
        let text = fs::read_to_string(restored.path().join(saved).join(name));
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
