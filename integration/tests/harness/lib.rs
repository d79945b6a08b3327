//! Fixtures of the end-to-end tests and of the benchmarks in `integration/benches`.
//!
//! | module | contents |
//! |---|---|
//! | [`world`] | temporary homes, clusters, processes, networks, registries and faulty links |
//! | [`hosts`] | a cluster on several hosts, each made of namespaces |
//! | [`trials`] | experiments that inject a fault into such a cluster under running jobs |
//! | [`calls`], [`log_converter`] | client calls and the Raft log, in the form of the checkers |
//! | [`seeded_rng`] | random numbers that a seed determines |
#![forbid(unsafe_code)]
// Only tests use these items, and `new` starts processes or creates directories.
#![allow(missing_docs, clippy::new_without_default)]

pub mod calls;
pub mod hosts;
pub mod log_converter;
pub mod seeded_rng;
pub mod trials;
pub mod world;
