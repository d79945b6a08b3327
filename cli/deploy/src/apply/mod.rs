//! Carries out a plan.
//!
//! - `create` adds daemons, and `update` restarts existing ones; `scripts` builds the shell
//!   scripts of both.
//! - `downtime` upgrades a cluster that is too old for rolling restarts.
//! - `objects` adds Unix accounts to the hosts, and users and pools to the cluster.
//! - `repair` updates the membership after hosts have moved or were reinstalled.
//! - `verify` checks that training works on the result.

mod create;
mod downtime;
mod objects;
mod repair;
pub(crate) mod scripts;
mod update;
mod verify;

pub(crate) use repair::move_coordinators_first;
pub(crate) use scripts::file_path;
pub(crate) use update::{Rollout, start_or_update_coordinators};
pub(crate) use verify::verify;

use crate::cluster::{Admin, ClusterView};
use crate::error::RERUN_FIX;
use crate::file::Role;
use crate::plan::{Action, DaemonChange, Plan, rollout};
use crate::prepare::Prepared;
use crate::version::Version;
use crate::{Deployment, Error, host};
use std::collections::BTreeMap;
use yard_common::version::FEATURE_LEVEL_MIN;

/// The directory on a coordinator's host in which a backup is saved before each upgrade.
pub(crate) const BACKUP_DIR: &str = "/var/backups/yard";
const BACKUPS_KEPT: usize = 3;

/// Makes the changes, and returns the index of the host through which the cluster is administered.
pub(crate) fn apply(deployment: &Deployment<'_>, prepared: &Prepared) -> Result<usize, Error> {
    let plan = &prepared.plan;
    let version = upload(deployment, prepared)?;
    if plan.is_upgrade() {
        keep_previous_programs(deployment, plan)?;
    }
    objects::create_unix_accounts(deployment, plan)?;

    let mut new_coordinators = plan.changes(Role::Coordinator, Action::Create);
    let is_rolling = !rollout::needs_downtime(&deployment.states);
    let outdated_coordinators = match version {
        Some(version) if !is_rolling => {
            downtime::upgrade(deployment, plan, version).map(|()| Vec::new())?
        }
        Some(_) | None => start_coordinators(deployment, plan)?,
    };
    let mut coordinator_hosts = deployment.coordinator_hosts();
    if coordinator_hosts.is_empty() {
        let first = new_coordinators.remove(0);
        create::first_coordinator(deployment, plan, first)?;
        coordinator_hosts.push(first.host_index);
    }
    let (admin_host, view) = deployment.wait_for_cluster(&coordinator_hosts)?;
    let admin = Admin::new(&deployment.connections[admin_host]);
    let admin = objects::add_users(deployment, plan, admin, &view)?;
    let view = repair::repair(deployment, plan, admin, view)?;

    if is_rolling {
        if let Some(version) = version.filter(|_| needs_backup(deployment, plan)) {
            back_up(deployment, plan, admin_host, version)?;
        }
        if plan.is_upgrade() {
            raise_to_lowest_supported_level(deployment, admin, &view)?;
        }
        let test_user = deployment.options.tests_canary.then_some(plan.users[0].name.as_str());
        let rollout = Rollout { deployment, admin, view: &view, test_user };
        update_daemons(&rollout, plan, outdated_coordinators)?;
    }
    create::coordinators(deployment, plan, admin, &new_coordinators)?;
    add_nodes_and_services(deployment, prepared, admin, &view)?;

    let changed_hosts: Vec<usize> = (0..plan.choices_by_host.len())
        .filter(|index| {
            deployment.states[*index].installation.is_upgrading
                || plan.daemons.iter().any(|change| change.host_index == *index)
        })
        .collect();
    deployment.on_hosts("delete old programs", &changed_hosts, |index| {
        deployment.change(
            index,
            &format!("finish_upgrade {}", plan.choices_by_host[index].program_sha256),
        )
    })?;
    crate::backups::apply(deployment, plan, admin)?;
    Ok(admin_host)
}

/// Starts the coordinators that are not running. An outdated one that fails to start is updated
/// now. Returns the remaining outdated ones.
fn start_coordinators<'a>(
    deployment: &Deployment<'_>,
    plan: &'a Plan,
) -> Result<Vec<&'a DaemonChange>, Error> {
    let mut outdated = plan.changes(Role::Coordinator, Action::Update);
    let stopped = plan.changes(Role::Coordinator, Action::Start);
    let updated_hosts =
        start_or_update_coordinators(deployment, &[&outdated[..], &stopped].concat())?;
    outdated.retain(|change| !updated_hosts.contains(&change.host_index));
    Ok(outdated)
}

/// Finishes the previous upgrade, if its feature level was never raised. The new daemons need the
/// highest level of the last release, which therefore remains a valid rollback.
fn raise_to_lowest_supported_level(
    deployment: &Deployment<'_>,
    admin: Admin<'_>,
    view: &ClusterView,
) -> Result<(), Error> {
    if view.status.feature_level >= FEATURE_LEVEL_MIN.0 {
        return Ok(());
    }
    deployment.console.step(&format!("raising the feature level to {FEATURE_LEVEL_MIN}"));
    admin.change("yard cluster raise-level --yes").map(drop).map_err(|error| {
        Error::failed(format!("cannot raise the feature level: {error}"), RERUN_FIX)
    })
}

/// Uploads the program to the hosts on which a daemon is created or updated. Returns the program's
/// version, or `None` if there is no such host. Fails if a host has a newer version installed.
fn upload(deployment: &Deployment<'_>, prepared: &Prepared) -> Result<Option<Version>, Error> {
    let installing = prepared.plan.daemons.iter().filter(|change| change.action != Action::Start);
    let programs: BTreeMap<usize, _> = installing
        .map(|change| (change.host_index, &prepared.programs[change.host_index]))
        .collect();
    let versions = host::upload_programs(deployment, &programs)?;
    // Check the version again: a program for another architecture cannot run on this machine, so
    // its version is known only after the upload.
    let problems: Vec<_> = (versions.iter().min().into_iter())
        .flat_map(|version| rollout::check_not_older(&deployment.states, *version))
        .collect();
    deployment.console.stop_on_errors(&problems)?;
    Ok(versions.first().copied())
}

/// Saves the current program of each host that is upgraded, for `--rollback`.
fn keep_previous_programs(deployment: &Deployment<'_>, plan: &Plan) -> Result<(), Error> {
    let mut changes: Vec<&DaemonChange> =
        plan.daemons.iter().filter(|change| change.changes_program).collect();
    changes.dedup_by_key(|change| change.host_index);
    let results = deployment.on_changes("keep the previous program", &changes, |change| {
        deployment
            .change(change.host_index, &format!("save_rollback_program {}", change.role.name()))
    });
    results.map(drop)
}

/// Whether the plan upgrades a coordinator. Once they all run the new program, a backup is no way
/// back, and would only displace the one from before the upgrade.
fn needs_backup(deployment: &Deployment<'_>, plan: &Plan) -> bool {
    let coordinators = plan.changes(Role::Coordinator, Action::Update);
    deployment.options.saves_backup && coordinators.iter().any(|change| change.changes_program)
}

/// Saves a backup in a new file, unless an earlier try of an unfinished upgrade has saved one.
fn back_up(
    deployment: &Deployment<'_>,
    plan: &Plan,
    host_index: usize,
    version: Version,
) -> Result<(), Error> {
    let state = &deployment.states[host_index];
    let program_sha256 = &plan.choices_by_host[host_index].program_sha256;
    let path = format!("{BACKUP_DIR}/before-{version}-{}.backup", &program_sha256[..8]);
    deployment.console.step(&format!("saving a backup on {}", state.display_name()));
    let mut script = format!("back_up {path} {BACKUPS_KEPT} ");
    if rollout::has_unsupported_daemon(state) {
        // The new program cannot call this coordinator, and the old one must be able to restore it.
        deployment.console.note("the old program does not encrypt it; only root can read it");
        script += "yard";
    } else {
        // The installed program may predate encrypted backups.
        script += &format!("\"$programs\"/{program_sha256}/yard");
        if let Some(schedule) = crate::plan::backups::Schedule::current(&deployment.states) {
            script += &format!(" --public-key {}", crate::shell::quote(&schedule.public_key));
        }
    }
    let result = Admin::new(&deployment.connections[host_index]).change(&script);
    let report = |path: String| {
        deployment.console.line(&format!("the backup from before the upgrade is {}", path.trim()));
    };
    result.map(report).map_err(|error| {
        let fix = "fix the cause; or save a backup yourself, and pass --no-backup";
        Error::failed(format!("cannot save a backup, so nothing was upgraded: {error}"), fix)
    })
}

/// Updates `coordinators`, and then the daemons of the other roles. Finally starts the stopped
/// daemons of those roles.
fn update_daemons(
    rollout: &Rollout<'_>,
    plan: &Plan,
    coordinators: Vec<&DaemonChange>,
) -> Result<(), Error> {
    let other_roles = [Role::Agent, Role::Portal, Role::Provider];
    let update_all = || {
        rollout.update(Role::Coordinator, coordinators)?;
        (other_roles.into_iter())
            .try_for_each(|role| rollout.update(role, plan.changes(role, Action::Update)))
    };
    update_all().map_err(|mut error: Error| {
        if plan.is_upgrade() {
            error.message = format!("the upgrade has stopped: {}", error.message);
            error.fix += "; or go back to the previous program with --rollback";
        }
        error
    })?;
    let deployment = rollout.deployment;
    let stopped = other_roles.map(|role| plan.changes(role, Action::Start)).concat();
    let results = deployment.on_changes("start the daemon", &stopped, |change| {
        deployment.change(change.host_index, &format!("restart_daemon {}", change.role.name()))
    });
    results.map(drop)
}

/// Adds the pools, the nodes and the services. The order matters: a node needs its pool, and a
/// managed pool needs its provider.
fn add_nodes_and_services(
    deployment: &Deployment<'_>,
    prepared: &Prepared,
    admin: Admin<'_>,
    view: &ClusterView,
) -> Result<(), Error> {
    let (pool_changes, _) = prepared.plan_pools(deployment, Some(view));
    let apply_pools = |is_managed: bool| {
        let mut changes = pool_changes.iter().filter(|change| change.is_managed() == is_managed);
        changes.try_for_each(|change| objects::apply_pool(deployment, admin, change))
    };
    apply_pools(/* is_managed */ false)?;
    create::agents(deployment, &prepared.plan, admin)?;
    create::service(deployment, &prepared.plan, admin, Role::Portal)?;
    create::service(deployment, &prepared.plan, admin, Role::Provider)?;
    apply_pools(/* is_managed */ true)?;
    objects::copy_pool_flags_to_coordinators(deployment, prepared, &pool_changes)?;
    let provider_updates = prepared.plan.changes(Role::Provider, Action::Update);
    if provider_updates.iter().any(|change| change.changes_settings()) {
        objects::reset_managed_pools(deployment, admin, view)?;
    }
    Ok(())
}
