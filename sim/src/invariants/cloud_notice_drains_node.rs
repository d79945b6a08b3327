//! Some kinds of cloud notice stop jobs. Such a notice sets a time at which the affected node is
//! drained. From that time on, every attempt on the node must be stopping, until the notice is
//! withdrawn or expires. [`crate::invariants`] lists this rule under the property P7.

use super::{Invariant, Observation};
use crate::ground_truth::GroundTruth;
use yard_common::state::AttemptState;
use yard_core::command::Object;
use yard_core::event::Event;

/// Checks the rule above. Needs no data of its own.
#[derive(Debug, Default)]
pub struct CloudNoticeDrainsNode;

impl Invariant for CloudNoticeDrainsNode {
    fn name(&self) -> &'static str {
        "cloud_notice_drains_node"
    }

    fn observe(&mut self, observation: &Observation<'_>, _: &GroundTruth) -> Result<(), String> {
        let Observation::CommandApplied(applied_command) = observation else { return Ok(()) };
        let state = applied_command.state;
        for event in &applied_command.result.events {
            let (Event::ObjectChanged(Object::Node(id))
            | Event::DesiredSetChanged { node: id, .. }) = event
            else {
                continue;
            };
            let Some(node) = state.nodes.get(*id) else { continue };
            let notice = node.notice.as_ref().filter(|notice| notice.kind.stops_jobs());
            let drain_at_ms = notice.and_then(|notice| notice.drain_at_ms);
            if drain_at_ms.is_none_or(|drain_at_ms| drain_at_ms > state.now_ms()) {
                continue;
            }
            let mut allocations = state.resource_holders_on(*id);
            let unstopped_allocation = allocations
                .find(|allocation| state.allocations[*allocation].state != AttemptState::Stopping);
            if let Some(allocation) = unstopped_allocation {
                return Err(format!(
                    "allocation {allocation} still runs on {id}, despite a notice"
                ));
            }
        }
        Ok(())
    }
}
