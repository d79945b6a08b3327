//! The log entries that followers have acknowledged while this member was their leader.
//!
//! If a follower lacks an entry that it has acknowledged, it was restarted from an older copy of
//! its data directory. It may have lost a vote as well, so it must not count toward a majority. A
//! reply that reveals such a loss is withheld from openraft, which would treat the loss as an
//! internal bug.

use crate::storage::{Position, Vote};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use yard_common::id::MemberId;

/// A follower's acknowledgement that its log is durable up to an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, minicbor::Encode, minicbor::Decode)]
pub(crate) struct Ack {
    /// The Raft vote of the leader that received the acknowledgement. It identifies that leader and
    /// its term.
    #[n(0)]
    pub(crate) vote: Vote,
    /// The last acknowledged entry.
    #[n(1)]
    pub(crate) last_position: Position,
}

/// The latest acknowledgement of each member. Clones share one map.
#[derive(Clone, Default)]
pub(crate) struct Acks(Arc<Mutex<BTreeMap<MemberId, Ack>>>);

impl Acks {
    /// The latest acknowledgement of `member`.
    pub(crate) fn get(&self, member: MemberId) -> Option<Ack> {
        self.0.lock().get(&member).copied()
    }

    /// Records that `member` has acknowledged the entries up to `last_position`. Under one leader,
    /// the position only rises. Under another leader it may fall, since that leader may truncate
    /// the follower's log.
    pub(super) fn record(&self, member: MemberId, vote: Vote, last_position: Position) {
        let mut acks = self.0.lock();
        let new_ack = Ack { vote, last_position };
        let stored_ack = acks.entry(member).or_insert(new_ack);
        if stored_ack.vote != vote || stored_ack.last_position < last_position {
            *stored_ack = new_ack;
        }
    }
}

impl Ack {
    /// Whether this acknowledgement was given under `vote`, and includes `missing_entry`, an entry
    /// that the follower now lacks. If so, the follower has lost that entry. False if no entry is
    /// missing.
    pub(super) fn covers(&self, vote: Vote, missing_entry: Option<Position>) -> bool {
        self.vote == vote
            && missing_entry.is_some_and(|position| position.index <= self.last_position.index)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_common::id::{LeaderId, LogIndex};

    #[test]
    fn acked_position_only_rises_under_one_leader_and_resets_under_another() {
        let leader = |term| LeaderId { term, member: MemberId(1) };
        let vote = |term| Vote { leader: leader(term), is_committed: true };
        let position = |term, index| Position { leader: leader(term), index: LogIndex(index) };
        let acks = Acks::default();
        let member = MemberId(2);
        assert!(acks.get(member).is_none());
        acks.record(member, vote(1), position(1, 9));
        acks.record(member, vote(1), position(1, 7));
        let ack = acks.get(member).unwrap();
        assert_eq!(ack.last_position, position(1, 9), "a late reply does not lower the position");
        assert!(
            ack.covers(vote(1), Some(position(1, 9))) && ack.covers(vote(1), Some(position(1, 3)))
        );
        assert!(!ack.covers(vote(1), Some(position(1, 10))) && !ack.covers(vote(1), None));
        assert!(!ack.covers(vote(2), Some(position(1, 3))), "another leader may truncate it");
        acks.record(member, vote(3), position(3, 5));
        assert_eq!(acks.get(member).unwrap().last_position, position(3, 5));
    }
}
