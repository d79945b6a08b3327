//! Raft membership changes: the leader's next step in adding and removing learners and voters.
//!
//! The state holds the desired membership, as one *record* per member (coordinator): whether it has
//! joined, and whether it must leave. The Raft log holds the actual membership. A leader moves
//! toward the desired one a step at a time, and the next leader continues from there.
//!
//! **Invariants.** A member becomes a voter only if it responds and has nearly all of the log. The
//! leader never proposes a voter set without a responsive majority, since that change could not be
//! undone. Unless an operator requests a promotion, the leader does not promote to an even number
//! of voters, since the extra voter only adds a member that can fail. It never demotes a voter that
//! is not leaving.

use crate::state::Member;
use crate::table::OrderedMap;
use std::collections::BTreeSet;
use yard_common::id::MemberId;
use yard_common::limits::VOTERS_MAX;

/// The leader's view of the membership.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MembershipView {
    /// The leader.
    pub leader: MemberId,
    /// The voters; during a change, the new ones.
    pub voters: BTreeSet<MemberId>,
    /// Whether a change of the voters is in progress.
    pub is_changing_voters: bool,
    /// The members that receive the log and do not vote.
    pub learners: BTreeSet<MemberId>,
    /// The members that responded recently, including the leader.
    pub responsive_members: BTreeSet<MemberId>,
    /// The members that have nearly all of the log.
    pub caught_up_members: BTreeSet<MemberId>,
}

/// The leader's next step toward the desired membership.
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use]
pub enum MembershipStep {
    /// The membership is as desired, or no step is possible now.
    NoChange,
    /// Add this member as a learner.
    AddLearner(MemberId),
    /// Remove this learner.
    RemoveLearner(MemberId),
    /// Change the voters to this set.
    ChangeVoters(BTreeSet<MemberId>),
    /// Transfer leadership to this member, because the leader is leaving.
    TransferLeadership(MemberId),
    /// Delete the record of this member, which has left.
    DeleteRecord(MemberId),
}

impl MembershipView {
    /// Whether a majority of these voters responds.
    #[must_use]
    pub fn has_quorum(&self, voters: &BTreeSet<MemberId>) -> bool {
        2 * voters.intersection(&self.responsive_members).count() > voters.len()
    }

    /// The voters that would remain without `id` and without those that are already leaving.
    #[must_use]
    pub fn staying_voters_except(
        &self,
        id: MemberId,
        members: &OrderedMap<MemberId, Member>,
    ) -> BTreeSet<MemberId> {
        let is_staying = |other: &&MemberId| **other != id && !is_leaving(members, **other);
        self.voters.iter().filter(is_staying).copied().collect()
    }

    /// The leader's next step toward the membership that the records in `members` describe.
    pub fn next_step(&self, members: &OrderedMap<MemberId, Member>) -> MembershipStep {
        // Remove only learners that are marked as leaving. A learner without a record stays,
        // because some members never had one: the cluster's founder, and those added directly to
        // Raft.
        if let Some(id) = self.learners.iter().find(|id| is_leaving(members, **id)) {
            return MembershipStep::RemoveLearner(*id);
        }
        let is_outside_raft =
            |id: &MemberId| !self.voters.contains(id) && !self.learners.contains(id);
        let mut departed_members =
            members.iter().filter(|(id, member)| member.is_leaving && is_outside_raft(id));
        // During a change, `voters` omits the outgoing voters, although they are still in Raft.
        if let Some((id, _)) = departed_members.next().filter(|_| !self.is_changing_voters) {
            return MembershipStep::DeleteRecord(*id);
        }
        let mut joined_members =
            members.iter().filter(|(_, member)| member.join_record.is_some() && !member.is_leaving);
        if let Some((id, _)) = joined_members.find(|(id, _)| is_outside_raft(id)) {
            return MembershipStep::AddLearner(*id);
        }
        let desired_voters = self.desired_voters(members);
        if (desired_voters == self.voters && !self.is_changing_voters)
            || !self.has_quorum(&desired_voters)
        {
            return MembershipStep::NoChange;
        }
        if desired_voters.contains(&self.leader) {
            return MembershipStep::ChangeVoters(desired_voters);
        }
        let can_lead = |id: &&MemberId| {
            self.voters.contains(*id)
                && self.responsive_members.contains(*id)
                && self.caught_up_members.contains(*id)
        };
        desired_voters
            .iter()
            .find(can_lead)
            .map_or(MembershipStep::NoChange, |id| MembershipStep::TransferLeadership(*id))
    }

    /// The desired set of voters.
    fn desired_voters(&self, members: &OrderedMap<MemberId, Member>) -> BTreeSet<MemberId> {
        let mut desired_voters: BTreeSet<MemberId> =
            self.voters.iter().filter(|id| !is_leaving(members, **id)).copied().collect();
        // A learner without a record is not promoted here: the caller that added it directly to
        // Raft also promotes it.
        let has_active_record =
            |id: &MemberId| members.get(id).is_some_and(|member| !member.is_leaving);
        let is_ready = |id: &&MemberId| {
            has_active_record(id)
                && self.responsive_members.contains(*id)
                && self.caught_up_members.contains(*id)
        };
        let mut promotion_candidates = Vec::new();
        for id in self.learners.iter().filter(is_ready) {
            if desired_voters.len() == VOTERS_MAX {
                return desired_voters;
            }
            if members.get(id).is_some_and(|member| member.is_promotion_requested) {
                desired_voters.insert(*id);
            } else {
                promotion_candidates.push(*id);
            }
        }
        promotion_candidates.truncate(VOTERS_MAX - desired_voters.len());
        // Promote one candidate fewer if that avoids an even number of voters.
        if (desired_voters.len() + promotion_candidates.len()).is_multiple_of(2) {
            promotion_candidates.pop();
        }
        desired_voters.extend(promotion_candidates);
        desired_voters
    }
}

fn is_leaving(members: &OrderedMap<MemberId, Member>, id: MemberId) -> bool {
    members.get(&id).is_some_and(|member| member.is_leaving)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::JoinRecord;
    use yard_common::id::TokenId;

    fn ids(numbers: &[u64]) -> BTreeSet<MemberId> {
        numbers.iter().copied().map(MemberId).collect()
    }

    /// A view in which member 1 leads, and all members respond and have caught up.
    fn healthy_view(voters: &[u64], learners: &[u64]) -> MembershipView {
        let voters = ids(voters);
        let learners = ids(learners);
        let all_members: BTreeSet<MemberId> = voters.union(&learners).copied().collect();
        MembershipView {
            leader: MemberId(1),
            voters,
            is_changing_voters: false,
            learners,
            responsive_members: all_members.clone(),
            caught_up_members: all_members,
        }
    }

    /// The records of members that have joined or are marked for removal. An operator has requested
    /// the promotion of those in `ids_to_promote`.
    fn member_records(
        joined_ids: &[u64],
        ids_to_promote: &[u64],
        leaving_ids: &[u64],
    ) -> OrderedMap<MemberId, Member> {
        let mut members = OrderedMap::default();
        for id in ids(joined_ids).union(&ids(leaving_ids)) {
            let join_record = JoinRecord {
                token: TokenId::from_u128(1),
                secret_sha256: [0; 32],
                key_sha256: [0; 32],
                expires_at_ms: 0,
            };
            let member = Member {
                address: "a:1".into(),
                join_record: joined_ids.contains(&id.0).then_some(join_record),
                is_promotion_requested: ids_to_promote.contains(&id.0),
                is_leaving: leaving_ids.contains(&id.0),
            };
            members.insert(*id, member);
        }
        members
    }

    #[test]
    fn a_new_member_becomes_a_learner_first() {
        let view = healthy_view(&[1], &[2]);
        assert_eq!(
            view.next_step(&member_records(&[2, 3], &[], &[])),
            MembershipStep::AddLearner(MemberId(3))
        );
    }

    #[test]
    fn the_number_of_voters_stays_odd_unless_a_promotion_is_requested() {
        let next_step = |voters: &[u64], learners: &[u64], ids_to_promote: &[u64]| {
            let joined_ids: Vec<u64> = voters[1..].iter().chain(learners).copied().collect();
            healthy_view(voters, learners).next_step(&member_records(
                &joined_ids,
                ids_to_promote,
                &[],
            ))
        };
        assert_eq!(next_step(&[1], &[2], &[]), MembershipStep::NoChange);
        assert_eq!(next_step(&[1], &[2], &[2]), MembershipStep::ChangeVoters(ids(&[1, 2])));
        assert_eq!(next_step(&[1], &[2, 3], &[]), MembershipStep::ChangeVoters(ids(&[1, 2, 3])));
        assert_eq!(next_step(&[1, 2], &[3], &[]), MembershipStep::ChangeVoters(ids(&[1, 2, 3])));
        assert_eq!(next_step(&[1, 2, 3], &[4], &[]), MembershipStep::NoChange);
        assert_eq!(
            next_step(&[1, 2, 3], &[4, 5], &[]),
            MembershipStep::ChangeVoters(ids(&[1, 2, 3, 4, 5]))
        );
        assert_eq!(
            next_step(&[1, 2, 3, 4], &[], &[]),
            MembershipStep::NoChange,
            "no voter is demoted"
        );
        let many_learners: Vec<u64> = (2..=12).collect();
        let MembershipStep::ChangeVoters(voters) = next_step(&[1], &many_learners, &many_learners)
        else {
            panic!("expected a change of the voters")
        };
        assert_eq!(voters.len(), VOTERS_MAX);
    }

    #[test]
    fn a_lagging_or_unresponsive_learner_is_not_promoted() {
        let records = member_records(&[2, 3], &[], &[]);
        let mut lagging_view = healthy_view(&[1], &[2, 3]);
        lagging_view.caught_up_members.remove(&MemberId(3));
        assert_eq!(lagging_view.next_step(&records), MembershipStep::NoChange);
        let mut unresponsive_view = healthy_view(&[1], &[2, 3]);
        unresponsive_view.responsive_members.remove(&MemberId(2));
        assert_eq!(unresponsive_view.next_step(&records), MembershipStep::NoChange);
    }

    #[test]
    fn a_voter_is_removed_only_if_the_rest_have_a_quorum() {
        let records = member_records(&[2, 3], &[], &[3]);
        let mut view = healthy_view(&[1, 2, 3], &[]);
        assert_eq!(view.next_step(&records), MembershipStep::ChangeVoters(ids(&[1, 2])));
        // The leaving voter is removed even if it is dead.
        view.responsive_members.remove(&MemberId(3));
        assert_eq!(view.next_step(&records), MembershipStep::ChangeVoters(ids(&[1, 2])));
        assert!(view.has_quorum(&view.staying_voters_except(MemberId(3), &records)));
        // Another voter is dead: the two remaining voters would have no quorum.
        view.responsive_members = ids(&[1, 3]);
        assert_eq!(view.next_step(&records), MembershipStep::NoChange);
        assert!(!view.has_quorum(&view.staying_voters_except(MemberId(3), &records)));
    }

    #[test]
    fn a_dead_voter_is_replaced_in_one_step() {
        let mut view = healthy_view(&[1, 2, 3], &[4]);
        view.responsive_members.remove(&MemberId(3));
        let records = member_records(&[2, 3, 4], &[], &[3]);
        assert_eq!(view.next_step(&records), MembershipStep::ChangeVoters(ids(&[1, 2, 4])));
    }

    #[test]
    fn a_leaving_leader_transfers_leadership_first() {
        let records = member_records(&[2, 3], &[], &[1]);
        let mut view = healthy_view(&[1, 2, 3], &[]);
        view.caught_up_members.remove(&MemberId(2));
        assert_eq!(view.next_step(&records), MembershipStep::TransferLeadership(MemberId(3)));
        view.responsive_members = ids(&[1]);
        assert_eq!(view.next_step(&records), MembershipStep::NoChange, "no member could take over");
    }

    #[test]
    fn a_leaving_learner_is_removed_before_its_record() {
        let view = healthy_view(&[1], &[2, 3]);
        assert_eq!(
            view.next_step(&member_records(&[2, 3], &[], &[2])),
            MembershipStep::RemoveLearner(MemberId(2))
        );
        // Member 3 has no record, so it is neither removed nor promoted.
        assert_eq!(view.next_step(&member_records(&[2], &[], &[])), MembershipStep::NoChange);
        assert_eq!(
            view.next_step(&member_records(&[2, 3], &[], &[4])),
            MembershipStep::DeleteRecord(MemberId(4))
        );
    }

    #[test]
    fn a_new_leader_completes_a_change_that_is_in_progress() {
        let mut view = healthy_view(&[1, 2, 3], &[]);
        view.is_changing_voters = true;
        assert_eq!(
            view.next_step(&member_records(&[2, 3], &[], &[])),
            MembershipStep::ChangeVoters(ids(&[1, 2, 3]))
        );
    }
}
