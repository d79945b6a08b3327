//! Decides when a save is complete, and which files are its own.
//!
//! - `tracker` infers the saves in a `checkpoint.path`, with `burst` and `history`. `database`
//!   finds the changes of files that are never closed.
//! - `report` finds the files of a checkpoint that the job or its format has reported, with
//!   `series` and `pointers`.
//! - `late_files` finds the files that follow a save of either kind.

mod burst;
pub(crate) mod database;
pub(crate) mod history;
pub(crate) mod late_files;
mod pointers;
pub(crate) mod report;
mod series;
pub(crate) mod tracker;
