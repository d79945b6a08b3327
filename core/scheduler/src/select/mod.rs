//! Node selection. All queries share one filter: the node's kind (its pool, zone and GPUs; see
//! `node_index`) must suit the placement request, the request must allow the node, and the
//! assignment must fit the resources that the ledger has available.
//!
//! - `now`: where a gang can start now. `packing` chooses among nodes, and `domains` among
//!   topology domains. `reliable` prefers nodes with few recent incidents.
//! - `earliest`: where and when the gang will fit first, for a hold
//! - `victims`: where the gang would fit after preemptions
//! - `capable`: whether the gang would fit an empty cluster

mod capable;
mod domains;
mod earliest;
mod now;
mod packing;
mod reliable;
mod victims;

pub(crate) use earliest::EarliestFit;
pub(crate) use now::Gang;
pub(crate) use reliable::prefers_reliable_nodes;
pub(crate) use victims::VictimSet;
