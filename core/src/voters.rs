//! Raft membership changes: the leader's next step in adding and removing learners and voters.
//!
//! The state holds the desired membership: which members have joined, and which must leave. The
//! Raft log holds the actual membership. A leader moves toward the desired one a step at a time,
//! and the next leader continues from there.
//!
//! **Invariants.** A member becomes a voter only if it responds and has nearly all of the log. The
//! leader never proposes a voter set without a responsive majority, since that change could not be
//! undone. Unless asked to, it does not promote to an even number of voters, since the extra voter
//! only adds a member that can fail. It never demotes a voter that is not leaving.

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
    /// Whether a change is under way.
    pub changing: bool,
    /// The members that receive the log and do not vote.
    pub learners: BTreeSet<MemberId>,
    /// The members that responded recently, including the leader.
    pub answers: BTreeSet<MemberId>,
    /// The members that have nearly all of the log.
    pub caught_up: BTreeSet<MemberId>,
}

/// What a leader does next.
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
        let stays = |other: &&MemberId| **other != id && !is_leaving(members, **other);
        self.voters.iter().filter(stays).copied().collect()
    }

    /// The next step.
    pub fn next(&self, members: &Ordered<MemberId, Member>) -> Step {
        // A member without a record founded the cluster or was added directly to Raft: it stays.
        if let Some(id) = self.learners.iter().find(|id| is_leaving(members, **id)) {
            return Step::Forget(*id);
        }
        let is_outside = |id: &MemberId| !self.voters.contains(id) && !self.learners.contains(id);
        let mut departed = members.iter().filter(|(id, member)| member.leaves && is_outside(id));
        if let Some((id, _)) = departed.next().filter(|_| !self.changing) {
            return Step::Left(*id);
        }
        let mut joined =
            members.iter().filter(|(_, member)| member.joined.is_some() && !member.leaves);
        if let Some((id, _)) = joined.find(|(id, _)| is_outside(id)) {
            return Step::Listen(*id);
        }
        let wanted = self.wanted(members);
        if (wanted == self.voters && !self.changing) || !self.works(&wanted) {
            return Step::Nothing;
        }
        if wanted.contains(&self.leader) {
            return Step::Vote(wanted);
        }
        let can_lead = |id: &&MemberId| {
            self.voters.contains(*id) && self.answers.contains(*id) && self.caught_up.contains(*id)
        };
        wanted.iter().find(can_lead).map_or(Step::Nothing, |id| Step::HandOver(*id))
    }

    /// The desired set of voters.
    fn wanted(&self, members: &Ordered<MemberId, Member>) -> BTreeSet<MemberId> {
        let mut wanted: BTreeSet<MemberId> =
            self.voters.iter().filter(|id| !is_leaving(members, **id)).copied().collect();
        // A learner without a record was added directly to Raft, by a caller that also promotes it.
        let joined = |id: &MemberId| members.get(id).is_some_and(|member| !member.leaves);
        let ready = |id: &&MemberId| {
            joined(id) && self.answers.contains(*id) && self.caught_up.contains(*id)
        };
        let mut optional = Vec::new();
        for id in self.learners.iter().filter(ready) {
            if wanted.len() == VOTERS_MAX {
                return wanted;
            }
            if members.get(id).is_some_and(|member| member.votes) {
                wanted.insert(*id);
            } else {
                optional.push(*id);
            }
        }
        optional.truncate(VOTERS_MAX - wanted.len());
        if (wanted.len() + optional.len()).is_multiple_of(2) {
            optional.pop();
        }
        wanted.extend(optional);
        wanted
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

    /// Member 1 leads, and all members respond and have caught up.
    fn standing(voters: &[u64], learners: &[u64]) -> Standing {
        let voters = ids(voters);
        let learners = ids(learners);
        let all: BTreeSet<MemberId> = voters.union(&learners).copied().collect();
        Standing {
            leader: MemberId(1),
            voters,
            changing: false,
            learners,
            answers: all.clone(),
            caught_up: all,
        }
    }

    /// The records of members that have joined, were asked to vote, or were asked to leave.
    fn members(joined: &[u64], vote: &[u64], leave: &[u64]) -> Ordered<MemberId, Member> {
        let mut members = Ordered::default();
        for id in ids(joined).union(&ids(leave)) {
            let proof = Joined {
                token: TokenId::from_u128(1),
                secret_sha256: [0; 32],
                key_sha256: [0; 32],
                ends_ms: 0,
            };
            let member = Member {
                address: "a:1".into(),
                joined: joined.contains(&id.0).then_some(proof),
                votes: vote.contains(&id.0),
                leaves: leave.contains(&id.0),
            };
            members.insert(*id, member);
        }
        members
    }

    #[test]
    fn a_new_member_becomes_a_learner_first() {
        let standing = standing(&[1], &[2]);
        assert_eq!(standing.next(&members(&[2, 3], &[], &[])), Step::Listen(MemberId(3)));
    }

    #[test]
    fn the_number_of_voters_stays_odd_unless_a_promotion_is_requested() {
        let next = |voters: &[u64], learners: &[u64], vote: &[u64]| {
            let joined: Vec<u64> = voters[1..].iter().chain(learners).copied().collect();
            standing(voters, learners).next(&members(&joined, vote, &[]))
        };
        assert_eq!(next(&[1], &[2], &[]), Step::Nothing);
        assert_eq!(next(&[1], &[2], &[2]), Step::Vote(ids(&[1, 2])));
        assert_eq!(next(&[1], &[2, 3], &[]), Step::Vote(ids(&[1, 2, 3])));
        assert_eq!(next(&[1, 2], &[3], &[]), Step::Vote(ids(&[1, 2, 3])));
        assert_eq!(next(&[1, 2, 3], &[4], &[]), Step::Nothing);
        assert_eq!(next(&[1, 2, 3], &[4, 5], &[]), Step::Vote(ids(&[1, 2, 3, 4, 5])));
        assert_eq!(next(&[1, 2, 3, 4], &[], &[]), Step::Nothing, "no voter is demoted");
        let many: Vec<u64> = (2..=12).collect();
        let Step::Vote(voters) = next(&[1], &many, &many) else { panic!("they are to vote") };
        assert_eq!(voters.len(), VOTERS_MAX);
    }

    #[test]
    fn a_lagging_or_unresponsive_learner_is_not_promoted() {
        let members = members(&[2, 3], &[], &[]);
        let mut behind = standing(&[1], &[2, 3]);
        behind.caught_up.remove(&MemberId(3));
        assert_eq!(behind.next(&members), Step::Nothing);
        let mut unresponsive = standing(&[1], &[2, 3]);
        unresponsive.answers.remove(&MemberId(2));
        assert_eq!(unresponsive.next(&members), Step::Nothing);
    }

    #[test]
    fn a_voter_is_removed_only_if_the_rest_have_a_quorum() {
        let records = members(&[2, 3], &[], &[3]);
        let mut standing = standing(&[1, 2, 3], &[]);
        assert_eq!(standing.next(&records), Step::Vote(ids(&[1, 2])));
        // The leaving voter may also be dead.
        standing.answers.remove(&MemberId(3));
        assert_eq!(standing.next(&records), Step::Vote(ids(&[1, 2])));
        assert!(standing.works(&standing.without(MemberId(3), &records)));
        // Another voter is dead: the two remaining voters would have no quorum.
        standing.answers = ids(&[1, 3]);
        assert_eq!(standing.next(&records), Step::Nothing);
        assert!(!standing.works(&standing.without(MemberId(3), &records)));
    }

    #[test]
    fn a_dead_voter_is_replaced_in_one_step() {
        let mut standing = standing(&[1, 2, 3], &[4]);
        standing.answers.remove(&MemberId(3));
        let members = members(&[2, 3, 4], &[], &[3]);
        assert_eq!(standing.next(&members), Step::Vote(ids(&[1, 2, 4])));
    }

    #[test]
    fn a_leaving_leader_transfers_leadership_first() {
        let records = members(&[2, 3], &[], &[1]);
        let mut standing = standing(&[1, 2, 3], &[]);
        standing.caught_up.remove(&MemberId(2));
        assert_eq!(standing.next(&records), Step::HandOver(MemberId(3)));
        standing.answers = ids(&[1]);
        assert_eq!(standing.next(&records), Step::Nothing, "no member could take over");
    }

    #[test]
    fn a_leaving_learner_is_removed_before_its_record() {
        let standing = standing(&[1], &[2, 3]);
        assert_eq!(standing.next(&members(&[2, 3], &[], &[2])), Step::Forget(MemberId(2)));
        // Member 3 has no record, so it is neither removed nor promoted.
        assert_eq!(standing.next(&members(&[2], &[], &[])), Step::Nothing);
        assert_eq!(standing.next(&members(&[2, 3], &[], &[4])), Step::Left(MemberId(4)));
    }

    #[test]
    fn a_change_that_an_earlier_leader_began_is_finished() {
        let mut standing = standing(&[1, 2, 3], &[]);
        standing.changing = true;
        assert_eq!(standing.next(&members(&[2, 3], &[], &[])), Step::Vote(ids(&[1, 2, 3])));
    }
}
