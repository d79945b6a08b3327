//! The agent against fake coordinators, with real TLS, streams and processes.

mod cluster;
mod control_stream;
mod data;
mod fake_coordinator;
mod joining;
mod lease;
mod log_export;
mod node;
mod volumes;
