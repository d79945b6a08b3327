//! Chooses the coordinators' hosts and the node names, where the cluster file does not set them.

use crate::Problem;
use crate::cluster::ClusterView;
use crate::file::Role;
use crate::host::HostState;
use std::net::IpAddr;
use yard_common::limits::NAME_BYTES_MAX;
use yard_common::name::is_name_without_underscore;

/// Chooses the coordinators' hosts, if no host has that role in the file. Existing coordinators
/// keep the role, so the order of the hosts matters only for new ones.
pub(crate) fn assign_coordinators(states: &mut [HostState], wanted_count: Option<usize>) {
    if states.iter().any(|state| state.host.roles.contains(&Role::Coordinator)) {
        return;
    }
    let (existing, others): (Vec<_>, Vec<_>) =
        states.iter_mut().partition(|state| state.membership(Role::Coordinator).is_some());
    let missing_count = wanted_count.unwrap_or(1).saturating_sub(existing.len());
    for state in existing.into_iter().chain(others.into_iter().take(missing_count)) {
        state.host.roles.insert(Role::Coordinator);
    }
}

/// The node name with which each host would join. This is its `name` in the file, if it has one.
/// Otherwise its candidates are, in order, its SSH host, its host name and its display name. A
/// candidate is skipped if another host has that name at the same or an earlier position.
///
/// The name is empty if no candidate is usable. Adds to `problems` if a joining host has no name,
/// or if the cluster already has a node of that name.
pub(crate) fn choose_node_names(
    states: &[HostState],
    hostnames: &[&str],
    view: Option<&ClusterView>,
    problems: &mut Vec<Problem>,
) -> Vec<String> {
    let candidates: Vec<[Option<String>; 3]> = (states.iter().zip(hostnames))
        .map(|(state, hostname)| match &state.host.name {
            Some(name) => [Some(name.clone()), None, None],
            None => [
                short_name(&state.host.ssh.host),
                short_name(hostname),
                to_name(state.display_name()),
            ],
        })
        .collect();
    let mut names: Vec<String> = Vec::new();
    for (index, state) in states.iter().enumerate() {
        // A name from the file is always used. Any other candidate is rejected if another host has
        // the same name at this position of its candidates, or at an earlier one.
        let is_unique = |position: usize, name: &String| {
            let has_name =
                |other: &[Option<String>; 3]| other[..=position].contains(&Some(name.clone()));
            let mut others = candidates.iter().enumerate().filter(|(other, _)| *other != index);
            state.host.name.is_some() || !others.any(|(_, other)| has_name(other))
        };
        let mut own_candidates = candidates[index].iter().enumerate();
        let name = own_candidates
            .find_map(|(position, name)| name.clone().filter(|name| is_unique(position, name)));
        let is_joining =
            state.host.roles.contains(&Role::Agent) && state.membership(Role::Agent).is_none();
        if is_joining {
            problems.extend(check_name(state, name.as_deref(), view));
        }
        names.push(name.unwrap_or_default());
    }
    names
}

fn check_name(
    state: &HostState,
    name: Option<&str>,
    view: Option<&ClusterView>,
) -> Option<Problem> {
    let Some(name) = name else {
        let message = "another host would get the same node name";
        return Some(Problem::error(
            state.display_name(),
            message,
            "give the host a `name` in the file",
        ));
    };
    let is_taken = view?.nodes.iter().any(|node| node.name == name && node.state != "Removed");
    if !is_taken {
        return None;
    }
    Some(Problem::error(
        state.display_name(),
        format!("the cluster already has a node {name}, but this host lacks its certificate"),
        format!(
            "if it was reinstalled, run `yard node drain {name}` and `yard node rm {name}`; or \
             give the host another `name`"
        ),
    ))
}

/// The first part of a DNS name; `None` for an IP address and for `localhost`.
fn short_name(host: &str) -> Option<String> {
    let first_part = host.split('.').next().filter(|_| host.parse::<IpAddr>().is_err())?;
    to_name(first_part).filter(|name| name != "localhost")
}

fn to_name(text: &str) -> Option<String> {
    let text = text.to_ascii_lowercase();
    let words = text.split(|character: char| !character.is_ascii_alphanumeric());
    let mut name = words.filter(|word| !word.is_empty()).collect::<Vec<_>>().join("-");
    name.truncate(NAME_BYTES_MAX);
    is_name_without_underscore(&name).then_some(name)
}
