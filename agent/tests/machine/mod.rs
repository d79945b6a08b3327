//! The agent with real processes: every test runs a driver, its shims, and ranks that exit, hang,
//! fork and are killed.
//!
//! Tests identify an assignment by the number of its allocation, usually 1: it is the first
//! argument of `start_job`, `run_to_exit`, `desired_entry` and `assignment_id`. A *gate file* is a
//! file that a job waits for, so that the test decides when the job continues.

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
mod signals;
mod stages;
mod standby;
mod stdio;
mod stops;
