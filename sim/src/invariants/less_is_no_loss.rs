//! A machine that has less than it gave to jobs gets nothing new that needs what is gone, and what
//! runs there goes on (P3).

use super::{Invariant, Seen, Step};
use crate::ground_truth::GroundTruth;
use std::collections::BTreeMap;
use yard_common::id::{AllocationId, BootId, NodeId};
use yard_common::state::NodeState;
use yard_core::command::{Command, NodeCommand};
use yard_core::event::Event;
use yard_core::state::State;

/// The boots that nodes told of.
#[derive(Debug, Default)]
pub struct LessIsNoLoss(BTreeMap<NodeId, BootId>);

impl Invariant for LessIsNoLoss {
    fn name(&self) -> &'static str {
        "less_is_no_loss"
    }

    fn see(&mut self, seen: &Seen<'_>, _: &GroundTruth) -> Result<(), String> {
        let Seen::Applied(step) = seen else { return Ok(()) };
        for fact in &step.applied.events {
            if let Event::Granted { allocation, .. } = fact {
                check_room(step.state, *allocation)?;
            }
        }
        match step.command {
            Command::Node(NodeCommand::Update { node, inventory }) => {
                let accepted = step.applied.reply.is_ok();
                let before = accepted.then(|| self.0.insert(*node, inventory.boot)).flatten();
                if before == Some(inventory.boot) { check_loss(step, *node) } else { Ok(()) }
            }
            _ => Ok(()),
        }
    }
}

/// What was granted was there.
fn check_room(state: &State, id: AllocationId) -> Result<(), String> {
    let Some(allocation) = state.allocations.get(id) else { return Ok(()) };
    for share in &allocation.shares {
        let Some(node) = state.nodes.get(share.node) else { continue };
        let has = &node.facts.amounts;
        let held = &node.used;
        let new = &share.amounts;
        let parts = [
            ("CPUs", has.cpu_milli, held.cpu_milli, new.cpu_milli),
            ("memory", has.memory_bytes, held.memory_bytes, new.memory_bytes),
            ("disk", has.disk_bytes, held.disk_bytes, new.disk_bytes),
        ];
        let over = parts.into_iter().find(|(_, has, held, new)| *new > 0 && held > has);
        if let Some((what, has, held, _)) = over {
            let node = share.node;
            return Err(format!("{id} got {what} of node {node}: {held} of {has} are held"));
        }
    }
    Ok(())
}

/// Nothing ends for what a machine told of itself.
fn check_loss(step: &Step<'_>, id: NodeId) -> Result<(), String> {
    let lost = |fact: &Event| matches!(fact, Event::ShareLost { node, .. } if *node == id);
    // What is given up on a lost node may be due at the same time.
    let in_touch = step.state.nodes.get(id).is_some_and(|node| node.state != NodeState::Lost);
    if in_touch && step.applied.events.iter().any(lost) {
        return Err(format!("attempts on node {id} ended for what it told of itself"));
    }
    Ok(())
}
