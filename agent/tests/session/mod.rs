//! The agent against fake coordinators, with real TLS, streams and processes.

mod cluster;
mod data;
mod joining;
mod lease;
mod log_export;
mod member;
mod node;
mod streams;
mod volumes;
