//! The foundations that all agent crates share: paths, cgroups, processes, logs and caches.
//!
//! - Layout on disk: `paths`, `shim_dir`, `task_files`, and `own_files` (what may be deleted).
//! - `metric_spool`: the files in which shims queue metrics for the agent.
//! - Durable state: `store` (assignments), `node_files` (the node's own files).
//! - State that lasts for one boot at most: `lease_file` (the deadlines that all shims read),
//!   `secret_files` (in memory only).
//! - Encodings: `frames` for records in files, `checksummed` for files with one value, `wire` for
//!   messages over sockets and pipes.
//! - Processes: `cgroup` (docs/adr/agent.md), `process`, `mountinfo` and `listening_ports` (from
//!   `/proc`), `account`, `dropped_groups` (Unix groups that jobs do not get), `search_path`
//!   (`PATH` lookup), `elf` (the libraries that a program needs).
//! - Results of jobs: `logs` (docs/adr/outputs.md), `output_record` (which files the node keeps),
//!   `output_seal` (their hashes), `output_size`, `result_paths` (results that the cluster does not
//!   store), `flush` (writes many files to disk together).
//! - `library_state`: the diagnostic files of NCCL and PyTorch, for analyzing hangs.
//! - Disk use: `tree` walks and removes directories that users control (docs/adr/agent.md), `disk`
//!   measures them, and `cache` keeps data for later jobs.
//! - `download`: a download in progress, whose file this node can already serve to other nodes.
//! - `subprogram`: the requests that start the hidden subcommands of `yard`.
//! - `helper`: the commands with which a job calls its shim, even from inside an image.
//! - `python_package`: the part of the Python SDK that every job can import.
//! - `prepare_error`: why an assignment cannot be prepared.
//! - `limits`: the limits that this crate enforces.
#![forbid(unsafe_code)]

pub mod account;
pub mod cache;
pub mod cgroup;
pub mod checksummed;
pub mod disk;
pub mod download;
pub mod dropped_groups;
pub mod elf;
pub mod flush;
pub mod frames;
pub mod helper;
pub mod lease_file;
pub mod library_state;
mod limits;
pub mod listening_ports;
pub mod logs;
pub mod metric_spool;
pub mod mountinfo;
pub mod node_files;
pub mod output_record;
pub mod output_seal;
pub mod output_size;
pub mod own_files;
pub mod paths;
pub mod prepare_error;
pub mod process;
pub mod python_package;
pub mod result_paths;
pub mod search_path;
pub mod secret_files;
pub mod shim_dir;
pub mod store;
pub mod subprogram;
pub mod task_files;
pub mod tree;
pub mod wire;
