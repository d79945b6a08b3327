//! A node never returns to an earlier boot: that would end the attempts of its current one (P9).
//! Simulated machines number their boots in ascending order.

use super::{Invariant, Seen};
use crate::ground_truth::GroundTruth;
use std::collections::BTreeMap;
use yard_common::id::{BootId, NodeId};
use yard_core::command::{Command, NodeCommand};

/// The boot of each node's last committed inventory.
#[derive(Debug, Default)]
pub struct BootsRise(BTreeMap<NodeId, BootId>);

impl Invariant for BootsRise {
    fn name(&self) -> &'static str {
        "boots_rise"
    }

    fn see(&mut self, seen: &Seen<'_>, _: &GroundTruth) -> Result<(), String> {
        let Seen::Applied(step) = seen else { return Ok(()) };
        let Command::Node(NodeCommand::Update { node, inventory }) = step.command else {
            return Ok(());
        };
        if step.applied.reply.is_err() {
            return Ok(());
        }
        let boot = inventory.boot;
        match self.0.insert(*node, boot) {
            Some(previous) if previous.to_u128() > boot.to_u128() => {
                Err(format!("node {node} returned from boot {previous} to boot {boot}"))
            }
            Some(_) | None => Ok(()),
        }
    }
}
