//! Locates and downloads the files of jobs and volumes, and stores named data.

mod batch_results;
pub mod checkpoint;
pub(crate) mod data;
pub mod download;
mod extra_files;
mod location;
mod output_path;
mod remote;

pub use location::{CODE_DIRECTORY_NAME, FileLocation, FileScope};
pub use remote::{RemoteFiles, TaskFiles, follow_symlinks, is_directory};
pub use yard_runtime::download::DownloadProgress;
