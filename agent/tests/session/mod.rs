//! The agent against fake coordinators, with real TLS, streams and processes.
//!
//! `cluster`, `fake_coordinator` and `node` are the test harness, and the other modules are tests.
//! `data` tests the calls that read logs and files, or start exec sessions.

mod checkpoints;
mod cluster;
mod control_stream;
mod data;
mod fake_coordinator;
mod joining;
mod lease;
mod log_export;
mod node;
mod volumes;
