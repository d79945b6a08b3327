//! Tests of the agent's automaton: scenarios for known cases, and random sequences of operations
//! for the rest. Both run in the fake environment of `world.rs`, which checks the invariants at
//! every step.

mod chaos;
mod checkpoints;
mod fake_node;
mod faults;
mod helpers;
mod lifecycle;
mod recovery;
mod stalls;
mod world;
