//! End-to-end tests with the real `yard`, real processes and real disks, in one module per topic.
//!
//! Every test has its own cluster in its own directory, usually started by `yard dev`, and uses it
//! through the command line, as users do. [`world`] has the fixtures. To wait for something, tests
//! do not sleep for a fixed time: they poll for a condition, with a timeout that a passing run
//! never reaches.
//!
//! This binary replaces `#[test]`: its tests are ignored unless `yard-test/prerequisites` is on, as
//! in `scripts/test`. With that feature, a missing prerequisite fails a test. Tests that need root
//! end in `_as_root`, or are in the modules [`faults`], [`images`], [`multi_host`], [`training`]
//! and [`volumes`].
//!
//! [`checkers`] and [`turmoil`] are not end-to-end tests: they start no process, and import the
//! standard `#[test]`. They are part of this binary only to save compile time.

#[macro_use(test)]
extern crate yard_test;

mod addresses;
mod agent;
mod agent_restart;
mod api_example;
mod array;
mod batch;
mod batch_managed;
mod batch_retry;
mod bucket;
mod bucket_backups;
#[path = "../checkers/mod.rs"]
mod checkers;
mod checkpoint;
mod checkpoint_reports;
mod checkpoint_resume;
mod code;
mod coordinator;
mod coordinator_disk;
mod coordinator_memory;
mod coordinator_partitions;
mod coordinator_restarts;
mod costs;
mod dev;
mod diagnosis;
mod doctor;
mod documents;
mod drained_gang;
mod events;
mod exec;
mod fake_cuda;
mod faults;
mod fleet;
mod follower_reads;
mod gpu_hangs;
mod gpus;
mod images;
mod inputs;
mod invalid_traffic;
mod isolation;
mod job_control;
mod launch_warnings;
mod logs_and_files;
mod managed_checkpoint_advice;
mod managed_checkpoint_files;
mod managed_checkpoints;
mod manual;
mod manual_setup;
mod members;
mod metrics;
mod missing_paths;
mod mounts;
mod mpi;
mod multi_host;
mod node_disk_full;
mod node_repair;
mod outputs;
mod packages;
mod planned_events;
mod private_defaults;
mod progress;
mod provisioning;
mod queue_rules;
mod readiness;
mod recovery_runbook;
mod relay;
mod released_data;
mod removal;
mod repair;
mod restore;
mod restore_checkpoints;
mod restore_managed_checkpoints;
mod restore_scheduled;
mod retry_changes;
mod retry_placement;
mod run;
mod scheduling;
mod sdk;
mod search;
mod search_parameters;
mod secrets;
mod setup;
mod shim;
mod slurm;
mod snapshot_layouts;
mod snapshots;
mod ssh_tunnel;
mod stack_sampling;
mod stacks;
mod stall;
mod steps;
mod store;
mod stored_data;
mod submission;
mod task_files;
mod top;
#[path = "../training/mod.rs"]
mod training;
mod true_results;
#[path = "../turmoil/mod.rs"]
mod turmoil;
mod unkillable_processes;
mod unrunnable_jobs;
mod upgrade;
mod user;
mod volumes;

use yard_harness::{calls, log_converter, seeded_rng, world};

/// The exit codes of `yard`; see docs/running-jobs.md.
mod exit_code {
    /// The cluster refused the request, or a check found a problem. Most failures without a more
    /// specific code also exit with this one.
    pub(crate) const REJECTED: i32 = 1;
    /// The command line or the job file is invalid.
    pub(crate) const USAGE: i32 = 64;
    pub(crate) const NOT_FOUND: i32 = 66;
    /// No coordinator is reachable, or the requested data is only on an unreachable node.
    pub(crate) const UNREACHABLE: i32 = 69;
    pub(crate) const DENIED: i32 = 77;
    /// The job reached its time limit, or `wait --timeout` expired.
    pub(crate) const TIMED_OUT: i32 = 124;
    /// The job ended without an exit code of its own, for example because it was cancelled.
    pub(crate) const JOB_WITHOUT_EXIT_CODE: i32 = 125;
}
