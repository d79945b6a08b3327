//! Decides which copies to add, and which items are at risk. An *item* is a unit of stored data,
//! such as a sealing key, a job's code, an output copy or a log replica. An item is *required* if
//! jobs cannot start without it.
//!
//! The input is a *survey*: a list of the items with the coordinators that have each, and a
//! [`CoordinatorStatus`] for each coordinator. All coordinators compute the same replication plan
//! from the same survey, so they need no further agreement.

use super::item::{ItemKind, target_copy_count};
use super::survey::{CoordinatorStatus, InventoryStatus, StatusByCoordinator, SurveyedItem};
use std::collections::BTreeSet;
use yard_common::id::{JobId, MemberId};
use yard_core::agent::coordinators_by_log_replica_preference;

/// How well an item is replicated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReplicationHealth {
    Replicated,
    /// The item can be read, but has too few copies.
    UnderReplicated,
    /// No reachable coordinator has the item, but an unreachable one may.
    Unavailable,
    /// No coordinator has the item.
    Lost,
}

/// The *targets* of an item: the coordinators that must add a copy of it. `leaving` is a
/// coordinator that is about to be removed, if any.
///
/// The *candidates* are the coordinators that stay in the cluster, and are not known to have a
/// current copy. They are considered in the order in which agents choose coordinators for log
/// replicas. There are two special cases:
///
/// - A candidate that has been unreachable only briefly, as during a restart, probably has a copy.
///   So it counts as having one, unless `leaving` is set.
/// - A candidate whose last repair failed for this kind of item becomes a target, but may fail
///   again. So the next candidate becomes a target too.
pub(super) fn pull_targets(
    surveyed: &SurveyedItem,
    statuses: &StatusByCoordinator,
    leaving: Option<MemberId>,
) -> Vec<MemberId> {
    // An outdated log replica of a running attempt needs no repair: the node is still sending data
    // to that replica.
    let is_being_written = surveyed.item.kind() == ItemKind::Log
        && surveyed.usage.is_attempt_running
        && leaving.is_none();
    if surveyed.holders.is_empty() || (is_being_written && !surveyed.outdated_holders.is_empty()) {
        return Vec::new();
    }
    let is_staying = |id: &MemberId| {
        Some(*id) != leaving && statuses.get(id).is_some_and(|status| !status.is_leaving)
    };
    let kind = surveyed.item.kind();
    let desired_copy_count = target_copy_count(kind, &surveyed.usage).unwrap_or(usize::MAX);
    let mut missing_count = desired_copy_count
        .saturating_sub(surveyed.holders.iter().filter(|id| is_staying(id)).count());
    if missing_count == 0 {
        return Vec::new();
    }
    let candidates =
        statuses.keys().copied().filter(|id| is_staying(id) && !surveyed.holders.contains(id));
    let job = surveyed.usage.jobs.first().copied().unwrap_or(JobId(0));
    let mut targets = Vec::new();
    for id in coordinators_by_log_replica_preference(job, candidates) {
        let Some(status) = statuses.get(&id).filter(|_| missing_count > 0) else { break };
        let (should_pull, counts_as_copy) = match status.inventory_status {
            InventoryStatus::Listed => (true, !status.problems.contains_key(kind.name())),
            InventoryStatus::Unreachable { is_overdue, .. } => {
                (false, leaving.is_none() && !is_overdue)
            }
        };
        if should_pull {
            targets.push(id);
        }
        if counts_as_copy {
            missing_count -= 1;
        }
    }
    targets
}

/// How well an item is replicated on the reachable coordinators. While its attempt is running, one
/// copy is enough.
pub(super) fn replication_health(
    surveyed: &SurveyedItem,
    statuses: &StatusByCoordinator,
) -> ReplicationHealth {
    if surveyed.holders.is_empty() {
        let are_all_reachable = statuses.values().all(CoordinatorStatus::is_reachable);
        return if are_all_reachable {
            ReplicationHealth::Lost
        } else {
            ReplicationHealth::Unavailable
        };
    }
    let is_staying = |id: &&MemberId| statuses.get(*id).is_some_and(|status| !status.is_leaving);
    let desired_copy_count =
        target_copy_count(surveyed.item.kind(), &surveyed.usage).unwrap_or(usize::MAX);
    let desired_copy_count = desired_copy_count.min(statuses.keys().filter(is_staying).count());
    if surveyed.usage.is_attempt_running
        || surveyed.holders.iter().filter(is_staying).count() >= desired_copy_count
    {
        ReplicationHealth::Replicated
    } else {
        ReplicationHealth::UnderReplicated
    }
}

/// A coordinator that is about to be removed.
pub(super) struct Departure {
    pub(super) id: MemberId,
    /// Whether it is an unreachable voter. Such a coordinator must be assumed to have every
    /// required item.
    pub(super) is_unreachable_voter: bool,
    /// The remaining coordinators whose copies count as safe, for example because they have
    /// verified them.
    pub(super) trusted_holders: BTreeSet<MemberId>,
}

/// Whether removing the departing coordinator would lose the last copy of an item.
pub(super) fn is_last_copy(surveyed: &SurveyedItem, departure: &Departure) -> bool {
    let may_have_copy = surveyed.holders.contains(&departure.id)
        || surveyed.unreachable_holders.contains(&departure.id)
        || (departure.is_unreachable_voter && surveyed.usage.is_required);
    // A damaged copy counts if there is no other, because parts of it are readable.
    let has_only_damaged_copy =
        surveyed.holders.is_empty() && surveyed.damaged_holders == [departure.id];
    (may_have_copy || has_only_damaged_copy)
        && !surveyed.holders.iter().any(|id| departure.trusted_holders.contains(id))
}

#[cfg(test)]
mod tests {
    use super::super::item::{Item, ItemUsage};
    use super::*;
    use yard_common::id::PrincipalId;

    fn ids(ids: &[u64]) -> Vec<MemberId> {
        ids.iter().copied().map(MemberId).collect()
    }

    fn statuses(member_ids: &[u64]) -> StatusByCoordinator {
        ids(member_ids).into_iter().map(|id| (id, CoordinatorStatus::default())).collect()
    }

    /// The code of a finished job, which needs two copies.
    fn surveyed_code(job: u64, holders: &[u64]) -> SurveyedItem {
        let usage = ItemUsage { jobs: vec![JobId(job)], ..ItemUsage::default() };
        SurveyedItem {
            holders: ids(holders),
            ..SurveyedItem::new(Item::Code(PrincipalId(0), [0; 32]), usage)
        }
    }

    /// A sealing key, which every coordinator needs.
    fn surveyed_key(holders: &[u64]) -> SurveyedItem {
        let usage = ItemUsage { is_required: true, ..ItemUsage::default() };
        SurveyedItem { holders: ids(holders), ..SurveyedItem::new(Item::Key(7), usage) }
    }

    const OVERDUE: bool = true;
    const WITHIN_GRACE: bool = false;

    fn unreachable_status(is_overdue: bool) -> CoordinatorStatus {
        let inventory_status = InventoryStatus::Unreachable { reason: String::new(), is_overdue };
        CoordinatorStatus { inventory_status, ..CoordinatorStatus::default() }
    }

    fn sorted(mut ids: Vec<MemberId>) -> Vec<MemberId> {
        ids.sort_unstable();
        ids
    }

    #[test]
    fn one_repair_round_creates_exactly_the_missing_copies() {
        let member_ids = [1, 3, 4, 6, 7];
        let statuses = statuses(&member_ids);
        for (job, holder_mask) in
            (0..8).flat_map(|job| (1..32u32).map(move |holder_mask| (job, holder_mask)))
        {
            let holders: Vec<u64> = (0..5usize)
                .filter(|bit| holder_mask & (1u32 << *bit) != 0)
                .map(|bit| member_ids[bit])
                .collect();
            for leaving in [None, Some(MemberId(3))] {
                let mut code = surveyed_code(job, &holders);
                let staying_holder_count =
                    code.holders.iter().filter(|id| Some(**id) != leaving).count();
                let targets = pull_targets(&code, &statuses, leaving);
                assert_eq!(
                    targets.len(),
                    2usize.saturating_sub(staying_holder_count),
                    "{holders:?} {leaving:?}"
                );
                assert!(
                    targets.iter().all(|id| Some(*id) != leaving && !code.holders.contains(id))
                );
                code.holders.extend(targets);
                assert_eq!(pull_targets(&code, &statuses, leaving), []);
                assert_eq!(replication_health(&code, &statuses), ReplicationHealth::Replicated);
            }
        }
    }

    #[test]
    fn required_items_go_to_every_reachable_coordinator() {
        let mut statuses = statuses(&[1, 2, 3, 4, 5]);
        statuses.insert(MemberId(4), unreachable_status(WITHIN_GRACE));
        assert_eq!(sorted(pull_targets(&surveyed_key(&[2]), &statuses, None)), ids(&[1, 3, 5]));
        assert_eq!(pull_targets(&surveyed_key(&[]), &statuses, None), [], "there is no source");
    }

    #[test]
    fn a_restart_moves_no_data_but_a_long_outage_and_a_removal_do() {
        let code = surveyed_code(5, &[1]);
        let mut statuses = statuses(&[1, 2, 3]);
        let first_target = pull_targets(&code, &statuses, None)[0];
        // Whichever of the coordinators 2 and 3 is not the first target.
        let second_target = if first_target == MemberId(2) { MemberId(3) } else { MemberId(2) };
        statuses.insert(first_target, unreachable_status(WITHIN_GRACE));
        assert_eq!(pull_targets(&code, &statuses, None), []);
        assert_eq!(pull_targets(&code, &statuses, Some(MemberId(1))), [second_target]);
        statuses.insert(first_target, unreachable_status(OVERDUE));
        assert_eq!(pull_targets(&code, &statuses, None), [second_target]);
    }

    #[test]
    fn next_coordinator_becomes_a_target_if_the_first_cannot_store() {
        let code = surveyed_code(5, &[1]);
        let mut statuses = statuses(&[1, 2, 3]);
        let first_target = pull_targets(&code, &statuses, None)[0];
        let status_with_full_store = |kind: &str| CoordinatorStatus {
            problems: [(kind.to_string(), "full".to_string())].into(),
            ..CoordinatorStatus::default()
        };
        statuses.insert(first_target, status_with_full_store("logs"));
        assert_eq!(pull_targets(&code, &statuses, None), [first_target]);
        statuses.insert(first_target, status_with_full_store("code"));
        assert_eq!(sorted(pull_targets(&code, &statuses, None)), ids(&[2, 3]));
    }

    #[test]
    fn health_counts_only_the_copies_on_reachable_coordinators_that_stay() {
        let mut statuses = statuses(&[1, 2, 3]);
        assert_eq!(
            replication_health(&surveyed_code(1, &[1]), &self::statuses(&[1])),
            ReplicationHealth::Replicated
        );
        assert_eq!(
            replication_health(&surveyed_code(1, &[1]), &statuses),
            ReplicationHealth::UnderReplicated
        );
        assert_eq!(
            replication_health(&surveyed_key(&[1, 2]), &statuses),
            ReplicationHealth::UnderReplicated
        );
        assert_eq!(replication_health(&surveyed_key(&[]), &statuses), ReplicationHealth::Lost);
        statuses.insert(
            MemberId(3),
            CoordinatorStatus { is_leaving: true, ..CoordinatorStatus::default() },
        );
        assert_eq!(
            replication_health(&surveyed_key(&[1, 2]), &statuses),
            ReplicationHealth::Replicated
        );
        assert_eq!(
            replication_health(&surveyed_code(1, &[1, 3]), &statuses),
            ReplicationHealth::UnderReplicated
        );
        statuses.insert(MemberId(3), unreachable_status(WITHIN_GRACE));
        assert_eq!(
            replication_health(&surveyed_key(&[]), &statuses),
            ReplicationHealth::Unavailable
        );
    }

    #[test]
    fn a_copy_is_the_last_one_unless_a_trusted_coordinator_has_the_newest_version() {
        let trusted = [MemberId(2)].into();
        let mut departure =
            Departure { id: MemberId(1), is_unreachable_voter: false, trusted_holders: trusted };
        assert!(is_last_copy(&surveyed_code(1, &[1]), &departure));
        assert!(
            is_last_copy(&surveyed_code(1, &[1, 3]), &departure),
            "3 has not verified its copy"
        );
        assert!(is_last_copy(
            &SurveyedItem { outdated_holders: ids(&[2]), ..surveyed_code(1, &[1]) },
            &departure
        ));
        assert!(is_last_copy(
            &SurveyedItem { unreachable_holders: ids(&[1]), ..surveyed_code(1, &[]) },
            &departure
        ));
        assert!(is_last_copy(
            &SurveyedItem { damaged_holders: ids(&[1]), ..surveyed_code(1, &[]) },
            &departure
        ));
        assert!(!is_last_copy(
            &SurveyedItem { damaged_holders: ids(&[1]), ..surveyed_code(1, &[2]) },
            &departure
        ));
        assert!(!is_last_copy(&surveyed_code(1, &[1, 2]), &departure));
        assert!(!is_last_copy(&surveyed_key(&[]), &departure), "it is lost already");
        departure.is_unreachable_voter = true;
        assert!(is_last_copy(&surveyed_key(&[]), &departure));
        assert!(!is_last_copy(&surveyed_key(&[2]), &departure));
    }
}
