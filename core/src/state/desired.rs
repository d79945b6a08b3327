//! Computes the desired set that the leader sends to a node's agent.

use super::{Allocation, Assignment, Leftover, State};
use crate::agent::{AssignmentId, DesiredAssignment, DesiredPhase, DesiredSet, Fence, Permit};
use crate::job::IsolationClass;
use crate::mutant;
use yard_common::ExitCause;
use yard_common::id::{AllocationId, NodeId};
use yard_common::state::{AssignmentState, AttemptState};

impl State {
    /// The allocations that hold resources on a node, other than as a spare.
    pub fn resource_holders_on(&self, node: NodeId) -> impl Iterator<Item = AllocationId> {
        let ids = self.nodes[node].allocations.iter().map(|(id, ())| *id);
        ids.filter(|id| self.allocations[*id].holds_resources())
    }

    /// The current desired set of a node; `None` if the node does not exist.
    #[must_use]
    pub fn desired_set(&self, id: NodeId) -> Option<DesiredSet> {
        let node = self.nodes.get(id)?;
        let fence = Fence { incarnation: self.incarnation, generation: node.generation };
        let mut assignments = Vec::new();
        for (allocation_id, ()) in node.allocations.iter() {
            let allocation = &self.allocations[*allocation_id];
            let node_assignments =
                allocation.assignments.iter().filter(|assignment| assignment.node == id);
            assignments.extend(node_assignments.filter_map(|assignment| {
                self.desired_assignment(*allocation_id, allocation, assignment)
            }));
        }
        assignments.extend(
            node.leftover_assignments
                .iter()
                .map(|(id, leftover)| self.desired_leftover(*id, leftover)),
        );
        Some(DesiredSet {
            fence,
            lease: node.lease,
            assignments,
            health_check_number: node.requested_health_check_number,
        })
    }

    /// The entry of an assignment in its node's desired set; `None` once the assignment is reaped.
    fn desired_assignment(
        &self,
        id: AllocationId,
        allocation: &Allocation,
        assignment: &Assignment,
    ) -> Option<DesiredAssignment> {
        match assignment.state {
            AssignmentState::Reaped => return None,
            AssignmentState::Preparing
            | AssignmentState::Ready
            | AssignmentState::Running
            | AssignmentState::Exited
            | AssignmentState::Gone => (),
        }
        let compiled = &self.jobs[allocation.job].compiled;
        let lease_ms = self.lease_ms(self.nodes[assignment.node].pool);
        let stop_times = allocation.stop_times();
        let grace_ms = allocation.grace_ms(compiled.grace_ms);
        let phase = match allocation.state {
            AttemptState::Preparing => DesiredPhase::Prepare,
            // A single node has no gang to wait for: `Run` means prepare and start. `Start`
            // releases a gang whose nodes are all ready.
            AttemptState::Running if allocation.assignments.len() == 1 => DesiredPhase::Run,
            AttemptState::Running => DesiredPhase::Start,
            // If the node returns, its frozen ranks must not resume for a grace period.
            AttemptState::Stopping | AttemptState::Ended
                if assignment.state == AssignmentState::Gone
                    && allocation.frozen_by_ms.is_some() =>
            {
                DesiredPhase::Stop { cause: ExitCause::NodeLost, grace_ms: 0 }
            }
            AttemptState::Stopping | AttemptState::Ended => DesiredPhase::Stop {
                cause: allocation.stop_cause.unwrap_or(ExitCause::StoppedWithGang),
                grace_ms: stop_times.map_or(grace_ms, |stop_times| stop_times.grace_ms(grace_ms)),
            },
        };
        Some(DesiredAssignment {
            id: Allocation::assignment_id(id, assignment),
            job: allocation.job,
            chain: allocation.chain.clone(),
            startable_task_count: allocation.startable_task_count,
            phase,
            isolation: compiled.isolation.class,
            time_limit_ms: compiled.time_limit_ms.filter(|_| !mutant!("time_limit_not_sent")),
            // How much longer the job's own lease is than the pool's.
            lease_excess_ms: Some(compiled.isolation.lease_excess_ms(lease_ms))
                .filter(|excess_ms| *excess_ms > 0),
            // While the stop signal is delayed, the ranks have time to save a checkpoint.
            checkpoint_timeout_ms: stop_times
                .and_then(|stop_times| stop_times.signal_delay_ms_max()),
            permit: self.permit(allocation).map(Box::new),
        })
    }

    /// The permit of an allocation's task: the rungs that a trial has passed, or the batch that a
    /// worker was granted. `None` for other jobs.
    fn permit(&self, allocation: &Allocation) -> Option<Permit> {
        let job = &self.jobs[allocation.job];
        let (task, _) = allocation.chain.tasks().next()?;
        let trial_permit = job.trial(task).map(|trial| Permit::Rungs(trial.rungs_passed));
        trial_permit.or_else(|| job.work_queue.as_ref()?.grant_for(task).map(Permit::Work))
    }

    /// The entry in the desired set for a leftover: an assignment of an ended attempt that is not
    /// reaped yet. The entry makes the agent kill any remaining processes immediately.
    fn desired_leftover(&self, id: AssignmentId, leftover: &Leftover) -> DesiredAssignment {
        let isolation = self.jobs.get(leftover.job).map(|job| job.compiled.isolation.class);
        DesiredAssignment {
            id,
            job: leftover.job,
            chain: leftover.chain.clone(),
            startable_task_count: leftover.chain.len(),
            phase: DesiredPhase::Stop { cause: ExitCause::StoppedWithGang, grace_ms: 0 },
            isolation: isolation.unwrap_or(IsolationClass::Strict),
            time_limit_ms: None,
            lease_excess_ms: None,
            checkpoint_timeout_ms: None,
            permit: None,
        }
    }
}
