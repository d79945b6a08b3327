//! Mounts the volumes of jobs (docs/adr/0038).
//!
//! - `mounts` mounts each kind of volume, and binds volumes into the mount namespace of a job.
//! - `visits` gives users who run no job on the node temporary access to the same mounts.
#![forbid(unsafe_code)]

pub mod mounts;
pub mod visits;
