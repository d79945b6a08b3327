//! The wait of a successful attempt for second copies of its outputs (docs/adr/outputs.md).
//!
//! A node reports `AwaitsCopy` if its copies take a while. That report is as good as `Reaped` for
//! an attempt that cannot succeed. Any other attempt releases its resources, and keeps its
//! allocation until the copies exist: so the loss of a node still causes a retry, and the node is
//! not idle.

use super::Context;
use crate::command::Object;
use crate::state::{Assignment, CopyWait, State};
use std::collections::BTreeSet;
use std::mem::take;
use yard_common::id::AllocationId;
use yard_common::state::AssignmentState;

impl State {
    pub(super) fn on_awaits_copy(&mut self, context: &mut Context, id: AllocationId, index: usize) {
        let assignment = &mut self.allocations[id].assignments[index];
        if assignment.is_over() {
            assignment.copy_wait_marker = Some(true);
            context.emit_changed(Object::Job(self.allocations[id].job));
            self.end_allocation_if_over(context, id);
        }
    }

    /// Once all ranks have exited, either ends the nodes' waits or releases the resources.
    pub(super) fn review_copy_wait(&mut self, context: &mut Context, id: AllocationId) {
        let allocation = &self.allocations[id];
        let assignments = &allocation.assignments;
        if !assignments.iter().any(Assignment::awaits_copy)
            || !assignments.iter().all(Assignment::is_over)
        {
            return;
        }
        let is_saved = |it: &Assignment| it.awaits_copy() || it.state == AssignmentState::Reaped;
        let needs_copies = if allocation.unsaved_exits.is_some() {
            allocation.has_unsaved_success()
        } else {
            allocation.ends_when_reaped && allocation.final_cause(self.feature_level).is_success()
        };
        if !needs_copies {
            for index in 0..assignments.len() {
                let assignment = &mut self.allocations[id].assignments[index];
                if assignment.awaits_copy() {
                    assignment.state = AssignmentState::Reaped;
                    let node = assignment.node;
                    self.bump_generation(context, node);
                }
            }
        } else if allocation.holds_resources() && assignments.iter().all(is_saved) {
            self.release_resources_for_copy_wait(context, id);
        }
    }

    fn release_resources_for_copy_wait(&mut self, context: &mut Context, id: AllocationId) {
        self.release_all_spares(context, id);
        let held = self.allocations[id].clone();
        self.record_usage(context, &held, &held.assignments);
        let quota_subjects = State::quota_subjects(&self.jobs[held.job]);
        self.stop_charging_resources(&quota_subjects, &held.quota_usage());
        let mut counted_nodes = BTreeSet::new();
        let allocation = &mut self.allocations[id];
        for assignment in &mut allocation.assignments {
            let node = &mut self.nodes[assignment.node];
            node.release(&take(&mut assignment.amounts), &take(&mut assignment.gpus));
            // Several groups of a gang may share a node.
            if counted_nodes.insert(assignment.node) {
                *node.copy_wait_count.get_or_insert(0) += 1;
                context.emit_changed(Object::Node(assignment.node));
            }
        }
        allocation.gpus_idle_since_ms = None;
        allocation.copy_wait =
            Some(Box::new(CopyWait { since_ms: context.now_ms, assignments: held.assignments }));
        self.set_hang(context, id, None);
    }
}
