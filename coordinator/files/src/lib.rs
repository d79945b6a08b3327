//! The files that a coordinator stores outside of the Raft log.
//!
//! - [`bundles`]: the code of jobs, and copies of their outputs.
//! - [`bucket`]: the cluster's bucket, which holds the data of large copies.
//! - [`log_replicas`]: the head and tail of each rank's logs, in case its node is lost.
//! - [`attempts`]: where attempts ran, and how they finished.
//! - [`backup`]: the state of a cluster and the files that its coordinators store, in one file.
//! - [`limits`]: the size and retention limits of these files.
//!
//! This crate accesses only the disk and the bucket. `yard-coordinator` replicates the files.
#![forbid(unsafe_code)]

pub mod attempts;
pub mod backup;
pub mod bucket;
pub mod bundles;
pub mod limits;
pub mod log_replicas;

// The modules access clocks and files only through `crate::env`, so that tests can replace them.
use yard_coordinator_storage::env;
