//! From the time that a notice of its cloud names, nothing runs on a node that is not told to stop,
//! until the notice is withdrawn or forgotten.

use super::{Invariant, Seen};
use crate::ground_truth::GroundTruth;
use yard_common::state::AttemptState;
use yard_core::command::Object;
use yard_core::event::Event;

/// It keeps nothing.
#[derive(Debug, Default)]
pub struct NoticeEmptiesNode;

impl Invariant for NoticeEmptiesNode {
    fn name(&self) -> &'static str {
        "notice_empties_node"
    }

    fn see(&mut self, seen: &Seen<'_>, _: &GroundTruth) -> Result<(), String> {
        let Seen::Applied(step) = seen else { return Ok(()) };
        let state = step.state;
        for event in &step.applied.events {
            let (Event::Changed(Object::Node(id)) | Event::Desired { node: id, .. }) = event else {
                continue;
            };
            let Some(node) = state.nodes.get(*id) else { continue };
            let notice = node.notice.as_ref().filter(|notice| notice.kind.stops());
            if notice.and_then(|one| one.drain_ms).is_none_or(|at_ms| at_ms > state.now_ms()) {
                continue;
            }
            let mut held = node.allocations.iter().map(|(allocation, ())| *allocation);
            let goes_on = held.find(|one| state.allocations[*one].state != AttemptState::Stopping);
            if let Some(allocation) = goes_on {
                return Err(format!("allocation {allocation} goes on on {id}, despite its notice"));
            }
        }
        Ok(())
    }
}
