//! Compares the hosts of the cluster file with the coordinators and nodes of their cluster.

use super::identities::Replaced;
use crate::Problem;
use crate::cluster::{ClusterView, Coordinator, Node};
use crate::file::Role;
use crate::host::HostState;

/// The id of the cluster that the hosts belong to; `None` if no host has joined one. If the hosts
/// are in different clusters, a coordinator's cluster takes precedence.
pub(crate) fn cluster_id(states: &[HostState]) -> Option<&str> {
    let of_role = |role| states.iter().find_map(|state| state.membership(role));
    Role::ALL.into_iter().find_map(of_role).map(|membership| membership.cluster_id.as_str())
}

/// Checks that all daemons belong to one cluster, and that the file has one of its coordinators.
pub(crate) fn check_one_cluster(states: &[HostState]) -> Vec<Problem> {
    let coordinator = states.iter().find(|state| state.membership(Role::Coordinator).is_some());
    let mut problems = Vec::new();
    for state in states {
        for role in Role::ALL {
            let Some(membership) = state.membership(role) else { continue };
            let name = role.name();
            let uninstall = format!("run `sudo yard {name} uninstall --purge` on the host");
            let Some(coordinator) = coordinator else {
                let message =
                    format!("its {name} is in a cluster whose coordinators are not listed");
                let fix = format!(
                    "add their hosts to the file; if they have lost their data, pass `--restore \
                     latest`; or, to start over, {uninstall}"
                );
                problems.push(Problem::error(state.display_name(), message, fix));
                continue;
            };
            if Some(membership.cluster_id.as_str()) != cluster_id(states) {
                let message =
                    format!("its {name} is in another cluster than {}", coordinator.display_name());
                let fix = format!("remove the host from the file; or, to move it, {uninstall}");
                problems.push(Problem::error(state.display_name(), message, fix));
            }
        }
    }
    problems
}

/// The node of a host, if its agent has joined and has not been removed.
pub(crate) fn node_of<'a>(state: &HostState, view: &'a ClusterView) -> Option<&'a Node> {
    view.node(state.membership(Role::Agent)?.id).filter(|node| node.state != "Removed")
}

/// The names of the nodes that are neither in the file nor in a managed pool.
pub(crate) fn unlisted_nodes<'a>(states: &[HostState], view: &'a ClusterView) -> Vec<&'a str> {
    let ids = listed_ids(states, Role::Agent);
    let is_unlisted =
        |node: &&Node| !ids.contains(&node.id) && !view.is_managed(node) && node.state != "Removed";
    view.nodes.iter().filter(is_unlisted).map(|node| node.name.as_str()).collect()
}

/// The addresses of the coordinators that are not in the file.
pub(crate) fn unlisted_coordinators<'a>(
    states: &[HostState],
    view: &'a ClusterView,
) -> Vec<&'a str> {
    let ids = listed_ids(states, Role::Coordinator);
    let unlisted = view.status.members.iter().filter(|member| !ids.contains(&member.id));
    unlisted.map(|member| member.address.as_str()).collect()
}

/// The coordinators that are not in the file, and that no reinstalled host replaces.
pub(crate) fn kept_unlisted_coordinators<'a>(
    states: &[HostState],
    view: &'a ClusterView,
    replaced: &Replaced,
) -> Vec<&'a Coordinator> {
    let ids = [listed_ids(states, Role::Coordinator), replaced.coordinator_ids.clone()].concat();
    view.status.members.iter().filter(|member| !ids.contains(&member.id)).collect()
}

/// Reports where the file and the cluster differ in ways that a deployment does not change.
pub(crate) fn compare(
    states: &[HostState],
    view: &ClusterView,
    replaced: &Replaced,
) -> Vec<Problem> {
    let mut problems: Vec<Problem> =
        states.iter().flat_map(|state| compare_host(state, view)).collect();
    let is_kept = |name: &&str| replaced.nodes.iter().all(|old| old != name);
    for name in unlisted_nodes(states, view).into_iter().filter(is_kept) {
        let message = "the node is in the cluster but not in the file, so it is left as it is";
        let fix =
            "add its host to the file, or remove it with `yard node drain` and `yard node rm`";
        problems.push(Problem::warning(name, message, fix));
    }
    for Coordinator { id, address, .. } in kept_unlisted_coordinators(states, view, replaced) {
        let message = format!("no host of the file has the data of coordinator {id}");
        let fix = format!("add its host to the file, or remove it with `yard cluster remove {id}`");
        problems.push(Problem::warning(address, message, fix));
    }
    problems
}

fn compare_host(state: &HostState, view: &ClusterView) -> Vec<Problem> {
    let mut problems = Vec::new();
    for role in state.installed_roles().filter(|role| !state.host.roles.contains(role)) {
        let name = role.name();
        let message = format!("its {name} is kept, although the file does not list that role");
        let fix = format!("add the role, or run `sudo yard {name} uninstall` on the host");
        problems.push(Problem::warning(state.display_name(), message, fix));
    }
    let is_removed = |role: Role| match (role, state.membership(role)) {
        (Role::Coordinator, Some(membership)) => view.status.coordinator(membership.id).is_none(),
        (Role::Agent, Some(_)) => node_of(state, view).is_none(),
        _ => false,
    };
    for role in state.host.roles.iter().filter(|role| is_removed(**role)) {
        let name = role.name();
        let message = format!("its {name} was removed from the cluster");
        let fix = format!(
            "remove the host from the file; or, to join again, run `sudo yard {name} uninstall \
             --purge` on the host"
        );
        problems.push(Problem::error(state.display_name(), message, fix));
    }
    if let Some(node) = node_of(state, view) {
        let fixed_values =
            [("name", &state.host.name, &node.name), ("pool", &state.host.pool, &node.pool)];
        for (key, wanted, actual) in fixed_values {
            if wanted.as_ref().is_some_and(|wanted| wanted != actual) {
                let message =
                    format!("its node keeps the {key} {actual}, with which it has joined");
                let fix = "to join again, run `yard node drain` and `yard node rm`, and then \
                     `sudo yard agent uninstall --purge` on the host";
                problems.push(Problem::warning(state.display_name(), message, fix));
            }
        }
    }
    problems
}

fn listed_ids(states: &[HostState], role: Role) -> Vec<u64> {
    states.iter().filter_map(|state| Some(state.membership(role)?.id)).collect()
}
