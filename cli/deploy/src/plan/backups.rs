//! Decides the backup schedule: its public key, and the nodes that store the backups.

use super::{Plan, membership};
use crate::Problem;
use crate::cluster::ClusterView;
use crate::file::{BackupSettings, Role};
use crate::host::HostState;
use serde::{Deserialize, Serialize};

/// How many nodes are chosen. The second is used while the first is down.
const CHOSEN_NODES_MAX: usize = 2;

/// The contents of `backup-schedule.toml` on the coordinators' hosts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Schedule {
    /// Empty in a plan whose key has yet to be created.
    pub(crate) public_key: String,
    /// Rises with each replacement, so that a host that missed one cannot bring the old key back.
    key_number: u32,
    #[serde(rename = "every")]
    interval_ms: Option<u64>,
    pub(crate) nodes: Vec<String>,
    directory: Option<String>,
}

impl Schedule {
    /// The schedule on a host, if it has a valid one.
    pub(crate) fn of_host(state: &HostState) -> Option<Schedule> {
        let mut table: toml::Table = state.installation.backup_schedule.as_ref()?.parse().ok()?;
        // An edit on the host may have given this key another type. That must not lose the key.
        table.retain(|key, value| key != "every" || value.is_integer());
        table.try_into().ok().filter(|schedule: &Schedule| !schedule.public_key.is_empty())
    }

    /// The schedule with the latest key.
    pub(crate) fn current(states: &[HostState]) -> Option<Schedule> {
        states.iter().rev().filter_map(Schedule::of_host).max_by_key(|schedule| schedule.key_number)
    }

    pub(crate) fn to_text(&self) -> String {
        let settings = toml::to_string(self).expect("the settings have TOML types");
        format!("# Written by yard deploy, from the cluster file's section `backup`.\n{settings}")
    }
}

/// The schedule that the coordinators must have. `own_key` is the public key of the private key on
/// this machine. It is used only if no host has a key, or if the user has asked for that.
pub(crate) fn plan_schedule(
    settings: &BackupSettings,
    states: &[HostState],
    node_names: &[String],
    own_key: Option<&str>,
) -> Schedule {
    let current = Schedule::current(states).unwrap_or_default();
    let needs_key = current.public_key.is_empty() || settings.replaces_key;
    let public_key = if needs_key { own_key.unwrap_or_default() } else { &current.public_key };
    let mut nodes: Vec<String> =
        candidate_hosts(settings, states).iter().map(|index| node_names[*index].clone()).collect();
    // Nodes that already have backups stay first.
    nodes.sort_by_key(|name| {
        current.nodes.iter().position(|node| node == name).unwrap_or(usize::MAX)
    });
    nodes.truncate(CHOSEN_NODES_MAX);
    Schedule {
        key_number: current.key_number + u32::from(public_key != current.public_key),
        public_key: public_key.into(),
        interval_ms: settings.interval_ms,
        // A file may list only some of the hosts.
        nodes: if nodes.is_empty() { current.nodes.clone() } else { nodes },
        directory: settings.directory.clone(),
    }
}

/// The node name of each host: the one that it has joined with, or else the one that it gets.
pub(crate) fn node_names(
    states: &[HostState],
    plan: &Plan,
    view: Option<&ClusterView>,
) -> Vec<String> {
    let name_of = |(index, state): (usize, &HostState)| {
        let joined_name = view.and_then(|view| Some(&membership::node_of(state, view)?.name));
        let chosen_name = plan.choices_by_host.get(index).map(|choices| &choices.node_name);
        joined_name.or(chosen_name).cloned().unwrap_or_default()
    };
    states.iter().enumerate().map(name_of).collect()
}

/// An error if `backup.host` names no host with an agent.
pub(crate) fn check_host(settings: &BackupSettings, states: &[HostState]) -> Option<Problem> {
    let host = settings.host.as_ref().filter(|_| candidate_hosts(settings, states).is_empty())?;
    let message = format!("{host} is not a host with the role `agent`");
    Some(Problem::error("backup.host", message, "name such a host, or remove the setting"))
}

pub(crate) fn is_coordinator(state: &HostState) -> bool {
    state.host.roles.contains(&Role::Coordinator) || state.membership(Role::Coordinator).is_some()
}

/// The hosts that may store backups. Those with a coordinator count only if there is no other.
fn candidate_hosts(settings: &BackupSettings, states: &[HostState]) -> Vec<usize> {
    let mut hosts: Vec<usize> = (0..states.len()).collect();
    hosts.retain(|index| states[*index].host.roles.contains(&Role::Agent));
    if let Some(name) = &settings.host {
        let is_named =
            |state: &HostState| state.display_name() == name || state.host.ssh.host == *name;
        hosts.retain(|index| is_named(&states[*index]));
    } else if hosts.iter().any(|index| !is_coordinator(&states[*index])) {
        hosts.retain(|index| !is_coordinator(&states[*index]));
    }
    hosts
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Hosts named `h0`, `h1` and so on, each with an agent. The first ones are also coordinators.
    fn hosts(count: usize, coordinator_count: usize) -> Vec<HostState> {
        let mut states = vec![HostState::default(); count];
        for (index, state) in states.iter_mut().enumerate() {
            state.host.display_name = format!("h{index}");
            state.host.roles.insert(Role::Agent);
            state.host.roles.extend((index < coordinator_count).then_some(Role::Coordinator));
        }
        states
    }

    fn plan(settings: &BackupSettings, states: &[HostState], own_key: Option<&str>) -> Schedule {
        let names: Vec<String> = states.iter().map(|state| state.display_name().into()).collect();
        plan_schedule(settings, states, &names, own_key)
    }

    #[test]
    fn backups_go_to_hosts_without_a_coordinator_if_there_are_any() {
        let settings = BackupSettings::default();
        assert_eq!(plan(&settings, &hosts(6, 3), None).nodes, ["h3", "h4"]);
        assert_eq!(plan(&settings, &hosts(2, 1), None).nodes, ["h1"]);
        assert_eq!(plan(&settings, &hosts(3, 3), None).nodes, ["h0", "h1"]);
        let settings = BackupSettings { host: Some("h5".into()), ..settings };
        assert_eq!(plan(&settings, &hosts(6, 3), None).nodes, ["h5"]);
        assert!(check_host(&settings, &hosts(5, 3)).is_some());
    }

    #[test]
    fn the_key_of_the_hosts_changes_only_on_request_and_never_comes_back() {
        let settings = BackupSettings::default();
        let mut states = hosts(2, 2);
        let first = plan(&settings, &states, Some("ann"));
        assert_eq!(first.public_key, "ann");
        states[0].installation.backup_schedule = Some(first.to_text());
        assert_eq!(plan(&settings, &states, Some("cy")), first);
        assert_eq!(plan(&settings, &states, None), first);
        let replacing = BackupSettings { replaces_key: true, ..BackupSettings::default() };
        let second = plan(&replacing, &states, Some("cy"));
        states[1].installation.backup_schedule = Some(second.to_text());
        assert_eq!(plan(&settings, &states, Some("ann")).public_key, "cy");
    }
}
