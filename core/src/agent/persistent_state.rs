//! The persistent state of an agent, and the changes to it.

use super::desired::{AssignmentId, Fence};
use super::record::AssignmentRecord;
use super::report::Report;
use crate::mutant;
use minicbor::{Decode, Encode};
use std::collections::{BTreeMap, VecDeque};
use yard_common::id::{BootId, LeaseId, Sequence};

/// The state that an agent must recover after a restart.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct PersistentState {
    /// The boot in which this state was last written.
    #[n(0)]
    pub boot: BootId,
    /// The fence of the last desired set that the agent accepted.
    #[n(1)]
    pub fence: Fence,
    /// The lease id that came with that desired set.
    #[n(2)]
    pub lease: LeaseId,
    /// A record for each assignment that is in that desired set, or has left it and is not reaped
    /// yet.
    #[n(3)]
    pub records: BTreeMap<AssignmentId, AssignmentRecord>,
    /// The queue of reports that the leader has not acknowledged, oldest first.
    #[n(4)]
    pub outbox: VecDeque<Report>,
    /// The sequence number of the last report created.
    #[n(5)]
    pub last_sequence: Sequence,
    /// The value that `last_sequence` had when the state became unconfirmed; `None` while the state
    /// is confirmed. The state becomes unconfirmed when the agent starts. Further starts before the
    /// confirmation do not change this value.
    ///
    /// A leader **confirms** the state if it has received no report with a sequence number above
    /// this value. Until then the state may be stale, and new reports may reuse the sequence
    /// numbers of reports that the leader already has.
    #[n(6)]
    #[cbor(default)]
    pub unconfirmed_since_sequence: Option<Sequence>,
}

/// One change to the persistent state.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum StateChange {
    /// The node has rebooted.
    #[n(0)]
    Booted(#[n(0)] BootId),
    /// The agent has accepted a new desired set.
    #[n(1)]
    DesiredSetAccepted {
        /// Its fence.
        #[n(0)]
        fence: Fence,
        /// Its lease.
        #[n(1)]
        lease: LeaseId,
    },
    /// An assignment's record is new, or has changed.
    #[n(2)]
    RecordUpdated(#[n(0)] AssignmentRecord),
    /// An assignment's record is deleted: the assignment is reaped, and has left the desired set.
    #[n(3)]
    RecordDeleted(#[n(0)] AssignmentId),
    /// A report was created, and awaits its acknowledgment.
    #[n(4)]
    ReportQueued(#[n(0)] Report),
    /// The leader has received the reports up to this sequence number. This also confirms the
    /// state, since the leader has no report that the state lacks.
    #[n(5)]
    Acknowledged(#[n(0)] Sequence),
}

impl PersistentState {
    /// The state of an agent that has just joined.
    ///
    /// An agent whose state is lost or stale also starts from here, with `last_sequence` set to the
    /// sequence number of the last report that the leader has received; see
    /// [`Action::ResetState`](super::Action::ResetState).
    #[must_use]
    pub fn new(boot: BootId, fence: Fence, last_sequence: Sequence) -> PersistentState {
        PersistentState {
            boot,
            fence,
            lease: LeaseId(0),
            records: BTreeMap::new(),
            outbox: VecDeque::new(),
            last_sequence,
            unconfirmed_since_sequence: None,
        }
    }

    /// Marks the state as unconfirmed when an agent starts. The mark must be on disk before the
    /// agent creates any report.
    pub fn mark_unconfirmed(&mut self) {
        self.unconfirmed_since_sequence.get_or_insert(self.last_sequence);
    }

    /// The sequence number of the next report.
    pub(super) fn next_sequence(&self) -> Sequence {
        Sequence(self.last_sequence.0 + 1)
    }

    /// Whether this state is stale: the leader has received reports, up to `last_received`, that
    /// the state lacks. That happens if the disk was rolled back, or has lost flushed writes.
    pub(super) fn is_stale(&self, last_received: Sequence) -> bool {
        last_received > self.unconfirmed_since_sequence.unwrap_or(self.last_sequence)
            && !mutant!("rolled_back_disk_trusted")
    }

    /// Applies one change. When the agent starts, it replays the changes on its disk through this
    /// method, in order.
    pub fn apply(&mut self, change: StateChange) {
        match change {
            StateChange::Booted(boot) => self.boot = boot,
            StateChange::DesiredSetAccepted { fence, lease } => {
                assert!(fence > self.fence, "set {fence} is not above {}", self.fence);
                self.fence = fence;
                self.lease = lease;
            }
            StateChange::RecordUpdated(record) => {
                self.records.insert(record.id(), record);
            }
            StateChange::RecordDeleted(id) => {
                self.records.remove(&id);
            }
            StateChange::ReportQueued(report) => {
                let sequence = report.sequence;
                let last_sequence = self.last_sequence;
                assert!(
                    sequence > last_sequence,
                    "report {sequence} must have a higher number than report {last_sequence}"
                );
                self.last_sequence = sequence;
                self.outbox.push_back(report);
            }
            StateChange::Acknowledged(up_to) => {
                self.unconfirmed_since_sequence = None;
                while self.outbox.front().is_some_and(|report| report.sequence <= up_to) {
                    self.outbox.pop_front();
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::agent::ReportKind;
    use yard_common::id::AllocationId;

    /// After a disk rollback, new reports reuse sequence numbers that the leader has received.
    #[test]
    fn stale_state_is_detected_despite_new_unsent_reports() {
        let assignment = AssignmentId { allocation: AllocationId(1), group_index: 0 };
        let mut persistent = PersistentState::new(BootId::from_u128(1), Fence::NONE, Sequence(10));
        // The agent starts twice without reaching a leader, and creates five reports each time.
        for _ in 0..2 {
            persistent.mark_unconfirmed();
            for _ in 0..5 {
                let sequence = persistent.next_sequence();
                persistent.apply(StateChange::ReportQueued(Report {
                    sequence,
                    assignment,
                    kind: ReportKind::Reaped,
                }));
            }
        }
        assert!(!persistent.is_stale(Sequence(10)));
        assert!(persistent.is_stale(Sequence(12)));
        // After a leader's confirmation, the new reports count as part of the state.
        persistent.apply(StateChange::Acknowledged(Sequence(10)));
        assert!(!persistent.is_stale(Sequence(20)));
        assert!(persistent.is_stale(Sequence(21)));
    }
}
