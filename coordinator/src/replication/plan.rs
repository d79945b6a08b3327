//! Decides which copies to add, and which are at risk. Every coordinator computes the same plan
//! from the same survey, so they need no further agreement.

use super::item::{Kind, copies};
use super::survey::{Presence, Row, Site, Sites};
use std::collections::BTreeSet;
use yard_common::id::{JobId, MemberId};
use yard_core::agent::log_replica_members;

/// How well an item is replicated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Health {
    Replicated,
    /// It can be read, but has too few copies.
    UnderReplicated,
    /// No reachable coordinator has it, and an unreachable one may.
    Unavailable,
    /// No coordinator has it.
    Lost,
}

/// The coordinators that must add a copy of an item. `leaving` is about to be removed.
///
/// Candidates come in the order in which agents choose them. One that is restarting, or too old
/// to list the item, keeps its place, because it probably has a copy; a removal relies on no such
/// guess. One whose last repair has failed tries again, and so does the next one.
pub(super) fn targets(row: &Row, sites: &Sites, leaving: Option<MemberId>) -> Vec<MemberId> {
    // The node of a running attempt is still sending its logs to the coordinator that lags.
    let is_arriving = row.item.kind() == Kind::Log && row.need.is_changing && leaving.is_none();
    if row.holders.is_empty() || (is_arriving && !row.outdated.is_empty()) {
        return Vec::new();
    }
    let stays = |id: &MemberId| Some(*id) != leaving && sites.get(id).is_some_and(|s| !s.leaves);
    let kind = row.item.kind();
    let wanted = copies(kind, &row.need).unwrap_or(usize::MAX);
    let mut missing = wanted.saturating_sub(row.holders.iter().filter(|id| stays(id)).count());
    if missing == 0 {
        return Vec::new();
    }
    let candidates = sites.keys().copied().filter(|id| stays(id) && !row.holders.contains(id));
    let job = row.need.jobs.first().copied().unwrap_or(JobId(0));
    let mut targets = Vec::new();
    for id in log_replica_members(job, candidates) {
        let Some(site) = sites.get(&id).filter(|_| missing > 0) else { break };
        let (pulls, counts) = match site.presence {
            Presence::Listed => (true, !site.problems.contains_key(kind.name())),
            Presence::Legacy => (row.need.is_required, leaving.is_none()),
            Presence::Unreachable { is_overdue, .. } => (false, leaving.is_none() && !is_overdue),
        };
        targets.extend(pulls.then_some(id));
        missing -= usize::from(counts);
    }
    targets
}

/// How well an item is replicated on the reachable coordinators.
pub(super) fn health(row: &Row, sites: &Sites) -> Health {
    if row.holders.is_empty() {
        let is_certain = sites.values().all(Site::is_reachable);
        return if is_certain { Health::Lost } else { Health::Unavailable };
    }
    let stays = |id: &&MemberId| sites.get(*id).is_some_and(|site| !site.leaves);
    let wanted = copies(row.item.kind(), &row.need).unwrap_or(usize::MAX);
    let wanted = wanted.min(sites.keys().filter(stays).count());
    if row.need.is_changing || row.holders.iter().filter(stays).count() >= wanted {
        Health::Replicated
    } else {
        Health::UnderReplicated
    }
}

/// A coordinator that is about to be removed.
pub(super) struct Departure {
    pub(super) id: MemberId,
    /// It is unreachable, and has voted: it may have any required item.
    pub(super) may_have_required: bool,
    /// The remaining coordinators whose copies count.
    pub(super) trusted: BTreeSet<MemberId>,
}

/// Whether the last copy of an item would go with a coordinator.
pub(super) fn is_last_copy(row: &Row, departure: &Departure) -> bool {
    let has_it = row.holders.contains(&departure.id)
        || row.unreachable.contains(&departure.id)
        || (departure.may_have_required && row.need.is_required);
    // Parts of a damaged copy are readable.
    let has_rest = row.holders.is_empty() && row.damaged == [departure.id];
    (has_it || has_rest) && !row.holders.iter().any(|id| departure.trusted.contains(id))
}

#[cfg(test)]
mod tests {
    use super::super::item::{Item, Need};
    use super::*;
    use yard_common::id::PrincipalId;

    fn ids(ids: &[u64]) -> Vec<MemberId> {
        ids.iter().copied().map(MemberId).collect()
    }

    fn sites(all: &[u64]) -> Sites {
        ids(all).into_iter().map(|id| (id, Site::default())).collect()
    }

    /// The code of a finished job, which needs two copies.
    fn row(job: u64, holders: &[u64]) -> Row {
        let need = Need { jobs: vec![JobId(job)], ..Need::default() };
        Row { holders: ids(holders), ..Row::new(Item::Code(PrincipalId(0), [0; 32]), need) }
    }

    fn key(holders: &[u64]) -> Row {
        let need = Need { is_required: true, ..Need::default() };
        Row { holders: ids(holders), ..Row::new(Item::Key(7), need) }
    }

    fn unreachable(is_overdue: bool) -> Site {
        let presence = Presence::Unreachable { why: String::new(), is_overdue };
        Site { presence, ..Site::default() }
    }

    fn sorted(mut ids: Vec<MemberId>) -> Vec<MemberId> {
        ids.sort_unstable();
        ids
    }

    #[test]
    fn one_round_gives_every_item_its_copies_and_no_more() {
        let all = [1, 3, 4, 6, 7];
        let sites = sites(&all);
        for (job, mask) in (0..8).flat_map(|job| (1..32u32).map(move |mask| (job, mask))) {
            let holders: Vec<u64> =
                (0..5usize).filter(|at| mask & (1u32 << *at) != 0).map(|at| all[at]).collect();
            for leaving in [None, Some(MemberId(3))] {
                let mut row = row(job, &holders);
                let kept = row.holders.iter().filter(|id| Some(**id) != leaving).count();
                let added = targets(&row, &sites, leaving);
                assert_eq!(added.len(), 2usize.saturating_sub(kept), "{holders:?} {leaving:?}");
                assert!(added.iter().all(|id| Some(*id) != leaving && !row.holders.contains(id)));
                row.holders.extend(added);
                assert_eq!(targets(&row, &sites, leaving), []);
                assert_eq!(health(&row, &sites), Health::Replicated);
            }
        }
    }

    #[test]
    fn required_items_go_to_every_reachable_coordinator() {
        let mut sites = sites(&[1, 2, 3, 4, 5]);
        sites.insert(MemberId(4), unreachable(false));
        sites.insert(MemberId(5), Site { presence: Presence::Legacy, ..Site::default() });
        assert_eq!(sorted(targets(&key(&[2]), &sites, None)), ids(&[1, 3, 5]));
        assert_eq!(targets(&key(&[]), &sites, None), [], "there is no source");
    }

    #[test]
    fn a_restart_moves_no_data_but_a_long_outage_and_a_removal_do() {
        let row = row(5, &[1]);
        let mut sites = sites(&[1, 2, 3]);
        let first = targets(&row, &sites, None)[0];
        let second = [MemberId(5 - first.0)];
        for site in [unreachable(false), Site { presence: Presence::Legacy, ..Site::default() }] {
            sites.insert(first, site);
            assert_eq!(targets(&row, &sites, None), []);
            assert_eq!(targets(&row, &sites, Some(MemberId(1))), second);
        }
        sites.insert(first, unreachable(true));
        assert_eq!(targets(&row, &sites, None), second);
    }

    #[test]
    fn the_next_coordinator_steps_in_for_one_that_cannot_store() {
        let row = row(5, &[1]);
        let mut sites = sites(&[1, 2, 3]);
        let first = targets(&row, &sites, None)[0];
        let full = |kind: &str| Site {
            problems: [(kind.to_string(), "full".to_string())].into(),
            ..Site::default()
        };
        sites.insert(first, full("logs"));
        assert_eq!(targets(&row, &sites, None), [first]);
        sites.insert(first, full("code"));
        assert_eq!(sorted(targets(&row, &sites, None)), ids(&[2, 3]));
    }

    #[test]
    fn health_counts_only_reachable_coordinators_that_stay() {
        let mut sites = sites(&[1, 2, 3]);
        assert_eq!(health(&row(1, &[1]), &self::sites(&[1])), Health::Replicated);
        assert_eq!(health(&row(1, &[1]), &sites), Health::UnderReplicated);
        assert_eq!(health(&key(&[1, 2]), &sites), Health::UnderReplicated);
        assert_eq!(health(&key(&[]), &sites), Health::Lost);
        sites.insert(MemberId(3), Site { leaves: true, ..Site::default() });
        assert_eq!(health(&key(&[1, 2]), &sites), Health::Replicated);
        assert_eq!(health(&row(1, &[1, 3]), &sites), Health::UnderReplicated);
        sites.insert(MemberId(3), unreachable(false));
        assert_eq!(health(&key(&[]), &sites), Health::Unavailable);
    }

    #[test]
    fn a_copy_is_the_last_one_unless_a_trusted_coordinator_has_its_version() {
        let trusted = [MemberId(2)].into();
        let mut departure = Departure { id: MemberId(1), may_have_required: false, trusted };
        assert!(is_last_copy(&row(1, &[1]), &departure));
        assert!(is_last_copy(&row(1, &[1, 3]), &departure), "3 has not verified its copy");
        assert!(is_last_copy(&Row { outdated: ids(&[2]), ..row(1, &[1]) }, &departure));
        assert!(is_last_copy(&Row { unreachable: ids(&[1]), ..row(1, &[]) }, &departure));
        assert!(is_last_copy(&Row { damaged: ids(&[1]), ..row(1, &[]) }, &departure));
        assert!(!is_last_copy(&Row { damaged: ids(&[1]), ..row(1, &[2]) }, &departure));
        assert!(!is_last_copy(&row(1, &[1, 2]), &departure));
        assert!(!is_last_copy(&key(&[]), &departure), "it is lost already");
        departure.may_have_required = true;
        assert!(is_last_copy(&key(&[]), &departure));
        assert!(!is_last_copy(&key(&[2]), &departure));
    }
}
