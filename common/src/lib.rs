//! The vocabulary of Trainyard: one word per idea, shared by every part. No I/O and no clock.
//!
//! The glossary stands in `ARCHITECTURE.md`. Read `state` and `limits` first.
//!
//! - `id`: typed ids; dense ones are minted by the replicated state and never used again
//! - `name`: names that users give: two different ones never look the same
//! - `amount`, `gpu`: exact CPUs, bytes, GPUs, shares of a GPU, MIG profiles; no floats
//! - `image`: references to container images as people write them, and digests
//! - `spec`: the job file, with validation that reports every problem at once, with its line
//! - `state`: states of job, task, attempt, assignment and node, with the tables of legal
//!   transitions
//! - `capability`: what agents can do for jobs, and since which version
//! - `condition`: what can be wrong with a machine or a GPU, and what that keeps from running
//! - `reason`, `cause`: why a task waits; how an attempt ended. Closed sets that users rely on
//! - `decode`: text of files as editors and spreadsheets save them
//! - `egress`: the networks that a pool's jobs may reach
//! - `environment`: the table of environment variables, which generates their reference page
//! - `heartbeat`: the heartbeat interval and the lease that suit the size of a cluster
//! - `limits`: every bound of the system, with relations between them checked by the compiler
//! - `code`: error codes; each has a page in `docs/errors`
//!
//! Types that are stored (in the log, in snapshots, by an agent) carry numbered fields
//! (`#[n(..)]`); a number is never used again for something else.
#![forbid(unsafe_code)]
#![cfg_attr(not(test), deny(clippy::unwrap_used))]

pub mod amount;
pub mod capability;
pub mod cause;
pub mod code;
pub mod condition;
pub mod decode;
pub mod egress;
pub mod environment;
pub mod gpu;
pub mod heartbeat;
pub mod id;
pub mod image;
pub mod limits;
pub mod name;
pub mod reason;
pub mod spec;
pub mod state;

pub use amount::{Amounts, Bytes, Cpus};
pub use cause::ExitCause;
pub use code::ErrorCode;
pub use reason::PendingReason;
pub use spec::time::{format_duration, format_rounded_duration};
