//! Turns a launch spec and a node's position in a gang into processes.
//!
//! The prepare steps ([`crate::prepare`]) build the `Sandbox` of an assignment. The assignment's
//! tasks run there in turn, and a `TaskLaunch` lists the processes of each.
//!
//! - `assignment` and `shim_input` define the shim's input.
//! - `sandbox`, `task`, `command`, `environment`, `container` and `virtual_env` build the
//!   processes.
//! - `offer` defines `GangOffer`, the data that a gang's nodes exchange before their first task.
//! - `port` and `interface` handle ports and the network interface. `all_reduce` tests the network.
//! - `mpi`, `mpi_kind`, `open_mpi` and `cpus` set up MPI, and `bridges` keeps it off Linux bridges.
//! - `checkpoint`, `result_paths` and `metrics` set up the job's checkpoints, results and metrics.
//! - `library_state` sets up NCCL's RAS server and PyTorch's flight recorder.
//! - `tracker` configures an external experiment tracker, such as MLflow.
//! - `step` builds the processes of a job step.
//! - `worker` wraps the command of a batch scoring job.
//!
//! **Invariant:** values are never interpolated into text that a shell or another interpreter runs.
//! Of the user's strings, an interpreter receives only the unmodified text of a command.

mod all_reduce;
mod assignment;
mod bridges;
mod checkpoint;
mod command;
mod container;
mod cpus;
mod environment;
pub(crate) mod interface;
mod library_cache;
mod library_state;
mod metrics;
mod mpi;
pub(crate) mod mpi_kind;
mod offer;
mod open_mpi;
mod port;
mod result_paths;
mod sandbox;
mod shim_input;
mod step;
mod task;
mod tracker;
mod virtual_env;
mod worker;

pub use assignment::{ArrayIndexRange, AssignmentDetails, GangNode, TaskParams};
pub(crate) use checkpoint::{CHECKPOINT_REQUEST_FILES, CheckpointRequester};
pub(crate) use container::Container;
pub use environment::{assignment_marker, assignment_marker_prefix};
pub(crate) use library_cache::CACHE_VARIABLES;
pub(crate) use mpi::MpiBootstrapProtocol;
pub(crate) use offer::GangOffer;
pub(crate) use port::ReservedPort;
pub(crate) use sandbox::{PRIVATE_TMPDIR, Sandbox};
pub use shim_input::{NodeSettings, ShimInput};
pub(crate) use step::{StepContainer, image_spec};
pub(crate) use task::{LogPipe, Process, ShimDuty, TaskLaunch, c_string};
pub(crate) use worker::LOCAL_STORE_DIR;
