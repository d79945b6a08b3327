//! The argument parser of `yard`, and its client commands. This crate depends on neither the
//! coordinator nor the agent. The commands that run those daemons are in the package `yard`.
//!
//! - `start` is the entry point; [`args`] parses the command line; [`run`] dispatches to a module
//!   of `command`.
//! - [`session`] connects to a cluster through `yard-sdk`; `yard-present` formats the results.
//! - [`input`] and [`output`] use the standard streams; `output_writer` writes the logs of ranks;
//!   `terminal` controls the local terminal; `download_progress` shows a progress line on it.
//! - [`failure`] defines the error type, which carries an exit code; `outcome` maps a finished job
//!   to an exit code.
//! - `error_pages` embeds the manual pages of the error codes, for `yard explain`.
//!
//! Results go to standard output. Messages go to standard error, or to the file that
//! `YARD_MESSAGE_FILE` names (`message_file`).
#![forbid(unsafe_code)]
#![cfg_attr(not(test), deny(clippy::unwrap_used))]

pub mod args;
mod command;
mod download_progress;
mod error_pages;
pub mod failure;
pub mod input;
mod message_file;
mod outcome;
pub mod output;
mod output_writer;
pub mod session;
mod start;
mod terminal;

pub use command::{ProgramHooks, remove_context_files, run};
pub use start::{report_failure, start};
pub use yard_slurm::is_slurm_command;
