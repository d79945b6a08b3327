//! Installs new daemons, and adds them to the cluster.

use super::scripts;
use crate::cluster::{Admin, Node, poll};
use crate::error::RERUN_FIX;
use crate::file::Role;
use crate::plan::{Action, DaemonChange, Plan};
use crate::shell::{self, command_that_prints};
use crate::ssh::RemoteError;
use crate::{Deployment, Error};
use std::time::Duration;

/// How long a new coordinator may take to copy the cluster's data.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10 * 60);
/// How long a new agent or service may take to connect.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(60);
const PORTAL_SERVICE_NAME: &str = "portal";

/// Creates the cluster with its first coordinator.
pub(super) fn first_coordinator(
    deployment: &Deployment<'_>,
    plan: &Plan,
    change: &DaemonChange,
) -> Result<(), Error> {
    let display_name = deployment.states[change.host_index].display_name();
    deployment.console.step(&format!("creating the cluster on {display_name}"));
    let admin = &plan.users[0];
    let arguments = shell::join([
        &plan.coordinator_addresses[&change.host_index],
        &format!("--admin={}", admin.name),
        &format!("--unix={}", admin.account),
    ]);
    let init_command =
        format!("XDG_CONFIG_HOME=\"$work/config\" quietly yard coordinator init {arguments}");
    deployment.on_host("create the cluster", change.host_index, || {
        deployment
            .change(change.host_index, &scripts::create_and_enroll(change, &init_command))
            .map(drop)
    })
}

/// Adds coordinators one by one, and waits until they have caught up and become voters. Even if
/// `changes` is empty, waits briefly for any existing learners.
pub(super) fn coordinators(
    deployment: &Deployment<'_>,
    plan: &Plan,
    admin: Admin<'_>,
    changes: &[&DaemonChange],
) -> Result<(), Error> {
    for change in changes {
        let index = change.host_index;
        let display_name = deployment.states[index].display_name();
        deployment.console.step(&format!("adding the coordinator on {display_name}"));
        deployment.on_host("add the coordinator", index, || {
            let address_flag = format!("--address={}", plan.coordinator_addresses[&index]);
            let addresses = admin.status()?.addresses().join(",");
            let join = join_command(
                change,
                &admin.create_token(&["cluster", "token"])?,
                &addresses,
                &address_flag,
            );
            deployment.change(index, &scripts::create_and_enroll(change, &join)).map(drop)
        })?;
    }
    let check_voters = || {
        let status = admin.status()?;
        // With an even number of coordinators, one remains a learner.
        let learners = status.members.iter().filter(|member| member.role == "Learner");
        let learner_count_max = (status.members.len() + 1) % 2;
        if learners.count() > learner_count_max {
            status.check_healthy().map_err(RemoteError)?;
            return Err(RemoteError("they are still learners".into()));
        }
        Ok(())
    };
    let timeout = if changes.is_empty() { CONNECT_TIMEOUT } else { CATCH_UP_TIMEOUT };
    poll(timeout, check_voters).map_err(|error| {
        let message = format!("the new coordinators have not caught up: {error}");
        Error::failed(message, "see `journalctl -u yard-coordinator` on their hosts")
    })
}

/// Adds nodes concurrently, and waits until they are up.
pub(super) fn agents(
    deployment: &Deployment<'_>,
    plan: &Plan,
    admin: Admin<'_>,
) -> Result<(), Error> {
    let changes = plan.changes(Role::Agent, Action::Create);
    if changes.is_empty() {
        return Ok(());
    }
    deployment.console.step(&format!("adding {}", deployment.describe_daemons("node", &changes)));
    let addresses = admin.status().map_err(cluster_unresponsive_error)?.addresses().join(",");
    let node_name =
        |change: &DaemonChange| plan.choices_by_host[change.host_index].node_name.as_str();
    // Tokens are created one at a time. They all use the connection of `admin`, and by default an
    // SSH server allows only ten sessions on a connection.
    let invite_lock = std::sync::Mutex::new(());
    deployment.on_changes("add the node", &changes, |change| {
        let pool = deployment.states[change.host_index].host.pool.as_deref().unwrap_or("default");
        let token = {
            let _guard = invite_lock.lock().expect("no thread panics");
            admin.create_token(&["node", "invite", &format!("--pool={pool}")])?
        };
        let name_flag = format!("--name={}", node_name(change));
        let join = join_command(change, &token, &addresses, &name_flag);
        deployment.change(change.host_index, &scripts::create_and_enroll(change, &join))
    })?;
    let check_nodes_up = || {
        let nodes = admin.nodes()?;
        let is_up = |name: &str| nodes.iter().any(|node: &Node| node.name == name && node.is_up());
        let names = changes.iter().map(|change| node_name(change));
        let missing: Vec<&str> = names.filter(|name| !is_up(name)).collect();
        if missing.is_empty() { Ok(()) } else { Err(RemoteError(missing.join(", "))) }
    };
    poll(CONNECT_TIMEOUT, check_nodes_up).map_err(|error| {
        let message = format!("these new nodes are not up: {error}");
        Error::failed(message, "see `journalctl -u yard-agent` on their hosts")
    })
}

/// Adds the instances of the portal or the provider one by one. After each, waits until the
/// service has an active instance.
pub(super) fn service(
    deployment: &Deployment<'_>,
    plan: &Plan,
    admin: Admin<'_>,
    role: Role,
) -> Result<(), Error> {
    let kind = role.name();
    let provider_name = deployment.file.provider_name.as_str();
    let name = if role == Role::Provider { provider_name } else { PORTAL_SERVICE_NAME };
    for change in plan.changes(role, Action::Create) {
        let index = change.host_index;
        let display_name = deployment.states[index].display_name();
        deployment.console.step(&format!("adding the {kind} on {display_name}"));
        deployment.on_host(&format!("add the {kind}"), index, || {
            let token = if admin.services()?.iter().any(|service| service.name == name) {
                admin.create_token(&["service", "token", name])?
            } else {
                admin.create_token(&["service", "add", name, "--kind", kind])?
            };
            let write_token =
                format!("{} | write_file ./token 600", command_that_prints(token.as_bytes()));
            let create = scripts::create_with_flags(change, "--token-file ./token");
            deployment.change(index, &format!("{write_token}\n{create}"))?;
            wait_for_service(admin, role).map_err(|error| {
                let log = deployment.change(index, &format!("print_log {kind} 2>&1"));
                RemoteError(format!("{error}:\n{}", log.unwrap_or_default().trim()))
            })
        })?;
    }
    Ok(())
}

/// Waits until a service of the kind `role` has an active instance.
pub(super) fn wait_for_service(admin: Admin<'_>, role: Role) -> Result<(), RemoteError> {
    poll(CONNECT_TIMEOUT, || {
        let services = admin.services()?;
        let mut of_role = services
            .iter()
            .filter(|service| service.service_kind.eq_ignore_ascii_case(role.name()));
        if of_role.any(|service| service.active.is_some()) {
            Ok(())
        } else {
            Err(RemoteError(format!("the {} has not connected", role.name())))
        }
    })
}

pub(super) fn cluster_unresponsive_error(error: RemoteError) -> Error {
    Error::failed(format!("the cluster does not respond: {error}"), RERUN_FIX)
}

/// The shell command with which a new daemon joins the coordinators at `addresses`. The token is
/// passed on stdin.
fn join_command(change: &DaemonChange, token: &str, addresses: &str, flag: &str) -> String {
    let arguments = shell::join([change.role.name(), "join", addresses, "-", flag]);
    format!("{} | quietly yard {arguments}", command_that_prints(token.as_bytes()))
}
