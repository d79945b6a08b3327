//! The programs that handle a job's files. They run as the job's user.
//!
//! - `code` unpacks uploaded code, and packs outputs.
//! - `inputs` finds and caches declared inputs; `outputs` collects results (docs/adr/0052).
//! - `packages` builds Python environments.
//! - `path_checks` checks the paths that the pool and its jobs require (docs/adr/0030).
//! - `limits` has the limits that this crate enforces.
#![forbid(unsafe_code)]

pub mod code;
pub mod inputs;
mod limits;
pub mod outputs;
pub mod packages;
pub mod path_checks;
