//! Reconnects the nodes and services that have outlived the coordinators.

use super::run;
use crate::cluster::{Admin, ClusterView, Node, poll};
use crate::file::Role;
use crate::host::HostState;
use crate::plan::{addresses, incarnations};
use crate::shell::{self, command_that_prints};
use crate::ssh::RemoteError;
use crate::{Deployment, Error};
use std::time::Duration;

/// How long the surviving nodes may take to reconnect.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(60);

/// Gives the surviving agents the restored coordinator's address. This precedes the restore, so
/// that all nodes report their checkpoints as soon as the restored coordinator starts.
pub(super) fn redirect_agents(deployment: &Deployment<'_>, address: &str) -> Result<(), Error> {
    let new_config = |index: usize| {
        let state = &deployment.states[index];
        state.installed_roles().find(|role| *role == Role::Agent)?;
        addresses::redirect_agent_config(state.installation.daemon(Role::Agent), address)
    };
    let mut hosts = deployment.all_hosts();
    hosts.retain(|index| new_config(*index).is_some());
    if !hosts.is_empty() {
        deployment.console.step("giving the nodes the restored coordinator's address");
    }
    let results = deployment.on_hosts("reconfigure the agent", &hosts, |index| {
        let print = command_that_prints(new_config(index).unwrap_or_default().as_bytes());
        let commands =
            format!("{print} | write_file /etc/yard/agent.toml 644\nrestart_daemon agent");
        run(deployment, index, &commands)
    });
    results.map(drop)
}

/// During a restore, waits for the nodes that the backup knows. Daemons that joined after the
/// backup lose their certificates, so that the deployment adds them again.
pub(crate) fn await_survivors(deployment: &mut Deployment<'_>) -> Result<(), Error> {
    let coordinators = deployment.coordinator_hosts();
    let is_restoring =
        |index: &usize| deployment.states[*index].installation.unfinished_restore.is_some();
    if deployment.options.is_dry_run || !coordinators.iter().any(is_restoring) {
        return Ok(());
    }
    let (admin_host, view) = deployment.wait_for_cluster(&coordinators)?;
    let states = &deployment.states;
    let mut hosts = deployment.all_hosts();
    hosts.retain(|index| !unknown_roles(&states[*index], &view).is_empty());
    deployment.on_hosts("remove an obsolete certificate", &hosts, |index| {
        let state = &states[index];
        unknown_roles(state, &view).into_iter().try_for_each(|role| {
            let (name, host) = (role.name(), state.display_name());
            deployment
                .console
                .note(&format!("the {name} on {host} is newer than the backup, and joins again"));
            let directory = state.installation.daemon(role).data_directory(role);
            run(deployment, index, &shell::join(["forget_identity", name, &directory])).map(drop)
        })
    })?;
    deployment.observe(&hosts)?;
    // The restored coordinator remains, so there is no problem to report.
    let _ = incarnations::mark_superseded(&mut deployment.states);

    let agents = deployment.states.iter().filter_map(|state| state.membership(Role::Agent));
    let ids: Vec<u64> = agents.map(|agent| agent.id).collect();
    if !ids.is_empty() {
        deployment.console.step("waiting for the surviving nodes");
    }
    let admin = Admin::new(&deployment.connections[admin_host]);
    let check_connected = || {
        let nodes = admin.nodes()?;
        let is_absent =
            |node: &&Node| ids.contains(&node.id) && !(node.is_up() && node.silent_ms.is_some());
        let absent: Vec<&str> = nodes.iter().filter(is_absent).map(|node| &*node.name).collect();
        if absent.is_empty() { Ok(()) } else { Err(RemoteError(absent.join(", "))) }
    };
    if let Err(names) = poll(RECONNECT_TIMEOUT, check_connected) {
        deployment.console.warn(&format!(
            "these nodes have not reconnected: {names}; see `journalctl -u yard-agent` there"
        ));
    }
    Ok(())
}

/// The roles whose daemons on this host the restored cluster does not know.
fn unknown_roles(state: &HostState, view: &ClusterView) -> Vec<Role> {
    let is_known = |role: Role, id: u64| match role {
        Role::Coordinator => true,
        Role::Agent => view.node(id).is_some(),
        Role::Portal | Role::Provider => view
            .services
            .iter()
            .any(|service| service.service_kind.eq_ignore_ascii_case(role.name())),
    };
    let is_unknown = |role: &Role| {
        state.host.roles.contains(role)
            && state.membership(*role).is_some_and(|membership| !is_known(*role, membership.id))
    };
    state.installed_roles().filter(is_unknown).collect()
}
