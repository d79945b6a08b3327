//! Which coordinators store the log replicas of a job.

use yard_common::id::{JobId, MemberId};

/// Sorts the coordinators by preference for a job's log replicas. An agent sends a replica to each
/// of the first two. A reader asks all coordinators in this order, since the membership may have
/// changed after the replicas were written.
///
/// Each coordinator has a score for each job, so jobs spread evenly, and a membership change
/// affects few replicas (rendezvous hashing: Thaler, Ravishankar 1998).
#[must_use]
pub fn coordinators_by_log_replica_preference(
    job: JobId,
    members: impl IntoIterator<Item = MemberId>,
) -> Vec<MemberId> {
    let score = |member: MemberId| split_mix_64(split_mix_64(job.0) ^ member.0);
    let mut scored_members: Vec<(u64, MemberId)> =
        members.into_iter().map(|member| (score(member), member)).collect();
    scored_members.sort_unstable_by_key(|scored_member| std::cmp::Reverse(*scored_member));
    scored_members.dedup();
    scored_members.into_iter().map(|(_, member)| member).collect()
}

/// Hashes a number with the SplitMix64 mixing function (Steele, Lea, Flood 2014).
fn split_mix_64(number: u64) -> u64 {
    let mut mixed = number.wrapping_add(0x9e37_79b9_7f4a_7c15);
    mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;

    #[test]
    fn jobs_spread_evenly_and_keep_their_preferences_when_the_membership_changes() {
        let members = |count: u64| (1..=count).map(MemberId);
        let mut first_choice_counts = BTreeMap::new();
        for job in (1..=3_000).map(JobId) {
            let preferences = coordinators_by_log_replica_preference(job, members(3));
            assert_eq!(preferences.len(), 3);
            *first_choice_counts.entry(preferences[0]).or_insert(0) += 1;
            // Removing or adding a coordinator does not change the order of the others.
            let after_removal = coordinators_by_log_replica_preference(
                job,
                members(3).filter(|member| *member != preferences[0]),
            );
            assert_eq!(after_removal, preferences[1..]);
            let mut after_addition = coordinators_by_log_replica_preference(job, members(4));
            after_addition.retain(|member| *member != MemberId(4));
            assert_eq!(after_addition, preferences);
        }
        assert!(
            first_choice_counts.values().all(|count| (900..1_100).contains(count)),
            "{first_choice_counts:?}"
        );
    }
}
