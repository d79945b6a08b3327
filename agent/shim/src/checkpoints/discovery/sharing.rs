//! Checks that all nodes of an attempt see the same `checkpoint.dir`, and resume from the same
//! step.
//!
//! While it prepares, each node writes a *marker*: a file that holds the step from which it
//! resumes. Ranks start only when all nodes are prepared, so from then on the first node must find
//! every marker.
//!
//! FUSE mounts get no markers. Instead, the nodes compare their [`Storage`] before the ranks start.

use super::{CheckpointFilesInput, CheckpointLocation};
use crate::checkpoints::files::integrity::open_nonblocking;
use minicbor::{Decode, Encode};
use nix::sys::statfs::{FUSE_SUPER_MAGIC, FsType, statfs};
use serde::{Deserialize, Serialize};
use std::fs;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// How long a network file system may take to show a file that another node has closed.
const VISIBILITY_TIMEOUT: Duration = Duration::from_secs(1);
/// How often missing markers are checked again during that time.
const MARKER_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The maximum number of nodes that a message names.
const MESSAGE_NODES_MAX: usize = 4;
/// How many bytes of a marker are read.
const MARKER_BYTES_MAX: u64 = 32;
/// The types of ext4, XFS, Btrfs, ZFS, tmpfs and overlayfs.
const LOCAL_FILE_SYSTEMS: [FsType; 6] = [
    FsType(0xEF53),
    FsType(0x5846_5342),
    FsType(0x9123_683E),
    FsType(0x2FC1_2FC1),
    FsType(0x0102_1994),
    FsType(0x794C_7630),
];

/// The file system on which a node finds `checkpoint.dir`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
#[cbor(index_only)]
pub enum Storage {
    /// Any other file system, such as NFS. Also used if the node has not checked.
    #[default]
    #[n(0)]
    Other,
    /// A file system on the node's own disk.
    #[n(1)]
    LocalDisk,
    /// A FUSE mount.
    #[n(2)]
    Fuse,
}

/// A problem that the markers reveal. Each variant holds the names of the affected nodes, as text.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum SharingProblem {
    /// These nodes see a different directory at the same path.
    NotShared(String),
    /// These nodes chose a different checkpoint than the first node.
    DifferentStep(String),
}

impl Storage {
    /// The storage of the directory, or of its nearest existing ancestor.
    pub(super) fn of(input: &CheckpointFilesInput) -> Storage {
        let mut paths = Path::new(&*input.settings.dir).ancestors();
        let stats = input
            .settings
            .should_check_dir_is_shared
            .then(|| paths.find_map(|path| statfs(path).ok()));
        match stats.flatten().map(|stats| stats.filesystem_type()) {
            Some(FUSE_SUPER_MAGIC) => Storage::Fuse,
            Some(kind) if LOCAL_FILE_SYSTEMS.contains(&kind) => Storage::LocalDisk,
            Some(_) | None => Storage::Other,
        }
    }

    /// The position in `gang` of a node that has a mount where this one has only its own disk.
    pub(crate) fn find_missing_mount(
        self,
        mut gang: impl Iterator<Item = Storage>,
    ) -> Option<usize> {
        gang.position(|other| self == Storage::LocalDisk && other == Storage::Fuse)
    }
}

/// Whether a path is on a FUSE file system. No markers are written there: FUSE clients cache
/// directory listings, so other nodes might not see a marker in time.
pub(super) fn is_on_fuse(path: &Path) -> bool {
    statfs(path).is_ok_and(|stats| stats.filesystem_type() == FUSE_SUPER_MAGIC)
}

fn marker_file_name(input: &CheckpointFilesInput, attempt: u32, node_index: usize) -> String {
    format!(".yard-node-{}-{attempt}-{node_index}", input.task_id)
}

/// The text of a marker: the step from which the node resumes, or 0 without a checkpoint.
fn marker_content(resume_from: &Option<CheckpointLocation>) -> String {
    format!("{}\n", resume_from.as_ref().map_or(0, |(_, step)| *step))
}

/// Writes this node's marker. With `checkpoint.mode: simple`, the job may create the directory
/// later, so the marker is written to the directory's nearest existing ancestor. A node that cannot
/// write its marker is reported as not sharing the directory.
pub(super) fn write_node_marker(
    input: &CheckpointFilesInput,
    resume_from: &Option<CheckpointLocation>,
) {
    if !input.settings.should_check_dir_is_shared {
        return;
    }
    let checkpoint_dir = Path::new(&*input.settings.dir);
    let directory = checkpoint_dir.ancestors().find(|path| path.is_dir());
    let Some(directory) = directory.filter(|directory| !is_on_fuse(directory)) else { return };
    let marker_path = |attempt| directory.join(marker_file_name(input, attempt, input.node_index));
    // The previous attempt may have stopped before its marker was checked and removed.
    let _ = fs::remove_file(marker_path(input.attempt.saturating_sub(1)));
    let _ = fs::File::create_new(marker_path(input.attempt))
        .and_then(|mut file| file.write_all(marker_content(resume_from).as_bytes()));
}

/// Reads a node's marker, and removes it.
fn take_marker(input: &CheckpointFilesInput, node_index: usize) -> Option<String> {
    let name = marker_file_name(input, input.attempt, node_index);
    let read_and_remove = |path: PathBuf| -> io::Result<String> {
        let text = io::read_to_string(open_nonblocking(&path)?.take(MARKER_BYTES_MAX))?;
        let _ = fs::remove_file(path);
        Ok(text)
    };
    let checkpoint_dir = Path::new(&*input.settings.dir);
    checkpoint_dir.ancestors().find_map(|directory| read_and_remove(directory.join(&name)).ok())
}

/// Checks and removes the markers of all nodes. Runs on the first node.
pub(super) fn check_markers(input: &CheckpointFilesInput) -> Option<SharingProblem> {
    // If this node wrote no marker, for example on FUSE, it cannot expect markers from the others.
    let first_node_marker =
        input.settings.should_check_dir_is_shared.then(|| take_marker(input, 0)).flatten()?;
    let mut missing_nodes: Vec<usize> = (1..input.node_names.len()).collect();
    let mut differing_nodes = vec![];
    let deadline = Instant::now() + VISIBILITY_TIMEOUT;
    loop {
        missing_nodes.retain(|node_index| {
            let marker_text = take_marker(input, *node_index);
            if marker_text.as_ref().is_some_and(|text| *text != first_node_marker) {
                differing_nodes.push(*node_index);
            }
            marker_text.is_none()
        });
        if missing_nodes.is_empty() || Instant::now() >= deadline {
            break;
        }
        std::thread::sleep(MARKER_POLL_INTERVAL);
    }
    let list_names = |node_indexes: &[usize]| {
        let node_names: Vec<&str> = node_indexes
            .iter()
            .take(MESSAGE_NODES_MAX)
            .map(|node_index| &*input.node_names[*node_index])
            .collect();
        let suffix = if node_indexes.len() > MESSAGE_NODES_MAX { " and others" } else { "" };
        format!("{}{suffix}", node_names.join(", "))
    };
    if !missing_nodes.is_empty() {
        Some(SharingProblem::NotShared(list_names(&missing_nodes)))
    } else if !differing_nodes.is_empty() {
        Some(SharingProblem::DifferentStep(list_names(&differing_nodes)))
    } else {
        None
    }
}
