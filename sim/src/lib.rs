//! Discrete-event simulator of Trainyard: whole clusters in virtual time, from one seed.
//!
//! It drives the same decision code as the real processes: the replicated state, the scheduler,
//! leases, retries and the agent's automaton. Everything around that code fails: coordinators crash
//! and lose unflushed writes, deposed leaders keep running, the network drops, duplicates and
//! reorders messages, machines lose power or freeze, and clocks drift and jump. The [ground
//! truth](ground_truth) records which ranks actually ran, and the [invariants] compare it with
//! Trainyard's guarantees.
//!
//! A *run* is the simulation of one seed, which determines all of it. In this crate, a *member* is
//! a coordinator, and a *machine* is the simulated host of the node with the same number. *True
//! time* is the simulator's own clock, which does not drift.
#![forbid(unsafe_code)]
#![cfg_attr(not(test), deny(clippy::unwrap_used))]
// The fields of messages and events have self-explanatory names.
#![allow(missing_docs)]

pub mod arbiters;
mod checkpoints;
pub mod client;
pub mod clock;
pub mod coverage;
mod delayed_hello;
pub mod disk_rollback;
pub mod event_queue;
pub mod failure_detection;
pub mod faults;
pub mod goodput;
pub mod ground_truth;
pub mod health;
pub mod input_cache;
mod instant_cluster;
pub mod invariants;
pub mod inventory_changes;
pub mod leader;
pub mod log;
pub mod machine;
pub mod machine_faults;
pub mod maintenance;
pub mod managed_checkpoints;
pub mod member;
pub mod message;
pub mod mutants;
pub mod net;
pub mod observer;
pub mod operator_changes;
pub mod overload;
pub mod partitions;
pub mod pools;
pub mod preemption;
mod progress;
pub mod raft;
pub mod relay;
pub mod replay;
pub mod rng;
pub mod runner;
pub mod scenario;
pub mod shared_cluster;
pub mod shim;
pub mod simulated_agent;
pub mod traces;
pub mod watchdog;
pub mod workload;
pub mod world;
