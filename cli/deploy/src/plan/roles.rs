//! Chooses the coordinators' hosts and the node names, where the cluster file does not set them.

use crate::Problem;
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
/// The name is empty if no candidate is usable. Adds to `problems` if a joining host has no name.
pub(crate) fn choose_node_names(
    states: &[HostState],
    hostnames: &[&str],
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
        if is_joining && name.is_none() {
            let message = "another host would get the same node name";
            let fix = "give the host a `name` in the file";
            problems.push(Problem::error(state.display_name(), message, fix));
        }
        names.push(name.unwrap_or_default());
    }
    names
}

/// Whether the cluster file gives a host this node name, as its `name` or as its SSH host. A
/// machine's own host name does not count, because the machines of one image may share it.
pub(super) fn is_named(state: &HostState, name: &str) -> bool {
    let from_ssh = || short_name(&state.host.ssh.host).or_else(|| to_name(state.display_name()));
    state.host.name.clone().or_else(from_ssh).is_some_and(|own_name| own_name == name)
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
