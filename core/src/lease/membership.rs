//! The coordinators that vote, at one position of the replicated log.

use minicbor::{Decode, Encode};
use std::collections::BTreeSet;
use std::fmt;
use yard_common::id::{LogIndex, MemberId};
use yard_common::limits::VOTERS_MAX;

/// Identifies a membership by the log position of its entry. Messages name only committed
/// memberships, so an id in a message is unambiguous even if a deposed leader wrote another
/// membership at that position.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
#[cbor(transparent)]
pub struct MembershipId(#[n(0)] pub LogIndex);

impl fmt::Display for MembershipId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The voters as of one log entry. During a membership change (Raft's joint consensus) there are
/// two voter sets, the old and the new one, and a majority is needed in each.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Membership {
    /// The id of this membership.
    #[n(0)]
    pub id: MembershipId,
    /// The voters; during a change, the old ones.
    #[n(1)]
    pub voters: BTreeSet<MemberId>,
    /// The new voters during a change; otherwise `None`.
    #[n(2)]
    pub new_voters: Option<BTreeSet<MemberId>>,
}

impl Membership {
    /// A membership that is not joint.
    #[must_use]
    pub fn new(id: MembershipId, voters: impl IntoIterator<Item = MemberId>) -> Membership {
        Membership { id, voters: voters.into_iter().collect(), new_voters: None }
    }

    /// Whether the coordinator is a voter; during a change, in either set.
    #[must_use]
    pub fn is_voter(&self, member: MemberId) -> bool {
        self.voter_sets().any(|voters| voters.contains(&member))
    }

    /// Whether the cluster has at most one voter; during a change, in each set.
    #[must_use]
    pub fn has_single_voter(&self) -> bool {
        self.voter_sets().all(|voters| voters.len() <= 1)
    }

    /// Whether the voters that satisfy `is_counted` are a majority; during a change, of both sets.
    /// An empty set of voters has no majority.
    #[must_use]
    pub fn is_majority(&self, is_counted: impl Fn(MemberId) -> bool) -> bool {
        self.voter_sets().all(|voters| {
            let count = voters.iter().filter(|&&member| is_counted(member)).count();
            2 * count > voters.len()
        })
    }

    /// The greatest value, such as a time or a log index, that a majority of the voters has
    /// reached: of 10, 20 and 30, that is 20. `value_of` gives each voter's value. During a change,
    /// returns the lower of the results for the two sets. `None` while no majority has a value.
    #[must_use]
    pub fn value_reached_by_majority(
        &self,
        value_of: impl Fn(MemberId) -> Option<u64>,
    ) -> Option<u64> {
        let mut majority_value = u64::MAX;
        for voters in self.voter_sets() {
            // Use an array to avoid a heap allocation, since this runs for every renewal of every
            // node. A set that overflows the array yields `None`; apply rejects such a membership
            // anyway.
            let mut values = [0; VOTERS_MAX];
            let mut len = 0;
            for value in voters.iter().filter_map(|&member| value_of(member)) {
                *values.get_mut(len)? = value;
                len += 1;
            }
            let values = &mut values[..len];
            values.sort_unstable_by(|left, right| right.cmp(left));
            // In this descending order, the voter in the middle completes a majority.
            majority_value = majority_value.min(*values.get(voters.len() / 2)?);
        }
        Some(majority_value)
    }

    fn voter_sets(&self) -> impl Iterator<Item = &BTreeSet<MemberId>> {
        std::iter::once(&self.voters).chain(&self.new_voters)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_common::id::DenseId;

    fn members(ids: &[u64]) -> BTreeSet<MemberId> {
        ids.iter().copied().map(MemberId).collect()
    }

    fn membership(voters: &[u64], new_voters: Option<&[u64]>) -> Membership {
        Membership {
            id: MembershipId(LogIndex(7)),
            voters: members(voters),
            new_voters: new_voters.map(members),
        }
    }

    /// The slow, obvious version of `value_reached_by_majority`, with times as the values.
    fn oracle(membership: &Membership, times: &[Option<u64>]) -> Option<u64> {
        let time_of = |member: MemberId| times.get(member.index()).copied().flatten();
        let mut candidates: Vec<u64> = times.iter().flatten().copied().collect();
        candidates.sort_unstable();
        candidates.into_iter().rev().find(|&candidate_at_ms| {
            membership.is_majority(|member| {
                time_of(member).is_some_and(|reached_at_ms| reached_at_ms >= candidate_at_ms)
            })
        })
    }

    #[test]
    fn value_reached_by_majority_matches_the_oracle_for_all_small_cases() {
        let possible_times = [None, Some(10), Some(20), Some(30)];
        let voter_sets: [(&[u64], Option<&[u64]>); 7] = [
            (&[], None),
            (&[0], None),
            (&[0, 1], None),
            (&[0, 1, 2], None),
            (&[0, 1, 2, 3], None),
            (&[0, 1, 2], Some(&[2, 3])),
            (&[0], Some(&[1, 2, 3])),
        ];
        for (voters, new_voters) in voter_sets {
            let membership = membership(voters, new_voters);
            // Every two bits of `combination` select the time of one of four coordinators.
            for combination in 0..256usize {
                let times: Vec<_> =
                    (0..4).map(|index| possible_times[combination >> (2 * index) & 3]).collect();
                let actual = membership.value_reached_by_majority(|member| times[member.index()]);
                assert_eq!(actual, oracle(&membership, &times), "{membership:?} {times:?}");
            }
        }
    }

    #[test]
    fn a_joint_membership_needs_a_majority_of_both_sets() {
        let joint = membership(&[1, 2, 3], Some(&[3, 4, 5]));
        let is_in = |ids: &'static [u64]| move |member: MemberId| ids.contains(&member.0);
        assert!(!joint.is_majority(is_in(&[1, 2])));
        assert!(!joint.is_majority(is_in(&[4, 5])));
        assert!(joint.is_majority(is_in(&[1, 3, 4])));
        assert!(joint.is_voter(MemberId(5)) && !joint.is_voter(MemberId(6)));
    }

    #[test]
    fn a_joint_membership_has_a_single_voter_only_if_both_sets_do() {
        assert!(membership(&[1], None).has_single_voter());
        assert!(membership(&[1], Some(&[2])).has_single_voter());
        assert!(!membership(&[1], Some(&[1, 2, 3])).has_single_voter());
    }

    #[test]
    fn an_empty_membership_has_no_majority() {
        assert!(!membership(&[], None).is_majority(|_| true));
    }
}
