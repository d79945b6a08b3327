//! The agent, one process per machine, and its shims.
//!
//! ```text
//!           session --> driver --Start, Cut, Kill--> shim --fork, exec--> ranks
//!                         |    <--Started, Ended----   |
//!                       store                       record
//! ```
//!
//! - [`join`] makes a machine a node; [`service`] is the process of one; [`session`] carries what
//!   node and coordinator say to each other.
//! - [`driver`] carries out what `yard_core::agent` decides, on one thread; [`store`] keeps what
//!   must survive.
//! - [`shim`] is one small process per assignment that outlives the agent. It prepares, starts,
//!   watches and kills, and writes down what it does before it does it.
//! - `prepare` makes what a node has for an assignment, step by step, and takes it away;
//!   [`launch`] turns its launch spec into processes. By `pmi`, ranks of MPICH and Intel MPI find
//!   each other through their shims; by [`pmix`], those of Open MPI.
//! - [`cgroup`] limits them and says which CPUs and GPUs are whose (docs/adr/0016); [`process`] is
//!   what `/proc` says where there are no control groups.
//! - `staging` brings what an assignment needs from elsewhere, and saves what it leaves; [`mounts`]
//!   are the volumes of jobs (docs/adr/0038); [`code`] makes files of what was brought, and the
//!   other way round, as the job's user. [`packages`] makes environments of Python packages,
//!   [`inputs`] looks for what jobs read, and `cache` keeps both for the next jobs.
//! - [`checkpoints`] chooses the checkpoint that an attempt resumes from, and reports new ones
//!   (docs/adr/0054).
//! - [`outputs`] collects results from working directories, and lists them (docs/adr/0052).
//! - [`images`] fetches and mounts the root file systems of jobs (docs/adr/0050); [`helper`] is
//!   what their processes ask of their shim, also from within one.
//! - `file_server` serves directories of this node to the others (docs/adr/0043).
//! - `peers` connects the shims of a gang with those on other machines (docs/adr/0035), [`gang`]
//!   with those on this one; [`network_check`] looks whether they reach each other. What many nodes
//!   need, `peers` brings from one to the next (docs/adr/0042).
//! - [`logs`]: what ranks wrote, and how long it stays (docs/adr/0018); [`log_export`] writes it to
//!   a directory of the user's, as that user (docs/adr/0022).
//! - `exec_client`, `listening_ports`: how `yard exec` reaches the shim of an assignment, and who
//!   listens on which port.
//! - [`secret_files`]: what jobs are told in confidence, in memory alone.
//! - `samples`, `disk`: what assignments use, and what their directories take.
//! - [`health`]: whether the machine and its GPUs are well; [`inventory`]: what it has and can do.
//! - [`cloud`]: what its provider announces of the machine (docs/adr/0049).
//! - [`setup`]: what the pool has the machine do before it takes work (docs/adr/0020);
//!   [`path_checks`]: whether it has the paths that its pool and its jobs need (docs/adr/0030).
//! - [`tree`] walks over what users leave, and removes it (docs/adr/0033).
//! - `kill_all` ends everything that runs when a machine leaves for good; [`count_alive`] counts
//!   it.
//! - `node_files`, [`paths`], [`lease_file`]: the agent's own small files, where everything is, and
//!   the deadlines that all shims share.
//! - [`frames`], `wire`: records in files, and messages over sockets.
//! - `sys`: the system calls that no safe wrapper gives; `fatal`: what ends the agent.
//!
//! **Invariant:** `unsafe` is denied outside the one module of system calls, where every block has
//! a `// SAFETY:` comment. What to do next is decided by `yard_core::agent`.
#![deny(unsafe_code)]

mod cache;
pub mod cgroup;
pub mod checkpoints;
pub mod cloud;
pub mod code;
mod disk;
pub mod driver;
mod exec_client;
mod fatal;
mod file_server;
pub mod frames;
pub mod gang;
pub mod health;
pub mod helper;
pub mod images;
pub mod inputs;
pub mod inventory;
pub mod join;
mod kill_all;
pub mod launch;
pub mod lease_file;
mod listening_ports;
pub mod log_export;
pub mod logs;
pub mod mounts;
pub mod network_check;
mod node_files;
pub mod outputs;
pub mod packages;
pub mod path_checks;
pub mod paths;
mod peers;
mod pmi;
pub mod pmix;
mod prepare;
pub mod process;
mod samples;
pub mod secret_files;
pub mod service;
pub mod session;
pub mod setup;
pub mod shim;
mod staging;
pub mod store;
mod sys;
pub mod tree;
mod wire;

pub use kill_all::{KillAllError, count_alive, end_file_server, kill_all};
pub use node_files::NodeFilesError;
pub use sys::boot_ms;
