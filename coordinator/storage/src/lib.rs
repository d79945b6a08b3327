//! The coordinator's durable storage, and its interface to the operating system.
//!
//! - [`mod@env`]: clocks, randomness, files, connections and blocking work, real or simulated.
//! - [`storage`]: the Raft log, snapshots and lease promises on disk.
//! - [`limits`]: size limits of the log, snapshots and promises.
//! - [`disk_space`]: free-space tracking for the data directory's disk.
//! - [`atomic_dir`]: atomic creation of a data directory.
#![forbid(unsafe_code)]

pub mod atomic_dir;
pub mod disk_space;
pub mod env;
pub mod limits;
pub mod storage;
