//! Computes the desired set that the leader sends to a node's agent.

use super::{Allocation, Leftover, Share, State};
use crate::agent::{AssignmentId, Desired, DesiredAssignment, DesiredPhase, Fence, Permit};
use crate::feature;
use crate::job::IsolationClass;
use crate::mutant;
use yard_common::ExitCause;
use yard_common::id::{AllocationId, NodeId, PoolId};
use yard_common::limits::LEASE_MS;
use yard_common::state::{AssignmentState, AttemptState};

impl State {
    /// The current desired set of a node; `None` if the node does not exist.
    #[must_use]
    pub fn desired(&self, id: NodeId) -> Option<Desired> {
        let node = self.nodes.get(id)?;
        let fence = Fence { incarnation: self.incarnation, generation: node.generation };
        let mut assignments = Vec::new();
        for (allocation_id, ()) in node.allocations.iter() {
            let allocation = &self.allocations[*allocation_id];
            let shares = allocation.shares.iter().filter(|share| share.node == id);
            assignments.extend(
                shares.filter_map(|share| self.desired_share(*allocation_id, allocation, share)),
            );
        }
        assignments.extend(
            node.leftovers.iter().map(|(id, leftover)| self.desired_leftover(*id, leftover)),
        );
        Some(Desired { fence, lease: node.lease, assignments, check: node.check })
    }

    /// The lease of a pool's nodes in milliseconds.
    #[must_use]
    pub fn lease_ms(&self, pool: PoolId) -> u64 {
        match self.pools[pool].set.lease_ms {
            0 => LEASE_MS,
            lease_ms => lease_ms,
        }
    }

    /// The desired assignment for a share; `None` once the share is reaped.
    fn desired_share(
        &self,
        id: AllocationId,
        allocation: &Allocation,
        share: &Share,
    ) -> Option<DesiredAssignment> {
        match share.state {
            AssignmentState::Reaped => return None,
            AssignmentState::Preparing
            | AssignmentState::Ready
            | AssignmentState::Running
            | AssignmentState::Exited
            | AssignmentState::Gone => (),
        }
        let plan = &self.jobs[allocation.job].plan;
        let lease_ms = self.lease_ms(self.nodes[share.node].pool);
        let times = allocation.stop_times();
        let grace_ms = allocation.grace_ms(plan.grace_ms);
        let phase = match allocation.state {
            AttemptState::Preparing => DesiredPhase::Prepare,
            AttemptState::Running if allocation.shares.len() == 1 => DesiredPhase::Run,
            AttemptState::Running => DesiredPhase::Start,
            AttemptState::Stopping | AttemptState::Ended => DesiredPhase::Stop {
                cause: allocation.cause.unwrap_or(ExitCause::StoppedWithGang),
                grace_ms: times.map_or(grace_ms, |times| times.grace_ms(grace_ms)),
            },
        };
        Some(DesiredAssignment {
            id: Allocation::assignment(id, share),
            job: allocation.job,
            chain: allocation.chain.clone(),
            keep: allocation.keep,
            phase,
            isolation: plan.isolation.class,
            // At feature level 0, changing the limit produces no new desired set, so a node would
            // enforce an outdated limit.
            time_limit_ms: plan.time_limit_ms.filter(|_| {
                self.feature_level >= feature::NODE_FAULTS && !mutant!("limit_not_told")
            }),
            lease_extra_ms: Some(plan.isolation.extra_ms(lease_ms)).filter(|ms| *ms > 0),
            checkpoint_ms: times.and_then(|times| times.wait_ms()),
            permit: self.permit(allocation).map(Box::new),
        })
    }

    fn permit(&self, allocation: &Allocation) -> Option<Permit> {
        let job = &self.jobs[allocation.job];
        let (task, _) = allocation.chain.tasks().next()?;
        let rungs = job.trial(task).map(|trial| Permit::Rungs(trial.passed));
        rungs.or_else(|| job.batch.as_ref()?.grant(task).map(Permit::Work))
    }

    /// The desired assignment for the leftover of an ended attempt: kill it immediately.
    fn desired_leftover(&self, id: AssignmentId, leftover: &Leftover) -> DesiredAssignment {
        let class = self.jobs.get(leftover.job).map(|job| job.plan.isolation.class);
        DesiredAssignment {
            id,
            job: leftover.job,
            chain: leftover.chain.clone(),
            keep: leftover.chain.len(),
            phase: DesiredPhase::Stop { cause: ExitCause::StoppedWithGang, grace_ms: 0 },
            isolation: class.unwrap_or(IsolationClass::Strict),
            time_limit_ms: None,
            lease_extra_ms: None,
            checkpoint_ms: None,
            permit: None,
        }
    }
}
