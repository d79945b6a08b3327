//! The control-plane process, as a library: `Options -> Service -> Handle`.
//!
//! A call is authenticated by its certificate alone. Then it reads a state that is at least as new
//! as anything that was answered before, or has a command proposed by the leader, whichever member
//! was asked. One task follows what is applied and wakes leases, watches and control streams. Only
//! a leader plans, ticks, judges silence and holds control streams; all of that ends with its
//! leader id.
//!
//! | module | what it holds |
//! |---|---|
//! | [`mod@env`] | the seam to clocks, chance, files, connections and work that blocks |
//! | [`storage`] | log, snapshots and promises on the disk |
//! | [`raft`], [`proposer`] | the consensus, and what it offers to everything above |
//! | `member` | what every member does: leases, recent events, reads that are not stale |
//! | `leader` | the work of a leader: scheduler, autoscaler, time, failure detection, services |
//! | `log_replicas`, `packs` | recent logs, job code and output copies, outside of the Raft log |
//! | `replication` | keeps enough copies of everything that is stored outside of the log |
//! | `sessions` | control streams of agents, and questions to them |
//! | `instances` | the connected instances of services |
//! | `provisioning` | orders of machines, the work of providers, the download of the program |
//! | `api` | the calls, authenticated in one place |
//! | `data_dir`, `service` | how a member is made, started and stopped |
//! | [`backup`], `restore` | a cluster in one file, and back |
//! | `address_changes`, `offline` | members that moved; the folder of one that does not run |
//! | `secrets` | the keys that seal secrets |
//! | `peers` | connections to the other members |
//! | `join`, `reset` | how a machine becomes a member (docs/adr/0011), and the end of its data |
//! | `config`, `certificate`, `metrics` | settings; the member's certificate; metrics |
//! | `volumes` | volumes that jobs describe themselves |
//! | `history` | runs the database of finished jobs, metrics, usage and audit records |
//! | [`limits`] | the limits that this crate enforces |
//!
//! **Invariant:** every decision is made by `yard-core`, and this crate only carries it out.
#![forbid(unsafe_code)]

mod address_changes;
mod api;
pub mod backup;
mod certificate;
mod config;
mod data_dir;
mod history;
mod instances;
mod join;
mod leader;
pub mod limits;
mod member;
mod metrics;
mod offline;
mod peers;
mod provisioning;
mod replication;
mod reset;
mod restore;
mod secrets;
mod service;
mod sessions;
mod volumes;

use yard_coordinator_consensus::{timeouts, version};
use yard_coordinator_files::{log_replicas, packs};
use yard_coordinator_storage::atomic_dir;

pub use atomic_dir::AtomicDirError;
pub use certificate::ReplaceError;
pub use data_dir::{IncarnationError, InitError, InitOptions, Initialised, init, user_identity};
pub use history::HistoryOptions;
pub use join::{JoinError, JoinOptions, Joined, join};
pub use offline::{Addresses, OfflineError, contents_of, readdress};
pub use reset::{ResetError, Resident, reset, resident};
pub use restore::{
    RestoreError, RestoreOptions, Restored, is_data_directory, restore, stored_files,
};
pub use secrets::put_keys;
pub use service::{
    EXIT_CODE, EXIT_FOLDER, EXIT_VERSION, Handle, Options, ServeError, Service, features,
};
pub use version::{Build, Commands, Vocabulary};
pub use volumes::AllowedServers;
pub use yard_coordinator_consensus::{proposer, raft};
pub use yard_coordinator_storage::{env, storage};
