//! The decisions of Trainyard, as pure functions over plain data.
//!
//! No clock, no randomness, no I/O, no threads: same inputs, same outputs, byte for byte. Times
//! come in as milliseconds; actions are returned as plain values.
//!
//! The replicated state machine:
//!
//! - `command`: commands, their envelope, replies and rejections, one file per family, and the
//!   feature level that each command requires (docs/adr/0014)
//! - `feature`: the table of feature levels
//! - `state`: the replicated state, one file per table; `state::check` audits all of it
//! - `apply`: `State::apply`, the only way to change the state, one file per family of commands
//! - `detail`: apply's messages, each with a stable key and changeable wording (docs/adr/0058)
//! - `event`: facts that apply produces, and audit records
//! - `table`: the copy-on-write containers of the state, cloned in constant time (docs/adr/0003)
//! - `clock`: cluster time, which each coordinator advances between log entries (docs/adr/0006)
//! - `encoding`: CBOR encoding of values, and hashes of that encoding
//!
//! The decisions of leaders and agents:
//!
//! - `job`, `compile`: the data of a job that decisions need, and its compiler (docs/adr/0005)
//! - `fit`: whether a node can run its part of a gang, for the scheduler, apply and `yard why`
//! - `launch`: the launchers, one file each, and the compiler from a job to the launch spec that an
//!   agent executes (docs/adr/0034)
//! - `locality`: which nodes have cached a job's data (docs/adr/0044)
//! - `agent`: desired sets, reports, and the agent's automaton
//! - `lease`: node leases, which a majority of the coordinators grants, and their safety argument
//! - `retry`: whether a task gets another attempt, and when
//! - `notice`: the response to a cloud's maintenance and eviction notices (docs/adr/0049)
//! - `search`: the trials of a hyperparameter search, and early stopping (docs/adr/0073)
//! - `checkpoints`: managed checkpoints, their copies, and the work of nodes (docs/adr/0088)
//! - `batch`: the work queue of a batch scoring job (docs/adr/0074)
//! - `stall`: whether ranks are active, and which differ from the others (docs/adr/0021)
//! - `watchdog`: the leader's conclusions about hangs and failures (docs/adr/0097)
//! - `resume`: whether `auto_resume` restarts a task (docs/adr/0098)
//! - `incidents`: the recent faults of each node (docs/adr/0098)
//! - `provision`: services, managed pools and their machines (docs/adr/0061)
//! - `portal`: single sign-on, and the outbox of notifications (docs/adr/0076)
//! - `sharing`: queue policies, fair share, preemption rules and reservations (docs/adr/0079)
//! - `voters`: the next step of a change of Raft membership
//! - `mutant`: deliberate bugs that the simulator must catch; only a special build has them
//! - `limits`: the limits that this crate enforces
//!
//! A module such as `search` or `sharing` has both the stored types of its concept and the
//! functions that decide on them. This keeps each concept in one place, but makes imports circular:
//! `state` and `command` use the stored types, and the functions read `State`.
//!
//! `core/scheduler/`, `core/autoscaler/`, `core/health/`, `core/watchdog/` and `core/table/` are
//! separate crates.
//!
//! `core/tests/` has example-based tests, and properties checked against simple reference
//! implementations. `core/benches/` measures single-threaded throughput.
#![forbid(unsafe_code)]
#![cfg_attr(not(test), deny(clippy::unwrap_used))]

pub mod agent;
mod apply;
pub mod batch;
pub mod checkpoints;
pub mod clock;
pub mod command;
pub mod compile;
mod detail;
mod encoding;
pub mod event;
pub mod feature;
pub mod fit;
pub mod incidents;
pub mod job;
pub mod launch;
pub mod lease;
pub mod limits;
pub mod locality;
pub mod mutant;
pub mod notice;
pub mod portal;
pub mod provision;
pub mod resume;
pub mod retry;
pub mod search;
pub mod sharing;
pub mod stall;
pub mod state;
pub mod voters;
pub mod watchdog;

pub use yard_table as table;
