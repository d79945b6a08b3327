//! Locates and downloads the files of jobs and volumes.

mod batch_results;
pub mod checkpoint;
pub mod download;
mod extra_files;
mod location;
mod output_path;
mod remote;

pub use location::{CODE_DIRECTORY_NAME, FileLocation, FileScope};
pub use remote::{RemoteFiles, TaskFiles, is_directory};
pub use yard_runtime::download::DownloadProgress;

// Former names, kept so that code written for earlier releases of the Rust SDK still compiles.
#[doc(hidden)]
pub use self::{CODE_DIRECTORY_NAME as CODE, FileLocation as Place};
