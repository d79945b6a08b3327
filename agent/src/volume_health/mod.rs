//! Monitors whether the servers of mounted volumes respond.
//!
//! `watcher` probes each volume, `server` derives a server's state from the results, and `report`
//! turns that into the node's details, conditions and capabilities. `secret_refresh` passes rotated
//! secrets to the mounts, and `job_messages` reports faults and secret rotations in the logs of
//! jobs.

mod job_messages;
mod report;
mod secret_refresh;
mod server;
mod watcher;

pub(crate) use job_messages::{JobLog, describe_error};
pub(crate) use report::{VolumeStatus, health_conditions, with_unavailable_volumes};
pub(crate) use watcher::{VolumeMounter, Watcher, WatcherContext};
