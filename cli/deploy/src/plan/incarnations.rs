//! Finds the coordinators that a restore has replaced.
//!
//! **Invariant.** A coordinator of an earlier incarnation is never started, and is never asked for
//! the state of the cluster. It loses its `membership` here, so that all later steps treat its host
//! as one without a coordinator.

use super::membership;
use crate::Problem;
use crate::file::Role;
use crate::host::{HostState, SupersededCoordinator};

/// The incarnation of a cluster that was never restored.
const FIRST_INCARNATION: u32 = 1;

/// Marks each coordinator for whose cluster a host knows a later incarnation. Returns an error if
/// no coordinator remains.
pub(crate) fn mark_superseded(states: &mut [HostState]) -> Option<Problem> {
    let mut last_marked = None;
    for index in 0..states.len() {
        let Some((cluster_id, incarnation)) = coordinator_incarnation(&states[index]) else {
            continue;
        };
        if incarnation < latest_incarnation(states, cluster_id) {
            supersede(&mut states[index]);
            last_marked = Some(index);
        }
    }
    let has_coordinator = states.iter().any(|state| state.membership(Role::Coordinator).is_some());
    let state = &states[last_marked.filter(|_| !has_coordinator)?];
    Some(Problem::error(
        state.display_name(),
        "its coordinator is from before a restore, and no listed host has a restored coordinator",
        "add their hosts to the file; or, if they are lost too, pass `--restore latest`",
    ))
}

/// Marks the host's coordinator, if it has one, as replaced by a restore.
pub(crate) fn supersede(state: &mut HostState) {
    let daemon = &mut state.installation.daemons[Role::Coordinator as usize];
    if let Some(membership) = daemon.membership.take() {
        let is_running = daemon.running_sha256.take().is_some();
        daemon.superseded = Some(SupersededCoordinator { membership, is_running });
    }
}

/// Returns an error if a restore has moved the old coordinators aside, and has not created the new
/// one. A deployment without `--restore` would create an empty cluster.
pub(crate) fn check_no_interrupted_restore(states: &[HostState]) -> Option<Problem> {
    let state = states.iter().find(|state| state.installation.unfinished_restore.is_some())?;
    let has_coordinator = states.iter().any(|state| state.membership(Role::Coordinator).is_some());
    (!has_coordinator).then(|| {
        let fix = "run the command with --restore again; or, to start over, with --destroy";
        Problem::error(state.display_name(), "a restore on this host has not finished", fix)
    })
}

/// The hosts' cluster and its incarnation, if that cluster was ever restored.
pub(crate) fn last_restore(states: &[HostState]) -> Option<(String, u32)> {
    let cluster_id = membership::cluster_id(states)?;
    let incarnation = latest_incarnation(states, cluster_id);
    (incarnation > FIRST_INCARNATION).then(|| (cluster_id.into(), incarnation))
}

fn coordinator_incarnation(state: &HostState) -> Option<(&str, u32)> {
    let daemon = state.installation.daemon(Role::Coordinator);
    Some((&daemon.membership.as_ref()?.cluster_id, daemon.incarnation.max(FIRST_INCARNATION)))
}

fn latest_incarnation(states: &[HostState], cluster_id: &str) -> u32 {
    let recorded = states.iter().filter_map(|state| state.installation.last_restore.as_ref());
    let recorded = recorded.map(|(id, incarnation)| (id.as_str(), *incarnation));
    let known = states.iter().filter_map(coordinator_incarnation).chain(recorded);
    let of_cluster = known.filter(|(id, _)| *id == cluster_id);
    of_cluster.map(|(_, incarnation)| incarnation).max().unwrap_or(FIRST_INCARNATION)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::Membership;

    fn coordinator(cluster_id: &str, incarnation: u32) -> HostState {
        let mut state = HostState::default();
        let daemon = &mut state.installation.daemons[Role::Coordinator as usize];
        daemon.membership = Some(Membership { cluster_id: cluster_id.into(), id: 1 });
        daemon.incarnation = incarnation;
        state
    }

    fn marks(states: &[HostState]) -> Vec<bool> {
        states.iter().map(|state| state.superseded_coordinator().is_some()).collect()
    }

    #[test]
    fn only_earlier_incarnations_of_the_same_cluster_are_superseded_in_any_order() {
        let mut states = [coordinator("a", 0), coordinator("a", 900), coordinator("b", 1)];
        assert_eq!(mark_superseded(&mut states), None);
        assert_eq!(marks(&states), [true, false, false]);
        let mut states = [coordinator("a", 900), coordinator("a", 800), coordinator("a", 900)];
        assert_eq!(mark_superseded(&mut states), None);
        assert_eq!(marks(&states), [false, true, false]);
    }

    #[test]
    fn the_first_coordinator_and_those_that_joined_it_share_an_incarnation() {
        // Only a join writes the file with the number 1.
        let mut states = [coordinator("a", 0), coordinator("a", 1)];
        assert_eq!(mark_superseded(&mut states), None);
        assert_eq!((marks(&states), last_restore(&states)), (vec![false, false], None));
    }

    #[test]
    fn a_file_from_before_the_restore_is_refused_if_a_node_has_recorded_the_restore() {
        let mut node = HostState::default();
        node.installation.last_restore = Some(("a".into(), 900));
        let mut states = [coordinator("a", 1), node];
        let problem = mark_superseded(&mut states).unwrap();
        assert!(problem.message.contains("from before a restore"));
        assert_eq!(marks(&states), [true, false]);
    }
}
