//! Reclaims work that was given out early. Nodes hold tasks that have not started: those of an
//! array that wait behind another one, and those that are being prepared. What is decided meanwhile
//! counts for them as for tasks that wait in their queue.
//!
//! **Invariant.** Only a node knows what it has started. What is called back stays with it until it
//! has answered, or is given up: a task that begins just then runs on, and no other node gets it.

use super::Context;
use crate::agent::Chain;
use crate::command::LimitScope;
use crate::feature;
use crate::mutant;
use crate::state::{Allocation, Holdings, Phase, State, TaskStatus, Timer};
use std::collections::BTreeSet;
use yard_common::ExitCause;
use yard_common::id::{AllocationId, AttemptNumber, JobId, NodeId, QueueId, TaskRange};
use yard_common::limits::AHEAD_MS;
use yard_common::state::AttemptState;

/// Which tasks of an allocation go back, of those that have not started.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Unstarted {
    /// Those that wait behind another one.
    Behind,
    /// All of them.
    All,
}

/// Whether all of it begins now. The ranks of a gang begin together: once that was said, none of
/// them is called back.
fn begins(allocation: &Allocation) -> bool {
    match allocation.state {
        AttemptState::Preparing => false,
        AttemptState::Running => allocation.shares.len() > 1,
        AttemptState::Stopping | AttemptState::Ended => true,
    }
}

impl State {
    /// Calls back tasks of an allocation that have not started.
    pub(super) fn reclaim(&mut self, context: &mut Context, id: AllocationId, which: Unstarted) {
        let is_first = self.feature_level < feature::NODE_FAULTS;
        let allocation = &mut self.allocations[id];
        let keep = match which {
            Unstarted::All if !is_first && !begins(allocation) => allocation.started,
            Unstarted::All | Unstarted::Behind => allocation.started.max(allocation.ended + 1),
        };
        if keep < allocation.keep {
            allocation.keep = keep;
            self.push_desired(context, id);
        }
    }

    /// The same for allocations that are concerned by a decision. At first they kept what they had.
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

    /// A job is to start nothing more.
    pub(super) fn reclaim_job(&mut self, context: &mut Context, id: JobId) {
        let held = self.allocations_of(id);
        self.reclaim_each(context, held, Unstarted::All);
    }

    /// A node is to start nothing more.
    pub(super) fn reclaim_node(&mut self, context: &mut Context, id: NodeId) {
        if mutant!("drain_keeps_dealt") {
            return;
        }
        let held = self.allocations_on(id);
        self.reclaim_each(context, held, Unstarted::All);
    }

    /// A queue is to start nothing more, or nothing more in some pools.
    pub(super) fn reclaim_queue(&mut self, context: &mut Context, id: QueueId) {
        let set = &self.queues[id].set;
        let may_use = |node: &NodeId| {
            let pool = self.nodes.get(*node).map(|node| node.pool);
            set.pools.is_empty() || pool.is_some_and(|pool| set.pools.contains(&pool))
        };
        let held = self.allocations.iter().filter(|(_, allocation)| {
            let mut nodes = allocation.shares.iter().map(|share| share.node);
            self.jobs[allocation.job].queue == id && (!set.starts || !nodes.all(|n| may_use(&n)))
        });
        let held: Vec<_> = held.map(|(id, _)| id).collect();
        self.reclaim_each(context, held, Unstarted::All);
    }

    /// A limit has changed. What runs goes on, and what was granted first stays; of the rest, that
    /// goes back which would start beyond the limit.
    pub(super) fn reclaim_limited(&mut self, context: &mut Context, scope: LimitScope) {
        let Some(limit) = self.holdings.limit(scope) else { return };
        if self.feature_level < feature::REQUIRED_PATHS || mutant!("limit_keeps_granted") {
            return;
        }
        let mut held = Holdings::under(scope, *limit);
        let bounded = self.allocations.iter().map(|(id, one)| {
            (id, State::payers(&self.jobs[one.job]), one.holding(), one.started > 0 || begins(one))
        });
        let bounded = bounded.filter(|(_, payers, ..)| payers.keys().iter().any(|k| k.1 == scope));
        let (begun, fresh): (Vec<_>, Vec<_>) = bounded.partition(|(.., has_begun)| *has_begun);
        begun.iter().for_each(|(_, payers, holding, _)| held.add(payers, holding));
        let mut passing = Vec::new();
        for (id, payers, holding, has_begun) in begun.iter().chain(&fresh) {
            if *has_begun {
                held.take_off(payers, holding);
            }
            let passes = held.excess(payers, holding).is_some();
            if *has_begun || !passes {
                held.add(payers, holding);
            }
            if passes {
                passing.push(*id);
            }
        }
        self.reclaim_each(context, passing, Unstarted::All);
    }

    /// Another number of tasks of an array may run at a time. What waits behind others is dealt
    /// anew; of more places than there may be, those go first where nothing has started.
    pub(super) fn reclaim_places(&mut self, context: &mut Context, id: JobId) {
        if mutant!("throttle_keeps_granted") {
            return;
        }
        let array = self.jobs[id].plan.array.as_ref();
        let max = array.and_then(|array| array.running_max).map_or(usize::MAX, |max| max as usize);
        // What is being stopped may run, though nobody has told of its start. Once it did not
        // count.
        let all_count = self.feature_level >= feature::REQUIRED_PATHS;
        let has_begun = |id: &AllocationId| {
            let held = &self.allocations[*id];
            held.started > 0 || all_count && begins(held)
        };
        let (begun, fresh): (Vec<_>, Vec<_>) =
            self.allocations_of(id).into_iter().partition(has_begun);
        let (kept, rest) = fresh.split_at(max.saturating_sub(begun.len()).min(fresh.len()));
        self.reclaim_each(context, rest.iter().copied(), Unstarted::All);
        self.reclaim_each(context, begun.into_iter().chain(kept.to_vec()), Unstarted::Behind);
    }

    /// Cancels the tasks of a job that wait, and calls back those that have not started. What comes
    /// back is cancelled in its turn.
    pub(super) fn cancel_waiting(&mut self, context: &mut Context, id: JobId) {
        let range = self.jobs[id].tasks.range();
        let waiting = |phase: Phase| phase.state().is_pending();
        let cause = Some(ExitCause::Cancelled);
        self.move_tasks(context, id, range, waiting, Phase::Cancelled, cause);
        for allocation in self.allocations_of(id) {
            self.reclaim(context, allocation, Unstarted::All);
        }
    }

    /// It is the turn of the next task of an allocation.
    pub(super) fn begin_turn(&mut self, now_ms: u64, id: AllocationId) {
        let allocation = &self.allocations[id];
        let is_array = self.jobs[allocation.job].plan.array.is_some();
        if self.feature_level < feature::NODE_FAULTS || !is_array || !allocation.ends_in_turn() {
            return;
        }
        let has_tail = allocation.has_tail();
        let before_ms = self.allocations[id].turn_ms.replace(now_ms);
        if let Some(before_ms) = before_ms {
            self.timers.unset(before_ms + AHEAD_MS, Timer::Turn(id));
        }
        if has_tail {
            self.timers.set(now_ms + AHEAD_MS, Timer::Turn(id));
        }
    }

    /// Tasks of an array have ended that ran in turn.
    pub(super) fn end_turns(&mut self, now_ms: u64, id: AllocationId, tasks: u32) {
        let allocation = &self.allocations[id];
        let Some(since_ms) = allocation.turn_ms.filter(|_| allocation.cause.is_none()) else {
            return;
        };
        let task_duration = self.jobs[allocation.job].task_duration.get_or_insert_default();
        task_duration.note(tasks, now_ms.saturating_sub(since_ms));
        self.begin_turn(now_ms, id);
    }

    /// A task has had its turn for as long as all that was dealt with it was to take: whatever it
    /// does, what waits behind it may start elsewhere.
    pub(super) fn pass_turn(&mut self, context: &mut Context, id: AllocationId) {
        let Some(allocation) = self.allocations.get(id) else { return };
        let since_ms = allocation.turn_ms.filter(|_| allocation.has_tail());
        if since_ms.is_some_and(|since_ms| since_ms + AHEAD_MS <= context.now_ms) {
            if allocation.started > allocation.ended {
                let job = allocation.job;
                self.jobs[job].task_duration.get_or_insert_default().note(1, AHEAD_MS);
            }
            self.reclaim_each(context, [id], Unstarted::Behind);
        }
    }

    /// Puts tasks back that an allocation held, which costs them nothing. `never_started`: whether
    /// all nodes have said so, which frees the numbers of the attempts for the next ones.
    pub(super) fn give_back_tasks(
        &mut self,
        context: &mut Context,
        id: AllocationId,
        tail: &Chain,
        never_started: bool,
    ) {
        let (job, cancelled) = (self.allocations[id].job, self.allocations[id].cancelled.clone());
        // At first each task was put back by itself, and members compare what they tell of it.
        let is_first = self.feature_level < feature::NODE_FAULTS;
        let free = never_started && !is_first || mutant!("number_used_twice");
        for link in &tail.0 {
            if cancelled.is_empty() && !is_first {
                self.give_back(context, job, link.tasks, free);
                continue;
            }
            for index in link.tasks.indices() {
                let task = TaskRange::one(index);
                if cancelled.iter().any(|range| range.contains(index)) {
                    self.conclude(context, job, task, link.attempt, ExitCause::Cancelled, id);
                } else {
                    self.give_back(context, job, task, free);
                }
            }
        }
    }

    fn give_back(&mut self, context: &mut Context, id: JobId, tasks: TaskRange, free: bool) {
        let phase =
            if self.jobs[id].is_blocked(tasks.first) { Phase::Blocked } else { Phase::Queued };
        let mut from = tasks.first;
        while let Some((run, status)) = self.jobs[id].tasks.next_run(from, tasks.end()) {
            from = run.end();
            let attempt = AttemptNumber(status.attempt.0 - u32::from(free));
            self.set_tasks(context, id, run, TaskStatus { phase, attempt, ..status });
        }
    }
}
