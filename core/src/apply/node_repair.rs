//! Faults and repairs of a node's hardware: incidents from its conditions, and burn-in tests.
//!
//! A node whose operator has configured a burn-in test runs it in every requested health check.

use super::Context;
use crate::command::{Inventory, Object, Rejection, Reply, capability};
use crate::feature;
use crate::incidents::IncidentKind;
use crate::state::State;
use yard_common::condition::ConditionKind;
use yard_common::id::NodeId;

impl State {
    /// Records an incident if a node's new inventory has a fault that its stored one lacks.
    pub(super) fn record_new_faults(
        &mut self,
        context: &mut Context,
        id: NodeId,
        inventory: &Inventory,
    ) {
        for condition in &inventory.conditions {
            let incident_kind = if condition.kind == ConditionKind::BurnInFailed {
                IncidentKind::FailedTest
            } else if condition.kind.is_hardware_fault() {
                IncidentKind::Hardware
            } else {
                continue;
            };
            let is_known = self.nodes[id].inventory.conditions.iter().any(|known| {
                (known.kind, known.device_index) == (condition.kind, condition.device_index)
            });
            if !is_known {
                let job = None;
                self.record_incident(context, id, incident_kind, job);
            }
        }
    }

    /// Whether the node has a burn-in test. After a health check is requested from such a node, the
    /// node gets no work until it has completed that check.
    pub(super) fn has_burn_in_test(&self, id: NodeId) -> bool {
        self.feature_level >= feature::replay::AUTO_RESUME
            && self.nodes[id].inventory.has_capability(capability::BURN_IN)
    }

    /// Requests the burn-in test of a node that was lost or has crashed, if the node has one. Does
    /// nothing if the test has already failed, since only an operator may repeat a failed test.
    pub(super) fn require_burn_in_after_loss(&mut self, context: &mut Context, id: NodeId) {
        let has_failed_burn_in =
            self.nodes[id].inventory.has_condition(ConditionKind::BurnInFailed);
        if self.has_burn_in_test(id) && !has_failed_burn_in {
            self.request_health_check(context, id);
        }
    }

    /// With `forgets_incidents`, clears a node's incidents. With `forgets_links`, makes its agent
    /// accept the current state of the node's network links as normal.
    pub(super) fn forget_node_history(
        &mut self,
        context: &mut Context,
        id: NodeId,
        forgets_incidents: bool,
        forgets_links: bool,
    ) -> Result<Reply, Rejection> {
        let _existing_node = self.node(id)?;
        let node = &mut self.nodes[id];
        if forgets_incidents {
            node.incidents = None;
        }
        if forgets_links {
            node.link_reset_number = Some(node.link_reset_number.unwrap_or(0).saturating_add(1));
        }
        context.emit_changed(Object::Node(id));
        Ok(Reply::Done)
    }
}
