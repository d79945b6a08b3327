//! Monitors whether the servers of mounted volumes respond.
//!
//! - `watcher` mounts volumes for the agent, and probes each mounted volume.
//! - `server` derives a server's state from the probe results.
//! - `report` turns that state into what the node reports: the status of each volume, health
//!   conditions, and capabilities that mark a volume as unavailable.
//! - `secret_refresh` passes rotated secrets to the mounts.
//! - `job_messages` reports faults and secret rotations in the logs of jobs.

mod job_messages;
mod report;
mod secret_refresh;
mod server;
mod watcher;

pub(crate) use job_messages::{JobLog, describe_write_error};
pub(crate) use report::{VolumeStatus, health_conditions, with_unavailable_volumes};
pub(crate) use watcher::{VolumeMounter, Watcher, WatcherContext};
