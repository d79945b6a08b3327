//! Sets up scheduled backups (docs/adr/backups.md): creates the key, gives each coordinator the
//! schedule, and reports the first backup.

use crate::cluster::{Admin, ClusterView, poll};
use crate::plan::Plan;
use crate::plan::backups::{Schedule, check_host, is_coordinator, node_names, plan_schedule};
use crate::shell::command_that_prints;
use crate::ssh::RemoteError;
use crate::{Deployment, Error, Problem, backup_key};
use serde::Deserialize;
use std::path::Path;
use std::time::Duration;

/// How long a deployment waits for the first backup. A larger one continues in the background.
const FIRST_BACKUP_TIMEOUT: Duration = Duration::from_secs(30);

/// The parts of `yard cluster status` that concern backups.
#[derive(Deserialize)]
struct Status {
    backups: Option<BackupStatus>,
}

#[derive(Deserialize)]
struct BackupStatus {
    public_key: String,
    last: Option<LastBackup>,
    pending: bool,
    problem: String,
}

#[derive(Debug, PartialEq, Deserialize)]
struct LastBackup {
    location: String,
    node: Option<String>,
}

/// The problems with the settings of backups, and with the key that the deployment would use.
pub(crate) fn check(deployment: &Deployment<'_>) -> Vec<Problem> {
    let Deployment { file, states, .. } = deployment;
    let are_all_connected = states.len() == file.hosts.len();
    let host_problem = check_host(&file.backup, states).filter(|_| are_all_connected);
    let needs_key = file.backup.replaces_key || Schedule::current(states).is_none();
    let key_error = own_key(deployment).err().filter(|_| needs_key);
    let key_problem = key_error.map(|error| Problem::error("backup", error.message, error.fix));
    host_problem.into_iter().chain(key_problem).collect()
}

/// A line of the plan, if the schedule changes.
pub(crate) fn describe(
    deployment: &Deployment<'_>,
    plan: &Plan,
    view: Option<&ClusterView>,
) -> Option<String> {
    let Deployment { file, states, .. } = deployment;
    let own_key = own_key(deployment).ok().flatten();
    let names = node_names(states, plan, view);
    let schedule = plan_schedule(&file.backup, states, &names, own_key.as_deref());
    let mut coordinators = states.iter().filter(|state| is_coordinator(state));
    if coordinators.all(|state| Schedule::of_host(state).as_ref() == Some(&schedule)) {
        return None;
    }
    let key = if schedule.public_key.is_empty() { "a new key" } else { &schedule.public_key };
    Some(format!("schedule backups, encrypted to {key}"))
}

/// Writes the schedule, once all nodes have joined.
pub(crate) fn apply(
    deployment: &Deployment<'_>,
    plan: &Plan,
    admin: Admin<'_>,
) -> Result<(), Error> {
    let Deployment { file, states, console, .. } = deployment;
    let names = node_names(states, plan, admin.view().ok().as_ref());
    let mut own_key = own_key(deployment).ok().flatten();
    let mut schedule = plan_schedule(&file.backup, states, &names, own_key.as_deref());
    let key_path = backup_key::path(deployment)?;
    if schedule.public_key.is_empty() {
        own_key = Some(backup_key::create(&key_path)?);
        schedule = plan_schedule(&file.backup, states, &names, own_key.as_deref());
    }
    explain_key(deployment, &schedule, own_key.as_deref(), &key_path);
    let mut hosts = deployment.all_hosts();
    hosts.retain(|index| is_coordinator(&states[*index]));
    let print_schedule = command_that_prints(schedule.to_text().as_bytes());
    // A changed schedule causes a new backup, so the current one must not be reported.
    let is_changed =
        states.iter().all(|state| Schedule::of_host(state).as_ref() != Some(&schedule));
    let old_status = is_changed.then(|| read_status(admin).ok()?.backups).flatten();
    let old_backup = old_status.and_then(|status| status.last);
    deployment.on_hosts("schedule backups", &hosts, |index| {
        deployment.change(index, &format!("{print_schedule} | write_backup_schedule"))
    })?;
    match wait_for_backup(admin, &schedule, old_backup.as_ref()) {
        Ok(LastBackup { location, node: None }) => {
            console.line(&format!("last backup: {location}"))
        }
        Ok(LastBackup { location, node: Some(node) }) => {
            console.line(&format!("last backup: {location} on {node}"));
            if hosts.iter().any(|index| names[*index] == node) {
                console.warn(
                    "the backups are on a coordinator's host, and would be lost with it; add a \
                     bucket or a host without a coordinator, or copy them elsewhere",
                );
            }
        }
        Err(RemoteError(problem)) => {
            console.warn(&format!("{problem}; `yard doctor` shows the state of backups"));
        }
    }
    Ok(())
}

/// The public key of the private key on this machine.
fn own_key(deployment: &Deployment<'_>) -> Result<Option<String>, Error> {
    backup_key::read_public_key(&backup_key::path(deployment)?)
}

/// Says how to keep a key that the cluster begins to use, or that this machine lacks the key.
fn explain_key(
    deployment: &Deployment<'_>,
    schedule: &Schedule,
    own_key: Option<&str>,
    path: &Path,
) {
    let console = deployment.console;
    let path = path.display();
    let previous_key = Schedule::current(&deployment.states).map(|current| current.public_key);
    if own_key != Some(&schedule.public_key) {
        console.note(&format!(
            "a restore needs the private key for {}, which is not in {path}. Get a copy from the \
             administrator who has it; if it is lost, pass --replace-backup-key",
            schedule.public_key
        ));
    } else if previous_key.as_deref() != own_key {
        console.step("scheduling encrypted backups");
        console.line(&format!(
            "The private key of the backups is {path}\n\
             Copy it and the cluster file to a safe place outside the cluster, such as a password \
             manager.\nNo backup can be restored without it. With it, a backup reveals all secrets."
        ));
        if let Some(previous_key) = previous_key {
            console.note(&format!("earlier backups still need the private key for {previous_key}"));
        }
    } else if deployment.file.backup.replaces_key {
        console
            .note(&format!("the backups already use {path}; for a new key, move it aside first"));
    }
}

/// Waits until the cluster has a complete backup with this schedule's key, other than `old_backup`.
fn wait_for_backup(
    admin: Admin<'_>,
    schedule: &Schedule,
    old_backup: Option<&LastBackup>,
) -> Result<LastBackup, RemoteError> {
    poll(FIRST_BACKUP_TIMEOUT, || evaluate(read_status(admin)?, schedule, old_backup))?
}

fn read_status(admin: Admin<'_>) -> Result<Status, RemoteError> {
    serde_json::from_str(&admin.query("yard cluster status -o json")?)
        .map_err(|error| RemoteError(format!("cannot read the cluster's status: {error}")))
}

/// The backup that `status` shows for this schedule. The outer error is retried, and the inner one
/// is final.
fn evaluate(
    Status { backups }: Status,
    schedule: &Schedule,
    old_backup: Option<&LastBackup>,
) -> Result<Result<LastBackup, RemoteError>, RemoteError> {
    let unfinished = || RemoteError("the first backup has not finished yet".into());
    let backups = backups.filter(|backups| backups.public_key == schedule.public_key);
    let BackupStatus { last, pending, problem, .. } = backups.ok_or_else(unfinished)?;
    match (problem.is_empty(), pending) {
        // The leader has not read the new schedule yet.
        (_, false) if old_backup.is_some() && last.as_ref() == old_backup => Err(unfinished()),
        (true, true) => Err(unfinished()),
        (true, false) => Ok(last.ok_or_else(unfinished)),
        // The leader's last try may have been before the nodes joined.
        (false, true) if !schedule.nodes.is_empty() => Err(RemoteError(problem)),
        (false, _) => Ok(Err(RemoteError(problem))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_backup_from_before_a_change_of_the_schedule_is_not_reported() {
        let backup = |location: &str| LastBackup { location: location.into(), node: None };
        let reported = |last: &str, old_backup: Option<&LastBackup>| {
            let backups = BackupStatus {
                public_key: String::new(),
                last: Some(backup(last)),
                pending: false,
                problem: String::new(),
            };
            let status = Status { backups: Some(backups) };
            evaluate(status, &Schedule::default(), old_backup).ok().map(Result::ok)
        };
        assert_eq!(reported("old", None), Some(Some(backup("old"))));
        assert_eq!(reported("old", Some(&backup("old"))), None);
        assert_eq!(reported("new", Some(&backup("old"))), Some(Some(backup("new"))));
    }
}
