//! The shim: a small, single-threaded process that runs one assignment and outlives the agent.
//!
//! The shim is the `yard` binary with a hidden subcommand, `yard shim CGROUP...`, whose arguments
//! are the cgroups that it enters. Some shims are started ahead of their assignment, see `standby`.
//! A shim has its own Unix session and cgroup, and is the subreaper of its ranks' descendants. It
//! communicates with the agent over a socket in its directory, so agents can restart and reconnect.
//! It holds a lock on its directory until it exits, so the lock shows whether it is alive. It
//! appends its state changes to a file, its *record*; the module `journal` writes them and reports
//! them to the agent.
//!
//! The shim detects a rank's exit with `waitid(WNOWAIT)`, and appends its status to the record. The
//! rank then stays a zombie: the shim reaps it only once the exit of its task is durable. To save
//! flushes, it is usually the agent, not the shim, that makes a task's exit durable:
//!
//! - The shim sends a connected agent the starts and exits of tasks in batches, at most
//!   `SHIM_BATCH_DELAY_MS` late. It sends an exit immediately if no further task will start.
//! - The agent flushes these events to disk, together with those of other shims, before it reports
//!   them to the leader.
//! - The shim flushes its own record if the agent has not made an exit durable within
//!   `SHIM_FLUSH_DELAY_MS`, or if no agent is connected.
//! - At most `SHIM_STARTS_AHEAD_MAX` tasks of a chain start after the last task whose exit is
//!   durable.
//!
//! **Invariants:** a task starts only under a valid lease, which is checked again between fork and
//! exec. A rank's status is in the record before the rank is reaped. When the shim reports
//! `Reaped`, no process of the assignment is left: the shim has no child, and the assignment's
//! cgroup is empty.

mod agent_commands;
mod background_processes;
mod change_watch;
mod checkpoint;
mod checkpoint_watcher;
mod connections;
mod event_batch;
mod exec_sessions;
pub mod failure_stacks;
mod fence;
pub mod gang;
mod journal;
mod kill_timer;
mod log_limits;
pub mod message;
mod metrics;
mod mpi_watch;
mod node_shutdown;
mod pipes;
mod pmi;
mod pmix;
mod prefetch;
mod preparation;
mod rank_exit_pipes;
mod rank_server;
mod reap;
pub mod record;
mod remote_exec;
mod reports;
mod reuse;
mod run;
mod saved_report;
mod signals;
mod standby;
mod startup;
mod steps;
mod task;
mod time_limit;
mod trial;
mod work;
mod write_order;

pub use mpi_watch::main as mpi_watch_main;
pub use prefetch::main as prefetch_packages_main;
pub use saved_report::{checkpoint_accepted_at, read_checkpoint, read_progress};
pub use standby::assign_standby;

use std::path::PathBuf;
use std::process::ExitCode;
use yard_agent_base::shim_dir::log;
use yard_runtime::reserved_space::is_disk_full;

/// The file in the shim's directory that stores the last checkpoint that the job has reported.
const CHECKPOINT_REPORT_FILE: &str = "checkpoint";
/// The name of the cgroup of all shims, which is separate from the cgroups of their ranks.
pub const SHIMS_CGROUP: &str = "shims";

/// Enters these cgroups, and waits for an assignment from the agent, whose connection is stdin.
/// Then runs the assignment until the agent commands the shim to exit.
#[must_use]
pub fn main(cgroups: Vec<PathBuf>) -> ExitCode {
    let run = || match startup::set_up_and_wait_for_assignment(cgroups)? {
        Some(shim_startup) => startup::start_assignment(shim_startup)?.run(),
        None => Ok(()),
    };
    match run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            // The shim cannot continue without its record or its children's statuses. The agent
            // finds and kills the remaining processes.
            log(format_args!("shim: {error}"));
            ExitCode::FAILURE
        }
    }
}

/// A fatal error of the shim.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ShimError {
    /// A startup step failed.
    #[error("cannot {step}: {source}")]
    Startup {
        /// The action that failed, worded to follow "cannot".
        step: &'static str,
        /// The operating system's error.
        source: std::io::Error,
    },
    /// The record cannot be written.
    #[error("cannot write the shim's record: {0}")]
    Record(std::io::Error),
    /// `waitid` failed.
    #[error("cannot wait for child processes: {0}")]
    Wait(std::io::Error),
    /// `poll` failed.
    #[error("poll: {0}")]
    Poll(nix::errno::Errno),
}

impl ShimError {
    /// Whether the cause is a full disk.
    fn is_disk_full(&self) -> bool {
        match self {
            ShimError::Startup { source, .. } | ShimError::Record(source) => is_disk_full(source),
            ShimError::Wait(_) | ShimError::Poll(_) => false,
        }
    }
}
