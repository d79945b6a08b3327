//! Gangs that lose nodes: whose fault the end of the attempt is, and what is kept for the next one
//! (docs/adr/0048).

use super::Context;
use crate::feature;
use crate::limits::{GROWTH_TRIAL_MS, REPAIRS_MAX, RETRY_CLAIM_MS};
use crate::mutant;
use crate::state::{Allocation, Failures, Phase, Repair, Repaired, Share, State, Timer};
use yard_common::ExitCause;
use yard_common::cause::{Fault, PrepareStep};
use yard_common::id::{AllocationId, JobId, NodeId, TaskId, TaskIndex, TaskRange};

impl State {
    /// Whether an attempt stops for what may have come of the loss of a node: ranks that miss a
    /// peer fail, or hang, seconds before anybody may say that its machine is gone.
    pub(super) fn may_follow_from(&self, allocation: &Allocation, node: NodeId) -> bool {
        let is_unheard = |share: &Share| share.node == node && !share.is_over();
        self.feature_level >= feature::RECOVERY
            && allocation.shares.len() > 1
            && allocation.cause.is_some_and(may_be_for_a_peer)
            && allocation.shares.iter().any(is_unheard)
            && !mutant!("survivors_blamed")
    }

    /// The shares of an attempt on a node are about to be over by the fault of the machine. Returns
    /// whether that, and not what came before, is why the attempt ends.
    pub(super) fn blame_machine(
        &mut self,
        context: &mut Context,
        id: AllocationId,
        node: NodeId,
        cause: ExitCause,
    ) -> bool {
        let allocation = &self.allocations[id];
        let (job, was_running) = (allocation.job, allocation.cause.is_none());
        if self.feature_level < feature::RECOVERY || self.jobs[job].plan.shape.is_single_node() {
            return was_running;
        }
        let takes_blame = self.may_follow_from(allocation, node);
        let is_cause = was_running || takes_blame;
        // Nodes that were told to stop may give the cause of the stop as their own.
        if is_cause || cause == ExitCause::NodeLost {
            let lost = self.allocations[id].lost.get_or_insert_default();
            if !lost.contains(&node) {
                lost.push(node);
            }
        }
        if takes_blame {
            self.allocations[id].cause = Some(cause);
            self.acquit(id, node);
            // With less time to end than they were given.
            self.push_desired(context, id);
        }
        is_cause
    }

    /// What failed of an attempt on other nodes than this one says nothing about them.
    fn acquit(&mut self, id: AllocationId, culprit: NodeId) {
        let allocation = &self.allocations[id];
        let Some((task, attempt)) = allocation.left().tasks().next() else { return };
        let job = &mut self.jobs[allocation.job];
        let Some(mut failures) = job.failures.take() else { return };
        let acquitted = failures.acquit(task, attempt, culprit);
        job.failures = Some(failures).filter(|failures| !failures.all().is_empty());
        for failure in acquitted {
            if let Some(node) = self.nodes.get_mut(failure.node) {
                node.failing_ms = node.failing_ms.filter(|(first_ms, _)| *first_ms < failure.at_ms);
            }
        }
    }

    /// An attempt has ended, and its task has its next phase: if it lost nodes or changes its size,
    /// the rest is kept for it.
    pub(super) fn begin_repair(
        &mut self,
        now_ms: u64,
        id: AllocationId,
        index: TaskIndex,
        cause: ExitCause,
    ) {
        let is_taken =
            matches!(cause, ExitCause::Drained | ExitCause::PlannedEvent | ExitCause::Resized);
        let has_failed = cause == ExitCause::NodeLost || is_of_machine(cause);
        // A repair lasts until the next attempt has started.
        let is_unprepared = matches!(cause, ExitCause::PrepareFailed(_));
        let is_due = |allocation: &&Allocation| {
            is_taken
                || has_failed && allocation.lost.is_some()
                || is_unprepared && allocation.repaired.is_some()
        };
        let Some(allocation) = self.allocations.get(id).filter(is_due) else { return };
        let job = &self.jobs[allocation.job];
        if self.feature_level < feature::RECOVERY
            || allocation.shares.len() + allocation.spares().len() < 2
            || self.repairs.len() >= REPAIRS_MAX
            || mutant!("survivors_not_kept")
        {
            return;
        }
        let since_ms = match job.tasks.get(index).map(|status| status.phase) {
            Some(Phase::Queued) => now_ms,
            Some(Phase::Backoff(at_ms)) if at_ms <= now_ms.saturating_add(RETRY_CLAIM_MS) => at_ms,
            Some(_) | None => return,
        };
        let sizing = job.plan.sizing();
        let sizes = job.plan.running_nodes(sizing.group.into());
        let spares: Vec<NodeId> = allocation.spares().iter().map(|spare| spare.node).collect();
        // More than it asked for as spares are those that it grows by.
        let more = u32::try_from(spares.len()).unwrap_or(u32::MAX).saturating_sub(sizing.spares);
        let size = allocation.size_of(sizing.group).saturating_add(more).min(*sizes.end());
        let waits = size > *sizes.start() && cause != ExitCause::Resized;
        let is_left = |node: &NodeId| !allocation.lost.iter().flatten().any(|lost| lost == node);
        let failures = || job.failures.iter().flat_map(Failures::all);
        let attempt = job.tasks.get(index).map(|status| status.attempt);
        let is_prepared = |node: &NodeId| {
            !is_unprepared
                || !failures()
                    .any(|it| (it.node, it.task, Some(it.attempt)) == (*node, index, attempt))
        };
        let left =
            |share: &Share| (share.group, Some(share.node).filter(is_left).filter(is_prepared));
        let repair = Repair {
            allocation: id,
            cause,
            shares: allocation.shares.iter().map(left).collect(),
            spares,
            size,
            since_ms,
            smaller_ms: since_ms.saturating_add(if waits { sizing.regrow_after_ms } else { 0 }),
        };
        if repair.nodes(sizing.group).next().is_none() {
            return;
        }
        let task = TaskId { job: allocation.job, index };
        for at_ms in repair.times_ms().into_iter().filter(|at_ms| *at_ms > now_ms) {
            self.timers.set(at_ms, Timer::Repair(task));
        }
        self.repairs.insert(task, repair);
    }

    /// Whether an attempt failed on a node that it had just grown onto. That costs no retry, and
    /// cannot repeat, since jobs do not grow onto nodes where they failed.
    pub(super) fn failed_by_growth(&self, id: AllocationId, cause: ExitCause, ran_ms: u64) -> bool {
        let Some(allocation) = self.allocations.get(id) else { return false };
        let Some(repaired) = &allocation.repaired else { return false };
        let mut failures = self.jobs[allocation.job].failures.iter().flat_map(Failures::all);
        cause.fault() == Fault::User
            && ran_ms < GROWTH_TRIAL_MS
            && failures.any(|failure| {
                failure.at_ms >= allocation.granted_ms
                    && repaired.grown_onto.contains(&failure.node)
            })
    }

    /// A time of a repair has come. All but the last only make the scheduler look again.
    pub(super) fn pass_repair(&mut self, context: &mut Context, task: TaskId) {
        if self.repairs.get(&task).is_some_and(|repair| repair.until_ms() <= context.now_ms) {
            self.end_repairs(task.job, TaskRange::one(task.index));
        }
    }

    /// Nothing is kept any more for these tasks.
    pub(super) fn end_repairs(&mut self, job: JobId, tasks: TaskRange) {
        if self.repairs.is_empty() {
            return;
        }
        let ended = self.repairs_of(job).map(|(index, _)| index);
        let ended: Vec<TaskIndex> = ended.filter(|index| tasks.contains(*index)).collect();
        for task in ended.into_iter().map(|index| TaskId { job, index }) {
            for at_ms in self.repairs.remove(&task).iter().flat_map(Repair::times_ms) {
                self.timers.unset(at_ms, Timer::Repair(task));
            }
        }
    }
}

impl Repair {
    /// What the attempt with these shares remembers of its repair.
    pub(super) fn outcome(&self, shares: &[Share]) -> Repaired {
        let is_new = |share: &&Share| {
            self.cause == ExitCause::Resized
                && !self.shares.contains(&(share.group, Some(share.node)))
        };
        Repaired { grown_onto: shares.iter().filter(is_new).map(|share| share.node).collect() }
    }
}

/// Whether a node says of its own share that the machine has failed. One that says `NodeLost` only
/// repeats why it was told to stop.
pub(super) fn is_of_machine(cause: ExitCause) -> bool {
    matches!(cause, ExitCause::GpuFault(_) | ExitCause::NodeOutOfMemory | ExitCause::Lost(_))
}

/// Whether ranks end so when a peer is gone.
fn may_be_for_a_peer(cause: ExitCause) -> bool {
    let by_itself = matches!(cause, ExitCause::Exited(_) | ExitCause::Signaled(_));
    let waited = [ExitCause::Stalled, ExitCause::PrepareFailed(PrepareStep::Barrier)];
    by_itself && !cause.is_success() || waited.contains(&cause)
}
