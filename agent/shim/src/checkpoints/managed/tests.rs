//! Tests of capture and restore, on real directories. A *companion* is a file that a part includes
//! although it belongs to no checkpoint, such as a log.

mod formats;

use super::{
    CaptureInput, CaptureOutcome, CapturedArchive, PartOwner, Scope, capture, foreign, recheck,
    select, unpack,
};
use std::fs::{self, File};
use std::io::{Read, Seek};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};
use tempfile::TempDir;
use yard_common::limits::SNAPSHOT_METADATA_PREFIX;
use yard_runtime::archive::{CHUNK_BYTES, Manifest, manifest_byte_range};
use yard_runtime::digest::hex;

/// The checkpoint directory as the job sees it.
const JOB_DIRECTORY: &str = "/run/yard-checkpoint";

/// The checkpoint directory of one node.
struct Node(TempDir);

/// A captured part.
struct Part {
    summary: CapturedArchive,
    bytes: Vec<u8>,
}

impl Node {
    /// Creates a directory with these files, each of which contains its own path.
    fn with_files(paths: &[&str]) -> Node {
        let node = Node(tempfile::tempdir().unwrap());
        paths.iter().for_each(|path| node.write(path, path.as_bytes()));
        node
    }

    fn path(&self, relative_path: &str) -> PathBuf {
        self.0.path().join(relative_path)
    }

    fn write(&self, relative_path: &str, bytes: &[u8]) {
        let path = self.path(relative_path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, bytes).unwrap();
    }

    /// The input for capturing the checkpoint with this path and step. The gang has two nodes, and
    /// this one has reported the checkpoint.
    fn input(&self, format: Option<&str>, (path, step): (&str, u64)) -> CaptureInput {
        let scope = Scope {
            directory: self.0.path().into(),
            job_directory: JOB_DIRECTORY.into(),
            format: format.map(Box::from),
            checkpoint: Some((path.into(), step)),
            restored_at: SystemTime::UNIX_EPOCH,
            has_succeeded: false,
            keep_count: Some(1),
            shim_dir: None,
            position: 0,
        };
        let reported_at = SystemTime::now() + Duration::from_secs(1);
        CaptureInput {
            scope,
            is_reporter: true,
            node_count: 2,
            reported_at,
            known_fingerprint: None,
            kept_steps: Vec::new(),
            uses_chunks: true,
            may_borrow: false,
            shared_count_max: 0,
            reusable_hashes: Vec::new(),
        }
    }

    fn unpack(&self, part: &Part) -> Option<PathBuf> {
        self.unpack_for(PartOwner::OtherNode, part)
    }

    fn unpack_for(&self, owner: PartOwner, part: &Part) -> Option<PathBuf> {
        unpack::unpack_archives(&[&part.bytes], self.0.path(), owner)
    }

    /// The paths of all files and links, sorted.
    fn files(&self) -> Vec<String> {
        let files = crate::checkpoints::layout::list_files(self.0.path()).unwrap();
        let relative_paths = files.iter().map(|path| path.strip_prefix(self.0.path()).unwrap());
        let mut paths: Vec<String> =
            relative_paths.map(|path| path.display().to_string()).collect();
        paths.retain(|path| !path.starts_with(SNAPSHOT_METADATA_PREFIX));
        paths.sort();
        paths
    }
}

/// Also returns the archive, which is empty if there is none.
pub(super) fn try_capture(input: &CaptureInput) -> (CaptureOutcome, File) {
    let directory = tempfile::tempdir().unwrap();
    let outcome = capture::capture(input, &File::open(&directory).unwrap()).unwrap();
    let archive = match &outcome {
        CaptureOutcome::Captured(it) => File::open(directory.path().join(hex(&it.manifest_hash))),
        _ => tempfile::tempfile(),
    };
    (outcome, archive.unwrap())
}

fn outcome_of(input: &CaptureInput) -> CaptureOutcome {
    try_capture(input).0
}

fn capture_part(input: &CaptureInput) -> Part {
    let (outcome, mut archive) = try_capture(input);
    let CaptureOutcome::Captured(summary) = outcome else { panic!("not captured: {outcome:?}") };
    let mut bytes = Vec::new();
    archive.rewind().unwrap();
    archive.read_to_end(&mut bytes).unwrap();
    Part { summary, bytes }
}

/// Captures a part, and restores it on an empty node.
fn restored(input: &CaptureInput) -> Node {
    let node = Node::with_files(&[]);
    assert_eq!(node.unpack(&capture_part(input)), None);
    node
}

#[test]
fn a_part_has_sibling_shards_and_companions() {
    let node = Node::with_files(&[
        "step-4.rank1.pt",
        "step-5.rank0.pt",
        "step-5.rank1.pt",
        "step-6.rank1.pt.tmp",
        "latest",
        "logs/events",
        ".yard-report-1",
    ]);
    let files = restored(&node.input(None, ("step-5.rank0.pt", 5))).files();
    assert_eq!(files, ["latest", "logs/events", "step-5.rank0.pt", "step-5.rank1.pt"]);
}

#[test]
fn a_part_has_all_earlier_checkpoints_with_their_times_unless_keep_limits_them() {
    let names = ["it-10.pt", "it-20.pt", "it-30.pt", "it-40.pt", "it-9.pt"];
    let node = Node::with_files(&names);
    let mut input = node.input(Some("it-*.pt"), ("it-30.pt", 30));
    input.scope.keep_count = Some(2);
    assert_eq!(restored(&input).files(), ["it-20.pt", "it-30.pt"]);
    input.scope.keep_count = None;
    let copy = restored(&input);
    assert_eq!(copy.files(), ["it-10.pt", "it-20.pt", "it-30.pt", "it-9.pt"]);
    crate::checkpoints::snapshot::restore_times(copy.0.path(), 0).unwrap();
    let modified_at = |node: &Node| node.path("it-9.pt").metadata().unwrap().modified().unwrap();
    assert_eq!(modified_at(&copy), modified_at(&node));
}

#[test]
fn a_lightning_part_has_the_earlier_checkpoints_but_no_outdated_last_ckpt() {
    let names = ["step=1.ckpt", "last.ckpt", "step=2.ckpt", "step=3.ckpt"];
    let node = Node::with_files(&names);
    for (seconds, name) in (1..).zip(names) {
        let time = SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
        File::open(node.path(name)).unwrap().set_modified(time).unwrap();
    }
    let mut input = node.input(Some("lightning"), ("step=2.ckpt", 2));
    input.scope.keep_count = None;
    assert_eq!(restored(&input).files(), ["step=1.ckpt", "step=2.ckpt"]);
}

#[test]
fn a_capture_waits_for_a_model_that_is_being_written() {
    let node = Node::with_files(&["step-1"]);
    node.write("best.pt", b"PK\x03\x04");
    let _writer = File::options().append(true).open(node.path("best.pt")).unwrap();
    let input = node.input(None, ("step-1", 1));
    assert_eq!(outcome_of(&input), CaptureOutcome::NotReady("best.pt is being written".into()));
    let reported_at = SystemTime::now() - Duration::from_secs(61);
    assert!(matches!(
        outcome_of(&CaptureInput { reported_at, ..input }),
        CaptureOutcome::Captured(_)
    ));
}

#[test]
fn identical_and_empty_files_are_restored_with_their_contents() {
    let node = Node::with_files(&[]);
    let files =
        [("a", "same"), ("b", ""), ("c", "same"), ("c-d", ""), ("d/e", "last"), ("d.f", "x")];
    files.iter().for_each(|(name, text)| node.write(&format!("s-1/{name}"), text.as_bytes()));
    let copy = restored(&node.input(None, ("s-1", 1)));
    for (name, text) in files {
        assert_eq!(fs::read_to_string(copy.path(&format!("s-1/{name}"))).unwrap(), text);
    }
}

#[test]
fn large_files_are_chunked_and_aligned_only_if_all_agents_can_verify_them() {
    let node = Node::with_files(&["s-1/small"]);
    let large: Vec<u8> = [vec![1; CHUNK_BYTES as usize], vec![2; 5]].concat();
    for name in ["s-1/a", "s-1/a-copy"] {
        node.write(name, &large);
    }
    for (uses_chunks, chunk_count) in [(true, 4), (false, 3)] {
        let part = capture_part(&CaptureInput { uses_chunks, ..node.input(None, ("s-1", 1)) });
        let manifest_range = manifest_byte_range(&part.bytes, usize::MAX).unwrap().unwrap();
        assert_eq!(manifest_range.end.is_multiple_of(4_096), uses_chunks);
        let manifest = Manifest::from_bytes(&part.bytes[manifest_range]).unwrap();
        assert_eq!(manifest.chunks().len(), chunk_count);
        let target = Node::with_files(&[]);
        target.unpack(&part);
        assert!(fs::read(target.path("s-1/a-copy")).unwrap() == large);
    }
}

#[test]
fn the_first_part_wins_a_conflict() {
    let [first, second] = [(0, "first"), (1, "the second")].map(|(position, text)| {
        let node = Node::with_files(&[&format!("s-1/{text}")]);
        node.write("s-1/common", text.as_bytes());
        let mut input = node.input(None, ("s-1", 1));
        input.scope.position = position;
        capture_part(&input)
    });
    let target = Node::with_files(&[]);
    assert_eq!(target.unpack(&first), None);
    assert_eq!(target.files(), ["s-1/common", "s-1/first"]);

    assert_eq!(target.unpack(&second), Some("s-1/common".into()));
    assert_eq!(target.files(), ["s-1/common", "s-1/first", "s-1/the second"]);
    assert_eq!(fs::read(target.path("s-1/common")).unwrap(), b"first");
}

#[test]
fn a_part_is_not_unpacked_through_the_symlink_of_an_earlier_one() {
    let outside = Node::with_files(&[]);
    let target = Node::with_files(&[]);
    symlink(outside.0.path(), target.path("logs")).unwrap();
    let node = Node::with_files(&["logs/events", "s-1/a"]);
    let part = capture_part(&node.input(None, ("s-1", 1)));
    assert_eq!(target.unpack(&part), Some("logs".into()));
    assert!(target.path("s-1/a").exists() && !outside.path("events").exists());
}

#[test]
fn a_node_that_deleted_its_shard_is_distinguished_from_one_that_never_had_any() {
    let as_other_node =
        |node: &Node| CaptureInput { is_reporter: false, ..node.input(None, ("step-5", 5)) };
    let idle_node = Node::with_files(&[]);
    assert_eq!(capture_part(&as_other_node(&idle_node)).summary.entry_count, 0);
    assert_eq!(outcome_of(&idle_node.input(None, ("step-5", 5))), CaptureOutcome::Superseded);
    assert_eq!(
        outcome_of(&as_other_node(&Node::with_files(&["step-6/1"]))),
        CaptureOutcome::Superseded
    );

    // One of the node's two ranks has deleted its shard.
    let node = Node::with_files(&["step-5/2", "step-6/2", "step-6/3"]);
    assert!(matches!(outcome_of(&as_other_node(&node)), CaptureOutcome::Captured(_)));
    let deleted_at = SystemTime::now() + Duration::from_secs(1);
    File::open(node.path("step-5")).unwrap().set_modified(deleted_at).unwrap();
    assert_eq!(outcome_of(&as_other_node(&node)), CaptureOutcome::Superseded);
}

#[test]
fn a_reused_name_that_was_written_after_the_report_is_not_captured() {
    let node = Node::with_files(&["state.pt"]);
    let input = node.input(None, ("state.pt", 5));
    assert!(matches!(outcome_of(&input), CaptureOutcome::Captured(_)));
    let reported_at = SystemTime::now() - Duration::from_secs(1);
    assert_eq!(outcome_of(&CaptureInput { reported_at, ..input }), CaptureOutcome::Superseded);
}

/// Each rank of Hugging Face's Trainer writes one *rank file*, `rng_state_RANK.pth`.
#[test]
fn hugging_face_parts_count_their_rank_files_and_keep_the_best_checkpoint() {
    let format = Some("huggingface");
    let first_node = Node::with_files(&[
        "checkpoint-10/optimizer.pt",
        "checkpoint-20/optimizer.pt",
        "checkpoint-30/optimizer.pt",
        "checkpoint-30/rng_state_0.pth",
    ]);
    let state = format!("{{\"best_model_checkpoint\": \"{JOB_DIRECTORY}/checkpoint-10\"}}");
    first_node.write("checkpoint-30/trainer_state.json", state.as_bytes());
    let input = first_node.input(format, ("checkpoint-30", 30));
    let summary = capture_part(&input).summary;
    // The node has only the file of rank 0, but a run with such files has at least two ranks.
    assert_eq!((summary.rank_file_count, summary.required_rank_file_count), (1, 2));
    let copy = restored(&input);
    assert!(copy.path("checkpoint-10").exists() && !copy.path("checkpoint-20").exists());

    let other_node = Node::with_files(&["checkpoint-20/rng_state_1.pth"]);
    let truncated_zip = b"PK\x03\x04";
    other_node.write("checkpoint-30/rng_state_1.pth", truncated_zip);
    let input =
        CaptureInput { is_reporter: false, ..other_node.input(format, ("checkpoint-30", 30)) };
    assert!(matches!(outcome_of(&input), CaptureOutcome::NotReady(_)));
    other_node.write("checkpoint-30/rng_state_1.pth", b"complete");
    let known_fingerprint = Some(capture_part(&input).summary.fingerprint);
    assert_eq!(outcome_of(&CaptureInput { known_fingerprint, ..input }), CaptureOutcome::Unchanged);
    // Only rank 0 deletes old checkpoints, and it cannot reach this node's shard of
    // `checkpoint-20`. So the capture must delete that shard.
    assert_eq!(other_node.files(), ["checkpoint-30/rng_state_1.pth"], "the old shard is deleted");
}

#[test]
fn a_lightning_checkpoint_is_restored_with_a_last_ckpt() {
    let node = Node::with_files(&["v0/step=1.ckpt", "v0/step=2.ckpt"]);
    let copy = restored(&node.input(Some("lightning"), ("v0/step=2.ckpt", 2)));
    let scope = copy.input(Some("lightning"), ("v0/step=2.ckpt", 2)).scope;
    assert_eq!(unpack::finish_restore(&scope).unwrap(), Path::new("v0/last.ckpt"));
    assert_eq!(copy.files(), ["v0/last.ckpt", "v0/step=2.ckpt"]);

    symlink(format!("{JOB_DIRECTORY}/v0/step=2.ckpt"), node.path("v0/last.ckpt")).unwrap();
    let copy = restored(&node.input(Some("lightning"), ("v0/last.ckpt", 2)));
    assert_eq!(fs::read(copy.path("v0/last.ckpt")).unwrap(), b"v0/step=2.ckpt");
}

#[test]
fn a_symlink_to_a_file_elsewhere_is_an_error() {
    let node = Node::with_files(&[]);
    symlink("/scratch/model", node.path("step-1")).unwrap();
    let error = capture::capture(&node.input(None, ("step-1", 1)), &tempfile::tempfile().unwrap());
    assert!(error.unwrap_err().to_string().contains("step-1 is a symlink to /scratch/model"));
}

#[test]
fn only_files_outside_of_checkpoints_count_as_new() {
    let node = Node::with_files(&["step-4/a", "step-5/a"]);
    let scope = node.input(None, ("step-5", 5)).scope;
    assert!(!select::survey(&scope, SystemTime::UNIX_EPOCH).unwrap().has_new_files);
    node.write("model.bin", b"final");
    assert!(select::survey(&scope, SystemTime::UNIX_EPOCH).unwrap().has_new_files);
    assert!(
        !select::survey(&scope, SystemTime::now() + Duration::from_secs(1)).unwrap().has_new_files
    );
}

#[test]
fn a_job_that_has_succeeded_keeps_its_numbered_final_model() {
    let node = Node::with_files(&["model-50.pt", "model-100.pt", "model-150.pt"]);
    let mut input = node.input(None, ("model-100.pt", 100));
    assert_eq!(restored(&input).files(), ["model-100.pt"]);
    input.scope.has_succeeded = true;
    assert_eq!(restored(&input).files(), ["model-100.pt", "model-150.pt"]);
}

#[test]
fn the_target_of_a_symlink_is_included_from_an_older_checkpoint() {
    let node = Node::with_files(&["step-4/w", "step-5/w", "step-6/w"]);
    symlink("../step-5/w", node.path("step-6/base")).unwrap();
    let files = restored(&node.input(None, ("step-6", 6))).files();
    assert_eq!(files, ["step-5/w", "step-6/base", "step-6/w"]);
}

#[test]
fn a_restored_checkpoint_of_a_higher_step_does_not_supersede_a_new_one() {
    let node = Node::with_files(&["step-10.bin"]);
    let mut input = node.input(Some("step-*.bin"), ("step-1.bin", 1));
    input.is_reporter = false;
    input.scope.restored_at = SystemTime::now() + Duration::from_secs(1);
    assert_eq!(capture_part(&input).summary.entry_count, 0);
}

#[test]
fn a_node_does_not_capture_the_restored_files_of_another_node() {
    let input = |node: &Node| node.input(None, ("state", 1));
    let own_part = capture_part(&input(&Node::with_files(&["state/rank1"])));
    let other_files = ["latest", "notes", "state/rank0"];
    let other_part = capture_part(&input(&Node::with_files(&other_files)));
    let node = Node::with_files(&[]);
    node.unpack_for(PartOwner::ThisNode, &own_part);
    node.unpack_for(PartOwner::OtherNode, &other_part);
    foreign::record_foreign_files(&input(&node).scope).unwrap();
    node.write("notes", b"changed on this node");

    let next_node = Node::with_files(&[]);
    next_node.unpack(&capture_part(&input(&node)));
    assert_eq!(next_node.files(), ["notes", "state/rank1"]);
}

#[test]
fn the_lists_of_restored_files_may_be_longer_than_one_manifest() {
    let input = |node: &Node| node.input(None, ("state", 1));
    let own_part = capture_part(&input(&Node::with_files(&["state/rank1"])));
    let other_part = capture_part(&input(&Node::with_files(&["state/rank0"])));
    // These entries stand for the files of many other parts.
    let entry = [&[b'x'; 1023][..], b"\0"].concat();
    let padding = entry.repeat(yard_common::limits::EVACUATED_LIST_BYTES_MAX / entry.len());
    let node = Node::with_files(&[]);
    node.write(".yard-owned", &padding);
    node.unpack_for(PartOwner::ThisNode, &own_part);
    node.unpack_for(PartOwner::OtherNode, &other_part);
    foreign::record_foreign_files(&input(&node).scope).unwrap();
    let foreign_list = fs::read(node.path(".yard-foreign")).unwrap();
    node.write(".yard-foreign", &[padding, foreign_list].concat());

    let next_node = Node::with_files(&[]);
    next_node.unpack(&capture_part(&input(&node)));
    assert_eq!(next_node.files(), ["state/rank1"]);
}
