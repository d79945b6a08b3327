//! The coordinator's durable storage, and the seam through which it reaches its machine.
//!
//! - [`mod@env`]: clocks, randomness, files, connections and blocking work, real or simulated.
//! - [`storage`]: the Raft log, snapshots and lease promises on disk.
//! - [`limits`]: their sizes.
#![forbid(unsafe_code)]

pub mod env;
pub mod limits;
pub mod storage;
