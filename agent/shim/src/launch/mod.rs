//! From a launch spec and a place in a gang to processes.
//!
//! The steps of `prepare` make the `Sandbox` of an assignment. Its tasks run there one
//! after the other, each as its `TaskPlan` says.
//!
//! **Invariant:** no string of a user meets a shell or another interpreter, but for the text of a
//! command, which gets there untouched: a value is never a part of it.

mod account;
mod all_reduce;
mod assignment;
mod checkpoint;
mod command;
mod container;
mod cpus;
pub(crate) mod elf;
mod environment;
mod error;
mod files;
mod job_text;
mod mpi;
pub(crate) mod mpi_kind;
mod open_mpi;
mod orders;
mod port;
mod sandbox;
mod task;
mod virtual_env;

pub use account::own_login;
pub(crate) use account::{Account, AccountPolicy, EVERYBODY, account_of, identity_of};
pub use assignment::{Assignment, GangNode, GrantedGpu, ShownTasks, TaskParams};
pub(crate) use checkpoint::CheckpointRequest;
pub(crate) use command::paths;
pub(crate) use container::Container;
pub(crate) use environment::{mark, mark_below};
pub use error::PrepareError;
pub(crate) use files::{explain, make_dir, open_output, open_stream};
pub(crate) use mpi::Protocol;
pub use mpi_kind::MpiError;
pub use orders::{NodeSettings, Orders};
pub(crate) use sandbox::Sandbox;
pub(crate) use task::{OutputPipe, Part, Process, TaskPlan, text};
pub(crate) use virtual_env::Activation;
