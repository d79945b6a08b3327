//! The coordinator's part in managed pools. The decisions are made by `yard-autoscaler`, in the
//! loop of `leader/autoscaling.rs`.
//!
//! - `order`: completes the autoscaler's requests, and derives join tokens
//! - `provider`: the messages of a provider service
//! - `program`: serves this coordinator's program to machines that boot
//! - `metrics`: metrics and alarms

pub(crate) mod metrics;
pub(crate) mod order;
pub(crate) mod program;
pub(crate) mod provider;
pub(crate) mod spending_alarms;
