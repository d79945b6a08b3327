//! The order in which running daemons are restarted, and the checks before and after an update.

use super::{DaemonChange, membership};
use crate::Problem;
use crate::cluster::{ClusterView, Node};
use crate::file::Role;
use crate::host::HostState;
use crate::version::Version;
use yard_common::version::check_peer;

/// By default, at most this many batches follow the canary, the agent that is restarted first.
const DEFAULT_BATCH_COUNT: usize = 10;
/// The condition of a node whose agent has stopped and has not returned yet.
const MAINTENANCE: &str = "Maintenance";
const DRAIN_FIX: &str = "wait for the jobs that `yard node show NODE` lists, or suspend them, \
    and run the command again; `yard node drain NODE` keeps others from starting, until \
    `yard node undrain NODE`";

/// Orders coordinators so that the leader comes last.
pub(crate) fn coordinator_order<'a>(
    mut changes: Vec<&'a DaemonChange>,
    states: &[HostState],
    view: &ClusterView,
) -> Vec<&'a DaemonChange> {
    changes.sort_by_key(|change| {
        let daemon = states[change.host_index].installation.daemon(Role::Coordinator);
        let id = daemon.membership.as_ref().map(|membership| membership.id);
        id == view.status.leader
    });
    changes
}

/// Divides agents into batches. The first has only the canary: the healthy node on which a failure
/// costs least.
pub(crate) fn agent_batches<'a>(
    mut changes: Vec<&'a DaemonChange>,
    states: &[HostState],
    view: &ClusterView,
    batch_size: Option<usize>,
) -> Vec<Vec<&'a DaemonChange>> {
    changes.sort_by_key(|change| {
        let state = &states[change.host_index];
        let node = membership::node_of(state, view);
        (
            // First come nodes that are up, accept jobs, run few jobs, and have few other daemons.
            !node.is_some_and(|node| node.is_up()),
            !node.is_some_and(|node| node.accepts_jobs()),
            node.map(|node| node.job_ids.len()),
            state.installed_roles().count(),
        )
    });
    let Some((canary, others)) = changes.split_first() else { return Vec::new() };
    let batch_size = batch_size.unwrap_or(others.len().div_ceil(DEFAULT_BATCH_COUNT)).max(1);
    [vec![*canary]].into_iter().chain(others.chunks(batch_size).map(<[_]>::to_vec)).collect()
}

/// Checks that a node is as healthy as it was `before` its agent restarted, `elapsed_ms` ago.
pub(crate) fn check_recovered(
    before: &Node,
    after: &Node,
    elapsed_ms: u64,
    may_lose_gpus: bool,
) -> Result<(), String> {
    // `Maintenance` counts even if the node had it before, since it means that the agent has not
    // returned.
    let prevents_recovery =
        |condition: &&String| *condition == MAINTENANCE || !before.conditions.contains(condition);
    if !after.is_up() || after.silent_ms.is_none_or(|silent_ms| silent_ms > elapsed_ms) {
        Err("the agent has not reconnected".into())
    } else if let Some(condition) = after.conditions.iter().find(prevents_recovery) {
        Err(format!("the node accepts no jobs: {condition}; see `yard node show {}`", after.name))
    } else if after.gpus.len() < before.gpus.len() && !may_lose_gpus {
        Err(format!("the agent finds {} of {} GPUs", after.gpus.len(), before.gpus.len()))
    } else {
        Ok(())
    }
}

/// Whether a daemon is too old for a rolling upgrade, so that all are stopped for the upgrade.
pub(crate) fn needs_downtime(states: &[HostState]) -> bool {
    states.iter().any(has_unsupported_daemon)
}

pub(crate) fn has_unsupported_daemon(state: &HostState) -> bool {
    let installed = state.installation.program.as_ref().and_then(|program| program.version);
    let mut versions = installed.into_iter().chain(state.installation.oldest_daemon_version);
    state.installed_roles().next().is_some() && versions.any(|version| !version.is_supported())
}

/// Refuses an upgrade while a job runs under a shim that a new agent cannot adopt.
pub(crate) fn check_shims(states: &[HostState]) -> Vec<Problem> {
    let check_host = |state: &HostState| {
        let version = state.installation.oldest_shim_version.filter(|shim| !shim.is_supported())?;
        let message = format!("it runs a job that version {version} has started");
        Some(Problem::error(state.display_name(), message, DRAIN_FIX))
    };
    states.iter().filter_map(check_host).collect()
}

/// Refuses an upgrade that would lock out an agent which the deployment does not replace: that of a
/// managed pool's VM, with its jobs and outputs, or of a host that is not in the file.
pub(crate) fn check_other_nodes(states: &[HostState], view: &ClusterView) -> Vec<Problem> {
    let is_listed = |node: &Node| {
        states
            .iter()
            .any(|state| state.membership(Role::Agent).is_some_and(|own| own.id == node.id))
    };
    let check_node = |node: &Node| {
        check_peer("agent", &node.agent_version).err()?;
        let message = format!("its agent has version {}, and would be refused", node.agent_version);
        let fix = if view.is_managed(node) {
            format!(
                "delete the VM first: `yard node drain {0} --wait`, `yard node rm {0}`",
                node.name
            )
        } else {
            "add its host to the file, or remove it with `yard node drain` and `yard node rm`"
                .into()
        };
        Some(Problem::error(&node.name, message, fix))
    };
    let others = view.nodes.iter().filter(|node| node.is_up() && !is_listed(node));
    others.filter_map(check_node).collect()
}

/// Refuses to install `version` if it is unsupported, or over a newer one.
pub(crate) fn check_not_older(states: &[HostState], version: Version) -> Vec<Problem> {
    if !version.is_supported() {
        let message = format!("version {version} is too old for this `yard deploy`");
        return vec![Problem::error("program", message, "deploy it with its own `yard`")];
    }
    let check_host = |state: &HostState| {
        state.installed_roles().next()?;
        let installed = state.installation.program.as_ref()?.version?;
        let message = format!("it has version {installed}, and this program is only {version}");
        let fix = "upgrade your own `yard`, or pass --program; to undo an upgrade, use --rollback";
        (installed > version).then(|| Problem::error(state.display_name(), message, fix))
    };
    states.iter().filter_map(check_host).collect()
}
