//! The program `yard`: the commands of `yard-cli`, and those that need a daemon's code. It is a
//! library so that upgrade tests can build it with a newer version number.
//!
//! - `dispatch` runs a command here, or passes it to `yard-cli`.
//! - `daemon` runs coordinators, agents, providers and portals; `install` makes systemd services of
//!   them.
//! - `dev` runs a local cluster.
//! - `purge` lists and deletes the files of a daemon.
//! - `backup` saves and checks backups; `report` is `yard report`, which runs inside a job.
#![cfg(target_os = "linux")]
#![forbid(unsafe_code)]
#![cfg_attr(not(test), deny(clippy::unwrap_used))]

mod backup;
mod daemon;
mod dev;
mod dispatch;
mod install;
mod purge;
mod report;

use std::process::ExitCode;
use yard_cli::report_failure;
use yard_coordinator::BuildInfo;

/// Runs the command that the process's arguments name, and returns its exit code.
#[must_use]
pub fn main(build: BuildInfo) -> ExitCode {
    main_with_settings(build, &[])
}

/// Like [`main`], but `yard config set` accepts the cluster settings in `setting_names`. The
/// released program has no such settings. Upgrade tests add one, to act as a newer version.
#[must_use]
pub fn main_with_settings(build: BuildInfo, setting_names: &'static [&'static str]) -> ExitCode {
    if let Some(exit_code) = run_internal_subprogram(build) {
        return exit_code;
    }
    // The long version is leaked, because clap takes only static strings.
    yard_cli::start(build.version, build.long_version().leak(), |cli| {
        dispatch::run(cli, build, setting_names)
    })
}

/// Runs an internal subprogram, such as a shim, if the first argument names one. Only agents,
/// launchers, systemd and package scripts start these. Call this before any thread starts: a shim
/// must be single-threaded.
fn run_internal_subprogram(build: BuildInfo) -> Option<ExitCode> {
    let mut arguments = std::env::args_os();
    // Skip this if the program runs as a Slurm command: the first argument of `sbatch` or `srun`
    // may be a user's script that has the name of a subprogram.
    let name = arguments
        .next()
        .filter(|program| !yard_cli::is_slurm_command(program))
        .and(arguments.next())?;
    let result = match name.to_str() {
        Some("package") => install::package::run(&Vec::from_iter(arguments), build.version),
        Some("bucket-credentials") => daemon::bucket_credentials::run(&Vec::from_iter(arguments)),
        _ => return yard_agent::run_subprogram(&name, arguments),
    };
    Some(result.map_or_else(|failure| report_failure(&failure), |()| ExitCode::SUCCESS))
}
