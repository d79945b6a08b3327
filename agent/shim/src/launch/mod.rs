//! Turns a launch spec and a node's position in a gang into processes.
//!
//! The prepare steps ([`crate::prepare`]) build the `Sandbox` of an assignment. The assignment's
//! tasks run there in turn, and a `TaskLaunch` lists the processes of each.
//!
//! **Invariant:** the only user string that reaches a shell or another interpreter is the text of a
//! command, unmodified. Values are never interpolated into it.

mod all_reduce;
mod assignment;
mod bridges;
mod checkpoint;
mod command;
mod container;
mod cpus;
mod environment;
pub(crate) mod interface;
mod legacy_spec;
mod metrics;
mod mpi;
pub(crate) mod mpi_kind;
mod offer;
mod open_mpi;
mod port;
mod result_paths;
mod sandbox;
mod shim_input;
mod task;
mod tracker;
mod virtual_env;
mod worker;

pub use assignment::{Assignment, DisplayIndexRange, GangNode, TaskParams};
pub(crate) use checkpoint::CheckpointRequester;
pub(crate) use container::Container;
pub use environment::{assignment_marker, assignment_marker_prefix};
pub(crate) use mpi::MpiBootstrapProtocol;
pub(crate) use offer::GangOffer;
pub(crate) use sandbox::Sandbox;
pub use shim_input::{NodeSettings, ShimInput};
pub(crate) use task::{LogPipe, NodeRole, Process, TaskLaunch, c_string};
