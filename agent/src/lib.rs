//! The agent: the daemon that runs on every node.
//!
//! ```text
//!   session --> driver --start, stop, kill--> shim --fork, exec--> ranks
//!                 |    <--starts and exits--   |
//!           agent's state                 shim's record
//!              on disk                       on disk
//! ```
//!
//! The shim is in `yard-agent-shim`. That crate and this one build on `yard-agent-images`,
//! `yard-agent-volumes` and `yard-agent-data`, and all of them on `yard-agent-base` and
//! `yard-agent-sys`.
//!
//! Each module here uses only modules that are listed after it.
//!
//! - `subprograms`: the table of helper programs that run as hidden subcommands of `yard`; see
//!   [`run_subprogram`].
//! - `connection_check`: the rank of the job with which `yard doctor --deep` tests the network.
//! - [`service`] starts and stops the daemon; [`join`] makes a machine a node.
//! - `kill_all` kills the jobs of a node that leaves its cluster; [`count_live_shims`] counts the
//!   running assignments.
//! - [`simulated`]: fake agents, for testing real coordinators under the load of a large fleet.
//! - `staging` fetches an assignment's code, image and inputs, and saves its outputs.
//! - `session` implements the protocol between a node and the coordinators.
//! - `output_verifier` seals finished outputs, and verifies them before they leave the node.
//! - `uncopied_outputs`: the queue of outputs that lack copies on the coordinators.
//! - `checkpoints` reads and writes managed checkpoints (docs/adr/checkpoints.md).
//! - `bucket` writes and reads the chunks of archives in the cluster's bucket
//!   (docs/adr/storage.md).
//! - `program_download` gets the `py-spy` program from a coordinator.
//! - `pool_images` preloads and checks the images of the node's pool.
//! - `node_images` connects the image store to the coordinators and to other nodes.
//! - `peers` connects the shims of a gang across nodes (docs/adr/launch.md), passes code, image
//!   layers and checkpoints from node to node (docs/adr/software.md), and polls the node's
//!   arbiters.
//! - `trees` downloads and caches the code and the inputs of jobs.
//! - `checkpoint_store`: the archives of managed checkpoints on the node's disk.
//! - [`cloud`] handles the maintenance notices of the cloud provider (docs/adr/failures.md).
//! - [`setup`] runs the pool's setup script before the node accepts jobs (docs/adr/agent.md).
//! - [`health`] checks the machine and its GPUs; `volume_health` checks the servers of volumes.
//! - [`inventory`] describes the node's hardware and capabilities.
//! - [`driver`] carries out the decisions of `yard_core::agent`, on one thread.
//! - `file_server` serves directories of this node to other nodes (docs/adr/volumes.md).
//! - `cluster` holds the addresses of the coordinators and connects to them.
//! - [`accounts`] creates the Unix accounts of jobs; `shutdown` detects a shutdown of the node.
//! - `fatal`: the errors that stop the agent.
//! - `limits`: the limits that this crate enforces.
//!
//! **Invariant:** the automaton in `yard_core::agent` decides each step of an assignment. This
//! crate only carries those decisions out.
#![forbid(unsafe_code)]

pub mod accounts;
mod bucket;
mod checkpoint_store;
mod checkpoints;
pub mod cloud;
mod cluster;
mod connection_check;
pub mod driver;
mod fatal;
mod file_server;
pub mod health;
pub mod inventory;
pub mod join;
mod kill_all;
pub mod limits;
mod node_images;
mod output_verifier;
mod peers;
mod pool_images;
mod program_download;
pub mod service;
mod session;
pub mod setup;
mod shutdown;
pub mod simulated;
mod staging;
mod subprograms;
mod trees;
mod uncopied_outputs;
mod volume_health;

pub use kill_all::{KillAllError, count_live_shims, kill_all, kill_file_server};
pub use staging::needs_staging;
pub use subprograms::run_subprogram;
