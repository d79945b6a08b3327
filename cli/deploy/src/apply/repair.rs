//! Updates the cluster's membership after hosts have changed their addresses or lost their data.

use super::create::cluster_unresponsive_error;
use crate::cluster::{Admin, ClusterView, Node, poll};
use crate::error::RERUN_FIX;
use crate::file::Role;
use crate::plan::Plan;
use crate::plan::addresses::Move;
use crate::plan::identities::Replaced;
use crate::prepare::{Prepared, prepare};
use crate::shell::command_that_prints;
use crate::ssh::RemoteError;
use crate::{Deployment, Error, Problem, shell};
use std::time::{Duration, Instant};
use yard_present::text::count;

/// How long the coordinators may take to elect a leader, and to commit their new addresses.
const MOVE_TIMEOUT: Duration = Duration::from_secs(2 * 60);
/// How long an agent may take to connect with its new addresses.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(90);
/// How long an unreachable node may take to be marked `Lost`. This exceeds the longest
/// `maintenance_ms`, for which an agent that was stopped gracefully keeps its jobs.
const LOSS_TIMEOUT: Duration = Duration::from_secs(11 * 60);

/// If coordinators have moved, sets their new addresses and returns a new plan: the first one may
/// have been made without a leader. `reported` are the warnings that were already printed.
pub(crate) fn move_coordinators_first(
    deployment: &Deployment<'_>,
    prepared: Prepared,
    reported: &[Problem],
) -> Result<Prepared, Error> {
    if prepared.plan.moves.is_empty() || deployment.options.is_dry_run {
        return Ok(prepared);
    }
    move_coordinators(deployment, &prepared.plan.moves)?;
    let mut problems = Vec::new();
    let prepared = prepare(deployment, prepared.into_files(), &mut problems);
    problems.retain(|problem| !reported.contains(problem));
    deployment.console.stop_on_errors(&problems)?;
    Ok(prepared)
}

/// Removes what reinstalled hosts replace, and corrects the agents' addresses. Returns the cluster
/// afterwards.
pub(super) fn repair(
    deployment: &Deployment<'_>,
    plan: &Plan,
    admin: Admin<'_>,
    view: ClusterView,
) -> Result<ClusterView, Error> {
    if plan.replaced == Replaced::default() && plan.repaired_agent_configs.is_empty() {
        return Ok(view);
    }
    correct_agents(deployment, plan, admin)?;
    remove_replaced(deployment, admin, &plan.replaced)?;
    poll(MOVE_TIMEOUT, || admin.view()).map_err(cluster_unresponsive_error)
}

/// Gives the new addresses to the first coordinator that has moved, which propagates them. Waits
/// until the cluster has committed them.
fn move_coordinators(deployment: &Deployment<'_>, moves: &[Move]) -> Result<(), Error> {
    let Some(first) = moves.first() else { return Ok(()) };
    for change in moves {
        let display_name = deployment.states[change.host_index].display_name();
        let Move { from, to, .. } = change;
        deployment
            .console
            .step(&format!("moving the coordinator on {display_name} from {from} to {to}"));
    }
    let addresses = moves.iter().map(|change| format!("{}={}", change.coordinator_id, change.to));
    let script = format!(
        "systemctl stop yard-coordinator\nmove_status=0\n\
         quietly yard coordinator address {} || move_status=$?\n\
         restart_daemon coordinator\nexit $move_status",
        shell::join(addresses)
    );
    deployment.on_host("set the coordinators' addresses", first.host_index, || {
        deployment.change(first.host_index, &script)
    })?;
    let admin = Admin::new(&deployment.connections[first.host_index]);
    let check_committed = || {
        let status = admin.status()?;
        let is_pending = |change: &&Move| {
            status.coordinator(change.coordinator_id).is_none_or(|now| now.address != change.to)
        };
        match moves.iter().find(is_pending) {
            Some(Move { to, .. }) => Err(RemoteError(format!("{to} is not confirmed"))),
            None => admin.nodes().map(drop),
        }
    };
    poll(MOVE_TIMEOUT, check_committed).map_err(|error| {
        let message = format!("the cluster has not adopted the new addresses: {error}");
        Error::failed(message, "see `journalctl -u yard-coordinator` on the coordinators' hosts")
    })?;
    deployment.console.note(&format!(
        "other users must run `yard --address {} cluster status` once, and service accounts need \
         new credentials or YARD_ADDR, unless they know a coordinator that has not moved; nodes \
         that are not in the file need `coordinators` in agent.toml",
        first.to
    ));
    Ok(())
}

/// Writes the agents' corrected configurations, and restarts those that run. They restart together,
/// because their jobs are lost if they remain disconnected.
fn correct_agents(deployment: &Deployment<'_>, plan: &Plan, admin: Admin<'_>) -> Result<(), Error> {
    let hosts: Vec<usize> = plan.repaired_agent_configs.keys().copied().collect();
    if hosts.is_empty() {
        return Ok(());
    }
    let agent_count = count(hosts.len() as u64, "agent");
    deployment.console.step(&format!("correcting the addresses of {agent_count}"));
    let started_at = Instant::now();
    let restarted_ids = deployment.on_hosts("correct the agent's addresses", &hosts, |index| {
        let agent = deployment.states[index].installation.daemon(Role::Agent);
        let running = agent.membership.as_ref().filter(|_| agent.running_sha256.is_some());
        let print_config = command_that_prints(plan.repaired_agent_configs[&index].as_bytes());
        let restart = if running.is_some() { "restart_daemon agent" } else { "" };
        let script = format!("{print_config} | write_file /etc/yard/agent.toml 644\n{restart}");
        deployment.change(index, &script).map(|_| running.map(|membership| membership.id))
    })?;
    let check_connected = || {
        let elapsed_ms = started_at.elapsed().as_millis() as u64;
        let mut nodes = admin.nodes()?;
        nodes.retain(|node| {
            let has_heartbeat = node.silent_ms.is_some_and(|silent_ms| silent_ms < elapsed_ms);
            let is_connected = node.is_up() && has_heartbeat && !has_stopped(node);
            restarted_ids.contains(&Some(node.id)) && !is_connected
        });
        let names: Vec<&str> = nodes.iter().map(|node| node.name.as_str()).collect();
        if names.is_empty() { Ok(()) } else { Err(RemoteError(names.join(", "))) }
    };
    poll(RECONNECT_TIMEOUT, check_connected).map_err(|error| {
        let message = format!("these nodes have not reconnected: {error}");
        Error::failed(message, "see `journalctl -u yard-agent` on their hosts")
    })
}

/// Removes the coordinators and nodes whose hosts were reinstalled, so that those can join again.
fn remove_replaced(
    deployment: &Deployment<'_>,
    admin: Admin<'_>,
    replaced: &Replaced,
) -> Result<(), Error> {
    let console = deployment.console;
    // The commands name the data that is lost. They may be of an older version, so all their
    // messages are passed on.
    let report_losses =
        |output: String| output.lines().for_each(|line| console.line(&format!("  {line}")));
    for id in &replaced.coordinator_ids {
        console.step(&format!("removing coordinator {id}, whose host has lost its data"));
        // Without --force, the command would refuse to lose copies that no longer exist.
        let command = format!("quietly yard cluster remove {id} --force --yes\ncat messages");
        report_losses(admin.change(&command).map_err(|error| {
            Error::failed(format!("cannot remove coordinator {id}: {error}"), RERUN_FIX)
        })?);
    }
    for name in &replaced.nodes {
        console.step(&format!("removing the old node {name}, whose host has lost its data"));
        let Some(commands) = wait_until_removable(deployment, admin, name)? else { continue };
        let command = format!("{commands}\nquietly yard node rm {name} --yes\ncat messages");
        report_losses(admin.change(&command).map_err(|error| {
            Error::failed(format!("cannot remove the node {name}: {error}"), RERUN_FIX)
        })?);
    }
    if !replaced.coordinator_ids.is_empty() {
        console.note("no reset is needed: the deployment now adds those hosts again");
    }
    Ok(())
}

/// Waits until the cluster agrees that a node's agent is gone. Returns the command that must
/// precede the node's removal, or `None` if the node no longer exists.
fn wait_until_removable(
    deployment: &Deployment<'_>,
    admin: Admin<'_>,
    name: &str,
) -> Result<Option<String>, Error> {
    let started_at = Instant::now();
    // The inner error ends the wait.
    let check = || {
        let elapsed_ms = started_at.elapsed().as_millis() as u64;
        let nodes = admin.nodes()?;
        let node = nodes.iter().find(|node| node.name == name && node.state != "Removed");
        let Some(node) = node else { return Ok(Ok(None)) };
        if !node.is_up() {
            Ok(Ok(Some(format!("quietly yard node confirm-dead {name} --yes"))))
        } else if node.silent_ms.is_some_and(|silent_ms| silent_ms < elapsed_ms) {
            let message = format!("cannot replace the node {name}: its agent has connected again");
            Ok(Err(Error::failed(message, "give the new host another `name`")))
        } else if has_stopped(node) && node.job_ids.is_empty() {
            Ok(Ok(Some(format!("quietly yard node drain {name} --reason reinstalled"))))
        } else {
            (deployment.console.show_progress)(&format!("waiting until {name} is marked Lost"));
            Err(RemoteError(format!("the node {name} is not marked Lost")))
        }
    };
    poll(LOSS_TIMEOUT, check).map_err(cluster_unresponsive_error)?
}

/// Whether a node's agent has stopped gracefully, and has not returned.
fn has_stopped(node: &Node) -> bool {
    node.conditions.iter().any(|condition| condition == "Maintenance")
}
