//! Plans for what has changed since the last deployment without a change of the cluster file: the
//! person who deploys, the hosts' addresses, and their identities.

use crate::cluster::ClusterView;
use crate::file::Role;
use crate::host::HostState;
use crate::plan::addresses::{self, Move, OwnAddresses};
use crate::plan::identities::{self, CONNECTED_SILENCE_MS_MAX};
use crate::plan::{Plan, membership, rollout, users};
use crate::preflight::HostFacts;
use crate::ssh::Connection;
use crate::{Deployment, Problem, login};
use std::time::Duration;

/// A plan that has only the users, and the administrator who makes the changes.
pub(super) fn plan_users(
    deployment: &Deployment<'_>,
    view: Option<&ClusterView>,
    problems: &mut Vec<Problem>,
) -> Plan {
    let logins = view.map(|view| login::working_logins(deployment, &view.status));
    let logins = logins.unwrap_or_default();
    problems.extend(login::check_one_identity(&logins));
    problems.extend(view.iter().flat_map(|view| users::compare(deployment.file, view)));
    let local_user = std::env::var("USER").unwrap_or_default();
    let ssh_logins: Vec<&str> = deployment.connections.iter().map(Connection::login).collect();
    let logged_in_as = logins.first().map(|login| login.user.name.as_str());
    let caller = users::Caller { logged_in_as, local_user: &local_user, ssh_logins: &ssh_logins };
    let users::Users { listed, operator, may_log_in } =
        users::resolve(deployment.file, caller, view);
    if let Some(name) = logged_in_as.filter(|name| *name != operator) {
        let message = format!("you are not an administrator, so {operator} makes the changes");
        problems.push(Problem::warning(name, message, /* fix */ ""));
    }
    Plan { users: listed, operator, may_log_in, ..Plan::default() }
}

pub(super) fn own_addresses(deployment: &Deployment<'_>, facts: &[HostFacts]) -> Vec<OwnAddresses> {
    let Deployment { states, connections, .. } = deployment;
    let of_host = |index: usize| {
        // An SSH address that several hosts share belongs to a gateway.
        let ssh_hostname = connections[index].ssh_hostname();
        let sharing = connections.iter().filter(|other| other.ssh_hostname() == ssh_hostname);
        let ssh_hostname = (sharing.count() == 1).then(|| ssh_hostname.to_string());
        let others = ssh_hostname.into_iter().chain(states[index].host.address.clone()).collect();
        OwnAddresses { interfaces: facts[index].addresses.clone(), others }
    };
    (0..states.len()).map(of_host).collect()
}

/// Plans the changes for the coordinators and agents whose addresses are outdated.
pub(super) fn plan_addresses(
    deployment: &Deployment<'_>,
    plan: &mut Plan,
    own: &[OwnAddresses],
    view: Option<&ClusterView>,
    problems: &mut Vec<Problem>,
) {
    let Deployment { file, states, .. } = deployment;
    let mut joined_addresses = Vec::new();
    for (index, address) in &mut plan.coordinator_addresses {
        let state = &states[*index];
        problems.extend(addresses::check_listen(file, state, view, &own[*index]));
        let Some(id) = state.membership(Role::Coordinator).map(|membership| membership.id) else {
            continue;
        };
        let from = addresses::registered(state, view);
        if let Some(from) = from.filter(|from| from != addresses::host_of(address)) {
            let to = address.clone();
            plan.moves.push(Move { host_index: *index, coordinator_id: id, from, to });
        } else if let Some(coordinator) = view.and_then(|view| view.status.coordinator(id)) {
            // Its registered port may differ from the one that it listens on.
            address.clone_from(&coordinator.address);
        }
        joined_addresses.push(address.clone());
    }
    for (index, state) in states.iter().enumerate() {
        let chosen = &plan.choices_by_host[index].address;
        let text =
            addresses::repair_agent_config(state, &own[index], own, chosen, &joined_addresses);
        plan.repaired_agent_configs.extend(text.map(|text| (index, text)));
    }
}

/// Compares the hosts, which must be all those of the file, with the cluster's members.
pub(super) fn compare_membership(
    deployment: &Deployment<'_>,
    plan: &mut Plan,
    own: &[OwnAddresses],
    view: Option<&ClusterView>,
    problems: &mut Vec<Problem>,
) {
    let states = &deployment.states;
    let Some(view) = view else {
        problems.extend(check_leader_is_possible(deployment, plan));
        return;
    };
    let find_replaced =
        |view: &ClusterView| identities::find_replaced(states, own, &plan.choices_by_host, view);
    let (mut replaced, mut conflicts) = find_replaced(view);
    if !conflicts.is_empty() {
        // To a coordinator that has just started, every node appears to be connected.
        std::thread::sleep(Duration::from_millis(CONNECTED_SILENCE_MS_MAX));
        if let Some((_, later_view)) = deployment.read_cluster() {
            (replaced, conflicts) = find_replaced(&later_view);
        }
    }
    plan.replaced = replaced;
    problems.extend(conflicts);
    problems.extend(membership::compare(states, view, &plan.replaced));
    if plan.is_upgrade() {
        problems.extend(rollout::check_shims(states));
        problems.extend(rollout::check_other_nodes(states, view));
        for coordinator in membership::kept_unlisted_coordinators(states, view, &plan.replaced) {
            let message = "an upgrade must include all coordinators";
            let fix = "add their hosts to the file";
            problems.push(Problem::error(&coordinator.address, message, fix));
        }
    }
}

/// For a cluster that does not respond, returns an error unless the plan may change that.
fn check_leader_is_possible(deployment: &Deployment<'_>, plan: &Plan) -> Option<Problem> {
    let hosts = deployment.coordinator_hosts();
    let states: Vec<&HostState> = hosts.iter().map(|index| &deployment.states[*index]).collect();
    let is_running =
        |state: &&HostState| state.installation.daemon(Role::Coordinator).running_sha256.is_some();
    if states.is_empty() || !plan.moves.is_empty() || !states.iter().all(is_running) {
        return None;
    }
    let names: Vec<&str> = states.iter().map(|state| state.display_name()).collect();
    let message = "the coordinator is running, but its cluster has no leader";
    let fix = "start the other coordinators, and see `journalctl -u yard-coordinator`; if most of \
               them have lost their data, pass `--restore latest`";
    Some(Problem::error(&names.join(", "), message, fix))
}
