//! Tests of capture and restore, on real directories. A *companion* is a file that a part includes
//! although it belongs to no checkpoint, such as a log.

use super::{Part, unpack_parts};
use crate::checkpoints::state::{Ranks, Store};
use crate::checkpoints::{
    CaptureInput, CaptureOutcome, Directories, News, Plan, Report, UnpackInput, Unpacked, capture,
    restore, watch,
};
use std::fs::{self, File};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};
use tempfile::TempDir;
use yard_agent_base::shim_dir::CAPTURE_STATE_DIR;
use yard_runtime::archive::{CHUNK_BYTES, Manifest, manifest_byte_range};

/// The checkpoint directory as the job sees it.
const JOB_DIRECTORY: &str = "/run/yard-checkpoint";

/// The first of two nodes. Its job keeps one checkpoint.
pub(super) struct Node {
    pub(super) shim_dir: TempDir,
    pub(super) plan: Plan,
}

impl Node {
    /// Creates a directory with these files, each of which contains its own path.
    pub(super) fn with_files(format: Option<&str>, paths: &[&str]) -> Node {
        let node = Node::unstarted(format, /* is_published */ false).started(&[], "").0;
        paths.iter().for_each(|path| node.write(path, path.as_bytes()));
        node
    }

    pub(super) fn unstarted(format: Option<&str>, is_published: bool) -> Node {
        let shim_dir = tempfile::tempdir().unwrap();
        fs::create_dir(shim_dir.path().join(CAPTURE_STATE_DIR)).unwrap();
        let below = |root: &Path| Directories {
            save: root.into(),
            restore: if is_published { root.with_file_name("resume") } else { root.into() },
        };
        let on_node = below(&Directories::root_on_node(shim_dir.path()));
        fs::create_dir(&on_node.save).unwrap();
        let plan = Plan {
            roots: on_node.roots(&below(Path::new(JOB_DIRECTORY))),
            is_reported: true,
            format: format.map(Box::from),
            keep_count: Some(1),
            node_count: 2,
            ..Plan::default()
        };
        Node { shim_dir, plan }
    }

    /// Restores the parts of the checkpoint at `path`, and starts the ranks.
    pub(super) fn started(mut self, parts: &[&Part], path: &str) -> (Node, Unpacked) {
        let input = UnpackInput {
            directory: self.restored_path(""),
            checkpoint: path.into(),
            needs_last_ckpt: path.ends_with(".ckpt"),
            ..UnpackInput::default()
        };
        let unpacked = unpack_parts(parts, input);
        self.plan.is_resumed = !parts.is_empty();
        restore::restore(&self.plan, self.shim_dir.path(), 0).unwrap();
        (self, unpacked)
    }

    pub(super) fn path(&self, relative_path: &str) -> PathBuf {
        self.plan.roots[0].on_node.join(relative_path)
    }

    pub(super) fn restored_path(&self, relative_path: &str) -> PathBuf {
        self.plan.roots.last().unwrap().on_node.join(relative_path)
    }

    pub(super) fn write(&self, relative_path: &str, bytes: &[u8]) {
        let path = self.path(relative_path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, bytes).unwrap();
    }

    pub(super) fn try_capture(&self, input: CaptureInput) -> Result<Part, CaptureOutcome> {
        super::capture_part((&self.plan, self.shim_dir.path()), input, None, 0)
    }

    pub(super) fn capture(&self, input: CaptureInput) -> Part {
        self.try_capture(input).unwrap()
    }

    /// Captures a part, and restores it on an empty node.
    pub(super) fn copy(&self, input: CaptureInput) -> Node {
        let (node, unpacked) = Node::unstarted(None, false).started(&[&self.capture(input)], "");
        assert_eq!(unpacked.conflict, None);
        node
    }

    /// Whether the agent would request another copy within a few seconds.
    pub(super) fn has_late_files(&self) -> bool {
        let store = Store::of(self.shim_dir.path());
        let news = store.update(|state| {
            store.scan(&self.plan, state, (0, Ranks::Running))?;
            store.scan(&self.plan, state, (3_000, Ranks::Running))?;
            Ok(watch::take_news(&self.plan, state, 0))
        });
        news.unwrap().sequence.is_some()
    }

    fn exit(&self) -> News {
        watch::finish(&self.plan, &Store::of(self.shim_dir.path()), Ranks::Exited, 0).unwrap()
    }

    /// The paths of all files and links, sorted.
    pub(super) fn files(&self) -> Vec<String> {
        let listing = crate::checkpoints::files::listing::Listing::read(&self.plan).unwrap();
        listing.files().map(|(name, _)| name.clone()).collect()
    }
}

/// The input for a checkpoint that this node has reported.
pub(super) fn input(path: &str, step: u64) -> CaptureInput {
    reported(path, step, SystemTime::now() + Duration::from_secs(1), /* is_reporter */ true)
}

/// The input for a checkpoint that another node has reported.
pub(super) fn foreign_input(path: &str, step: u64) -> CaptureInput {
    reported(path, step, SystemTime::now() + Duration::from_secs(1), /* is_reporter */ false)
}

pub(super) fn reported(
    path: &str,
    step: u64,
    reported_at: SystemTime,
    is_reporter: bool,
) -> CaptureInput {
    let report = Some(Report { path: path.into(), step, is_reporter, reported_at });
    CaptureInput { report, ..CaptureInput::default() }
}

#[test]
fn a_part_has_sibling_shards_and_companions() {
    let node = Node::with_files(
        None,
        &[
            "step-4.rank1.pt",
            "step-5.rank0.pt",
            "step-5.rank1.pt",
            "step-6.rank1.pt.tmp",
            "latest",
            "logs/events",
            ".yard-report-1",
        ],
    );
    let files = node.copy(input("step-5.rank0.pt", 5)).files();
    assert_eq!(files, ["latest", "logs/events", "step-5.rank0.pt", "step-5.rank1.pt"]);
}

#[test]
fn a_part_has_all_earlier_checkpoints_with_their_times_unless_keep_limits_them() {
    let mut node = Node::with_files(
        Some("it-*.pt"),
        &["it-9.pt", "it-10.pt", "it-20.pt", "it-30.pt", "it-40.pt"],
    );
    node.plan.keep_count = Some(2);
    assert_eq!(node.copy(input("it-30.pt", 30)).files(), ["it-20.pt", "it-30.pt"]);
    node.plan.keep_count = None;
    let copy = node.copy(input("it-30.pt", 30));
    assert_eq!(copy.files(), ["it-10.pt", "it-20.pt", "it-30.pt", "it-9.pt"]);
    let modified_at = |node: &Node| node.path("it-9.pt").metadata().unwrap().modified().unwrap();
    assert_eq!(modified_at(&copy), modified_at(&node));
}

#[test]
fn in_published_mode_a_part_has_the_saves_of_all_earlier_attempts() {
    let mut parts: Vec<Part> = Vec::new();
    for step in 1..=4 {
        let mut node = Node::unstarted(None, /* is_published */ true);
        node.plan.keep_count = None;
        let (node, _) = node.started(&Vec::from_iter(parts.last()), "");
        node.write(&format!("epoch-{step}"), b"w");
        node.write(&format!("state/{step}"), b"w");
        if step == 4 {
            fs::remove_file(node.restored_path("epoch-2")).unwrap();
        }
        parts.push(node.capture(input("state", 100 + step)));
    }
    let (node, _) = Node::unstarted(None, true).started(&[&parts[3]], "");
    assert_eq!(node.files(), ["epoch-1", "epoch-3", "epoch-4", "state/4"]);
}

#[test]
fn a_lightning_part_has_the_earlier_checkpoints_but_no_outdated_last_ckpt() {
    let names = ["step=1.ckpt", "last.ckpt", "step=2.ckpt", "step=3.ckpt"];
    let mut node = Node::with_files(Some("lightning"), &names);
    for (seconds, name) in (1..).zip(names) {
        let time = SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
        File::open(node.path(name)).unwrap().set_modified(time).unwrap();
    }
    node.plan.keep_count = None;
    assert_eq!(node.copy(input("step=2.ckpt", 2)).files(), ["step=1.ckpt", "step=2.ckpt"]);
}

#[test]
fn a_capture_waits_for_a_model_that_is_being_written() {
    let node = Node::with_files(None, &["step-1"]);
    node.write("best.pt", b"PK\x03\x04");
    let _writer = File::options().append(true).open(node.path("best.pt")).unwrap();
    let expected = CaptureOutcome::NotReady("best.pt is being written".into());
    assert_eq!(node.try_capture(input("step-1", 1)).unwrap_err(), expected);
    node.capture(reported("step-1", 1, SystemTime::now() - Duration::from_secs(61), true));
}

#[test]
fn identical_and_empty_files_are_restored_with_their_contents() {
    let node = Node::with_files(None, &[]);
    let files =
        [("a", "same"), ("b", ""), ("c", "same"), ("c-d", ""), ("d/e", "last"), ("d.f", "x")];
    files.iter().for_each(|(name, text)| node.write(&format!("s-1/{name}"), text.as_bytes()));
    let copy = node.copy(input("s-1", 1));
    for (name, text) in files {
        assert_eq!(fs::read_to_string(copy.path(&format!("s-1/{name}"))).unwrap(), text);
    }
}

#[test]
fn large_files_are_chunked_and_aligned() {
    let node = Node::with_files(None, &["s-1/small"]);
    let large: Vec<u8> = [vec![1; CHUNK_BYTES as usize], vec![2; 5]].concat();
    for name in ["s-1/a", "s-1/a-copy"] {
        node.write(name, &large);
    }
    let part = node.capture(input("s-1", 1));
    let manifest_range = manifest_byte_range(&part.data[0], usize::MAX).unwrap().unwrap();
    assert!(manifest_range.end.is_multiple_of(4_096));
    let manifest = Manifest::from_bytes(&part.data[0][manifest_range]).unwrap();
    assert_eq!(manifest.chunks().len(), 4);
    let (target, _) = Node::unstarted(None, false).started(&[&part], "");
    assert!(fs::read(target.path("s-1/a-copy")).unwrap() == large);
}

#[test]
fn the_first_part_wins_a_conflict() {
    let [first, second] = [(0, "first"), (1, "the second")].map(|(position, text)| {
        let mut node = Node::with_files(None, &[&format!("s-1/{text}")]);
        node.write("s-1/common", text.as_bytes());
        node.plan.position = position;
        node.capture(input("s-1", 1))
    });
    let (target, unpacked) = Node::unstarted(None, false).started(&[&first, &second], "");
    assert_eq!(unpacked.conflict, Some("s-1/common".into()));
    assert_eq!(target.files(), ["s-1/common", "s-1/first", "s-1/the second"]);
    assert_eq!(fs::read(target.path("s-1/common")).unwrap(), b"first");
}

#[test]
fn a_part_is_not_unpacked_through_the_symlink_of_an_earlier_one() {
    let (outside, target) = (Node::with_files(None, &[]), Node::unstarted(None, false));
    symlink(outside.path(""), target.path("logs")).unwrap();
    let part = Node::with_files(None, &["logs/events", "s-1/a"]).capture(input("s-1", 1));
    let (target, unpacked) = target.started(&[&part], "");
    assert_eq!(unpacked.conflict, Some("logs".into()));
    assert!(target.path("s-1/a").exists() && !outside.path("events").exists());
}

#[test]
fn a_node_that_deleted_its_shard_is_distinguished_from_one_that_never_had_any() {
    let outcome = |node: &Node, input| node.try_capture(input).map(|part| part.archive.entry_count);
    let idle_node = Node::with_files(None, &[]);
    assert_eq!(outcome(&idle_node, foreign_input("step-5", 5)), Ok(0));
    assert_eq!(outcome(&idle_node, input("step-5", 5)), Err(CaptureOutcome::Superseded));
    let node = Node::with_files(None, &["step-6/1"]);
    assert_eq!(outcome(&node, foreign_input("step-5", 5)), Err(CaptureOutcome::Superseded));

    // One of the node's two ranks has deleted its shard.
    let node = Node::with_files(None, &["step-5/2", "step-6/2", "step-6/3"]);
    node.capture(foreign_input("step-5", 5));
    let deleted_at = SystemTime::now() + Duration::from_secs(1);
    File::open(node.path("step-5")).unwrap().set_modified(deleted_at).unwrap();
    assert_eq!(outcome(&node, foreign_input("step-5", 5)), Err(CaptureOutcome::Superseded));
}

#[test]
fn a_reused_name_that_was_written_after_the_report_is_not_captured() {
    let node = Node::with_files(None, &["state.pt"]);
    node.capture(input("state.pt", 5));
    let input = reported("state.pt", 5, SystemTime::now() - Duration::from_secs(1), true);
    assert_eq!(node.try_capture(input).unwrap_err(), CaptureOutcome::Superseded);
}

/// Each rank of Hugging Face's Trainer writes one *rank file*, `rng_state_RANK.pth`.
#[test]
fn hugging_face_parts_count_their_rank_files_and_keep_the_best_checkpoint() {
    let format = Some("huggingface");
    let first_node = Node::with_files(
        format,
        &[
            "checkpoint-10/optimizer.pt",
            "checkpoint-20/optimizer.pt",
            "checkpoint-30/optimizer.pt",
            "checkpoint-30/rng_state_0.pth",
        ],
    );
    let state = format!("{{\"best_model_checkpoint\": \"{JOB_DIRECTORY}/checkpoint-10\"}}");
    first_node.write("checkpoint-30/trainer_state.json", state.as_bytes());
    let archive = first_node.capture(input("checkpoint-30", 30)).archive;
    // The node has only the file of rank 0, but a run with such files has at least two ranks.
    assert_eq!((archive.rank_file_count, archive.required_rank_file_count), (1, 2));
    let copy = first_node.copy(input("checkpoint-30", 30));
    assert!(copy.path("checkpoint-10").exists() && !copy.path("checkpoint-20").exists());

    let other_node = Node::with_files(format, &["checkpoint-20/rng_state_1.pth"]);
    let truncated_zip = b"PK\x03\x04";
    other_node.write("checkpoint-30/rng_state_1.pth", truncated_zip);
    let input = foreign_input("checkpoint-30", 30);
    assert!(matches!(other_node.try_capture(input.clone()), Err(CaptureOutcome::NotReady(_))));
    other_node.write("checkpoint-30/rng_state_1.pth", b"complete");
    let known_sequence = Some(other_node.capture(input.clone()).sequence);
    let outcome = other_node.try_capture(CaptureInput { known_sequence, ..input });
    assert!(matches!(outcome, Err(CaptureOutcome::Unchanged(_))));
    // Only rank 0 deletes old checkpoints, and it cannot reach this node's shard of
    // `checkpoint-20`. So a capture must delete that shard, but only once rank 0 has.
    for (kept_steps, has_old_shard) in [(vec![30, 20], true), (vec![30, 10], false)] {
        other_node.capture(CaptureInput { kept_steps, ..foreign_input("checkpoint-30", 30) });
        assert_eq!(other_node.path("checkpoint-20").exists(), has_old_shard);
    }
}

#[test]
fn a_lightning_checkpoint_is_restored_with_a_last_ckpt() {
    let node = Node::with_files(Some("lightning"), &["v0/step=1.ckpt", "v0/step=2.ckpt"]);
    let part = node.capture(input("v0/step=2.ckpt", 2));
    let (copy, unpacked) = Node::unstarted(None, false).started(&[&part], "v0/step=2.ckpt");
    assert_eq!(unpacked.resume_path, Path::new("v0/last.ckpt"));
    assert_eq!(copy.files(), ["v0/last.ckpt", "v0/step=2.ckpt"]);

    symlink(format!("{JOB_DIRECTORY}/v0/step=2.ckpt"), node.path("v0/last.ckpt")).unwrap();
    let copy = node.copy(input("v0/last.ckpt", 2));
    assert_eq!(fs::read(copy.path("v0/last.ckpt")).unwrap(), b"v0/step=2.ckpt");
}

#[test]
fn a_symlink_to_a_file_elsewhere_is_an_error() {
    let node = Node::with_files(None, &[]);
    symlink("/scratch/model", node.path("step-1")).unwrap();
    let (store, directory) = (Store::of(node.shim_dir.path()), tempfile::tempfile().unwrap());
    let error = capture::capture((&node.plan, &store), &input("step-1", 1), &directory, || 0);
    assert!(error.unwrap_err().to_string().contains("step-1 is a symlink to /scratch/model"));
}

#[test]
fn only_files_outside_of_checkpoints_count_as_new() {
    for has_final_model in [false, true] {
        let node = Node::with_files(None, &["step-4/a", "step-5/a"]);
        node.capture(input("step-5", 5));
        fs::remove_dir_all(node.path("step-4")).unwrap();
        if has_final_model {
            node.write("model.bin", b"final");
        }
        assert_eq!(node.exit().has_new_files, has_final_model);
    }
}

#[test]
fn a_job_that_has_succeeded_keeps_its_numbered_final_model() {
    let node = Node::with_files(None, &["model-50.pt", "model-100.pt", "model-150.pt"]);
    let input = input("model-100.pt", 100);
    assert_eq!(node.copy(input.clone()).files(), ["model-100.pt"]);
    let copy = node.copy(CaptureInput { has_succeeded: true, ..input });
    assert_eq!(copy.files(), ["model-100.pt", "model-150.pt"]);
}

#[test]
fn the_target_of_a_symlink_is_included_from_an_older_checkpoint() {
    let node = Node::with_files(None, &["step-4/w", "step-5/w", "step-6/w"]);
    symlink("../step-5/w", node.path("step-6/base")).unwrap();
    let files = node.copy(input("step-6", 6)).files();
    assert_eq!(files, ["step-5/w", "step-6/base", "step-6/w"]);
}

#[test]
fn a_restored_checkpoint_of_a_higher_step_does_not_supersede_a_new_one() {
    let part = Node::with_files(None, &["step-10.bin"]).capture(input("step-10.bin", 10));
    let (node, _) = Node::unstarted(Some("step-*.bin"), false).started(&[&part], "");
    assert_eq!(node.capture(foreign_input("step-1.bin", 1)).archive.entry_count, 0);
}

#[test]
fn a_node_does_not_capture_the_restored_files_of_another_node() {
    let mut own_node = Node::with_files(None, &["state/rank1"]);
    own_node.plan.position = 1;
    let other_part =
        Node::with_files(None, &["latest", "notes", "state/rank0"]).capture(input("state", 1));
    for has_metadata in [true, false] {
        let mut own_part = own_node.capture(input("state", 1));
        let mut node = Node::unstarted(None, false);
        // A part at another position than its metadata names stands for one without any.
        own_part.position = if has_metadata { 1 } else { 2 };
        (node.plan.position, node.plan.node_count) = (own_part.position, 3);
        let (node, _) = node.started(&[&own_part, &other_part], "");
        node.write("notes", b"changed on this node");
        assert_eq!(node.copy(input("state", 1)).files(), ["notes", "state/rank1"]);
    }
}

#[test]
fn a_file_that_follows_a_report_is_late_while_the_checkpoint_exists() {
    for is_deleted in [false, true] {
        let node = Node::with_files(None, &["step-5"]);
        node.capture(input("step-5", 5));
        assert!(!node.has_late_files());
        node.write("scores.csv", b"0.9");
        File::open(node.path("scores.csv")).unwrap().set_modified(SystemTime::UNIX_EPOCH).unwrap();
        if is_deleted {
            fs::remove_file(node.path("step-5")).unwrap();
        }
        assert_eq!(node.has_late_files(), !is_deleted);
    }
}
