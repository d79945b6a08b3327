//! The node selector. Its three queries share one filter: the node's kind must suit the request
//! (`Round::could_use`), the request must allow the node, and the ledger must have room.
//!
//! - `now`: where a gang starts now. `packing` and `tightest` rank the choices.
//! - `earliest`: where it will fit first, for a hold
//! - `victims`: where it would fit without some attempts
//! - `capable`: whether it would fit an empty cluster

mod capable;
mod earliest;
mod now;
mod packing;
mod tightest;
mod victims;

pub(crate) use earliest::Slot;
pub(crate) use now::Gang;
pub(crate) use victims::Clearing;
