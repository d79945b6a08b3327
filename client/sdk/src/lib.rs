//! The Rust SDK of Trainyard: builds and submits jobs, follows them, and downloads their files.
//!
//! Start with [`Cluster::connect`], [`Cluster::submit`] and [`Job`]; `docs/api.md` has an
//! example. The SDK never uses the terminal: it returns an [`Error`], and passes each message for
//! the user, a [`Notice`], to a callback.
#![forbid(unsafe_code)]
#![cfg_attr(not(test), deny(clippy::unwrap_used))]
#![deny(clippy::print_stdout, clippy::print_stderr)]

// The hidden modules serve `yard` and the portal, and can change in any version:
//
// - `context` reads the user's clusters and certificates, and `credential` reads a credential
//   from the environment, for CI. `select` and `tasks` resolve job selectors such as `last`
//   and `812[3-7]`.
// - `ssh_tunnel` stores the SSH hosts through which a context reaches its cluster.
// - `input` reads the files that a user names, `draft` builds a job from files and fields,
//   `code` scans and uploads the job's files, and `submit` sends the job.
// - `follow` and `wait` track a job, `hints` explains common failures, and `files`
//   downloads its files. `inspect` reads its details, and `retry` submits it again.
// - `adjust` parses and describes changes to the limits of an unfinished job.
// - `remove` lists the files that the removal of a job deletes, and those that remain.
// - `stacks` reads the stacks of a job's ranks, and finds the straggler of a gang.
// - `steps` lists the steps of a job, and connects to the job in order to run a new step.
// - `metrics` reads the training metrics of jobs, and `usage` reads usage reports.
// - `local_time` resolves times such as `mon 09:00` in the user's time zone.
// - `pools` changes pools, and `money` parses prices and budgets.
// - `secret_value` strips the characters that editors and shells add to a secret.
// - `batchai` translates the files of Azure Batch AI.
#[doc(hidden)]
pub mod adjust;
mod batch_manifest;
#[doc(hidden)]
pub mod batchai;
mod cluster;
#[doc(hidden)]
pub mod code;
#[doc(hidden)]
pub mod context;
mod coordinator_cache;
#[doc(hidden)]
pub mod credential;
#[doc(hidden)]
pub mod draft;
#[doc(hidden)]
pub mod error;
#[doc(hidden)]
pub mod files;
#[doc(hidden)]
pub mod follow;
#[doc(hidden)]
pub mod hints;
#[doc(hidden)]
pub mod input;
#[doc(hidden)]
pub mod inspect;
mod job;
mod key_order;
#[doc(hidden)]
pub mod local_time;
#[doc(hidden)]
pub mod metrics;
#[doc(hidden)]
pub mod money;
mod notice;
mod package_list;
#[doc(hidden)]
pub mod pages;
mod parameter_advice;
#[doc(hidden)]
pub mod pools;
#[doc(hidden)]
pub mod remove;
mod required_paths;
#[doc(hidden)]
pub mod retry;
#[doc(hidden)]
pub mod secret_value;
#[doc(hidden)]
pub mod select;
#[doc(hidden)]
pub mod ssh_tunnel;
#[doc(hidden)]
pub mod stacks;
#[doc(hidden)]
pub mod steps;
#[doc(hidden)]
pub mod submit;
mod submit_context;
mod submitted_secret;
#[doc(hidden)]
pub mod tasks;
#[doc(hidden)]
pub mod usage;
#[doc(hidden)]
pub mod wait;

pub use cluster::{Cluster, ConnectOptions, UploadProgress, now_wall_ms};
pub use draft::{JobFields, JobSource};
pub use error::{Error, ErrorKind};
pub use files::data::{DownloadedData, NamedData, StoredData};
pub use files::download::Summary;
pub use follow::LogFollower;
pub use job::Job;
pub use notice::Notice;
pub use yard_client as client;
pub use yard_proto::v1;
pub use yard_runtime::download::{DownloadProgress, DownloadReport};

/// The label that marks a job that `yard notebook` has submitted.
#[doc(hidden)]
pub const NOTEBOOK_LABEL: &str = "yard-notebook";

/// Runs a future on a new single-threaded Tokio runtime, for programs that have none.
///
/// # Errors
/// The error of the future, or [`ErrorKind::Local`] if the runtime cannot be created.
///
/// # Panics
/// If it is called from within a runtime.
pub fn block_on<T, E: From<Error>>(future: impl Future<Output = Result<T, E>>) -> Result<T, E> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let no_fix = "";
    runtime.map_err(|error| Error::local(&error, no_fix))?.block_on(future)
}

#[cfg(test)]
mod tests {
    #[test]
    fn guide_contains_the_example_and_the_example_fits_in_20_lines() {
        let example = include_str!("../examples/submit.rs");
        let guide = include_str!("../../../docs/api.md");
        assert!(guide.contains(&format!("```rust\n{example}```")), "copy the example to the guide");
        assert!(example.lines().count() <= 20);
    }
}
