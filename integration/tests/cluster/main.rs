//! End to end: the real `yard`, real processes, real disks, one module per theme.
//!
//! Every test has a cluster of its own, made by `yard dev` below a folder of its own, and speaks
//! to it as people do: by the command line. [`world`] has the fixture. Nothing here waits for time
//! to pass: tests wait for what must become true, and give up after a bound that a good run never
//! meets.
//!
//! A missing prerequisite fails a test. Tests that need root end in `_as_root`, or are in the
//! modules [`faults`], [`images`], [`multi_host`], [`training`] and [`volumes`].
//!
//! [`checkers`] and [`turmoil`] start no process. They share this binary to save compile time.

mod addresses;
mod agent;
mod agent_return;
mod api_example;
mod array;
mod badday;
mod batch;
#[path = "../shared/calls.rs"]
mod calls;
#[path = "../shared/chance.rs"]
mod chance;
#[path = "../checkers/mod.rs"]
mod checkers;
mod checkpoint;
mod checkpoint_reports;
mod checkpoint_resume;
mod code;
mod coordinator;
mod coordinator_disk;
mod costs;
mod cuts;
mod dev;
mod doctor;
mod documents;
mod drained_gang;
mod exec;
mod faults;
mod follower_reads;
mod gpus;
mod images;
mod inputs;
mod isolation;
mod launch_warnings;
mod manual;
mod manual_setup;
mod members;
mod metrics;
mod missing_paths;
mod mounts;
mod mpi;
mod multi_host;
mod node_disk_full;
mod node_failures;
mod output;
mod outputs;
mod packages;
mod planned_events;
mod provisioning;
mod refused;
mod relay;
mod removal;
mod repair;
mod restore;
mod restore_checkpoints;
mod run;
mod scheduling;
mod sdk;
mod search;
mod secrets;
mod setup;
mod shim;
mod stall;
mod stored_data;
mod stuck;
mod submission;
#[path = "../shared/teller.rs"]
mod teller;
mod top;
#[path = "../training/mod.rs"]
mod training;
#[path = "../turmoil/mod.rs"]
mod turmoil;
mod upgrade;
mod user;
mod volumes;
mod wire;
mod world;
