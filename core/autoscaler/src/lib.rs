//! The autoscaler: decides which machines of managed pools to order, reboot and remove.
//!
//! - [`decide()`]: the leader's decisions
//! - [`demand()`]: the machines that waiting jobs need
//! - [`old_agents()`]: the machines that are replaced because their agents are old
//! - [`reconcile`]: the driver calls with which a provider service carries out the decisions
//! - `limits`: the limits that this crate enforces
//!
//! Like `yard-core`, this crate has no clock, randomness, threads or I/O.
#![forbid(unsafe_code)]

mod decide;
mod demand;
mod limits;
mod old_agents;
pub mod reconcile;

pub use decide::{decide, decide_with_program};
pub use demand::{Demand, demand};
pub use old_agents::{
    OldAgentAction, OldAgents, Program, Version, machines_with_older_agents, old_agents,
};

use yard_common::id::{JobId, PoolId, WorkspaceId};
use yard_core::provision::{Offering, ProvisionCommand};

/// A request to order machines. The leader turns it into an order, by adding a name and a join
/// token for each machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OrderRequest {
    /// The machines' pool.
    pub pool: PoolId,
    /// The machines' shape and zone.
    pub offering: Offering,
    /// The number of machines.
    pub count: u32,
    /// The job whose gang needs all of the machines. `None` if each is useful alone.
    pub gang_job: Option<JobId>,
    /// The workspace that pays for the machines' boot time. `None` if they are ordered for the
    /// pool's minimum or initial size.
    pub workspace: Option<WorkspaceId>,
}

/// The commands and orders that the leader must propose.
#[must_use]
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Decisions {
    /// Drains, cancelled drains, reboots and deletions. They are proposed before the orders.
    pub commands: Vec<ProvisionCommand>,
    /// The machines to order, most urgent first.
    pub order_requests: Vec<OrderRequest>,
    /// When to decide again if the state does not change, in cluster time.
    pub wake_at_ms: Option<u64>,
}

#[cfg(test)]
use yard_core_support as support;
