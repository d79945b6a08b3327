//! The command line of `yard`, and its client commands. This crate links neither the coordinator
//! nor the agent: the package `yard` adds the commands that need them.
//!
//! - [`args`] parses the command line; [`run`] dispatches to a module of `command`.
//! - [`session`] connects to a cluster through `yard-sdk`; `yard-present` formats the results.
//! - [`input`] and [`output`] use the standard streams; `output_writer` writes the logs of ranks.
//! - [`failure`] is an error with its exit code.
//!
//! Results go to standard output. Messages go to standard error, or to the file that
//! `YARD_MESSAGE_FILE` names (`message_file`).
#![forbid(unsafe_code)]
#![cfg_attr(not(test), deny(clippy::unwrap_used))]

pub mod args;
mod command;
mod error_pages;
pub mod failure;
pub mod input;
mod message_file;
mod outcome;
pub mod output;
mod output_writer;
mod secret_value;
pub mod session;
mod start;
mod terminal;

pub use command::{ProgramHooks, run};
pub use start::start;
