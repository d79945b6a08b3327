//! Mounts the volumes of jobs (docs/adr/0038).
//!
//! - `mounts` mounts each kind of volume, and binds volumes into the mount namespace of a job.
//! - `proxy` has the proxy settings of bucket clients.
//! - `temporary_mounts` gives users who run no job on the node access to the same mounts.
#![forbid(unsafe_code)]

pub mod mounts;
pub mod proxy;
pub mod temporary_mounts;
