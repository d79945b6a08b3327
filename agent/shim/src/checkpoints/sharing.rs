//! Checks that all nodes of an attempt see the same `checkpoint.dir`, and resume from one step.
//!
//! Each node writes a marker file while it prepares. Ranks start only when all nodes are prepared,
//! so from then on the first node must find every marker.

use super::{CheckpointFilesInput, Location};
use nix::sys::statfs::{FUSE_SUPER_MAGIC, statfs};
use std::fs;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// How long a network file system may take to show a file that another node has closed.
const VISIBLE_WITHIN: Duration = Duration::from_secs(1);
/// The most nodes that a message names.
const NAMED_MAX: usize = 4;

/// A problem that the markers reveal.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Problem {
    /// These nodes see a different directory at the same path.
    NotShared(String),
    /// These nodes chose a different checkpoint than the first node.
    OtherStep(String),
}

/// FUSE clients serve remote storage, and cache listings for longer than a check could wait.
pub(super) fn is_on_fuse(path: &Path) -> bool {
    statfs(path).is_ok_and(|stats| stats.filesystem_type() == FUSE_SUPER_MAGIC)
}

fn marker(order: &CheckpointFilesInput, attempt: u32, node_rank: usize) -> String {
    format!(".yard-node-{}-{attempt}-{node_rank}", order.task)
}

fn content(from: &Option<Location>) -> String {
    format!("{}\n", from.as_ref().map_or(0, |(_, step)| *step))
}

/// Writes this node's marker. In simple mode the job creates the directory, so the marker may have
/// to go into a directory above it. A node that cannot write there counts as not sharing it.
pub(super) fn write_marker(order: &CheckpointFilesInput, from: &Option<Location>) {
    let ancestors = Path::new(&order.root).ancestors();
    let directory = ancestors.filter(|_| order.checks_sharing).find(|path| path.is_dir());
    let Some(directory) = directory.filter(|directory| !is_on_fuse(directory)) else { return };
    let path = |attempt| directory.join(marker(order, attempt, order.node_rank));
    // The previous attempt may have stopped before its marker was checked and removed.
    let _ = fs::remove_file(path(order.attempt.saturating_sub(1)));
    let _ = fs::File::create_new(path(order.attempt))
        .and_then(|mut file| file.write_all(content(from).as_bytes()));
}

/// Reads a node's marker, and removes it.
fn take_marker(order: &CheckpointFilesInput, node_rank: usize) -> Option<String> {
    let name = marker(order, order.attempt, node_rank);
    let take = |path: PathBuf| -> io::Result<String> {
        let text = io::read_to_string(super::integrity::open(&path)?.take(32))?;
        let _ = fs::remove_file(path);
        Ok(text)
    };
    Path::new(&order.root).ancestors().find_map(|directory| take(directory.join(&name)).ok())
}

/// Checks the markers of all nodes. Runs on the first node.
pub(super) fn check(order: &CheckpointFilesInput) -> Option<Problem> {
    // Without a marker of its own, this node cannot expect any.
    let own_marker = order.checks_sharing.then(|| take_marker(order, 0)).flatten()?;
    let mut missing: Vec<usize> = (1..order.nodes.len()).collect();
    let mut differing = vec![];
    let deadline = Instant::now() + VISIBLE_WITHIN;
    loop {
        missing.retain(|node_rank| {
            let marker_text = take_marker(order, *node_rank);
            differing.extend(
                marker_text.as_ref().filter(|text| **text != own_marker).map(|_| *node_rank),
            );
            marker_text.is_none()
        });
        if missing.is_empty() || Instant::now() >= deadline {
            break;
        }
        std::thread::sleep(VISIBLE_WITHIN / 10);
    }
    let names = |ranks: &[usize]| {
        let named: Vec<&str> =
            ranks.iter().take(NAMED_MAX).map(|node_rank| &*order.nodes[*node_rank]).collect();
        let suffix = if ranks.len() > NAMED_MAX { " and others" } else { "" };
        format!("{}{suffix}", named.join(", "))
    };
    match (missing.is_empty(), differing.is_empty()) {
        (false, _) => Some(Problem::NotShared(names(&missing))),
        (true, false) => Some(Problem::OtherStep(names(&differing))),
        (true, true) => None,
    }
}
