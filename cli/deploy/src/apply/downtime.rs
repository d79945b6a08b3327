//! Upgrades a cluster that has a daemon from before the last release. Such a daemon cannot run next
//! to a new one, so all are stopped, replaced, and started again. The new leader then raises the
//! feature level.
//!
//! **Invariant.** No program is replaced while a job runs that the new agent could not adopt. The
//! hosts are checked after the daemons have stopped, since a job may start until then.

use super::{back_up, needs_backup, scripts};
use crate::file::Role;
use crate::host::{HostState, Installation};
use crate::plan::{Action, DaemonChange, Plan, rollout};
use crate::version::Version;
use crate::{Deployment, Error};

pub(super) fn upgrade(
    deployment: &Deployment<'_>,
    plan: &Plan,
    version: Version,
) -> Result<(), Error> {
    let existing: Vec<&DaemonChange> =
        plan.daemons.iter().filter(|change| change.action != Action::Create).collect();
    let coordinator_hosts = deployment.coordinator_hosts();
    // Once an interrupted run has replaced a coordinator, it has also saved the backup.
    let outdated = plan.changes(Role::Coordinator, Action::Update);
    if needs_backup(deployment, plan) && outdated.len() == coordinator_hosts.len() {
        let (admin_host, _) = deployment.wait_for_cluster(&coordinator_hosts)?;
        back_up(deployment, plan, admin_host, version)?;
    }

    deployment.console.step("stopping the outdated daemons");
    let run = |action: &str,
               changes: &[&DaemonChange],
               script: &(dyn Fn(&DaemonChange) -> String + Sync)| {
        let step = |change: &DaemonChange| deployment.change(change.host_index, &script(change));
        deployment.on_changes(action, changes, step).map(drop)
    };
    // The agents stop first and start last, so that their nodes are in maintenance, and not `Lost`.
    let (coordinators, others): (Vec<_>, Vec<_>) =
        existing.iter().partition(|change| change.role == Role::Coordinator);
    for changes in [&others, &coordinators] {
        run("stop the daemon", changes, &|change| format!("stop_daemon {}", change.role.name()))?;
    }
    let problems = rollout::check_shims(&observe_again(deployment)?);
    if problems.is_empty() {
        deployment.console.step("replacing the program");
        run("replace the program", &existing, &scripts::update_stopped)?;
    }
    deployment.console.step("starting the daemons");
    let restart = |change: &DaemonChange| format!("restart_daemon {}", change.role.name());
    run("start the coordinator", &coordinators, &restart)?;
    deployment.wait_for_cluster(&coordinator_hosts)?;
    run("start the daemon", &others, &restart)?;
    deployment.console.stop_on_errors(&problems)
}

/// The hosts' states, with their installations as they are now.
fn observe_again(deployment: &Deployment<'_>) -> Result<Vec<HostState>, Error> {
    deployment.on_hosts("inspect the installation", &deployment.all_hosts(), |index| {
        let installation = Installation::observe(&deployment.connections[index], &[])?;
        Ok(HostState { installation, ..deployment.states[index].clone() })
    })
}
