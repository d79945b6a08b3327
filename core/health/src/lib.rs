//! Health of machines and GPUs, decided from what an agent saw: which error of a driver means
//! what, and which conditions hold.
//!
//! ```text
//!   XIDs, readings --> judge --> conditions --> the coordinator, as they come and go
//!                         \----> attempts that are ended, or whose end is blamed on a GPU
//! ```
//!
//! **Invariants:** an error that nobody knows takes the GPU out of use once it is idle, and never
//! ends an attempt. A condition that comes and goes from one look to the next is not told. What
//! bars a GPU says how it ends: by itself, by a check, or with the next boot.
#![forbid(unsafe_code)]
#![cfg_attr(not(test), deny(clippy::unwrap_used))]

mod condition_tracker;
mod reading;
mod recovery;
mod xid;

pub use condition_tracker::{ConditionTracker, Judged, Seen};
pub use reading::{Answer, Link, Reading};
pub use recovery::{Recovery, barred_by, waits_for_reset};
pub use xid::{Action, Blame, Rules, RulesError, Verdict, XidRule, decide, rule_of};
