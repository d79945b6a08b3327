//! Scenario tests for known cases, and random schedules for the rest. Both run the automaton in the
//! fake environment of `world.rs`, which checks the invariants at every step.

mod chaos;
mod checkpoints;
mod fake_node;
mod faults;
mod helpers;
mod lifecycle;
mod recovery;
mod stalls;
mod world;
