//! The types that all parts of Trainyard (the `yard` program) share. This crate does no I/O and
//! reads no clock.
//!
//! The glossary is `docs/glossary.md`. Read `state` and `limits` first.
//!
//! - `id`: typed ids; the replicated state assigns the integer ones, and never reuses them
//! - `name`: validation of user-chosen names, so that two different names never look the same
//! - `amount`, `gpu`: exact CPUs, bytes, GPUs, GPU fractions and MIG profiles; no floats
//! - `checkpoint_name`: the names under which managed checkpoints are read like outputs
//! - `save_name`: the steps and epochs in the names of saves
//! - `image`: container image references and digests
//! - `spec`: the job file and its validation, which reports all problems with their lines
//! - `state`: the states of jobs, tasks, attempts, assignments and nodes, with their valid
//!   transitions
//! - `capability`: the capabilities of agents, and the version that introduced each
//! - `condition`: health conditions of nodes and GPUs, and the work that they block
//! - `reason`, `cause`: why a task waits, and why an attempt ended; closed sets that users rely on
//! - `decode`, `csv`, `json`, `item_manifest`: the readers of users' files, from `yard-text`
//! - `egress`: the networks that a pool's jobs may reach
//! - `environment`: the table of environment variables, and the reference page generated from it
//! - `heartbeat`: the heartbeat interval and the lease that suit the size of a cluster
//! - `unix_account`: the names and UIDs of the accounts that agents and `yard deploy` create
//! - `limits`: the limits that several crates share, with compile-time checks of their relations
//! - `log_labels`: the prefixes of a node's lines in a job's logs, and of batch scoring warnings
//! - `node_event`: a node's typed messages about an attempt, such as lost writes
//! - `version`: the oldest version that this one works with, and the refusal of older ones
//! - `code`: error codes, not a job's code; each has a page in `docs/errors`
//! - `diagnostic`: the type of errors and advice, with a code, a field, a message and a fix
//!
//! Types that are stored (in the log, in snapshots, by an agent) have numbered fields (`#[n(..)]`).
//! A number is never reused for another field.
#![forbid(unsafe_code)]
#![cfg_attr(not(test), deny(clippy::unwrap_used))]

pub mod amount;
pub mod capability;
pub mod cause;
pub mod checkpoint_name;
pub mod code;
pub mod condition;
pub mod diagnostic;
pub mod egress;
pub mod environment;
pub mod gpu;
pub mod heartbeat;
pub mod id;
pub mod image;
pub mod limits;
#[doc(hidden)]
pub mod log_labels;
pub mod name;
#[doc(hidden)]
pub mod node_event;
pub mod reason;
pub mod save_name;
pub mod spec;
pub mod state;
pub mod unix_account;
pub mod version;

pub use amount::{Amounts, Bytes, Cpus};
pub use cause::ExitCause;
pub use code::ErrorCode;
pub use diagnostic::Diagnostic;
pub use reason::PendingReason;
pub use spec::time::{format_duration, format_rounded_duration};
pub use yard_text::{csv, decode, item_manifest, json};
