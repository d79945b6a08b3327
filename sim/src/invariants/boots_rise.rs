//! A node's inventory never returns to an earlier boot, since that would end the attempts of its
//! current boot (promise P9 in the parent module). Simulated machines number their boots in
//! ascending order.

use super::{Invariant, Observation};
use crate::ground_truth::GroundTruth;
use std::collections::BTreeMap;
use yard_common::id::{BootId, NodeId};
use yard_core::command::{Command, NodeCommand};

/// The checker of this invariant.
#[derive(Debug, Default)]
pub struct BootsRise {
    /// The boot id in each node's last committed inventory.
    last_boots: BTreeMap<NodeId, BootId>,
}

impl Invariant for BootsRise {
    fn name(&self) -> &'static str {
        "boots_rise"
    }

    fn observe(&mut self, seen: &Observation<'_>, _: &GroundTruth) -> Result<(), String> {
        let Observation::CommandApplied(step) = seen else { return Ok(()) };
        let Command::Node(NodeCommand::UpdateInventory { node, inventory }) = step.command else {
            return Ok(());
        };
        if step.applied.reply.is_err() {
            return Ok(());
        }
        let boot = inventory.boot_id;
        match self.last_boots.insert(*node, boot) {
            Some(previous) if previous.to_u128() > boot.to_u128() => {
                Err(format!("node {node} returned from boot {previous} to boot {boot}"))
            }
            Some(_) | None => Ok(()),
        }
    }
}
