//! Raft membership changes: the leader's next step in adding and removing learners and voters.
//!
//! The state holds the desired membership: which members have joined, and which must leave. The
//! Raft log holds the actual membership. A leader moves toward the desired one a step at a time,
//! and the next leader continues from there.
//!
//! **Invariants.** A member becomes a voter only if it responds and has nearly all of the log. The
//! leader never proposes a voter set without a responsive majority, since that change could not be
//! undone. Unless an operator requests a promotion, the leader does not promote to an even number
//! of voters, since the extra voter only adds a member that can fail. It never demotes a voter that
//! is not leaving.

use crate::state::Member;
use crate::table::Ordered;
use std::collections::BTreeSet;
use yard_common::id::MemberId;
use yard_common::limits::VOTERS_MAX;

/// The leader's view of the membership.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Standing {
    /// The leader.
    pub leader: MemberId,
    /// The voters; during a change, the new ones.
    pub voters: BTreeSet<MemberId>,
    /// Whether a change of the voters is in progress.
    pub changing: bool,
    /// The members that receive the log and do not vote.
    pub learners: BTreeSet<MemberId>,
    /// The members that responded recently, including the leader.
    pub answers: BTreeSet<MemberId>,
    /// The members that have nearly all of the log.
    pub caught_up: BTreeSet<MemberId>,
}

/// The leader's next step toward the desired membership. The names of the variants appear in the
/// coordinator's log messages.
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use]
pub enum Step {
    /// The membership is as desired, or no step is possible now.
    Nothing,
    /// Add this member as a learner.
    Listen(MemberId),
    /// Remove this learner.
    Forget(MemberId),
    /// Change the voters to this set.
    Vote(BTreeSet<MemberId>),
    /// Transfer leadership to this member, because the leader is leaving.
    HandOver(MemberId),
    /// Delete the record of this member, which has left.
    Left(MemberId),
}

impl Standing {
    /// Whether a majority of these voters responds.
    #[must_use]
    pub fn works(&self, voters: &BTreeSet<MemberId>) -> bool {
        2 * voters.intersection(&self.answers).count() > voters.len()
    }

    /// The voters that would remain without `id` and without those that are already leaving.
    #[must_use]
    pub fn without(&self, id: MemberId, members: &Ordered<MemberId, Member>) -> BTreeSet<MemberId> {
        let is_staying = |other: &&MemberId| **other != id && !is_leaving(members, **other);
        self.voters.iter().filter(is_staying).copied().collect()
    }

    /// The leader's next step toward the membership that the records in `members` describe.
    pub fn next(&self, members: &Ordered<MemberId, Member>) -> Step {
        // A learner without a record founded the cluster or was added directly to Raft. It is not
        // removed.
        if let Some(id) = self.learners.iter().find(|id| is_leaving(members, **id)) {
            return Step::Forget(*id);
        }
        let is_outside_raft =
            |id: &MemberId| !self.voters.contains(id) && !self.learners.contains(id);
        let mut departed =
            members.iter().filter(|(id, member)| member.leaves && is_outside_raft(id));
        if let Some((id, _)) = departed.next().filter(|_| !self.changing) {
            return Step::Left(*id);
        }
        let mut joined =
            members.iter().filter(|(_, member)| member.joined.is_some() && !member.leaves);
        if let Some((id, _)) = joined.find(|(id, _)| is_outside_raft(id)) {
            return Step::Listen(*id);
        }
        let desired_voters = self.wanted(members);
        if (desired_voters == self.voters && !self.changing) || !self.works(&desired_voters) {
            return Step::Nothing;
        }
        if desired_voters.contains(&self.leader) {
            return Step::Vote(desired_voters);
        }
        let can_lead = |id: &&MemberId| {
            self.voters.contains(*id) && self.answers.contains(*id) && self.caught_up.contains(*id)
        };
        desired_voters.iter().find(can_lead).map_or(Step::Nothing, |id| Step::HandOver(*id))
    }

    /// The desired set of voters.
    fn wanted(&self, members: &Ordered<MemberId, Member>) -> BTreeSet<MemberId> {
        let mut desired_voters: BTreeSet<MemberId> =
            self.voters.iter().filter(|id| !is_leaving(members, **id)).copied().collect();
        // A learner without a record was added directly to Raft, by a caller that also promotes it.
        // So it is not promoted here.
        let has_active_record =
            |id: &MemberId| members.get(id).is_some_and(|member| !member.leaves);
        let is_ready = |id: &&MemberId| {
            has_active_record(id) && self.answers.contains(*id) && self.caught_up.contains(*id)
        };
        let mut optional_voters = Vec::new();
        for id in self.learners.iter().filter(is_ready) {
            if desired_voters.len() == VOTERS_MAX {
                return desired_voters;
            }
            if members.get(id).is_some_and(|member| member.votes) {
                desired_voters.insert(*id);
            } else {
                optional_voters.push(*id);
            }
        }
        optional_voters.truncate(VOTERS_MAX - desired_voters.len());
        if (desired_voters.len() + optional_voters.len()).is_multiple_of(2) {
            optional_voters.pop();
        }
        desired_voters.extend(optional_voters);
        desired_voters
    }
}

fn is_leaving(members: &Ordered<MemberId, Member>, id: MemberId) -> bool {
    members.get(&id).is_some_and(|member| member.leaves)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::Joined;
    use yard_common::id::TokenId;

    fn ids(numbers: &[u64]) -> BTreeSet<MemberId> {
        numbers.iter().copied().map(MemberId).collect()
    }

    /// A view in which member 1 leads, and all members respond and have caught up.
    fn standing(voters: &[u64], learners: &[u64]) -> Standing {
        let voters = ids(voters);
        let learners = ids(learners);
        let all_members: BTreeSet<MemberId> = voters.union(&learners).copied().collect();
        Standing {
            leader: MemberId(1),
            voters,
            changing: false,
            learners,
            answers: all_members.clone(),
            caught_up: all_members,
        }
    }

    /// The records of the members that have `joined`. Those in `promoted` were requested as voters,
    /// and those in `leaving` are marked for removal.
    fn members(joined: &[u64], promoted: &[u64], leaving: &[u64]) -> Ordered<MemberId, Member> {
        let mut members = Ordered::default();
        for id in ids(joined).union(&ids(leaving)) {
            let credentials = Joined {
                token: TokenId::from_u128(1),
                secret_sha256: [0; 32],
                key_sha256: [0; 32],
                ends_ms: 0,
            };
            let member = Member {
                address: "a:1".into(),
                joined: joined.contains(&id.0).then_some(credentials),
                votes: promoted.contains(&id.0),
                leaves: leaving.contains(&id.0),
            };
            members.insert(*id, member);
        }
        members
    }

    #[test]
    fn a_new_member_becomes_a_learner_first() {
        let view = standing(&[1], &[2]);
        assert_eq!(view.next(&members(&[2, 3], &[], &[])), Step::Listen(MemberId(3)));
    }

    #[test]
    fn the_number_of_voters_stays_odd_unless_a_promotion_is_requested() {
        let next_step = |voters: &[u64], learners: &[u64], promoted: &[u64]| {
            let joined: Vec<u64> = voters[1..].iter().chain(learners).copied().collect();
            standing(voters, learners).next(&members(&joined, promoted, &[]))
        };
        assert_eq!(next_step(&[1], &[2], &[]), Step::Nothing);
        assert_eq!(next_step(&[1], &[2], &[2]), Step::Vote(ids(&[1, 2])));
        assert_eq!(next_step(&[1], &[2, 3], &[]), Step::Vote(ids(&[1, 2, 3])));
        assert_eq!(next_step(&[1, 2], &[3], &[]), Step::Vote(ids(&[1, 2, 3])));
        assert_eq!(next_step(&[1, 2, 3], &[4], &[]), Step::Nothing);
        assert_eq!(next_step(&[1, 2, 3], &[4, 5], &[]), Step::Vote(ids(&[1, 2, 3, 4, 5])));
        assert_eq!(next_step(&[1, 2, 3, 4], &[], &[]), Step::Nothing, "no voter is demoted");
        let many_learners: Vec<u64> = (2..=12).collect();
        let Step::Vote(voters) = next_step(&[1], &many_learners, &many_learners) else {
            panic!("expected a change of the voters")
        };
        assert_eq!(voters.len(), VOTERS_MAX);
    }

    #[test]
    fn a_lagging_or_unresponsive_learner_is_not_promoted() {
        let records = members(&[2, 3], &[], &[]);
        let mut lagging = standing(&[1], &[2, 3]);
        lagging.caught_up.remove(&MemberId(3));
        assert_eq!(lagging.next(&records), Step::Nothing);
        let mut unresponsive = standing(&[1], &[2, 3]);
        unresponsive.answers.remove(&MemberId(2));
        assert_eq!(unresponsive.next(&records), Step::Nothing);
    }

    #[test]
    fn a_voter_is_removed_only_if_the_rest_have_a_quorum() {
        let records = members(&[2, 3], &[], &[3]);
        let mut view = standing(&[1, 2, 3], &[]);
        assert_eq!(view.next(&records), Step::Vote(ids(&[1, 2])));
        // The leaving voter may also be dead.
        view.answers.remove(&MemberId(3));
        assert_eq!(view.next(&records), Step::Vote(ids(&[1, 2])));
        assert!(view.works(&view.without(MemberId(3), &records)));
        // Another voter is dead: the two remaining voters would have no quorum.
        view.answers = ids(&[1, 3]);
        assert_eq!(view.next(&records), Step::Nothing);
        assert!(!view.works(&view.without(MemberId(3), &records)));
    }

    #[test]
    fn a_dead_voter_is_replaced_in_one_step() {
        let mut view = standing(&[1, 2, 3], &[4]);
        view.answers.remove(&MemberId(3));
        let records = members(&[2, 3, 4], &[], &[3]);
        assert_eq!(view.next(&records), Step::Vote(ids(&[1, 2, 4])));
    }

    #[test]
    fn a_leaving_leader_transfers_leadership_first() {
        let records = members(&[2, 3], &[], &[1]);
        let mut view = standing(&[1, 2, 3], &[]);
        view.caught_up.remove(&MemberId(2));
        assert_eq!(view.next(&records), Step::HandOver(MemberId(3)));
        view.answers = ids(&[1]);
        assert_eq!(view.next(&records), Step::Nothing, "no member could take over");
    }

    #[test]
    fn a_leaving_learner_is_removed_before_its_record() {
        let view = standing(&[1], &[2, 3]);
        assert_eq!(view.next(&members(&[2, 3], &[], &[2])), Step::Forget(MemberId(2)));
        // Member 3 has no record, so it is neither removed nor promoted.
        assert_eq!(view.next(&members(&[2], &[], &[])), Step::Nothing);
        assert_eq!(view.next(&members(&[2, 3], &[], &[4])), Step::Left(MemberId(4)));
    }

    #[test]
    fn a_change_that_an_earlier_leader_began_is_finished() {
        let mut view = standing(&[1, 2, 3], &[]);
        view.changing = true;
        assert_eq!(view.next(&members(&[2, 3], &[], &[])), Step::Vote(ids(&[1, 2, 3])));
    }
}
