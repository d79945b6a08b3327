//! Snapshots: the managed checkpoints of a job with `checkpoint.path` (docs/adr/checkpoints.md).
//!
//! The job reports nothing. Each node announces the saves that it observes, and describes its
//! newest save with each part that it captures. This module decides whether the parts belong to one
//! save.
//!
//! **Invariant.** A snapshot that is known to lack files replaces no other, and is never chosen.

use super::{
    Archive, CurrentAttempt, ManagedCheckpoint, PartEvent, PartId, ReportedCheckpoint,
    SharedArchive, TaskCheckpoints,
};
use crate::feature;
use crate::limits::CHECKPOINT_URI_BYTES_MAX;
use crate::state::State;
use minicbor::{Decode, Encode};
use std::collections::BTreeMap;
use yard_common::id::NodeId;

/// How long the rest of a save is awaited. The snapshot is then stored as [`Evidence::Partial`].
pub const SAVE_PAUSE_MS_MAX: u64 = 60_000;
/// The most [`PartSave::deleted_directories`].
pub const DELETED_DIRECTORIES_MAX: usize = 16;

/// Why a save is taken to be finished, from the weakest evidence to the strongest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
#[cbor(index_only)]
pub enum Evidence {
    /// It is not finished: it lacks a file that earlier saves had, or has a truncated one.
    #[n(0)]
    Partial,
    /// Its files are closed and intact, but no earlier save shows which files to expect.
    #[n(1)]
    Unconfirmed,
    /// It also has all the files that earlier saves had.
    #[n(2)]
    Repeated,
    /// It has the files that `checkpoint.format` requires, or the job has succeeded.
    #[n(3)]
    Declared,
}

/// Whether an attempt has loaded the snapshot that was restored for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum ResumeCheck {
    /// The attempt read the restored files before it saved.
    #[n(0)]
    Loaded,
    /// The attempt saved without reading them, or saved a lower step.
    #[n(1)]
    StartedOver,
}

/// What a node has observed when it captures its part.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct PartSave {
    /// Rises whenever the node's files settle in a new state.
    #[n(0)]
    pub sequence: u64,
    /// The node's newest save; `None` if its ranks save nothing.
    #[n(1)]
    pub save: Option<NodeSave>,
    /// The last directories of numbered saves that the job has deleted on this node.
    #[n(2)]
    pub deleted_directories: Vec<Box<str>>,
}

/// The files that the ranks of one node wrote in one save.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct NodeSave {
    /// The file or directory to resume from, as a path in the snapshot.
    #[n(0)]
    pub path: Box<str>,
    /// The evidence that this node's files are finished.
    #[n(1)]
    pub evidence: Evidence,
    /// How long ago the save finished. A restored save counts as finished when the ranks started.
    #[n(2)]
    pub age_ms: u64,
    /// The time between the previous save and this one, if known.
    #[n(3)]
    pub interval_ms: Option<u64>,
    /// Whether the save is finished only if another node's evidence is [`Evidence::Declared`].
    #[n(4)]
    pub needs_declaration: bool,
    /// How many saves the training has made since it last started from the beginning.
    #[n(5)]
    pub save_count: u64,
    /// `None` if the attempt did not resume, or the node cannot tell.
    #[n(6)]
    pub resume_check: Option<ResumeCheck>,
}

/// What is known about a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct SnapshotFacts {
    /// The evidence that the save was finished on all nodes.
    #[n(0)]
    pub evidence: Evidence,
    /// The [`NodeSave::save_count`] of the first node that saves.
    #[n(1)]
    pub save_count: u64,
    /// Whether the attempt that saved it had loaded its own restored snapshot.
    #[n(2)]
    pub resume_check: Option<ResumeCheck>,
}

/// The saves of an attempt's nodes. The maps are keyed by position.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct SnapshotRounds {
    /// The sequence of each announced save for which no capture has started.
    #[n(0)]
    announced: BTreeMap<u32, u64>,
    /// Like `announced`, for the saves that wait until the ranks of all nodes have exited.
    #[n(1)]
    announced_at_exit: BTreeMap<u32, u64>,
    /// The last captured save of each node.
    #[n(2)]
    captured: BTreeMap<u32, CapturedSave>,
    /// When the newest save of the last whole snapshot finished, in cluster time.
    #[n(3)]
    pub(crate) saved_at_ms: Option<u64>,
    /// The [`PartSave::deleted_directories`] of the first node in that snapshot. Scripts delete old
    /// saves only on rank 0, so the other nodes delete these with the next snapshot.
    #[n(4)]
    pub(super) deleted_directories: Vec<Box<str>>,
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
struct CapturedSave {
    /// The [`ManagedCheckpoint::number`] of the snapshot.
    #[n(0)]
    number: u64,
    #[n(1)]
    part_save: PartSave,
    /// When the event was committed, in cluster time.
    #[n(2)]
    committed_at_ms: u64,
}

impl PartSave {
    /// Whether the cluster accepts its paths.
    #[must_use]
    pub fn is_within_limits(&self) -> bool {
        let mut paths = self.save.iter().map(|save| &save.path).chain(&self.deleted_directories);
        self.deleted_directories.len() <= DELETED_DIRECTORIES_MAX
            && paths.all(|path| path.len() <= CHECKPOINT_URI_BYTES_MAX)
    }
}

impl ManagedCheckpoint {
    /// `None` unless this is a snapshot.
    #[must_use]
    pub fn snapshot_facts(&self) -> Option<SnapshotFacts> {
        self.report.as_ref()?.snapshot
    }

    /// Whether this is a snapshot of a save that did not finish.
    #[must_use]
    pub fn is_partial(&self) -> bool {
        self.snapshot_facts().is_some_and(|facts| facts.evidence == Evidence::Partial)
    }
}

impl TaskCheckpoints {
    /// Records that a save has settled on the node at `position`.
    pub(crate) fn on_save_settled(&mut self, position: u32, sequence: u64, has_exited: bool) {
        let Some(attempt) = &mut self.attempt else { return };
        let rounds = attempt.snapshot_rounds.get_or_insert_default();
        let saves = if has_exited { &mut rounds.announced_at_exit } else { &mut rounds.announced };
        let announced_sequence = saves.entry(position).or_default();
        *announced_sequence = sequence.max(*announced_sequence);
    }

    /// Records that the ranks at `position` have exited, and which saves they have deleted.
    pub(crate) fn on_ranks_exited(
        &mut self,
        position: u32,
        has_new_files: bool,
        deleted: Option<&[Box<str>]>,
    ) {
        let Some(attempt) = &mut self.attempt else { return };
        if !attempt.exited_positions.insert(position) {
            return;
        }
        attempt.has_new_files |= has_new_files;
        let Some(deleted) = deleted.filter(|_| position == 0) else { return };
        let part_save = PartSave { deleted_directories: deleted.into(), ..PartSave::default() };
        if let Some(rounds) =
            attempt.snapshot_rounds.as_mut().filter(|_| part_save.is_within_limits())
        {
            rounds.deleted_directories = part_save.deleted_directories;
        }
    }

    /// Records the capture of a part of a snapshot.
    pub(crate) fn on_snapshot_captured(
        &mut self,
        now_ms: u64,
        (node, id): (NodeId, PartId),
        archive: Archive,
        part_save: &PartSave,
    ) {
        let newest = self.checkpoints.first().filter(|newest| !newest.is_complete);
        let newest =
            newest.filter(|newest| (newest.attempt, newest.number) == (id.attempt, id.number));
        let part = newest.and_then(|newest| newest.parts.get(id.position as usize));
        let shared_count_max = SharedArchive::count_max(newest.map_or(0, |new| new.parts.len()));
        if part.is_none_or(|part| part.origin != node)
            || !part_save.is_within_limits()
            || archive.shared().len() > shared_count_max
        {
            return;
        }
        self.on_part_event(node, id, &PartEvent::Captured(archive));
        if let Some(attempt) = &mut self.attempt {
            let part_save = part_save.clone();
            let captured = CapturedSave { number: id.number, part_save, committed_at_ms: now_ms };
            attempt.snapshot_rounds.get_or_insert_default().captured.insert(id.position, captured);
        }
    }

    /// Makes a capture due if a node has announced a save that no snapshot has. While a snapshot is
    /// incomplete, its nodes capture their newer saves without a request.
    pub(super) fn request_due_snapshot(&mut self, state: &State) {
        let Some(attempt) = &mut self.attempt else { return };
        let have_ranks_exited = attempt.have_ranks_exited(&state.allocations[attempt.allocation]);
        let Some(rounds) = &mut attempt.snapshot_rounds else { return };
        if self.checkpoints.first().is_some_and(|newest| !newest.is_complete) {
            return;
        }
        let mut announced = std::mem::take(&mut rounds.announced);
        if have_ranks_exited {
            announced.append(&mut rounds.announced_at_exit);
        }
        let is_captured = |position: &u32, sequence: u64| {
            rounds.captured.get(position).is_some_and(|captured| {
                let is_stored = self.checkpoints.iter().any(|kept| kept.number == captured.number);
                is_stored && captured.part_save.sequence >= sequence
            })
        };
        announced.retain(|position, sequence| !is_captured(position, *sequence));
        let Some(position) = announced.keys().next() else { return };
        let Some(reporter) = attempt.nodes.get(*position as usize).copied() else { return };
        // The start and the completion of the capture fill in the other fields.
        attempt.latest_report = Some(ReportedCheckpoint {
            path: "".into(),
            step: 0,
            reporter,
            wall_ms: state.clock.wall_ms,
            absent_positions: Default::default(),
            snapshot: Some(SnapshotFacts {
                evidence: Evidence::Unconfirmed,
                save_count: 0,
                resume_check: None,
            }),
        });
        attempt.is_capture_due = true;
    }

    /// The number that users see of the next snapshot.
    pub(super) fn next_snapshot_number(&self) -> u64 {
        let numbers = self.checkpoints.iter().filter_map(ManagedCheckpoint::step);
        numbers.chain(self.lost_step).max().unwrap_or(0).saturating_add(1)
    }
}

/// Returns whether a checkpoint whose parts are all captured is complete. For a snapshot, that
/// depends on the nodes' saves, from which this function then fills in the report.
pub(super) fn try_complete(
    state: &State,
    attempt: Option<&mut CurrentAttempt>,
    checkpoint: &mut ManagedCheckpoint,
) -> bool {
    let Some(report) = checkpoint.report.as_mut().filter(|report| report.snapshot.is_some()) else {
        return true;
    };
    let Some(attempt) = attempt else { return false };
    let allocation = &state.allocations[attempt.allocation];
    let have_ranks_exited = attempt.have_ranks_exited(allocation);
    let Some(rounds) = &mut attempt.snapshot_rounds else { return false };
    let now_ms = state.now_ms();
    let captured = rounds.captured.values().filter(|captured| captured.number == checkpoint.number);
    let saves: Vec<NodeSave> = captured
        .filter_map(|captured| {
            let save = captured.part_save.save.clone()?;
            let age_ms =
                save.age_ms.saturating_add(now_ms.saturating_sub(captured.committed_at_ms));
            Some(NodeSave { age_ms, ..save })
        })
        .collect();
    let (Some(first), Some(age_ms)) = (saves.first(), saves.iter().map(|save| save.age_ms).min())
    else {
        // The job has deleted its saves, and left only other files.
        checkpoint.report = None;
        return true;
    };
    let has_succeeded =
        checkpoint.is_after_exit && allocation.final_cause(state.feature_level).is_success();
    let compares_counts = state.feature_level >= feature::VERIFIED_RESULTS;
    let evidence =
        if has_succeeded { Evidence::Declared } else { combined_evidence(&saves, compares_counts) };
    if evidence == Evidence::Partial && age_ms < SAVE_PAUSE_MS_MAX && !have_ranks_exited {
        return false;
    }
    if evidence != Evidence::Partial {
        rounds.saved_at_ms = Some(now_ms.saturating_sub(age_ms));
        let first_node = rounds.captured.get(&0).map(|captured| &captured.part_save);
        rounds.deleted_directories =
            first_node.map(|first| first.deleted_directories.clone()).unwrap_or_default();
    }
    let declared = saves.iter().find(|save| save.evidence == Evidence::Declared);
    report.path = declared.unwrap_or(first).path.clone();
    report.snapshot = Some(SnapshotFacts {
        evidence,
        save_count: first.save_count,
        resume_check: first.resume_check,
    });
    true
}

/// The evidence that the newest saves of all nodes, in the order of their positions, are one
/// finished save.
fn combined_evidence(saves: &[NodeSave], compares_counts: bool) -> Evidence {
    let Some(newest) = saves.iter().min_by_key(|save| save.age_ms) else {
        return Evidence::Partial;
    };
    // A node is late if its save is as old as the previous save of the newest node. A node with an
    // even older save evidently takes no part in each save.
    let interval_ms = newest.interval_ms.unwrap_or(u64::MAX).max(1);
    let saves_behind = |save: &NodeSave| {
        let lag_ms = save.age_ms - newest.age_ms;
        // About half an interval may be this node's lead or its lag. Counts decide only then, since
        // they differ for good once a node has saved alone.
        if compares_counts && (interval_ms / 4..interval_ms / 4 * 3).contains(&lag_ms) {
            return u64::from(save.save_count < newest.save_count);
        }
        lag_ms.saturating_add(interval_ms / 2) / interval_ms
    };
    let current_saves = || saves.iter().filter(|save| saves_behind(save) == 0);
    let is_declared = current_saves().any(|save| save.evidence == Evidence::Declared);
    let weakest = current_saves().map(|save| save.evidence).min().unwrap_or(Evidence::Partial);
    if weakest == Evidence::Partial || saves.iter().any(|save| saves_behind(save) == 1) {
        Evidence::Partial
    } else if is_declared {
        Evidence::Declared
    } else if current_saves().any(|save| save.needs_declaration) {
        Evidence::Partial
    } else {
        weakest
    }
}

#[cfg(test)]
mod tests {
    use super::Evidence::{Declared, Partial, Repeated, Unconfirmed};
    use super::*;

    fn combined_evidence(saves: &[NodeSave]) -> Evidence {
        super::combined_evidence(saves, /* compares_counts */ true)
    }

    fn save(evidence: Evidence, age_s: u64) -> NodeSave {
        NodeSave {
            path: "out/last.pt".into(),
            evidence,
            age_ms: age_s * 1_000,
            interval_ms: Some(100_000),
            needs_declaration: false,
            save_count: 2,
            resume_check: None,
        }
    }

    #[test]
    fn a_snapshot_is_partial_while_a_node_is_one_save_behind() {
        for (other_age_s, expected) in
            [(2, Repeated), (40, Repeated), (99, Partial), (300, Repeated)]
        {
            let saves = [save(Repeated, 2), save(Repeated, other_age_s)];
            assert_eq!(combined_evidence(&saves), expected, "{other_age_s}");
        }
    }

    #[test]
    fn a_node_that_lags_by_more_than_half_the_interval_is_awaited() {
        let previous = NodeSave { save_count: 1, ..save(Repeated, 42) };
        assert_eq!(combined_evidence(&[save(Repeated, 2), previous]), Partial);
        assert_eq!(combined_evidence(&[save(Repeated, 62), save(Repeated, 2)]), Repeated);
    }

    #[test]
    fn the_weakest_evidence_counts_unless_a_node_has_the_marker() {
        let shard = NodeSave { needs_declaration: true, ..save(Unconfirmed, 2) };
        assert_eq!(combined_evidence(&[save(Repeated, 2), save(Unconfirmed, 2)]), Unconfirmed);
        assert_eq!(combined_evidence(&[save(Declared, 2), shard.clone()]), Declared);
        assert_eq!(combined_evidence(&[save(Declared, 2), save(Partial, 2)]), Partial);
        assert_eq!(combined_evidence(&[shard.clone(), shard]), Partial);
    }
}
