//! After the last fault, the cluster settles within a time limit. This is part of the property
//! that an acknowledged job is never lost and ends in exactly one terminal state (P1 in the parent
//! module).
//!
//! 1. Every job that was submitted before the last fault finishes, even though lower-priority jobs
//!    keep arriving: no job starves.
//! 2. Then, without an operator's help, all jobs reach a terminal state, no allocation or process
//!    remains, every node is up and uncordoned, all coordinators have applied the same entries, no
//!    node has an archive of a checkpoint, and every client has its response.
//!
//! Unlike the other invariants, this one is not an observer: [`World`] polls the functions below.

use crate::world::World;
use yard_common::id::JobId;
use yard_common::state::NodeState;
use yard_core::state::Job;

impl World {
    /// Describes an unfinished job that was submitted before the last fault, or reports that no
    /// running coordinator has applied all committed entries yet. `None` if there is no such job,
    /// or if no coordinator is up.
    #[must_use]
    pub fn describe_unfinished_job_from_fault_phase(&self) -> Option<String> {
        let member_index = self.most_advanced_member_index()?;
        if self.members[member_index].last_applied.index < self.highest_applied_index {
            return Some("no running coordinator has applied all committed entries".into());
        }
        let mut jobs = self.members[member_index].state.jobs.iter();
        let unfinished_job =
            jobs.find(|(id, job)| *id < self.first_job_after_faults && !job.state.is_terminal());
        unfinished_job.map(|(id, job)| describe_job(id, job))
    }

    /// Describes why the run cannot end yet: it has applied fewer commands than its scenario
    /// requires, or a condition of step 2 above is unmet. `None` if the run can end, or if it has
    /// applied enough commands but no coordinator is up.
    #[must_use]
    pub fn describe_unsettled_state(&self) -> Option<String> {
        let command_count = self.stats.commands_applied;
        let required_count = self.scenario.commands_target;
        if command_count < required_count {
            return Some(format!("only {command_count} commands of {required_count} are applied"));
        }
        let member_index = self.most_advanced_member_index()?;
        let state = &self.members[member_index].state;
        let unfinished_job = state.jobs.iter().find(|(_, job)| !job.state.is_terminal());
        if let Some((id, job)) = unfinished_job {
            return Some(describe_job(id, job));
        }
        if let Some((id, _)) = state.allocations.iter().next() {
            return Some(format!("allocation {id} is still held"));
        }
        for (id, node) in state.nodes.iter() {
            if !node.leftover_assignments.is_empty() {
                return Some(format!(
                    "node {id} still has unreaped assignments {:?}",
                    node.leftover_assignments
                ));
            }
            if node.state != NodeState::Up {
                return Some(format!("node {id} is {}", node.state));
            }
            if let Some(cordon) = &node.cordon_details {
                return Some(format!("node {id} is still cordoned: {}", cordon.reason_key));
            }
        }
        for (machine_index, machine) in self.machines.iter().enumerate() {
            if let Some((id, _)) = machine.shims.iter().next() {
                return Some(format!("machine {machine_index} still has assignment {id}"));
            }
        }
        if let Some(description) = self.describe_leftover_archive() {
            return Some(description);
        }
        let is_behind = |member: &crate::member::Member| {
            member.is_up
                && member.is_in_cluster
                && member.last_applied.index < self.highest_applied_index
        };
        if let Some(member_index) = self.members.iter().position(is_behind) {
            return Some(format!("coordinator {member_index} is behind"));
        }
        let has_pending_request = |client: &crate::client::Client| client.pending_request.is_some();
        self.clients
            .iter()
            .any(has_pending_request)
            .then(|| "a client still waits for an answer".into())
    }
}

fn describe_job(id: JobId, job: &Job) -> String {
    let tasks: Vec<_> =
        job.tasks.iter().map(|(range, status)| format!("{range}:{:?}", status.phase)).collect();
    format!("job {id} is {} [{}], {:?}", job.state, tasks.join(" "), job.blockers)
}
