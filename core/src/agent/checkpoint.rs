//! Forwards a job's checkpoint reports to the leader, and tracks their acknowledgment.
//!
//! A checkpoint is *published* once the cluster has committed and accepted its report. A shim
//! numbers the checkpoints of its job, and reports the next one only after the previous one is
//! published. So an assignment has one report in flight, however often its job reports and however
//! long the cluster has no leader. The exception is that a second report may be sent when the
//! assignment exits or its agent restarts.

use super::automaton::{AgentAutomaton, Effects};
use super::desired::{AssignmentId, DesiredPhase};
use super::persistent_state::PersistentState;
use super::record::AssignmentRecord;
use super::report::{Report, ReportKind};
use crate::limits::AGENT_REPORT_BACKLOG_MAX;
use minicbor::{Decode, Encode};
use yard_common::ExitCause;
use yard_common::id::Sequence;

/// A checkpoint, as a job has reported it.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct CheckpointReport {
    /// The number of this report among the assignment's checkpoint reports, from 1.
    #[n(0)]
    pub number: u64,
    /// The location of the checkpoint.
    #[n(1)]
    pub uri: Box<str>,
    /// The job's training step.
    #[n(2)]
    pub step: u64,
    /// Whether the job wrote the checkpoint in response to the checkpoint request that precedes a
    /// planned stop.
    #[n(3)]
    pub is_for_planned_stop: bool,
}

impl AgentAutomaton {
    /// Reports a checkpoint, unless it was already reported.
    pub(super) fn on_checkpoint(
        &mut self,
        id: AssignmentId,
        report: &CheckpointReport,
        effects: &mut Effects,
    ) {
        let last_reported =
            self.persistent.records.get(&id).and_then(|record| record.last_checkpoint);
        if last_reported.is_none_or(|(last_number, _)| last_number < report.number) {
            self.report_checkpoint(id, report, effects);
        }
    }

    /// The checkpoints to report again on a new control stream: each assignment's latest
    /// checkpoint, if the leader has received its report, but the report is still in the outbox
    /// (the agent's queue of unacknowledged reports). `last_received` is the sequence number of the
    /// last report that the leader has received.
    ///
    /// The agent cannot know whether the cluster accepted these reports. Only a desired set would
    /// show a rejection. The leader normally sends one before each acknowledgment, but a new stream
    /// is an exception: it acknowledges these reports first.
    pub(super) fn checkpoints_to_resend(
        &self,
        last_received: Sequence,
    ) -> Vec<(AssignmentId, CheckpointReport)> {
        let received_reports =
            self.persistent.outbox.iter().take_while(|report| report.sequence <= last_received);
        let as_latest_checkpoint = |queued_report: &Report| {
            let ReportKind::Checkpoint(report) = &queued_report.kind else { return None };
            let (_, sequence) =
                self.persistent.records.get(&queued_report.assignment)?.last_checkpoint?;
            (sequence == queued_report.sequence).then(|| (queued_report.assignment, report.clone()))
        };
        received_reports.filter_map(as_latest_checkpoint).collect()
    }

    /// Reports a checkpoint, unless its attempt has finished on this node or in the cluster.
    pub(super) fn report_checkpoint(
        &mut self,
        id: AssignmentId,
        report: &CheckpointReport,
        effects: &mut Effects,
    ) {
        let sequence = self.persistent.next_sequence();
        let Some(record) = self.persistent.records.get_mut(&id) else { return };
        if record.is_unfinished() && !record.is_abandoned_by_cluster() {
            record.last_checkpoint = Some((report.number, sequence));
            self.queue_reports(id, [ReportKind::Checkpoint(report.clone())], effects);
        }
    }

    /// Reports that a checkpoint is being written. The report is dropped if many reports are
    /// unacknowledged.
    pub(super) fn on_checkpoint_progress(&mut self, id: AssignmentId, effects: &mut Effects) {
        let has_report_capacity = self.persistent.outbox.len() < AGENT_REPORT_BACKLOG_MAX / 2;
        if has_report_capacity
            && self.persistent.records.get(&id).is_some_and(AssignmentRecord::is_unfinished)
        {
            self.queue_reports(id, [ReportKind::CheckpointProgress], effects);
        }
    }
}

impl AssignmentRecord {
    /// Whether the cluster considers the attempt finished, although it may still run on this node.
    fn is_abandoned_by_cluster(&self) -> bool {
        let phase = self.assignment.phase;
        !self.is_desired
            || matches!(phase, DesiredPhase::Stop { cause: ExitCause::StoppedWithGang, .. })
    }
}

impl PersistentState {
    /// The number of an assignment's last checkpoint, if it is published.
    ///
    /// An acknowledgment alone does not prove that: the leader also acknowledges a report that was
    /// rejected because its attempt had finished. But the leader sends the desired set before each
    /// acknowledgment, so in that case the record already shows that the attempt has finished.
    #[must_use]
    pub fn published_checkpoint(&self, record: &AssignmentRecord) -> Option<u64> {
        let (number, sequence) = record.last_checkpoint?;
        let is_committed =
            self.outbox.front().is_none_or(|oldest_report| oldest_report.sequence > sequence);
        (is_committed && !record.is_abandoned_by_cluster()).then_some(number)
    }
}
