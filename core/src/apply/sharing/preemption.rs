//! Preemption: stops running attempts (the victims), and holds the freed resources for the
//! preempting job until it starts.
//!
//! The scheduler proposes a [`Preemption`] for one task. When apply stops the victims, it stores
//! that value in the state. From then on, this file calls it a *hold*.

use crate::apply::Context;
use crate::command::{AssignmentChoice, Object, Placement};
use crate::fit::Demand;
use crate::limits::{PREEMPTION_HOLD_MS, PREEMPTIONS_MAX};
use crate::sharing::{Preemption, PreemptionRecord, Preemptor, ResourceKind};
use crate::state::{Assignment, Job, QuotaUsage, QuotaUsageKey, State, Timer};
use crate::{feature, mutant};
use yard_common::ExitCause;
use yard_common::id::{AllocationId, JobId};
use yard_common::state::TaskState;

impl State {
    /// The preemptions that hold resources for a job.
    pub fn preemptions_for(&self, job: JobId) -> impl Iterator<Item = &Preemption> {
        let range = (job, AllocationId(0))..=(job, AllocationId(u64::MAX));
        self.sharing.preemptions.range(range).map(|(_, preemption)| preemption)
    }

    /// Stops the victims of a validated preemption, if a queued task still needs their resources.
    pub(in crate::apply) fn preempt(&mut self, context: &mut Context, preemption: &Preemption) {
        let Some(first_victim) = preemption.victims.first() else { return };
        if let Some(replaced_victim) = preemption.replaces
            && self.sharing.preemptions.remove(&(preemption.job, replaced_victim)).is_none()
        {
            return;
        }
        let hold_index = self.preemptions_for(preemption.job).count();
        if self.sharing.preemptions.len() >= PREEMPTIONS_MAX
            || !self.has_task_for_hold(preemption, hold_index)
        {
            return;
        }
        for victim in &preemption.victims {
            self.stop_as_preempted(context, *victim, Preemptor::Job(preemption.job));
        }
        if !mutant!("freed_not_held") {
            let hold = Preemption { hold_expires_at_ms: None, ..preemption.clone() };
            self.sharing.preemptions.insert((preemption.job, *first_victim), hold);
        }
    }

    /// Whether the job and its nodes still exist, and the preemption rules still allow stopping
    /// every victim.
    pub(in crate::apply) fn is_preemption_allowed(
        &self,
        now_ms: u64,
        preemption: &Preemption,
    ) -> bool {
        let Some(job) = self.jobs.get(preemption.job) else { return false };
        let Some(assignments) = self.assignments_for(job, preemption) else { return false };
        let job_profile = job.preemption_profile();
        let charge = self.charge_of_gang(job, &assignments);
        let mut task_usage = QuotaUsage { task_count: 1, ..QuotaUsage::default() };
        for assignment in &assignments {
            task_usage.amounts = task_usage.amounts.saturating_add(&assignment.amounts);
            task_usage.gpu_parts += assignment.gpus.total_parts();
        }
        let workspace_total =
            |workspace| self.quota_table.usage(QuotaUsageKey::Workspace(workspace));
        let is_within_guarantee = self.is_within_guarantee(
            job_profile,
            ResourceKind::new(job_profile.uses_gpus, charge.gpu_model),
            &workspace_total(job.workspace).plus_resources(&charge.applied_to(task_usage)),
        );
        let may_stop = |id: &AllocationId| {
            let Some(victim) = self.allocations.get(*id) else { return false };
            let victim_profile = self.victim_profile(victim);
            self.preemptible_at_ms(victim)
                .is_some_and(|preemptible_at_ms| preemptible_at_ms <= now_ms)
                && self.may_preempt(
                    job_profile,
                    is_within_guarantee,
                    victim_profile,
                    &workspace_total(victim_profile.job.workspace),
                )
        };
        preemption.victims.iter().all(may_stop)
    }

    /// The assignments that a preempting task would get; `None` if a node or group does not exist.
    fn assignments_for(&self, job: &Job, preemption: &Preemption) -> Option<Vec<Assignment>> {
        let shape = &job.compiled.shape;
        let to_assignment = |choice: &AssignmentChoice| {
            let node = self.nodes.get(choice.node)?;
            let group = shape.groups.get(usize::from(choice.group_index))?;
            let demand = Demand::for_group(shape, group, &self.pools[node.pool]);
            Some(Assignment::preparing(choice, demand.amounts_on(node)))
        };
        preemption.assignments.iter().map(to_assignment).collect()
    }

    /// Increments a job's revision after a change that leaves its resource request the same. The
    /// job's holds get the new revision too, since they would otherwise be dropped as outdated.
    pub(in crate::apply) fn increment_revision(&mut self, id: JobId) {
        self.jobs[id].revision += 1;
        if self.feature_level < feature::replay::GUARANTEES {
            return;
        }
        let revision = self.jobs[id].revision;
        for (key, hold) in
            self.sharing.preemptions.clone().iter().filter(|(_, hold)| hold.job == id)
        {
            self.sharing.preemptions.insert(*key, Preemption { revision, ..hold.clone() });
        }
    }

    /// Whether a job has a task that can use this hold. Each hold needs a queued task of its own,
    /// and `hold_index` is the number of the job's holds that precede this one. The job must also
    /// still have the revision for which the preemption was planned, and its queue must be allowed
    /// to start tasks.
    fn has_task_for_hold(&self, hold: &Preemption, hold_index: usize) -> bool {
        self.jobs.get(hold.job).is_some_and(|job| {
            job.revision == hold.revision
                && job.tasks.counts().in_state(TaskState::Queued) as usize > hold_index
                && self.queues[job.queue].settings.starts_tasks
        })
    }

    /// Stops an attempt as preempted, and records the job or reservation that displaced it. Does
    /// nothing if the attempt is already stopping.
    pub(super) fn stop_as_preempted(
        &mut self,
        context: &mut Context,
        id: AllocationId,
        preemptor: Preemptor,
    ) {
        let allocation = &self.allocations[id];
        let current_task =
            allocation.remaining_chain().tasks().next().filter(|_| allocation.stop_cause.is_none());
        let Some((task, _)) = current_task else { return };
        self.jobs[allocation.job].last_preemption =
            Some(Box::new(PreemptionRecord { task, preemptor }));
        context.emit_changed(Object::Job(allocation.job));
        self.begin_stop(context, id, ExitCause::Preempted);
    }

    /// Removes the hold that a newly placed task has used. Prefers a hold that includes the task's
    /// first assignment; among equals, one whose victims have all exited.
    pub(in crate::apply) fn consume_preemption_hold(&mut self, placement: &Placement) {
        let preference_key = |hold: &&Preemption| {
            let is_elsewhere = placement
                .assignments
                .first()
                .is_some_and(|assignment| !hold.assignments.contains(assignment));
            // A hold gets its expiry time only once all its victims have exited.
            let has_stopping_victims = hold.hold_expires_at_ms.is_none();
            (is_elsewhere, has_stopping_victims)
        };
        if let Some(hold) = self.preemptions_for(placement.job).min_by_key(preference_key) {
            let first_victim = hold.victims[0];
            let key = (hold.job, first_victim);
            self.sharing.preemptions.remove(&key);
        }
    }

    /// Drops the holds that have expired, or that no queued task needs. Starts the expiry timer of
    /// a hold once all its victims have exited.
    pub(in crate::apply) fn review_preemptions(&mut self, context: &Context) {
        if self.sharing.preemptions.is_empty() {
            return;
        }
        let mut previous_job = None;
        let mut hold_index = 0;
        for (key, hold) in self.sharing.preemptions.clone().iter() {
            hold_index =
                if previous_job.replace(hold.job) == Some(hold.job) { hold_index + 1 } else { 0 };
            let has_expired = hold
                .hold_expires_at_ms
                .is_some_and(|expires_at_ms| expires_at_ms <= context.now_ms);
            let holds_resources =
                |id| self.allocations.get(id).is_some_and(|victim| victim.holds_resources());
            let is_any_victim_allocated = || hold.stopping_attempts().any(holds_resources);
            if has_expired || !self.has_task_for_hold(hold, hold_index) {
                self.sharing.preemptions.remove(key);
            } else if hold.hold_expires_at_ms.is_none() && !is_any_victim_allocated() {
                let expires_at_ms = context.now_plus_ms(PREEMPTION_HOLD_MS);
                // Holds share this timer with reservations.
                self.timers.set(expires_at_ms, Timer::ReservationReview);
                let hold = Preemption { hold_expires_at_ms: Some(expires_at_ms), ..hold.clone() };
                self.sharing.preemptions.insert(*key, hold);
            }
        }
    }
}
