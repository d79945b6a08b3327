//! Outputs on a node: collection from the working directory, and the record of what is kept.
//!
//! Before the ranks start, the shim writes a `plan`: where the working directory is, and which of
//! its paths are outputs. After the last process has exited, `collect` moves these paths next to
//! the attempt's logs, together with all other `new_files`. The `record` says until when they are
//! kept and which coordinators have copies, and `listing` reports that to users.
//!
//! **Invariant:** root only reads the names, sizes and hashes in a working directory, and follows
//! no link there. Files are moved and copied by a process of the job's user.

mod collect;
pub(crate) mod listing;
mod new_files;
mod plan;
mod record;
mod transfer;

pub use collect::main as collect_main;
pub(crate) use collect::{Notes, has_work};
pub(crate) use plan::{Base, PARKED_SCRATCH, PLAN, PathOutput, Place, Plan, Source};
pub(crate) use record::{KeptOutput, Record, Undeclared};
