//! Files of jobs and volumes: how they are named, found and downloaded.

pub mod download;
mod place;
mod remote;

pub use place::{CODE, FileScope, Place};
pub use remote::{RemoteFiles, TaskFiles, is_directory};
