//! The shim: one small, single-threaded process per assignment that outlives the agent.
//!
//! It is our own program with a hidden argument, `yard shim GROUP...`; some of them stand by for
//! assignments that are to come, see `standby`. It has its own session and cgroup, is the subreaper
//! of everything that its ranks leave behind, and speaks to the agent over a socket in its
//! directory; agents come and go. It holds a lock on its directory for as long as it lives, so that
//! nobody takes a dead shim for a living one.
//!
//! Per exit: `waitid(WNOWAIT)`, record, durable, reap. While an agent is connected, starts and ends
//! are told together, at most `SHIM_HOLD_MS` late, or at once when nothing more starts. The agent
//! makes them durable before it reports them, together with those of other shims; the shim flushes
//! its own record if that takes longer than `SHIM_FLUSH_MS`, and always when it is alone. At most
//! `SHIM_STARTS_AHEAD` tasks start beyond the last end that is durable.
//!
//! **Invariants:** a task starts only under the lease, which is looked at again between fork and
//! exec. A rank's status is in the record before it is reaped. When the shim says `Reaped`, no
//! process of the assignment is left: it has no child, and its cgroup is empty.

mod agent_commands;
mod background_processes;
mod checkpoint;
mod checkpoint_watcher;
mod connections;
mod event_batch;
mod exec_sessions;
mod fence;
pub mod gang;
mod journal;
mod kill_timer;
pub mod message;
mod metrics;
mod mpi_watch;
mod node_shutdown;
mod output;
mod pipes;
mod pmi;
mod pmix;
mod preparation;
mod rank_ends;
mod rank_server;
mod reap;
pub mod record;
mod remote_exec;
mod reports;
mod run;
mod saved_report;
mod signals;
mod standby;
mod startup;
mod task;
mod time_limit;
mod trial;
mod work;
mod write_order;

pub use mpi_watch::main as mpi_watch_main;
pub use saved_report::{read_checkpoint, read_progress};
pub use standby::assign_standby;

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::ExitCode;
use yard_agent_base::shim_dir::log;
use yard_runtime::reserved_space::is_full;

/// The file, in the directory of the shim, with the last checkpoint that the job has reported.
const CHECKPOINT: &str = "checkpoint";
/// The group of all shims, apart from those of their ranks.
pub const GROUP: &str = "shims";

/// Stands by in these control groups until the agent, whose connection is the standard input, has
/// an assignment; then runs its shim until the agent lets it go.
#[must_use]
pub fn main(groups: impl Iterator<Item = OsString>) -> ExitCode {
    let run = || match startup::stand_by(groups.map(PathBuf::from).collect())? {
        Some(ready) => startup::setup(ready)?.run(),
        None => Ok(()),
    };
    match run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            // Without its record or its children it has nothing to go on with; what it leaves
            // behind is found and ended by the agent.
            log(format_args!("shim: {error}"));
            ExitCode::FAILURE
        }
    }
}

/// Why a shim gives up.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ShimError {
    /// A step of its start failed.
    #[error("cannot {step}: {source}")]
    Setup {
        /// Which.
        step: &'static str,
        /// The system's answer.
        source: std::io::Error,
    },
    /// Its record cannot be written.
    #[error("cannot write the shim's record: {0}")]
    Record(std::io::Error),
    /// It cannot ask about its children.
    #[error("cannot wait for child processes: {0}")]
    Wait(std::io::Error),
    /// It cannot wait for events.
    #[error("poll: {0}")]
    Poll(nix::errno::Errno),
}

impl ShimError {
    /// Whether there was no room on the disk.
    fn is_full(&self) -> bool {
        match self {
            ShimError::Setup { source, .. } | ShimError::Record(source) => is_full(source),
            ShimError::Wait(_) | ShimError::Poll(_) => false,
        }
    }
}
