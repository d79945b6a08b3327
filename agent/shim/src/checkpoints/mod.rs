//! The files of checkpoints on a node (docs/adr/checkpoints.md).
//!
//! Managed checkpoints pass through one pipeline. A *trigger* says that a save is complete: the
//! job's report, its `checkpoint.format`, or quiet files. Everything after that is shared.
//!
//! Each module uses only those above it:
//!
//! - `files` says where the job's files are, lists them, and inspects them.
//! - `trigger` decides when a save is complete, and which files are its own.
//! - `archive` writes and unpacks archives. `advice` finds mistakes to warn of.
//! - `state` stores what is known about an assignment's files, and scans them.
//! - `selection` chooses the files of a part, with `retention` for `checkpoint.keep`.
//! - `capture` writes a part, and `pruning` repeats the first node's deletions.
//! - `restore` puts a checkpoint back in place, and `watch` announces saves.
//! - `program` is `yard checkpoint-archive`, through which the agent does all this.
//! - `discovery` is `yard checkpoint-files`, which searches `$YARD_CHECKPOINT_DIR`.
//!
//! **Invariant.** Both programs run as the job's user, so neither root nor the shim touches files
//! that the job controls.

mod advice;
mod archive;
mod capture;
pub(crate) mod discovery;
mod files;
pub mod program;
mod pruning;
mod restore;
mod retention;
mod selection;
mod state;
#[cfg(test)]
mod tests;
mod trigger;
mod watch;

pub use archive::borrowed;
pub use archive::unpack::{MANIFEST_SUFFIX, UnpackInput, Unpacked, unpack_order};
pub use capture::{CaptureInput, CaptureOutcome};
pub use discovery::{ResumeChoice, Storage, restored_at, resume_main, watch_main};
pub(crate) use files::plan::HIDDEN_OUTPUTS_NAME;
pub use files::plan::{Directories, OUTPUTS_NAME, Plan, Root, name_of};
pub use trigger::report::Report;
pub use watch::News;
