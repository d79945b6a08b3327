//! The client of a step. Call [`Connection::describe`] to get the attempt's description from the
//! shim, [`Connection::reserve`] to reserve the step's resources, and then [`run`].
//!
//! - `connection` exchanges messages with a shim.
//! - `launch` has the settings of a step, and derives each node's part from them.
//! - `supervise` follows a running step.
//! - `output` writes the ranks' output, and `input` reads stdin and controls the terminal.
//! - `mpi` routes the messages of the nodes' MPI servers.

mod connection;
mod input;
mod launch;
mod mpi;
mod output;
mod supervise;

pub use connection::{Connection, relay_main};
pub use input::{Input, terminal_size};
pub use launch::{
    Launch, RankPlan, consecutive_ranks, current_umask, current_variables, parse_mount,
    portable_variables,
};
pub use output::{Output, RankOutput};
pub use supervise::{StepNotification, StepResult, run};

use thiserror::Error;

/// Why a step could not run.
#[derive(Debug, Error)]
pub enum StepError {
    /// The shim's socket cannot be reached.
    #[error("cannot connect to the job's shim: {0}")]
    Connect(std::io::Error),
    /// The connection has closed.
    #[error("lost the connection to the job; it may have finished")]
    Disconnected,
    /// The first node has refused the step.
    #[error("{0}")]
    Refused(String),
    /// Other steps held the resources for too long.
    #[error("other steps hold the requested resources")]
    Busy,
    /// A node cannot prepare its part.
    #[error("cannot start the step on {node}: {reason}")]
    Prepare {
        /// The node's name.
        node: String,
        /// The node's explanation.
        reason: String,
    },
    /// The step was canceled before its ranks started.
    #[error("the step was canceled before it started")]
    Canceled,
    /// The ranks' output cannot be written.
    #[error("cannot write the step's output: {0}")]
    Output(std::io::Error),
    /// Signal handlers cannot be installed.
    #[error("cannot handle signals: {0}")]
    Signals(std::io::Error),
}
