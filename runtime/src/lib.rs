//! Code that the processes of Trainyard share: identity and TLS, configuration files, logging,
//! durable files, and shutdown. It does I/O, so `yard-core`, the scheduler and the autoscaler must
//! not depend on it.
//!
//! | module | contents |
//! |---|---|
//! | [`identity`] | CAs, certificates, join and login tokens |
//! | [`tls`] | mutual TLS between coordinators, nodes and users, with certificate reloading |
//! | [`files`] | durable small files; private directories; locks |
//! | [`ownership`] | which files in a directory Trainyard has created, and may delete |
//! | [`atomic_file`] | atomic creation of a file |
//! | [`archive`] | a directory as one byte stream |
//! | [`download`] | merges the directories of several nodes into one local tree |
//! | `links` | resolves and rewrites the targets of symlinks |
//! | `limits` | the limits that this crate enforces |
//! | [`digest`] | incremental SHA-256 |
//! | [`config`] | configuration files, with all problems reported together |
//! | [`fd_limit`] | the limit on open file descriptors |
//! | [`logging`] | the setup of a process's own log |
//! | [`backoff`] | delays between retries |
//! | [`sd_notify`] | notifications to systemd |
//! | [`passphrase`] | key derivation from a passphrase |
//! | [`seal`] | encryption of stored secrets |
//! | [`mask`] | masking of secret values in logs |
//! | [`shutdown`] | signal handling and supervised Tokio tasks |
//! | [`reserved_space`] | disk space set aside, so that small files can be written on a full disk |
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
mod links;
pub mod logging;
pub mod mask;
pub mod ownership;
pub mod passphrase;
pub mod reserved_space;
#[cfg(target_os = "linux")]
pub mod sd_notify;
pub mod seal;
pub mod shutdown;
pub mod tls;
