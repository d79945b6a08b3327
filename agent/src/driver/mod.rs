//! The driver executes the decisions of the agent's *automaton*, the pure state machine in
//! `yard_core::agent`. One thread owns the automaton, the store of its persistent state, and the
//! connections to shims; the rest of the agent uses a [`DriverHandle`].
//!
//! ```text
//!   DriverHandle --desired sets, leases, acknowledgements--> thread --step------> automaton
//!                <--reports--------------------------------         \--commands--> shims
//! ```
//!
//! The thread collects all pending inputs, steps the automaton for each, and writes all changes
//! together. It flushes them if the automaton requires that for any of them, and only then executes
//! the actions. So a burst of exits costs one flush.
//!
//! **Invariants:** no action is executed before the state change that caused it is written, and
//! flushed if the automaton requires that. A storage error stops the driver; the shims keep
//! running, and the next agent adopts them.

mod actions;
mod admission;
mod adopt;
mod cleaner;
mod cpus;
mod disk_quota;
mod event_loop;
mod handle;
mod health_checks;
mod orphans;
mod power_loss;
mod shims;
mod stages;
mod standby;
mod trash;
mod unresponsive_shims;

pub(crate) use actions::write_shim_input;
pub use handle::{
    AssignmentStatus, Driver, DriverError, DriverHandle, DriverOptions, ReleasedAssignment,
};
pub use health_checks::{HealthCheckOptions, HealthCheckRequest, PreflightRequest, StartFailure};
pub(crate) use orphans::Orphans;
pub use stages::{StageRequest, StagingOptions};
pub use trash::CleanupFailure;
