//! Integration tests of the coordinator, in one binary.
#![allow(clippy::unwrap_used)]

mod replication;
mod service;
