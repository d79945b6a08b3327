//! Preemption: stops victims, and holds the freed resources until the preempting job starts.

use crate::apply::Context;
use crate::command::{Object, Placement};
use crate::fit::Demand;
use crate::limits::{PREEMPTION_HOLD_MS, PREEMPTIONS_MAX};
use crate::mutant;
use crate::sharing::{Eviction, Evictor, Preemption};
use crate::state::{Holding, HoldingKey, State, Timer};
use yard_common::ExitCause;
use yard_common::id::{AllocationId, JobId};
use yard_common::state::TaskState;

impl State {
    /// The holds that preemption has made for a job.
    pub fn preemptions_for(&self, job: JobId) -> impl Iterator<Item = &Preemption> {
        let range = (job, AllocationId(0))..=(job, AllocationId(u64::MAX));
        self.sharing.preemptions.range(range).map(|(_, preemption)| preemption)
    }

    /// Stops the victims of a checked preemption, if a task still waits for them.
    pub(in crate::apply) fn preempt(&mut self, context: &mut Context, preemption: &Preemption) {
        let Some(first) = preemption.victims.first() else { return };
        let nth = self.preemptions_for(preemption.job).count();
        if self.sharing.preemptions.len() >= PREEMPTIONS_MAX
            || !self.has_waiting_task(preemption, nth)
        {
            return;
        }
        for victim in &preemption.victims {
            self.evict(context, *victim, Evictor::Job(preemption.job));
        }
        if !mutant!("freed_not_held") {
            let record = Preemption { until_ms: None, ..preemption.clone() };
            self.sharing.preemptions.insert((preemption.job, *first), record);
        }
    }

    /// Returns `Some` if the preemption rules still allow stopping every victim.
    pub(in crate::apply) fn check_preemption(
        &self,
        now_ms: u64,
        preemption: &Preemption,
    ) -> Option<()> {
        let job = self.jobs.get(preemption.job)?;
        let shape = &job.plan.shape;
        let standing = job.standing();
        let mut total = self.holdings.get(HoldingKey::Workspace(job.workspace));
        for share in &preemption.shares {
            let node = self.nodes.get(share.node)?;
            let group = usize::from(share.group);
            let demand = Demand::of(shape, shape.groups.get(group)?, &self.pools[node.pool]);
            let amounts = demand.amounts_on(node);
            let gpu_parts = share.gpus.total_parts();
            total = total.plus(&Holding { amounts, gpu_parts, ..Holding::default() });
        }
        let is_guaranteed =
            self.sharing.entitlement(job.workspace).covers(&total, standing.uses_gpus);
        let is_allowed = |id: &AllocationId| {
            let Some(victim) = self.allocations.get(*id) else { return false };
            let other = self.jobs[victim.job].standing();
            let held = self.holdings.get(HoldingKey::Workspace(other.workspace));
            self.preemptible_from_ms(victim).is_some_and(|from_ms| from_ms <= now_ms)
                && self.may_preempt(standing, is_guaranteed, other, &held)
        };
        preemption.victims.iter().all(is_allowed).then_some(())
    }

    /// Whether the job is unchanged, and has a queued task for its `nth` hold.
    fn has_waiting_task(&self, preemption: &Preemption, nth: usize) -> bool {
        self.jobs.get(preemption.job).is_some_and(|job| {
            job.revision == preemption.revision
                && job.tasks.counts().of(TaskState::Queued) as usize > nth
                && self.queues[job.queue].set.starts
        })
    }

    /// Asks an attempt for a checkpoint, stops it, and records why.
    pub(super) fn evict(&mut self, context: &mut Context, id: AllocationId, by: Evictor) {
        let allocation = &self.allocations[id];
        let current = allocation.left().tasks().next().filter(|_| allocation.cause.is_none());
        let Some((task, _)) = current else { return };
        self.jobs[allocation.job].eviction = Some(Box::new(Eviction { task, by }));
        context.changed(Object::Job(allocation.job));
        self.begin_stop(context, id, ExitCause::Preempted);
    }

    /// Consumes the hold of a job that best matches the placement of its newly started task.
    pub(in crate::apply) fn use_preemption(&mut self, placement: &Placement) {
        let distance = |held: &&Preemption| {
            let is_elsewhere = |share| !held.shares.contains(share);
            (placement.shares.first().is_some_and(is_elsewhere), held.until_ms.is_none())
        };
        if let Some(held) = self.preemptions_for(placement.job).min_by_key(distance) {
            let key = (held.job, held.victims[0]);
            self.sharing.preemptions.remove(&key);
        }
    }

    /// Drops the holds that no task waits for, or that went unused.
    pub(in crate::apply) fn review_preemptions(&mut self, context: &Context) {
        if self.sharing.preemptions.is_empty() {
            return;
        }
        let mut last_job = None;
        let mut nth = 0;
        for (key, held) in self.sharing.preemptions.clone().iter() {
            nth = if last_job.replace(held.job) == Some(held.job) { nth + 1 } else { 0 };
            let has_expired = held.until_ms.is_some_and(|until_ms| until_ms <= context.now_ms);
            let is_stopping = || held.victims.iter().any(|id| self.allocations.contains(*id));
            if has_expired || !self.has_waiting_task(held, nth) {
                self.sharing.preemptions.remove(key);
            } else if held.until_ms.is_none() && !is_stopping() {
                let until_ms = context.in_ms(PREEMPTION_HOLD_MS);
                self.timers.set(until_ms, Timer::Sharing);
                let held = Preemption { until_ms: Some(until_ms), ..held.clone() };
                self.sharing.preemptions.insert(*key, held);
            }
        }
    }
}
