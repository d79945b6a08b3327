//! The participants of the lease protocol, as pure state machines: the holder on each node, the
//! grantor on each coordinator, and the leader's failure detector.
//!
//! [`yard_core::lease`] describes the protocol, and has its messages and its replicated state.

#![forbid(unsafe_code)]

pub mod failure_detector;
pub mod grantor;
pub mod holder;
pub mod loss_vote;
mod outvoting;

pub use failure_detector::{FailureDetector, HELD_MS, Verdict};
pub use grantor::{Intent, Judgement, LeaseGrantor};
pub use holder::{LeaseHolder, LeaseState};
pub use loss_vote::{LossVote, Outcome, is_suspect};

#[cfg(test)]
mod tests;
