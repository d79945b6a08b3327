//! The agent with real processes: every test runs the agent's driver, its shims, and ranks that
//! exit, hang, fork and are killed.
//!
//! Conventions of these tests:
//!
//! - An assignment is identified by the number of its allocation, usually 1. Helpers such as
//!   `start_job` and `run_to_exit` take that number as their first argument.
//! - A *gate file* is a file that a job waits for, so that the test decides when the job continues.

mod adoption;
mod checkpoint;
mod cleanup;
mod commands;
mod crash_points;
mod disk;
mod disk_full;
mod environment;
mod exits;
mod frameworks;
mod gangs;
mod hangs;
mod harness;
mod health_checks;
mod isolation;
mod launcher_signals;
mod limits;
mod mpi;
mod preflight;
mod prepare;
mod private_homes;
mod rank_context;
mod reuse;
mod signals;
mod stages;
mod standby;
mod stdio;
mod stops;
