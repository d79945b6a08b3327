//! Tests of the agent with real processes.
// Clippy allows `unwrap` in test functions only, not in their helpers.
#![allow(clippy::unwrap_used)]

// Cleans up the processes that a failed test leaves behind.
#[path = "support/leftovers.rs"]
mod leftovers;
mod machine;
mod session;
