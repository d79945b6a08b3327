//! Names, finds and downloads the files of jobs and volumes.

pub mod download;
mod place;
mod remote;

pub use place::{CODE, FileScope, Place};
pub use remote::{RemoteFiles, TaskFiles, is_directory};
