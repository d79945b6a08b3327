//! The coordinator as a library. The type `Service` is a running coordinator: it is started with
//! `Options`, and controlled through a `Handle`.
//!
//! A call is authenticated by its certificate alone. A read then gets a state that reflects every
//! acknowledged write, and a write is proposed by the leader, whichever coordinator received it.
//! One Tokio task follows the applied entries, and passes them on to the lease grantor, to clients'
//! watches and to control streams. Only the leader schedules, advances the cluster time, detects
//! node failures and holds control streams; all of that stops when its term as leader ends.
//!
//! In this table, `env`, `storage`, `raft`, `proposer`, `log_replicas`, `bundles` and `history` are
//! imported from the other `yard-coordinator-*` crates.
//!
//! | module | contents |
//! |---|---|
//! | [`mod@env`] | the seam to clocks, randomness, files, connections and blocking work |
//! | [`storage`] | the Raft log, snapshots and lease promises on disk |
//! | [`raft`], [`proposer`] | Raft, and the interface to it that the other modules use |
//! | `member` | the work of every coordinator: leases, recent events, linearizable reads |
//! | `leader` | the work of the leader: scheduler, autoscaler, time, failure detection, services |
//! | `log_replicas`, `bundles` | log replicas, job code and output copies, outside the Raft log |
//! | `stored_trees` | the owner of a stored copy, and the form in which it may be stored |
//! | `checkpoint_copies`, `batch_copies` | which stored checkpoints and batches are still needed |
//! | `checkpoint_tree` | the merged file list of a managed checkpoint's parts, and its cache |
//! | `replication` | keeps enough copies of everything that is stored outside the Raft log |
//! | `bucket` | checks the cluster's bucket, deletes its garbage, and pins objects for backups |
//! | `bucket_index` | writes and deletes the indexes of the bucket's objects |
//! | [`bucket_contents`] | listing and extracting the bucket's contents, without a cluster |
//! | `survivors` | finds the managed checkpoints that are newer than a restored backup |
//! | `sessions` | the control streams of agents, and requests to agents |
//! | `assignment_location` | the nodes and the ranks of an attempt's assignments |
//! | `lost_nodes` | whether a node is lost or removed |
//! | `usage_samples` | requests to nodes for the resource usage of their assignments |
//! | `probes` | requests for the progress and the stacks of an attempt, to all of its nodes |
//! | `straggler_cache` | the slow ranks of the gangs that were measured recently |
//! | `diagnosis` | why an attempt failed, from the logs and stacks on its nodes |
//! | `instances` | the connected instances of services, such as providers |
//! | `provisioning` | machine orders, messages of providers, and downloads of the `yard` binary |
//! | `api` | the gRPC services, and their authentication |
//! | `data_dir`, `service` | creating, starting and stopping a coordinator |
//! | [`backup`], `restore` | manual and scheduled backups, and restoring one |
//! | `address_changes` | changes of coordinators' addresses |
//! | `offline` | operations on the data directory of a stopped coordinator |
//! | `sealing_keys`, `secrets` | the key files; encrypting and decrypting secrets with them |
//! | `secret_names`, `masking` | which secrets a job uses; masking their values in its text |
//! | `overload` | detecting overload; limiting the work that agents cause (docs/adr/leases.md) |
//! | `peers` | connections to the other coordinators |
//! | `join`, `reset` | joining a cluster (docs/adr/raft.md); deleting a coordinator's data |
//! | `config`, `certificate`, `executable` | settings; the coordinator's certificate and binary |
//! | `counters` | the Prometheus counters |
//! | `metrics` | the response to a Prometheus scrape |
//! | `volumes` | volumes that are defined inline in job files |
//! | `history` | finished jobs, metrics, usage and audit records |
//! | [`limits`] | the limits that this crate enforces |
//!
//! **Invariant:** every decision is made by `yard-core`, the scheduler or the autoscaler, and this
//! crate only carries it out.
#![forbid(unsafe_code)]

mod address_changes;
mod api;
mod assignment_location;
pub mod backup;
mod batch_copies;
mod bucket;
mod bucket_index;
mod certificate;
mod checkpoint_copies;
mod checkpoint_tree;
mod config;
mod counters;
mod data_dir;
mod diagnosis;
mod executable;
mod instances;
mod join;
mod leader;
pub mod limits;
mod lost_nodes;
mod masking;
mod member;
mod metrics;
mod offline;
mod overload;
mod peers;
mod probes;
mod provisioning;
mod replication;
mod reset;
mod restore;
mod sealing_keys;
mod secret_names;
mod secrets;
mod service;
mod sessions;
mod stored_trees;
mod straggler_cache;
mod survivors;
mod usage_samples;
mod volumes;

#[cfg(test)]
use yard_core_support as support;

use yard_coordinator_consensus::{timeouts, version};
use yard_coordinator_files::{attempts, bundles, log_replicas};
use yard_coordinator_history::service as history;
use yard_coordinator_storage::atomic_dir;

pub use atomic_dir::AtomicDirError;
pub use certificate::ReplaceError;
pub use data_dir::{
    DATA_DIR_LAYOUT, IncarnationError, InitError, InitOptions, NewCluster, init,
    issue_user_identity,
};
pub use history::HistoryOptions;
pub use join::{JoinError, JoinOptions, JoinOutcome, join};
pub use offline::{
    CoordinatorAddresses, OfflineError, read_offline_contents, set_coordinator_addresses,
};
pub use reset::{DataDirSummary, ResetError, inspect_data_dir, reset};
pub use restore::{
    RestoreError, RestoreOptions, RestoreOutcome, is_data_directory, restore, scan_stored_files,
};
pub use sealing_keys::{KEYS_DIR_LAYOUT, key_file_path, write_key};
pub use service::{
    EXIT_BAD_DATA_DIR, EXIT_FATAL, EXIT_VERSION_TOO_OLD, Handle, Options, ServeError, Service,
};
pub use version::{BuildInfo, CommandCodec, Commands};
pub use volumes::InlineMountRule;
pub use yard_coordinator_consensus::{proposer, raft};
pub use yard_coordinator_files::bucket as bucket_contents;
pub use yard_coordinator_files::bucket::BucketSettings;
pub use yard_coordinator_storage::{env, storage};
