//! The three commands with which a job's processes call their shim: `yard report` ([`call`],
//! [`metrics`]); `shim-dial`, which replaces `ssh`; and `run-batches`, the worker of a batch
//! scoring job ([`batch`]). [`record`] keeps a file of the checkpoints that an attempt has
//! reported.
//!
//! On a node, these are subcommands of `yard` itself. Inside an image, the small statically linked
//! program of `main.rs` provides them.
#![forbid(unsafe_code)]

pub mod batch;
pub mod call;
pub mod metrics;
pub mod record;
