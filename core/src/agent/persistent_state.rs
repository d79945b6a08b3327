//! The persistent state of an agent, and the changes to it.

use super::desired::{AssignmentId, Fence};
use super::record::Record;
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
    /// The lease of that set.
    #[n(2)]
    pub lease: LeaseId,
    /// The records of that set's assignments, and of others that are not reaped yet.
    #[n(3)]
    pub records: BTreeMap<AssignmentId, Record>,
    /// Reports that are not acknowledged, in order.
    #[n(4)]
    pub outbox: VecDeque<Report>,
    /// The sequence number of the last report created.
    #[n(5)]
    pub last: Sequence,
    /// The last report that was created before the agent started. `None` once a leader has
    /// confirmed that it has received no later one. Until then this state may be stale, and reports
    /// created since the start may reuse the sequence numbers of reports that the leader already
    /// has.
    #[n(6)]
    #[cbor(default)]
    pub unconfirmed: Option<Sequence>,
}

/// One change to the persistent state.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Change {
    /// The node has rebooted.
    #[n(0)]
    Booted(#[n(0)] BootId),
    /// The agent has accepted a new desired set.
    #[n(1)]
    Obeyed {
        /// Its fence.
        #[n(0)]
        fence: Fence,
        /// Its lease.
        #[n(1)]
        lease: LeaseId,
    },
    /// An assignment's record is new, or has changed.
    #[n(2)]
    Recorded(#[n(0)] Record),
    /// An assignment's record is deleted: the assignment is reaped, and has left the desired set.
    #[n(3)]
    Forgotten(#[n(0)] AssignmentId),
    /// A report was added to the outbox.
    #[n(4)]
    Reported(#[n(0)] Report),
    /// The leader has received the reports up to this one. This also confirms the state, since the
    /// leader has no report that the state lacks.
    #[n(5)]
    Acknowledged(#[n(0)] Sequence),
}

impl PersistentState {
    /// The state of an agent that has just joined.
    ///
    /// An agent whose state is lost or stale also starts from here, with the last report that the
    /// leader has received as `last_sequence`; see
    /// [`Action::ResetState`](super::Action::ResetState).
    #[must_use]
    pub fn new(boot: BootId, fence: Fence, last_sequence: Sequence) -> PersistentState {
        PersistentState {
            boot,
            fence,
            lease: LeaseId(0),
            records: BTreeMap::new(),
            outbox: VecDeque::new(),
            last: last_sequence,
            unconfirmed: None,
        }
    }

    /// Marks the state as unconfirmed when an agent starts. The mark must be on disk before the
    /// agent creates any report.
    pub fn begin(&mut self) {
        self.unconfirmed.get_or_insert(self.last);
    }

    /// The sequence number of the next report.
    pub(super) fn next_sequence(&self) -> Sequence {
        Sequence(self.last.0 + 1)
    }

    /// Whether this state is stale, given the last report that the leader has received. The disk
    /// was then rolled back, or has lost flushed writes.
    pub(super) fn is_older_than(&self, last_received: Sequence) -> bool {
        // The mutant skips this check.
        last_received > self.unconfirmed.unwrap_or(self.last) && !mutant!("old_memory_trusted")
    }

    /// Applies one change. The driver replays the changes that are on disk in order.
    pub fn apply(&mut self, change: Change) {
        match change {
            Change::Booted(boot) => self.boot = boot,
            Change::Obeyed { fence, lease } => {
                assert!(fence > self.fence, "set {fence} is not above {}", self.fence);
                self.fence = fence;
                self.lease = lease;
            }
            Change::Recorded(record) => {
                self.records.insert(record.id(), record);
            }
            Change::Forgotten(id) => {
                self.records.remove(&id);
            }
            Change::Reported(report) => {
                let sequence = report.sequence;
                let last_sequence = self.last;
                assert!(sequence > last_sequence, "report {sequence} comes after {last_sequence}");
                self.last = sequence;
                self.outbox.push_back(report);
            }
            Change::Acknowledged(up_to) => {
                self.unconfirmed = None;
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
    fn unsent_reports_do_not_hide_a_stale_disk() {
        let assignment = AssignmentId { allocation: AllocationId(1), group: 0 };
        let mut persistent = PersistentState::new(BootId::from_u128(1), Fence::NONE, Sequence(10));
        // The agent starts twice without reaching a leader, and creates five reports each time.
        for _ in 0..2 {
            persistent.begin();
            for _ in 0..5 {
                let sequence = persistent.next_sequence();
                persistent.apply(Change::Reported(Report {
                    sequence,
                    assignment,
                    what: ReportKind::Reaped,
                }));
            }
        }
        assert!(!persistent.is_older_than(Sequence(10)));
        assert!(persistent.is_older_than(Sequence(12)));
        // After a leader's confirmation, the new reports count as part of the state.
        persistent.apply(Change::Acknowledged(Sequence(10)));
        assert!(!persistent.is_older_than(Sequence(20)));
        assert!(persistent.is_older_than(Sequence(21)));
    }
}
