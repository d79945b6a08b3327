//! A node's inventory never returns to an earlier boot, since that would end the attempts of its
//! current boot. Simulated machines number their boots in ascending order. Part of the property
//! that a machine's fault is never charged to a job (P9 in the parent module).

use super::{Invariant, Observation};
use crate::ground_truth::GroundTruth;
use std::collections::BTreeMap;
use yard_common::id::{BootId, NodeId};
use yard_core::command::{Command, NodeCommand};

/// Tracks the boot id of each node.
#[derive(Debug, Default)]
pub struct BootsInOrder {
    /// The boot id in each node's last committed inventory.
    last_boot_ids: BTreeMap<NodeId, BootId>,
}

impl Invariant for BootsInOrder {
    fn name(&self) -> &'static str {
        "boots_in_order"
    }

    fn observe(&mut self, observation: &Observation<'_>, _: &GroundTruth) -> Result<(), String> {
        let Observation::CommandApplied(applied_command) = observation else { return Ok(()) };
        let Command::Node(NodeCommand::UpdateInventory { node, inventory }) =
            applied_command.command
        else {
            return Ok(());
        };
        let was_rejected = applied_command.result.reply.is_err();
        if was_rejected {
            return Ok(());
        }
        let boot_id = inventory.boot_id;
        match self.last_boot_ids.insert(*node, boot_id) {
            Some(previous) if previous.to_u128() > boot_id.to_u128() => {
                Err(format!("node {node} returned from boot {previous} to boot {boot_id}"))
            }
            Some(_) | None => Ok(()),
        }
    }
}
