//! The integration tests of `yard-core`, in one binary. Tests that run the scheduler are in
//! `core/scheduler/tests/`.

#![allow(clippy::unwrap_used)]

mod access;
mod attempts;
mod authorization;
mod auto_resume;
mod billing;
mod chain_loss;
mod chained_outputs;
mod checkpoints;
mod config;
mod copy_wait;
mod crash_regressions;
mod dependencies;
mod guarantees;
mod health;
mod images;
mod isolation;
mod job_times;
mod kept_jobs;
mod launch;
mod lease_model;
mod lease_random;
mod managed_checkpoints;
mod members;
mod named_data;
mod notices;
mod personal_secrets;
mod portal;
mod prop_any_order;
mod prop_arrays;
mod prop_checkpoints;
mod prop_members;
mod prop_rejections;
mod prop_state;
mod prop_tables;
mod provisioning;
mod recall;
mod rejections;
mod rollback;
mod schema;
mod searches;
mod setup;
mod sharing;
mod stall;
mod state_check;
mod success;
mod surviving_checkpoints;
mod user_quota;

use yard_core_support as support;
