//! Reconnects the nodes and services that have outlived the coordinators.

use super::run;
use crate::cluster::{Admin, ClusterView, Node, poll};
use crate::file::Role;
use crate::host::HostState;
use crate::plan::incarnations;
use crate::shell::{self, command_that_prints};
use crate::ssh::RemoteError;
use crate::{Deployment, Error};
use std::time::Duration;
use toml_edit::{Array, DocumentMut};
use yard_common::limits::MEMBERS_MAX;

/// How long the surviving nodes may take to reconnect.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(60);
/// The agent's setting with the addresses that it tries in addition to those it has learned.
const ADDRESSES_KEY: &str = "coordinators";

/// Gives the surviving agents the restored coordinator's address. This precedes the restore, so
/// that all nodes report their checkpoints as soon as the restored coordinator starts.
pub(super) fn redirect_agents(deployment: &Deployment<'_>, address: &str) -> Result<(), Error> {
    let new_config = |index: usize| {
        let state = &deployment.states[index];
        state.installed_roles().find(|role| *role == Role::Agent)?;
        let agent = state.installation.daemon(Role::Agent);
        let is_known = agent.known_coordinators.iter().any(|known| known == address);
        with_address(agent.config_text.as_deref().unwrap_or_default(), address)
            .filter(|_| !is_known)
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

/// An agent's configuration with `address` before those that it already has. `None` if it has that
/// one too, or is invalid, which the checks have excluded.
fn with_address(config_text: &str, address: &str) -> Option<String> {
    let mut config: DocumentMut = config_text.parse().ok()?;
    let current = config.get(ADDRESSES_KEY).and_then(|item| item.as_array());
    let current: Vec<&str> =
        current.into_iter().flatten().filter_map(|value| value.as_str()).collect();
    if current.contains(&address) {
        return None;
    }
    let combined: Array = [address].into_iter().chain(current).take(MEMBERS_MAX).collect();
    config[ADDRESSES_KEY] = toml_edit::value(combined);
    Some(config.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_new_address_precedes_the_configured_ones_and_other_settings_stay() {
        let text = "# mine\ncoordinators = ['nat:1']\n[health]\nevery_ms = 5\n";
        let expected = "# mine\ncoordinators = [\"a:1\", \"nat:1\"]\n[health]\nevery_ms = 5\n";
        assert_eq!(with_address(text, "a:1").as_deref(), Some(expected));
        assert_eq!(with_address(expected, "a:1"), None);
        let added = with_address("[health]\nevery_ms = 5\n", "a:1").unwrap();
        assert!(added.starts_with("coordinators = [\"a:1\"]\n"), "{added}");
    }
}
