//! Stops and ends attempts, and releases their resources.

use super::Context;
use super::reclaim::Unstarted;
use crate::event::Event;
use crate::feature;
use crate::fit::model_of;
use crate::limits::CHAIN_DURATION_MS;
use crate::mutant;
use crate::retry::{TaskEnd, Tries, Verdict, decide, go_elsewhere, renewed};
use crate::state::{
    Allocation, Held, Holding, Leftover, Node, Phase, Share, State, TaskStatus, Timer, UsageKey,
};
use yard_common::cause::Fault;
use yard_common::id::{
    AllocationId, AttemptNumber, Generation, JobId, NodeId, TaskIndex, TaskRange,
};
use yard_common::state::{AssignmentState, AttemptState};
use yard_common::{Amounts, ExitCause};

impl State {
    /// Stops the tasks in `range` that hold resources. If `cause` is `Cancelled`, also cancels the
    /// pending ones. Returns the number of affected tasks.
    pub(super) fn stop_tasks(
        &mut self,
        context: &mut Context,
        id: JobId,
        range: TaskRange,
        cause: ExitCause,
    ) -> u32 {
        let mut stopped = 0;
        if cause == ExitCause::Cancelled {
            let waiting = |phase: Phase| phase.state().is_pending();
            stopped = self.move_tasks(context, id, range, waiting, Phase::Cancelled, Some(cause));
            self.keep_backoff(id, range.end());
        }
        let runs = self.jobs[id].tasks.within(range);
        let active: Vec<_> =
            runs.filter_map(|(run, status)| Some((run, status.phase.allocation()?))).collect();
        for (run, allocation) in active {
            self.stop_run(context, allocation, run, cause);
            stopped += run.len;
        }
        stopped
    }

    /// Sets a back-off timer for the tasks from `first` on. Tasks that entered back-off together
    /// share the timer of their first task, and the ones before `first` no longer wait.
    fn keep_backoff(&mut self, id: JobId, first: TaskIndex) {
        if let Some(TaskStatus { phase: Phase::Backoff(until_ms), .. }) =
            self.jobs[id].tasks.get(first)
        {
            self.timers.set(*until_ms, Timer::Backoff(id, first));
        }
    }

    /// Stops a range of tasks of one chain: the running task, and those that have not started.
    fn stop_run(
        &mut self,
        context: &mut Context,
        id: AllocationId,
        run: TaskRange,
        cause: ExitCause,
    ) {
        // An earlier task range of the same request may have ended the allocation.
        let Some(allocation) = self.allocations.get_mut(id) else { return };
        let current = allocation.left().tasks().next().map(|(index, _)| index);
        // Mutant: the attempt ends, but its task is retried.
        let cause = match cause {
            ExitCause::Cancelled if mutant!("cancel_lost") => ExitCause::Requeued,
            cause => cause,
        };
        if cause == ExitCause::Cancelled && !allocation.cancelled.contains(&run) {
            allocation.cancelled.push(run);
        }
        if current.is_some_and(|current| run.contains(current)) {
            self.begin_stop(context, id, cause);
        } else if cause != ExitCause::Requeued {
            self.reclaim(context, id, Unstarted::Behind);
        }
    }

    /// Begins to stop an allocation's attempt. The first cause is kept, except that a cancel
    /// overrides any other: the cancel was acknowledged, so the task must not run again.
    pub(super) fn begin_stop(&mut self, context: &mut Context, id: AllocationId, cause: ExitCause) {
        let allocation = &mut self.allocations[id];
        if allocation.state == AttemptState::Stopping {
            if cause == ExitCause::Cancelled && allocation.cause.replace(cause) != Some(cause) {
                // From this level on, nodes learn that a stopping attempt was cancelled, and then
                // spend less time saving its results.
                if self.feature_level >= feature::POOL_VOLUMES {
                    self.push_desired(context, id);
                }
            }
            return self.stop_again(context, id, cause);
        }
        assert!(allocation.state.may_become(AttemptState::Stopping), "allocation {id} has ended");
        allocation.state = AttemptState::Stopping;
        allocation.cause = Some(cause);
        self.forget_silence(id);
        self.begin_checkpoint_wait(context, id, cause);
        let allocation = &mut self.allocations[id];
        allocation.keep = allocation.keep.min(allocation.started.max(allocation.ended + 1));
        let job = allocation.job;
        let current = allocation.left().tasks().next();
        let deadline_ms = allocation.deadline_ms.take();
        if let Some(at_ms) = deadline_ms {
            self.timers.unset(at_ms, Timer::Deadline(id));
        }
        if let Some((index, _)) = current
            && let Some(status) = self.jobs[job].tasks.get(index).copied()
        {
            let new = TaskStatus { phase: Phase::Stopping(id), ..status };
            self.set_tasks(context, job, TaskRange::one(index), new);
        }
        self.push_desired(context, id);
    }

    /// Gives every node of an allocation a new desired set.
    pub(super) fn push_desired(&mut self, context: &mut Context, id: AllocationId) {
        for at in 0..self.allocations[id].shares.len() {
            self.bump(context, self.allocations[id].shares[at].node);
        }
    }

    /// Increments the generation of a node's desired set.
    pub(super) fn bump(&mut self, context: &mut Context, id: NodeId) {
        if let Some(node) = self.nodes.get_mut(id) {
            context.bump(id, node);
        }
    }

    /// Ends one attempt of each task in `run`, and applies the retry rules to those tasks.
    pub(super) fn conclude_attempts(
        &mut self,
        context: &mut Context,
        id: JobId,
        run: TaskRange,
        attempt: AttemptNumber,
        cause: ExitCause,
        allocation: AllocationId,
    ) {
        let cause = self.cause_after_drain(allocation, id, run, cause);
        context.events.push(Event::AttemptEnded {
            job: id,
            tasks: run,
            attempt,
            cause,
            allocation,
        });
        if matches!(cause.fault(), Fault::None | Fault::User | Fault::Request) {
            self.note_work(context, allocation);
        }
        let elsewhere = self.judge_missing_path(context, id, run, allocation, cause);
        let mut from = run.first;
        let level = self.feature_level;
        let record = self.allocations.get(allocation);
        let ran_ms = record.map_or(0, |record| record.ran_ms(context.now_ms));
        while let Some((part, status)) = self.jobs[id].tasks.next_run(from, run.end()) {
            from = part.end();
            let spent = renewed(level, &self.jobs[id].plan.retry, status.tries, ran_ms);
            // Unless the task moves to another node, its earlier failures were not a node's fault,
            // or are resolved.
            let settled = Tries { elsewhere: None, ..spent };
            let verdict = match elsewhere.and_then(|elsewhere| go_elsewhere(elsewhere, spent)) {
                Some(verdict) => verdict,
                None if self.failed_by_growth(allocation, cause, ran_ms)
                    || self.excuse(allocation, id, part, cause, settled) =>
                {
                    Verdict::Retry { after_ms: 0, tries: settled }
                }
                None => decide(level, cause, &self.jobs[id].plan.retry, settled),
            };
            self.apply_verdict(context, id, part, status, cause, verdict);
        }
        self.begin_repair(context.now_ms, allocation, run.first, cause);
    }

    /// Moves tasks whose attempt has ended to the phase that `verdict` gives. Tasks that reach a
    /// terminal phase keep their previous retry counts.
    pub(super) fn apply_verdict(
        &mut self,
        context: &mut Context,
        id: JobId,
        part: TaskRange,
        status: TaskStatus,
        cause: ExitCause,
        verdict: Verdict,
    ) {
        let blocked = self.jobs[id].is_blocked(part.first);
        let (phase, tries) = match verdict {
            Verdict::End(TaskEnd::Succeeded) => (Phase::Succeeded, status.tries),
            Verdict::End(TaskEnd::Failed) => (Phase::Failed, status.tries),
            Verdict::End(TaskEnd::Cancelled) => (Phase::Cancelled, status.tries),
            Verdict::Retry { tries, .. } if blocked => (Phase::Blocked, tries),
            Verdict::Retry { after_ms: 0, tries } => (Phase::Queued, tries),
            Verdict::Retry { after_ms, tries } => {
                (Phase::Backoff(context.now_ms.saturating_add(after_ms)), tries)
            }
        };
        if let Phase::Backoff(until_ms) = phase {
            self.timers.set(until_ms, Timer::Backoff(id, part.first));
        }
        let new = TaskStatus { phase, tries, cause: Some(cause), ..status };
        self.set_tasks(context, id, part, new);
    }

    /// Ends an allocation whose ranks are all accounted for.
    pub(super) fn end_allocation(&mut self, context: &mut Context, id: AllocationId) {
        let allocation = &mut self.allocations[id];
        if allocation.ends_in_turn() && !allocation.left().is_empty() {
            // The recorded exit belongs to the previous task of the chain.
            allocation.shares[0].exit = None;
        }
        let allocation = &self.allocations[id];
        let job = allocation.job;
        let remaining = allocation.left();
        let started_count = allocation.started.saturating_sub(allocation.ended);
        // A stopped attempt may have started without reporting it, unless it is a gang that was
        // recalled before its start was ordered.
        let never_began = allocation.shares.len() > 1 && allocation.keep == 0;
        let stopped = allocation.cause.is_some() && !never_began;
        // An attempt that died before reporting its start reports only its exit. Below
        // `NODE_FAULTS`, that did not count as a start.
        let has_exit = allocation.shares.iter().any(|share| share.exit.is_some());
        let began = stopped || has_exit && self.feature_level >= feature::NODE_FAULTS;
        let started_count = if began { started_count.max(1) } else { started_count };
        let final_cause = allocation.final_cause(self.feature_level);
        let tail = remaining.slice(started_count.min(remaining.len()), remaining.len());
        for (index, attempt) in remaining.slice(0, started_count).tasks() {
            let cause = self.allocations[id].cause_of(index, final_cause);
            self.conclude_attempts(context, job, TaskRange::one(index), attempt, cause, id);
        }
        // Without a stop, tasks remain at this point only if the nodes have returned all of them.
        self.give_back_tasks(context, id, &tail, !began);
        self.remove_allocation(context, id);
    }

    /// Removes an allocation. Shares that were not reported as reaped stay on their nodes as
    /// leftovers.
    fn remove_allocation(&mut self, context: &mut Context, id: AllocationId) {
        self.end_spares(context, id);
        let Some(allocation) = self.allocations.remove(id) else { return };
        if let Some(at_ms) = allocation.deadline_ms {
            self.timers.unset(at_ms, Timer::Deadline(id));
        }
        if let Some(at_ms) = allocation.stall_ms {
            self.timers.unset(at_ms, Timer::Stall(id));
        }
        if let Some(wait) = allocation.checkpoint_wait() {
            self.timers.unset(wait.until_ms, Timer::Checkpoint(id));
        }
        if let Some(since_ms) = allocation.turn_ms {
            self.timers.unset(since_ms + CHAIN_DURATION_MS, Timer::Turn(id));
        }
        for share in &allocation.shares {
            self.release_share(context, id, &allocation, share);
        }
        let payers = State::payers(&self.jobs[allocation.job]);
        self.count_released(&payers, &allocation.holding());
        if mutant!("quota_released_twice") {
            self.count_released(&payers, &allocation.holding());
        }
        self.jobs[allocation.job].allocations -= 1;
        if !(mutant!("usage_forgotten") && allocation.cause == Some(ExitCause::NodeLost)) {
            self.bill(context, &allocation, &allocation.shares);
        }
        self.shapes.release(allocation.shape);
        context.events.push(Event::Freed(id));
    }

    /// Frees a share, or records it as a leftover of its node until it is reported as reaped.
    fn release_share(
        &mut self,
        context: &mut Context,
        id: AllocationId,
        allocation: &Allocation,
        share: &Share,
    ) {
        let Some(node) = self.nodes.get_mut(share.node) else { return };
        node.allocations.remove(&id);
        let key = Allocation::assignment(id, share);
        let is_freed = match share.state {
            AssignmentState::Exited => mutant!("freed_before_reaped"),
            AssignmentState::Gone => mutant!("doubt_forgotten"),
            AssignmentState::Reaped => true,
            AssignmentState::Preparing | AssignmentState::Ready | AssignmentState::Running => false,
        };
        if is_freed {
            node.give_back(&share.amounts, &share.gpus);
        } else {
            let in_doubt = share.state == AssignmentState::Gone;
            let amounts = share.amounts;
            let gpus = share.gpus;
            let job = allocation.job;
            let chain = allocation.chain.clone();
            let leftover = Leftover { amounts, gpus, in_doubt, job, chain };
            node.leftovers.insert(key, leftover);
        }
        context.bump(share.node, node);
    }

    /// Records the usage of an allocation's `shares` up to now.
    fn bill(&mut self, context: &Context, allocation: &Allocation, shares: &[Share]) {
        let job = &self.jobs[allocation.job];
        let lost = allocation.final_cause(self.feature_level).fault() == Fault::Infra;
        // All GPUs of a gang are of one model. Shares without GPUs get a separate entry.
        let mut by_model: Vec<(&str, Amounts, u64)> = Vec::new();
        for share in shares {
            let node = self.nodes.get(share.node);
            let model = node.and_then(|node| model_of(node, &share.gpus)).unwrap_or_default();
            let parts = share.gpus.total_parts();
            match by_model.iter_mut().find(|(entry_model, ..)| *entry_model == model) {
                Some((_, sum, gpu_parts)) => {
                    *sum = sum.checked_add(&share.amounts).unwrap_or(*sum);
                    *gpu_parts += parts;
                }
                None => by_model.push((model, share.amounts, parts)),
            }
        }
        let for_ms = context.now_ms - allocation.granted_ms;
        let owner = job.owner;
        let queue = job.queue;
        for (model, amounts, gpu_parts) in by_model {
            let key = UsageKey { day: 0, owner, queue, model: model.into() };
            let held = Held { amounts, gpu_parts, lost };
            self.usage.add(&key, &held, for_ms, context.wall_ms);
            if let Some(search) = &mut self.jobs[allocation.job].search {
                search.gpu_time = search.gpu_time.saturating_add(gpu_parts.saturating_mul(for_ms));
            }
        }
    }

    /// Marks a node's shares of the `affected` allocations as `Gone`. Their resources are in doubt
    /// until the node reports them as reaped.
    pub(super) fn abandon_shares(
        &mut self,
        context: &mut Context,
        node: NodeId,
        affected: impl Fn(&State, &Allocation) -> bool,
    ) {
        for id in self.allocations_on(node) {
            if affected(self, &self.allocations[id]) {
                self.lose_shares(context, id, node, AssignmentState::Gone);
            }
        }
    }

    /// Frees all resources of a node that was powered off. No earlier process survives there, so
    /// none of them is in doubt.
    pub(super) fn clear_node(&mut self, context: &mut Context, id: NodeId) {
        self.drop_spares_on(context, id);
        for allocation in self.allocations_on(id) {
            self.lose_shares(context, allocation, id, AssignmentState::Reaped);
        }
        let node = &mut self.nodes[id];
        let leftovers = std::mem::take(&mut node.leftovers);
        for (_, leftover) in leftovers.iter() {
            node.give_back(&leftover.amounts, &leftover.gpus);
        }
        self.bump(context, id);
    }

    /// Ends all attempts after a restore: they belong to an earlier incarnation.
    pub(super) fn void_all_attempts(&mut self, context: &mut Context) {
        let nodes: Vec<_> = self.nodes.iter().map(|(id, _)| id).collect();
        for node in nodes {
            self.abandon_shares(context, node, |_, _| true);
        }
    }

    /// The allocations with a share on a node.
    pub(super) fn allocations_on(&self, node: NodeId) -> Vec<AllocationId> {
        self.nodes[node].allocations.iter().map(|(id, ())| *id).collect()
    }

    /// Ends an allocation's shares on a node without a report from that node.
    fn lose_shares(
        &mut self,
        context: &mut Context,
        id: AllocationId,
        node: NodeId,
        state: AssignmentState,
    ) {
        let saves = self.saves(&self.allocations[id]);
        let is_needed = self.feature_level < feature::RESULTS
            || !self.allocations[id].is_done_with(node, saves);
        if is_needed {
            self.blame_machine(context, id, node, ExitCause::NodeLost);
        }
        if state == AssignmentState::Reaped {
            // Bill these shares now, since their resources are released below.
            let allocation = self.allocations[id].clone();
            let on_node = allocation.shares.iter().filter(|share| share.node == node);
            let on_node: Vec<_> = on_node.copied().collect();
            self.bill(context, &allocation, &on_node);
        }
        let mut freed = Vec::new();
        let shares = &mut self.allocations[id].shares;
        let is_unsaved =
            |share: &Share| share.node == node && share.state != AssignmentState::Reaped;
        if saves && shares.iter().any(is_unsaved) {
            // The results on this node were not saved yet, so no successful exit of the gang
            // counts.
            shares
                .iter_mut()
                .for_each(|share| share.exit = share.exit.filter(|exit| !exit.is_success()));
        }
        for share in shares.iter_mut().filter(|share| share.node == node) {
            if share.state.may_become(state) {
                share.state = state;
            }
            if state == AssignmentState::Reaped {
                // The node may return with different devices, so no record may refer to these.
                freed.push((share.amounts, share.gpus));
                (share.amounts, share.gpus) = Default::default();
            }
        }
        for (amounts, gpus) in freed {
            self.nodes[node].give_back(&amounts, &gpus);
            let job = self.allocations[id].job;
            let payers = State::payers(&self.jobs[job]);
            let gpu_parts = gpus.total_parts();
            self.count_released(&payers, &Holding { amounts, gpu_parts, ..Holding::default() });
        }
        if is_needed {
            context.events.push(Event::ShareLost { allocation: id, node });
            self.begin_stop(context, id, ExitCause::NodeLost);
        }
        self.end_if_over(context, id);
    }

    /// Whether an allocation's results are saved before its end is reported.
    pub(super) fn saves(&self, allocation: &Allocation) -> bool {
        allocation.saves.unwrap_or_else(|| self.jobs[allocation.job].plan.saves())
    }

    /// Ends an allocation if all of its shares are over.
    pub(super) fn end_if_over(&mut self, context: &mut Context, id: AllocationId) {
        if self.allocations[id].is_over() {
            self.end_allocation(context, id);
        }
    }
}

impl Context {
    /// Increments the generation of a node's desired set.
    pub(super) fn bump(&mut self, id: NodeId, node: &mut Node) {
        node.generation = Generation(node.generation.0 + 1);
        self.events.push(Event::Desired { node: id, generation: node.generation });
    }
}

impl Allocation {
    /// Why the attempt of one task of the chain ends.
    pub(crate) fn cause_of(&self, index: u32, cause: ExitCause) -> ExitCause {
        let cancelled = self.cancelled.iter().any(|range| range.contains(index));
        if cancelled { ExitCause::Cancelled } else { cause }
    }

    /// How long the current task of the chain has run.
    fn ran_ms(&self, now_ms: u64) -> u64 {
        self.limit_from_ms.map_or(0, |since_ms| now_ms.saturating_sub(since_ms))
    }

    /// The resources that the allocation counts toward quotas, including its spares.
    ///
    /// # Panics
    /// Never: its shares fit their nodes.
    #[must_use]
    pub fn holding(&self) -> Holding {
        let shares = self.shares.iter().map(|share| (&share.amounts, &share.gpus));
        let spares = self.spares().iter().map(|spare| (&spare.amounts, &spare.gpus));
        let mut sum = Holding { tasks: 1, ..Holding::default() };
        for (amounts, gpus) in shares.chain(spares) {
            sum.amounts = sum.amounts.checked_add(amounts).expect("shares fit their nodes");
            sum.gpu_parts += gpus.total_parts();
        }
        sum
    }
}
