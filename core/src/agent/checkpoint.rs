//! Checkpoints on their way from a job to the coordinator, and the word back that they are there.
//!
//! A shim numbers the checkpoints of its job, and tells the next one when the one before is
//! published. So an assignment has one report on its way, however often its job reports and however
//! long nobody leads; and one more when it ends, or its agent comes back.

use super::automaton::{Agent, Turn};
use super::desired::{AssignmentId, DesiredPhase};
use super::persistent_state::PersistentState;
use super::record::Record;
use super::report::{Report, ReportKind};
use crate::limits::AGENT_OUTBOX_MAX;
use minicbor::{Decode, Encode};
use yard_common::ExitCause;
use yard_common::id::Sequence;

/// A checkpoint, as a job has reported it.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct CheckpointReport {
    /// Counts the reports of one assignment, from 1.
    #[n(0)]
    pub number: u64,
    /// Where it is.
    #[n(1)]
    pub uri: Box<str>,
    /// How far the job had come.
    #[n(2)]
    pub step: u64,
    /// Whether the job had been asked for it by a stop.
    #[n(3)]
    pub answers_stop: bool,
}

impl Agent {
    /// Passes a checkpoint on, unless that was done before.
    pub(super) fn on_checkpoint(
        &mut self,
        id: AssignmentId,
        report: &CheckpointReport,
        turn: &mut Turn,
    ) {
        let told = self.kept.records.get(&id).and_then(|record| record.checkpoint);
        if told.is_none_or(|(number, _)| number < report.number) {
            self.report_checkpoint(id, report, turn);
        }
    }

    /// The last checkpoints of assignments that wait for their acknowledgement, up to this report.
    /// A new stream acknowledges them before its first desired set, so nobody knows whether they
    /// were taken: they are reported once more.
    pub(super) fn checkpoints_up_to(
        &self,
        last: Sequence,
    ) -> Vec<(AssignmentId, CheckpointReport)> {
        let heard = self.kept.outbox.iter().take_while(|report| report.sequence <= last);
        let checkpoint = |one: &Report| {
            let ReportKind::Checkpoint(report) = &one.what else { return None };
            let (_, sequence) = self.kept.records.get(&one.assignment)?.checkpoint?;
            (sequence == one.sequence).then(|| (one.assignment, report.clone()))
        };
        heard.filter_map(checkpoint).collect()
    }

    /// Reports a checkpoint of an attempt that still counts.
    pub(super) fn report_checkpoint(
        &mut self,
        id: AssignmentId,
        report: &CheckpointReport,
        turn: &mut Turn,
    ) {
        let sequence = Sequence(self.kept.last.0 + 1);
        let Some(record) = self.kept.records.get_mut(&id) else { return };
        if record.is_live() && !record.is_replaced() {
            record.checkpoint = Some((report.number, sequence));
            self.report(id, [ReportKind::Checkpoint(report.clone())], turn);
        }
    }

    /// Passes on that a checkpoint is being written. While the coordinator does not listen, this is
    /// left out before anything else is.
    pub(super) fn on_checkpoint_progress(&mut self, id: AssignmentId, turn: &mut Turn) {
        let has_room = self.kept.outbox.len() < AGENT_OUTBOX_MAX / 2;
        if has_room && self.kept.records.get(&id).is_some_and(Record::is_live) {
            self.report(id, [ReportKind::CheckpointProgress], turn);
        }
    }
}

impl Record {
    /// Whether its attempt has ended for the coordinator.
    fn is_replaced(&self) -> bool {
        let phase = self.assignment.phase;
        !self.wanted
            || matches!(phase, DesiredPhase::Stop { cause: ExitCause::StoppedWithGang, .. })
    }
}

impl PersistentState {
    /// The number of an assignment's last checkpoint, once it is published.
    ///
    /// A report that was refused is acknowledged as well. But the leader sends the desired set
    /// before each acknowledgement, so by then it is known here that the attempt has ended.
    #[must_use]
    pub fn published(&self, record: &Record) -> Option<u64> {
        let (number, sequence) = record.checkpoint?;
        let is_committed = self.outbox.front().is_none_or(|first| first.sequence > sequence);
        (is_committed && !record.is_replaced()).then_some(number)
    }
}
