//! The integration tests of `yard-scheduler`, in one binary.

#![allow(clippy::unwrap_used)]

mod budget;
mod capabilities;
mod explain;
mod incidents;
mod lint;
mod locality;
mod missing_path;
mod node_failures;
mod prop_scheduler;
mod repairs;
mod scenario;
mod scenarios;

use yard_core_support as support;
