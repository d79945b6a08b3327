//! The agent against a coordinator that the test plays: real TLS, real streams, real processes.

mod cluster;
mod data;
mod joining;
mod lease;
mod log_export;
mod member;
mod node;
mod streams;
mod volumes;
