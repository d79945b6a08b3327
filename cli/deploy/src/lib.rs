//! `yard deploy`: installs, upgrades and removes a cluster over SSH.
//!
//! A run keeps no state on the user's machine. It observes the hosts, plans with pure functions,
//! and calls `yard ... install`, `init` and `join` on them. So it can be interrupted and repeated.
//!
//! | module | contents |
//! |---|---|
//! | [`file`](mod@file) | the cluster file |
//! | `program`, `version` | the program to install |
//! | `ssh`, `host` | the connections, and the installation of each host |
//! | `cluster` | administrative commands, on a coordinator's host |
//! | `lock` | the exclusion of other runs |
//! | `recover` | the clean-up after an interrupted run |
//! | `preflight`, `prepare` | the checks before any change |
//! | `plan` | the decisions |
//! | `apply`, `restore`, `rollback`, `destroy` | the changes |
//! | `backups`, `backup_key` | the schedule of backups, and their private key |
//! | `login`, `local` | the user's login, and other commands on the user's machine |
//! | `deployment` | what the steps of a run share |
//! | `console`, `report`, `problem`, `error` | the messages and the result |
//! | `parallel`, `process`, `shell` | threads, child processes and quoting |

#![forbid(unsafe_code)]
#![cfg_attr(not(test), deny(clippy::unwrap_used))]

mod apply;
pub mod backup_key;
mod backups;
mod cluster;
mod console;
mod deployment;
mod destroy;
mod error;
pub mod file;
mod host;
mod local;
mod lock;
mod login;
mod parallel;
mod plan;
mod preflight;
mod prepare;
mod problem;
mod process;
mod program;
mod recover;
mod report;
mod restore;
mod rollback;
mod shell;
mod ssh;
mod version;

pub use console::{Console, Password};
pub use error::Error;
pub use problem::{Problem, Severity};
pub use report::Report;
pub use restore::RestoreOptions;

use cluster::Admin;
use deployment::Deployment;
use file::ClusterFile;
use prepare::{LocalFiles, Prepared};
use std::path::PathBuf;

/// What to do with the hosts of a cluster file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// Installs, extends, reconfigures or upgrades the cluster.
    Apply,
    /// Undoes the last upgrade.
    Rollback,
    /// Removes the cluster with its data.
    Destroy,
}

/// The flags of `yard deploy`.
#[derive(Clone, Debug)]
pub struct Options {
    /// What to do.
    pub mode: Mode,
    /// The running `yard`, which logs the user in. It is also the program to install, unless the
    /// cluster file names another.
    pub own_program: PathBuf,
    /// Whether to only run the checks and show the plan, without carrying it out.
    pub is_dry_run: bool,
    /// Whether an upgrade saves a backup first.
    pub saves_backup: bool,
    /// Whether an upgrade runs test jobs, and stops unless its canary passes one.
    pub tests_canary: bool,
    /// With [`Mode::Apply`], the backup from which the cluster is restored first.
    pub restore: Option<RestoreOptions>,
    /// Whether the user has confirmed a removal or a restore in advance.
    pub is_confirmed: bool,
    /// Whether a removal continues despite unreachable hosts and remaining VMs, and a restore
    /// despite a cluster that is still running.
    pub is_forced: bool,
    /// How many hosts are worked on concurrently.
    pub parallel_max: usize,
}

/// Runs a deployment. With [`Mode::Apply`], returns a report.
///
/// # Errors
/// If a check or a step fails. Another run then continues from the point of failure.
pub fn run(
    file: &ClusterFile,
    options: &Options,
    console: &Console,
) -> Result<Option<Report>, Error> {
    let create_directory = |parent: PathBuf| {
        tempfile::Builder::new().prefix("yard-deploy-").tempdir_in(parent).map_err(|error| {
            let no_fix = "";
            Error::failed(format!("cannot create a temporary directory: {error}"), no_fix)
        })
    };
    let scratch_dir = create_directory(std::env::temp_dir())?;
    // The path of a socket has at most about 100 bytes, and $TMPDIR can be long.
    let socket_dir = create_directory("/tmp".into())?;
    let scratch_dir = scratch_dir.path();
    let mut problems = Vec::new();
    let files = (options.mode == Mode::Apply)
        .then(|| LocalFiles::read(file, &options.own_program, scratch_dir, &mut problems));
    console.stop_on_errors(&std::mem::take(&mut problems))?;

    let host::Connected { states, connections, problems } =
        host::connect_all(file, socket_dir.path(), options.parallel_max, console);
    if states.is_empty() {
        console.stop_on_errors(&problems)?;
    }
    let connections = &connections;
    let mut deployment = Deployment { file, options, console, scratch_dir, states, connections };
    lock::while_locked(&mut deployment, socket_dir.path(), |deployment| {
        plan::roles::assign_coordinators(&mut deployment.states, file.coordinator_count);
        // Only `Mode::Apply` has local files.
        match files {
            Some(files) => restore_and_deploy(deployment, files, problems).map(Some),
            None => roll_back_or_destroy(deployment, problems).map(|()| None),
        }
    })
}

fn restore_and_deploy(
    deployment: &mut Deployment<'_>,
    mut files: LocalFiles,
    mut problems: Vec<Problem>,
) -> Result<Report, Error> {
    let Deployment { options, console, .. } = *deployment;
    let missing_incarnation = plan::incarnations::mark_superseded(&mut deployment.states);
    match &options.restore {
        Some(restore) if !restore::is_resumed(deployment, restore)? => {
            let prepared = restore::prepare(deployment, files, std::mem::take(&mut problems))?;
            restore::restore(deployment, &prepared, restore)?;
            if options.is_dry_run {
                return deploy(deployment, &prepared);
            }
            files = prepared.into_files();
        }
        Some(_) => {
            console.note("an earlier run has restored this backup, and this run finishes that")
        }
        None => {
            let interrupted = plan::incarnations::check_no_interrupted_restore(&deployment.states);
            // Without a coordinator, the other checks would only add misleading errors.
            if let Some(problem) = missing_incarnation.or(interrupted) {
                recover::recover(deployment);
                problems.push(problem);
                console.stop_on_errors(&problems)?;
            }
        }
    }
    let incomplete_restore = restore::report(deployment);
    recover::recover(deployment);
    restore::await_survivors(deployment)?;
    let prepared = prepare::prepare(deployment, files, &mut problems);
    console.stop_on_errors(&problems)?;
    let prepared = apply::move_coordinators_first(deployment, prepared, &problems)?;
    let report = deploy(deployment, &prepared)?;
    incomplete_restore.map_or(Ok(report), Err)
}

fn roll_back_or_destroy(
    deployment: &mut Deployment<'_>,
    mut problems: Vec<Problem>,
) -> Result<(), Error> {
    let Deployment { options, console, .. } = *deployment;
    let missing_incarnation = plan::incarnations::mark_superseded(&mut deployment.states);
    // Coordinators from before a restore can be uninstalled without the restored ones.
    if options.mode == Mode::Rollback {
        problems.extend(missing_incarnation);
        recover::recover(deployment);
    }
    if options.is_forced {
        problems.iter_mut().for_each(|problem| problem.severity = Severity::Warning);
    }
    // With --force, nodes can be removed even if their coordinators are gone.
    if !(options.is_forced && deployment.coordinator_hosts().is_empty()) {
        problems.extend(plan::membership::check_one_cluster(&deployment.states));
    }
    console.stop_on_errors(&problems).map_err(|mut error| {
        if options.mode == Mode::Destroy && !options.is_forced {
            error.fix += "; or pass --force, which skips unreachable hosts";
        }
        error
    })?;
    if options.mode == Mode::Rollback {
        rollback::roll_back(deployment)
    } else {
        destroy::destroy(deployment)
    }
}

fn deploy(deployment: &Deployment<'_>, prepared: &Prepared) -> Result<Report, Error> {
    let console = deployment.console;
    let plan = &prepared.plan;
    let changes =
        [restore::describe_retirements(deployment), prepared.describe(deployment)].concat();
    console.line(if changes.is_empty() { "nothing needs to change" } else { "the plan:" });
    changes.iter().for_each(|change| console.line(&format!("  {change}")));
    if deployment.options.is_dry_run {
        let hosts = report::host_listing(deployment, plan, prepared.view.as_ref());
        return Ok(Report { hosts, last_line: None });
    }
    restore::retire_superseded(deployment)?;
    let admin_host = apply::apply(deployment, prepared)?;
    restore::finish(deployment)?;
    let (_, view) = deployment.wait_for_cluster(&[admin_host])?;
    let admin = Admin::new(&deployment.connections[admin_host]);
    let context = login::log_in(deployment, plan, admin, &view.status)?;
    let summary = apply::verify(deployment, plan, admin, &view)?;
    console.line(&format!("the current context is {context}"));
    for step in report::next_steps(deployment, plan, &view) {
        console.line(&format!("  {step}"));
    }
    let hosts = report::host_listing(deployment, plan, Some(&view));
    Ok(Report { hosts, last_line: Some(summary) })
}
