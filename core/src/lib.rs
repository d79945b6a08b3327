//! The decisions of Trainyard, as pure functions over plain data.
//!
//! No clock, no randomness, no I/O, no threads: same inputs, same outputs, byte for byte. Times
//! come in as milliseconds; actions are returned as plain values.
//!
//! The replicated state machine:
//!
//! - `command`: commands, their envelope, replies and rejections, one file per family, and the
//!   feature level that each command requires (docs/adr/upgrades.md)
//! - `feature`: the table of feature levels
//! - `state`: the replicated state, one file per table; `state::check` audits all of it
//! - `apply`: `State::apply`, the only way to change the state, one file per family of commands
//! - `detail`: apply's messages, and the frozen keys of released ones (docs/adr/upgrades.md)
//! - `event`: facts that apply produces, and audit records
//! - `table`: the copy-on-write containers of the state, cloned in constant time
//!   (docs/adr/state.md)
//! - `clock`: cluster time, which each coordinator advances between log entries (docs/adr/state.md)
//! - `encoding`: CBOR encoding of values, and hashes of that encoding
//!
//! The decisions of leaders and agents:
//!
//! - `job`, `compile`: the data of a job that decisions need, and its compiler (docs/adr/state.md)
//! - `fit`: whether a node can run its part of a gang, for the scheduler, apply and `yard why`
//! - `launch`: the launchers, one file each, and the compiler from a job to the launch spec that an
//!   agent executes (docs/adr/launch.md)
//! - `locality`: which nodes have cached a job's data (docs/adr/scheduling.md)
//! - `agent`: desired sets, reports, and the agent's automaton
//! - `stream_health`: whether the control stream of a node works
//! - `lease`: node leases, which a majority of the coordinators grants, and their safety argument
//! - `retry`: whether a task gets another attempt, and when
//! - `notice`: the response to a cloud's maintenance and eviction notices (docs/adr/failures.md)
//! - `search`: the trials of a hyperparameter search, and early stopping (docs/adr/experiments.md)
//! - `checkpoints`: managed checkpoints, their copies, and the work of nodes
//!   (docs/adr/checkpoints.md)
//! - `batch`: the work queue of a batch scoring job (docs/adr/experiments.md)
//! - `stall`: whether ranks are active, and which differ from the others (docs/adr/hangs.md)
//! - `watchdog`: the leader's conclusions about hangs and failures (docs/adr/hangs.md)
//! - `resume`: whether `auto_resume` restarts a task (docs/adr/hangs.md)
//! - `incidents`: the recent faults of each node (docs/adr/hangs.md)
//! - `provision`: services, managed pools and their machines (docs/adr/autoscaling.md)
//! - `portal`: single sign-on, and the outbox of notifications (docs/adr/portal.md)
//! - `sharing`: queue policies, fair share, preemption rules and reservations
//!   (docs/adr/scheduling.md)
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
pub mod stream_health;
pub mod voters;
pub mod watchdog;

pub use yard_table as table;
