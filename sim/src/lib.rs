//! Discrete-event simulator of Trainyard: whole clusters in virtual time, from one seed.
//!
//! It drives the same code as the real processes, all of `yard-core`: the replicated state, the
//! scheduler, leases, retries and the automaton of the agent. Around it is a world that breaks:
//! members that crash and lose what they had not flushed, leaders that are deposed and go on,
//! a network that loses, repeats and reorders, machines that lose power or stand still, clocks
//! that drift and jump. A [witness](ground_truth) notes what really ran; [invariants] hold
//! it against what was promised.
//!
//! Everything of a run follows from its seed.
#![forbid(unsafe_code)]
#![cfg_attr(not(test), deny(clippy::unwrap_used))]
// Fields of messages and events say by their names what they are.
#![allow(missing_docs)]

pub mod agent_host;
pub mod arbiters;
mod checkpoints;
pub mod client;
pub mod clock;
pub mod coverage;
pub mod cuts;
mod delayed_hello;
pub mod disk_rollback;
pub mod event_queue;
pub mod failure_detection;
pub mod faults;
pub mod ground_truth;
pub mod health;
mod instant;
pub mod invariants;
pub mod inventory;
pub mod kept;
pub mod leader;
pub mod log;
pub mod machine;
pub mod machine_faults;
pub mod maintenance;
pub mod member;
pub mod message;
pub mod mutants;
pub mod net;
pub mod observer;
pub mod operator_changes;
pub mod pools;
mod progress;
pub mod raft;
pub mod relay;
pub mod replay;
pub mod rng;
pub mod runner;
pub mod scenario;
pub mod shared;
pub mod shim;
pub mod traces;
pub mod workload;
pub mod world;
