//! A node's work for managed checkpoints changes only together with its generation. The leader
//! sends the work only when the generation changes, so any other change would never reach the node.
//! Part of property P10 (see the parent module).
//!
//! There is one exception. A pending capture has the flag `has_succeeded` if its attempt has
//! succeeded, and then includes more files. That flag may become false, for example if another node
//! of the attempt is lost. That is harmless. A node that does not learn of the change captures the
//! same files as if it had started just before the change.

use super::{Invariant, Observation};
use crate::ground_truth::GroundTruth;
use std::collections::BTreeMap;
use yard_common::id::{Generation, NodeId};
use yard_core::checkpoints::NodeWork;

/// Tracks each node's generation and work after the previous command.
#[derive(Debug, Default)]
pub struct CheckpointWorkAnnounced {
    previous: BTreeMap<NodeId, (Generation, NodeWork)>,
}

impl Invariant for CheckpointWorkAnnounced {
    fn name(&self) -> &'static str {
        "checkpoint_work_announced"
    }

    fn observe(&mut self, observation: &Observation<'_>, _: &GroundTruth) -> Result<(), String> {
        let Observation::CommandApplied(apply_step) = observation else { return Ok(()) };
        let state = apply_step.state;
        if state.checkpoints.tasks.is_empty() && self.previous.is_empty() {
            return Ok(());
        }
        for (id, node) in state.nodes.iter() {
            let work = state.checkpoint_work(id);
            if let Some((generation, previous_work)) = self.previous.get(&id)
                && *generation == node.generation
                && !is_equivalent(previous_work, &work)
            {
                return Err(format!(
                    "the work of node {id} changed within its generation, from {previous_work:?} \
                     to {work:?}"
                ));
            }
            self.previous.insert(id, (node.generation, work));
        }
        Ok(())
    }
}

/// Whether a node that has received the work `sent` need not learn of the work `current`.
fn is_equivalent(sent: &NodeWork, current: &NodeWork) -> bool {
    if sent == current {
        return true;
    }
    let mut sent_with_cleared_flags = sent.clone();
    for (capture, current) in sent_with_cleared_flags.captures.iter_mut().zip(&current.captures) {
        capture.has_succeeded &= current.has_succeeded;
    }
    sent_with_cleared_flags == *current
}
