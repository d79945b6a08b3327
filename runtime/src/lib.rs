//! What the processes of Trainyard share and the pure crates must not have: identity and TLS,
//! configuration files, telemetry, durable files, and how a process ends.
//!
//! | module | what it holds |
//! |---|---|
//! | [`identity`] | CAs, certificates, join and login tokens |
//! | [`tls`] | accepting and opening connections between principals; certificates change in place |
//! | [`files`] | small files that outlast a crash; private folders; locks |
//! | [`atomic_file`] | a file that has no name before it is whole |
//! | [`archive`] | directories as one stream of bytes |
//! | [`download`] | merges the directories of several nodes into one local tree |
//! | `limits` | the limits that this crate enforces |
//! | [`digest`] | SHA-256 over what comes piece by piece |
//! | [`config`] | configuration files that tell every problem at once |
//! | [`fd_limit`] | how many files may be open |
//! | [`telemetry`] | logs of a process |
//! | [`backoff`] | waits between tries |
//! | [`sd_notify`] | what the service manager is told |
//! | [`passphrase`] | keys that are made of a passphrase |
//! | [`seal`] | secrets that are stored where others may read |
//! | [`mask`] | masking of secret values in logs |
//! | [`shutdown`] | signals, and tasks that have an owner |
//! | [`reserved_space`] | room that is kept for small files while the disk is full |
#![forbid(unsafe_code)]
#![cfg_attr(not(test), deny(clippy::unwrap_used))]

pub mod archive;
pub mod atomic_file;
pub mod backoff;
pub mod config;
pub mod digest;
pub mod download;
pub mod fd_limit;
pub mod files;
pub mod identity;
mod limits;
pub mod mask;
pub mod passphrase;
pub mod reserved_space;
#[cfg(target_os = "linux")]
pub mod sd_notify;
pub mod seal;
pub mod shutdown;
pub mod telemetry;
pub mod tls;
