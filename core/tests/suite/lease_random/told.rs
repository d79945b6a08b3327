//! How long the node's `fenced` ranks may outlive it, by what it was told: counted apart from the
//! holder.

use std::collections::{BTreeMap, BTreeSet};
use yard_common::id::MemberId;
use yard_core::lease::{Ack, Membership, MembershipId};

/// With a single coordinator, and with several.
const FENCED_MS: [u64; 2] = [3_600_000, 60_000];

/// Under which memberships the node was answered.
#[derive(Default)]
pub(crate) struct Told {
    /// Who answered its present lease.
    answers: BTreeMap<MembershipId, BTreeSet<MemberId>>,
    /// The latest membership of which a majority did, of this lease or else of one before.
    latest: Option<Membership>,
}

impl Told {
    /// An answer that counts. Whether the node learns by it that there are several coordinators
    /// now.
    pub(crate) fn hear(&mut self, ack: &Ack) -> bool {
        let answers = self.answers.entry(ack.membership.id).or_default();
        answers.insert(ack.member);
        let majority = ack.membership.is_majority(|member| answers.contains(&member));
        let known = self.latest.as_ref();
        if !majority || known.is_some_and(|known| known.id >= ack.membership.id) {
            return false;
        }
        let grows = known.is_some_and(Membership::is_alone) && !ack.membership.is_alone();
        self.latest = Some(ack.membership.clone());
        grows
    }

    /// The node has another lease.
    pub(crate) fn succeed(&mut self) {
        self.answers.clear();
    }

    /// The latest time at which ranks may have to kill themselves, if it is cut off now.
    pub(crate) fn latest_kill_ms(&self, now_ms: u64) -> u64 {
        let several = self.latest.as_ref().is_some_and(|latest| !latest.is_alone());
        now_ms + FENCED_MS[usize::from(several)]
    }
}
