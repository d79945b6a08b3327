//! Decides which members stop when their hashes differ. The verdict is a pure function of the
//! comparison results.
//!
//! Among the voters that responded, the largest group with equal hashes is presumed correct. The
//! members of all other groups stop, so that nothing more is committed without a majority that
//! agrees.
//!
//! If several groups tie, the leader's group wins, for two reasons: clients have received replies
//! from the leader's state, and if the leader stopped, a member that may be wrong would take over
//! immediately. If the leader is in none of the tied groups, the one with the lowest member id
//! wins.

use std::collections::{BTreeMap, BTreeSet};
use yard_common::id::MemberId;

/// How another member's hashes compare with this member's. Members with equal comparisons agree
/// with each other, so a comparison also identifies a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Comparison {
    /// The hashes are equal.
    Same,
    /// The hashes differ. Members with the same group number agree with each other.
    Different(u64),
}

/// The consequence of a comparison for this member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// No member differs.
    Agreed,
    /// Other members differ, and must stop. This member keeps running.
    OthersDiverged,
    /// This member's group has lost a tie, but voters that did not respond could still change the
    /// result. This member stops if later checks keep giving this verdict.
    Undecided,
    /// This member is presumed wrong, and must stop.
    SelfDiverged,
}

/// Decides the verdict for the member `own_id`. `comparisons` has an entry for each other member
/// that responded. Only `voters` count toward the size of a group.
pub(super) fn judge(
    own_id: MemberId,
    leader: Option<MemberId>,
    voters: &BTreeSet<MemberId>,
    comparisons: &BTreeMap<MemberId, Comparison>,
) -> Verdict {
    let voter_count_in = |group: Comparison| {
        comparisons
            .iter()
            .filter(|(id, comparison)| voters.contains(id) && **comparison == group)
            .count()
    };
    let own_group_size = voter_count_in(Comparison::Same) + usize::from(voters.contains(&own_id));
    let differing_groups =
        comparisons.values().filter(|group| matches!(group, Comparison::Different(_)));
    let Some(largest_other_size) = differing_groups.map(|group| voter_count_in(*group)).max()
    else {
        return Verdict::Agreed;
    };
    if largest_other_size != own_group_size {
        return if largest_other_size > own_group_size {
            Verdict::SelfDiverged
        } else {
            Verdict::OthersDiverged
        };
    }
    // A tie. The leader's group wins if it is one of the largest; otherwise, the tied group with
    // the lowest member id wins.
    let is_tied = |group: &Comparison| {
        *group == Comparison::Same || voter_count_in(*group) == largest_other_size
    };
    let tied_peer_voters =
        comparisons.iter().filter(|(id, group)| voters.contains(id) && is_tied(group));
    let tied_voters: BTreeSet<MemberId> =
        tied_peer_voters.map(|(id, _)| *id).chain(voters.get(&own_id).copied()).collect();
    let tied_leader = leader.filter(|leader| tied_voters.contains(leader));
    let tie_breaker = tied_leader.or_else(|| tied_voters.first().copied());
    let is_in_own_group =
        |id: MemberId| id == own_id || comparisons.get(&id) == Some(&Comparison::Same);
    if tie_breaker.is_some_and(is_in_own_group) {
        Verdict::OthersDiverged
    } else if voters.iter().any(|id| *id != own_id && !comparisons.contains_key(id)) {
        Verdict::Undecided
    } else {
        Verdict::SelfDiverged
    }
}

#[cfg(test)]
mod tests {
    use super::Comparison::{Different, Same};
    use super::Verdict::{Agreed, OthersDiverged, SelfDiverged, Undecided};
    use super::*;

    fn member_ids(ids: &[u64]) -> BTreeSet<MemberId> {
        ids.iter().copied().map(MemberId).collect()
    }

    /// The verdict of each reachable member. `hashes[0]` is the hash of member 1, and so on. A hash
    /// of 0 marks an unreachable member.
    fn verdicts_for(hashes: &[u64], leader_id: u64) -> Vec<Verdict> {
        let voters: BTreeSet<MemberId> = (1..=hashes.len() as u64).map(MemberId).collect();
        let reachable_members = || (1..).zip(hashes).filter(|(_, hash)| **hash > 0);
        let verdict_of = |(own_id, hash): (u64, &u64)| {
            let others = reachable_members().filter(|(id, _)| *id != own_id);
            let comparisons = others.map(|(id, other_hash)| {
                (MemberId(id), if other_hash == hash { Same } else { Different(*other_hash) })
            });
            judge(MemberId(own_id), Some(MemberId(leader_id)), &voters, &comparisons.collect())
        };
        reachable_members().map(verdict_of).collect()
    }

    #[test]
    fn minority_stops_even_if_it_includes_the_leader() {
        for leader in 1..=3 {
            assert_eq!(verdicts_for(&[7, 7, 7], leader), [Agreed; 3]);
            assert_eq!(
                verdicts_for(&[7, 7, 8], leader),
                [OthersDiverged, OthersDiverged, SelfDiverged]
            );
            assert_eq!(
                verdicts_for(&[8, 7, 7], leader),
                [SelfDiverged, OthersDiverged, OthersDiverged]
            );
        }
        let verdicts_of_five =
            [OthersDiverged, SelfDiverged, OthersDiverged, SelfDiverged, OthersDiverged];
        assert_eq!(verdicts_for(&[7, 8, 7, 9, 7], 2), verdicts_of_five);
    }

    #[test]
    fn leader_breaks_ties_and_losers_wait_for_unreachable_voters() {
        assert_eq!(verdicts_for(&[7, 8], 1), [OthersDiverged, SelfDiverged]);
        assert_eq!(verdicts_for(&[7, 8], 2), [SelfDiverged, OthersDiverged]);
        assert_eq!(verdicts_for(&[7, 8, 0], 2), [Undecided, OthersDiverged]);
        // The leader is the unreachable member.
        assert_eq!(verdicts_for(&[7, 8, 0], 3), [OthersDiverged, Undecided]);
        assert_eq!(verdicts_for(&[7, 8, 9], 3), [SelfDiverged, SelfDiverged, OthersDiverged]);
        assert_eq!(
            verdicts_for(&[7, 7, 8, 8, 9], 5),
            [OthersDiverged, OthersDiverged, SelfDiverged, SelfDiverged, SelfDiverged]
        );
    }

    #[test]
    fn surviving_members_all_have_the_same_hash() {
        // Each of five members is unreachable (0) or has one of three hashes (1 to 3).
        // `combination` encodes this as one base-4 digit per member.
        for combination in 0..4_u64.pow(5) {
            let hashes: Vec<u64> = (0..5).map(|digit| combination / 4_u64.pow(digit) % 4).collect();
            for leader in 1..=5 {
                let verdicts = verdicts_for(&hashes, leader);
                let reachable_hashes = hashes.iter().filter(|hash| **hash > 0);
                let survivors = reachable_hashes
                    .zip(&verdicts)
                    .filter(|(_, verdict)| matches!(verdict, Agreed | OthersDiverged));
                let surviving_hashes: BTreeSet<u64> = survivors.map(|(hash, _)| *hash).collect();
                let is_any_reachable = hashes.iter().any(|hash| *hash > 0);
                assert_eq!(
                    surviving_hashes.len(),
                    usize::from(is_any_reachable),
                    "{hashes:?}, {leader} leads"
                );
            }
        }
    }

    #[test]
    fn learners_do_not_count_toward_a_majority() {
        let comparisons = BTreeMap::from([(MemberId(1), Same), (MemberId(9), Different(1))]);
        assert_eq!(judge(MemberId(2), None, &member_ids(&[1, 2]), &comparisons), OthersDiverged);
        let comparisons =
            BTreeMap::from([(MemberId(1), Different(1)), (MemberId(2), Different(1))]);
        assert_eq!(judge(MemberId(9), None, &member_ids(&[1, 2]), &comparisons), SelfDiverged);
    }

    #[test]
    fn learners_do_not_replace_an_unreachable_voter_in_a_tie() {
        let verdict_of = |own_id, peer_id, voter_ids: &[u64]| {
            let comparisons =
                BTreeMap::from([(MemberId(1), Different(1)), (MemberId(peer_id), Same)]);
            judge(MemberId(own_id), Some(MemberId(1)), &member_ids(voter_ids), &comparisons)
        };
        // Voter 2 and learner 9 agree with each other, and differ from the leader.
        for (own_id, peer_id) in [(2, 9), (9, 2)] {
            assert_eq!(verdict_of(own_id, peer_id, &[1, 2, 3]), Undecided);
            assert_eq!(verdict_of(own_id, peer_id, &[1, 2]), SelfDiverged);
        }
    }
}
