//! The coordinator's part in managed pools. The decisions are made by `yard-autoscaler`, in the
//! loop of `leader/autoscaling.rs`.
//!
//! - `order`: builds the orders for the machines that the autoscaler requests, and their join
//!   tokens
//! - `provider`: handles the messages of a provider service
//! - `program`: serves this coordinator's executable to booting machines
//! - `old_agents`: the inputs and the status of the replacement of machines with old agents
//! - `metrics`: the metrics of managed pools, and the alarms about providers
//! - `spending_alarms`: the alarms about wasted spending and budgets

pub(crate) mod metrics;
pub(crate) mod old_agents;
pub(crate) mod order;
pub(crate) mod program;
pub(crate) mod provider;
pub(crate) mod spending_alarms;
