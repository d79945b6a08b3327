//! Recalls tasks that nodes hold but have not started: array tasks that wait behind another task,
//! and tasks that are being prepared. Holds, drains and limits thus apply to them as they do to
//! queued tasks.
//!
//! **Invariant.** Only a node knows which tasks it has started. A recalled task stays with its node
//! until the node has answered or is marked `Lost`: a task that starts just then keeps running, and
//! no other node gets it.

use super::Context;
use crate::agent::Chain;
use crate::command::LimitScope;
use crate::feature;
use crate::limits::CHAIN_DURATION_MS;
use crate::mutant;
use crate::state::{Allocation, Holdings, Phase, State, TaskStatus, Timer};
use std::collections::BTreeSet;
use yard_common::ExitCause;
use yard_common::id::{AllocationId, AttemptNumber, JobId, NodeId, QueueId, TaskRange};
use yard_common::state::AttemptState;

/// Which of an allocation's unstarted tasks to recall.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Unstarted {
    /// Only the tasks that wait behind the current one.
    Behind,
    /// All unstarted tasks, including the current one.
    All,
}

/// Whether it is too late to recall an allocation's current task. The ranks of a gang start
/// together: once the start was ordered, none of them is recalled.
fn is_past_recall(allocation: &Allocation) -> bool {
    match allocation.state {
        AttemptState::Preparing => false,
        AttemptState::Running => allocation.shares.len() > 1,
        AttemptState::Stopping | AttemptState::Ended => true,
    }
}

impl State {
    /// Recalls unstarted tasks of an allocation.
    pub(super) fn reclaim(&mut self, context: &mut Context, id: AllocationId, which: Unstarted) {
        let is_legacy = self.feature_level < feature::NODE_FAULTS;
        let allocation = &mut self.allocations[id];
        let keep = match which {
            Unstarted::All if !is_legacy && !is_past_recall(allocation) => allocation.started,
            Unstarted::All | Unstarted::Behind => allocation.started.max(allocation.ended + 1),
        };
        if keep < allocation.keep {
            allocation.keep = keep;
            self.push_desired(context, id);
        }
    }

    /// Recalls unstarted tasks of several allocations. Does nothing below `NODE_FAULTS`.
    fn reclaim_each(
        &mut self,
        context: &mut Context,
        ids: impl IntoIterator<Item = AllocationId>,
        which: Unstarted,
    ) {
        if self.feature_level < feature::NODE_FAULTS || mutant!("never_recalled") {
            return;
        }
        for id in ids {
            self.reclaim(context, id, which);
        }
    }

    /// The allocations that tasks of a job hold.
    fn allocations_of(&self, id: JobId) -> BTreeSet<AllocationId> {
        let runs = self.jobs[id].tasks.iter();
        runs.filter_map(|(_, status)| status.phase.allocation()).collect()
    }

    /// Recalls all unstarted tasks of a job.
    pub(super) fn reclaim_job(&mut self, context: &mut Context, id: JobId) {
        let allocations = self.allocations_of(id);
        self.reclaim_each(context, allocations, Unstarted::All);
    }

    /// Recalls all unstarted tasks on a node.
    pub(super) fn reclaim_node(&mut self, context: &mut Context, id: NodeId) {
        if mutant!("drain_keeps_dealt") {
            return;
        }
        let allocations = self.allocations_on(id);
        self.reclaim_each(context, allocations, Unstarted::All);
    }

    /// Recalls a queue's unstarted tasks, if it starts no jobs or may no longer use their pool.
    pub(super) fn reclaim_queue(&mut self, context: &mut Context, id: QueueId) {
        let set = &self.queues[id].set;
        let may_use = |node: &NodeId| {
            let pool = self.nodes.get(*node).map(|node| node.pool);
            set.pools.is_empty() || pool.is_some_and(|pool| set.pools.contains(&pool))
        };
        let affected = self.allocations.iter().filter(|(_, allocation)| {
            let mut nodes = allocation.shares.iter().map(|share| share.node);
            self.jobs[allocation.job].queue == id
                && (!set.starts || !nodes.all(|node| may_use(&node)))
        });
        let affected: Vec<_> = affected.map(|(id, _)| id).collect();
        self.reclaim_each(context, affected, Unstarted::All);
    }

    /// Recalls the unstarted tasks that would exceed a changed limit. Running tasks continue, and
    /// allocations that were granted earlier take precedence.
    pub(super) fn reclaim_limited(&mut self, context: &mut Context, scope: LimitScope) {
        let Some(limit) = self.holdings.limit(scope) else { return };
        if self.feature_level < feature::REQUIRED_PATHS || mutant!("limit_keeps_granted") {
            return;
        }
        let mut held = Holdings::under(scope, *limit);
        let in_scope = self.allocations.iter().map(|(id, allocation)| {
            let payers = State::payers(&self.jobs[allocation.job]);
            let holding = allocation.holding();
            let has_started = allocation.started > 0 || is_past_recall(allocation);
            (id, payers, holding, has_started)
        });
        let in_scope =
            in_scope.filter(|(_, payers, ..)| payers.keys().iter().any(|key| key.1 == scope));
        let (started, unstarted): (Vec<_>, Vec<_>) =
            in_scope.partition(|(.., has_started)| *has_started);
        started.iter().for_each(|(_, payers, holding, _)| held.add(payers, holding));
        let mut over_limit = Vec::new();
        for (id, payers, holding, has_started) in started.iter().chain(&unstarted) {
            if *has_started {
                held.take_off(payers, holding);
            }
            let exceeds_limit = held.excess(payers, holding).is_some();
            if *has_started || !exceeds_limit {
                held.add(payers, holding);
            }
            if exceeds_limit {
                over_limit.push(*id);
            }
        }
        self.reclaim_each(context, over_limit, Unstarted::All);
    }

    /// Applies a change of an array's `max_running`. Tasks that wait behind others are recalled, to
    /// be placed again. If there are too many allocations, those that have not started are
    /// recalled.
    pub(super) fn reclaim_for_throttle(&mut self, context: &mut Context, id: JobId) {
        if mutant!("throttle_keeps_granted") {
            return;
        }
        let array = self.jobs[id].plan.array.as_ref();
        let max = array.and_then(|array| array.running_max).map_or(usize::MAX, |max| max as usize);
        // A stopping attempt may be running, even if its start was not reported. Below this level
        // it was not counted.
        let counts_unreported = self.feature_level >= feature::REQUIRED_PATHS;
        let has_started = |id: &AllocationId| {
            let allocation = &self.allocations[*id];
            allocation.started > 0 || counts_unreported && is_past_recall(allocation)
        };
        let (started, unstarted): (Vec<_>, Vec<_>) =
            self.allocations_of(id).into_iter().partition(has_started);
        let (kept, excess) =
            unstarted.split_at(max.saturating_sub(started.len()).min(unstarted.len()));
        self.reclaim_each(context, excess.iter().copied(), Unstarted::All);
        self.reclaim_each(context, started.into_iter().chain(kept.to_vec()), Unstarted::Behind);
    }

    /// Cancels a job's pending tasks, and recalls its unstarted ones. Those are cancelled when
    /// their nodes return them.
    pub(super) fn cancel_waiting(&mut self, context: &mut Context, id: JobId) {
        let range = self.jobs[id].tasks.range();
        let waiting = |phase: Phase| phase.state().is_pending();
        let cause = Some(ExitCause::Cancelled);
        self.move_tasks(context, id, range, waiting, Phase::Cancelled, cause);
        for allocation in self.allocations_of(id) {
            self.reclaim(context, allocation, Unstarted::All);
        }
    }

    /// Starts timing the next task of an array's chain.
    pub(super) fn begin_turn(&mut self, now_ms: u64, id: AllocationId) {
        let allocation = &self.allocations[id];
        let is_array = self.jobs[allocation.job].plan.array.is_some();
        if self.feature_level < feature::NODE_FAULTS || !is_array || !allocation.ends_in_turn() {
            return;
        }
        let has_tail = allocation.has_tail();
        let before_ms = self.allocations[id].turn_ms.replace(now_ms);
        if let Some(before_ms) = before_ms {
            self.timers.unset(before_ms + CHAIN_DURATION_MS, Timer::Turn(id));
        }
        if has_tail {
            self.timers.set(now_ms + CHAIN_DURATION_MS, Timer::Turn(id));
        }
    }

    /// Records the duration of finished tasks of a chain, and starts timing the next one.
    pub(super) fn end_turns(&mut self, now_ms: u64, id: AllocationId, tasks: u32) {
        let allocation = &self.allocations[id];
        let Some(since_ms) = allocation.turn_ms.filter(|_| allocation.cause.is_none()) else {
            return;
        };
        let task_duration = self.jobs[allocation.job].task_duration.get_or_insert_default();
        task_duration.note(tasks, now_ms.saturating_sub(since_ms));
        self.begin_turn(now_ms, id);
    }

    /// Handles a task that has been current for the time that was planned for its whole chain.
    /// The tasks behind it are recalled, so that they can start elsewhere.
    pub(super) fn on_turn_timer(&mut self, context: &mut Context, id: AllocationId) {
        let Some(allocation) = self.allocations.get(id) else { return };
        let since_ms = allocation.turn_ms.filter(|_| allocation.has_tail());
        if since_ms.is_some_and(|since_ms| since_ms + CHAIN_DURATION_MS <= context.now_ms) {
            if allocation.started > allocation.ended {
                let job = allocation.job;
                self.jobs[job].task_duration.get_or_insert_default().note(1, CHAIN_DURATION_MS);
            }
            self.reclaim_each(context, [id], Unstarted::Behind);
        }
    }

    /// Returns an allocation's tasks to the queue without charging a retry. `never_started` means
    /// that all nodes have confirmed that they did not start, so their attempt numbers can be
    /// reused.
    pub(super) fn give_back_tasks(
        &mut self,
        context: &mut Context,
        id: AllocationId,
        tail: &Chain,
        never_started: bool,
    ) {
        let job = self.allocations[id].job;
        let cancelled = self.allocations[id].cancelled.clone();
        // Below this level tasks were returned one by one, and coordinators compare the resulting
        // events.
        let is_legacy = self.feature_level < feature::NODE_FAULTS;
        let reuse_attempt = never_started && !is_legacy || mutant!("number_used_twice");
        for link in &tail.0 {
            if cancelled.is_empty() && !is_legacy {
                self.give_back(context, job, link.tasks, reuse_attempt);
                continue;
            }
            for index in link.tasks.indices() {
                let task = TaskRange::one(index);
                if cancelled.iter().any(|range| range.contains(index)) {
                    self.conclude_attempts(
                        context,
                        job,
                        task,
                        link.attempt,
                        ExitCause::Cancelled,
                        id,
                    );
                } else {
                    self.give_back(context, job, task, reuse_attempt);
                }
            }
        }
    }

    fn give_back(
        &mut self,
        context: &mut Context,
        id: JobId,
        tasks: TaskRange,
        reuse_attempt: bool,
    ) {
        let phase =
            if self.jobs[id].is_blocked(tasks.first) { Phase::Blocked } else { Phase::Queued };
        let mut from = tasks.first;
        while let Some((run, status)) = self.jobs[id].tasks.next_run(from, tasks.end()) {
            from = run.end();
            let attempt = AttemptNumber(status.attempt.0 - u32::from(reuse_attempt));
            self.set_tasks(context, id, run, TaskStatus { phase, attempt, ..status });
        }
    }
}
