//! The invariants of waiting tasks' holds.
//!
//! - `firm_estimate_kept`: a task starts no later than an estimate that `yard why` calls firm.
//! - `idling_hold_kept`: once a hold keeps a GPU idle, the hold remains until its task starts. Its
//!   start may be delayed only in favor of a job that comes first in the documented order.
//!
//! The checks of a job start again when its owner changes it. The parent module restarts all checks
//! when nodes are reserved for a workspace, or when such a reservation gets other nodes. The checks
//! of a job are suspended while failures keep it off a node, or while any node accepts no work.

use crate::invariants::Violation;
use crate::shared_cluster::oracle::Round;
use crate::shared_cluster::{Recorder, require};
use std::collections::BTreeMap;
use yard_common::id::JobId;
use yard_core::command::{Command, JobCommand};
use yard_scheduler::{Commitment, HeldAssignment, Hold, HoldKind, SchedulerInputs, explain};

#[derive(Default)]
pub(super) struct PromiseChecker {
    /// The firm estimate of each job's next task.
    firm_starts_ms: BTreeMap<JobId, u64>,
    /// The jobs whose holds have kept a GPU idle.
    idling_holds: Vec<IdlingHold>,
}

struct IdlingHold {
    job: JobId,
    /// The expected start; `u64::MAX` if it is unknown.
    starts_at_ms: u64,
    /// Whether the start may move later. It may if the job did not have the round's first hold when
    /// `starts_at_ms` was recorded, or if `mark_delayable_holds` has found a reason since.
    may_be_delayed: bool,
}

impl IdlingHold {
    fn observe(round: &Round<'_>, job: JobId) -> IdlingHold {
        let hold = next_task_hold(round, job);
        let mut holds = round.result.withheld.holds.iter();
        let first_hold_in_round = holds.find(|other| !other.assignments.is_empty());
        IdlingHold {
            job,
            starts_at_ms: hold.map_or(u64::MAX, expected_start_ms),
            may_be_delayed: hold.is_none() || first_hold_in_round != hold,
        }
    }
}

impl PromiseChecker {
    pub(super) fn observe_command(&mut self, command: &Command) {
        let Command::Job(command) = command else { return };
        match command {
            JobCommand::Replace { job, .. }
            | JobCommand::Adjust { job, .. }
            | JobCommand::Hold { job, .. }
            | JobCommand::Suspend { job, .. }
            | JobCommand::Cancel { job, .. } => self.forget(*job),
            _ => {}
        }
    }

    /// Ends the checks of a job.
    fn forget(&mut self, job: JobId) {
        self.firm_starts_ms.remove(&job);
        self.idling_holds.retain(|hold| hold.job != job);
    }

    pub(super) fn check(
        &mut self,
        round: &Round<'_>,
        recorder: &mut Recorder,
    ) -> Result<(), Violation> {
        let plan = &round.result.plan;
        let state = round.state;
        if state.nodes.iter().any(|(_, node)| !node.accepts_work(round.now_ms)) {
            *self = PromiseChecker::default();
            return Ok(());
        }
        let failing_jobs =
            state.jobs.iter().filter(|(_, job)| job.failing_node(round.now_ms).is_some());
        failing_jobs.for_each(|(id, _)| self.forget(id));
        for (job, starts_at_ms) in &self.firm_starts_ms {
            // A plan that is not empty is followed by another round at the same instant. That round
            // can still start the task on time.
            let is_on_time =
                round.now_ms < *starts_at_ms || round.now_ms == *starts_at_ms && !plan.is_empty();
            require(is_on_time, "firm_estimate_kept", || {
                format!("job {job} was to start by {starts_at_ms}, but waits at {}", round.now_ms)
            })?;
        }
        for placement in &plan.placements {
            let job = placement.job;
            recorder.count("firm estimate kept", self.firm_starts_ms.contains_key(&job).into());
            let has_idled = self.idling_holds.iter().any(|hold| hold.job == job);
            recorder.count("idling hold kept", has_idled.into());
            self.forget(job);
        }
        self.mark_delayable_holds(round);
        // Users see the state between rounds, when the scheduler has nothing left to do.
        if plan.is_empty() {
            self.record_firm_estimates(round);
            self.check_idling_holds(round)?;
            self.record_idling_holds(round);
        }
        Ok(())
    }

    fn record_firm_estimates(&mut self, round: &Round<'_>) {
        let state = round.state;
        // An explanation is costly, so only the jobs with a firm promised hold get one.
        for promise in state.sharing.promises().iter().filter(|promise| promise.is_firm) {
            let Some((tasks, _)) = state.jobs[promise.job].tasks.queued().next() else { continue };
            if self.firm_starts_ms.get(&promise.job).copied() == promise.starts_at_ms {
                continue;
            }
            let inputs = SchedulerInputs::default();
            let explanation = explain(state, round.now_ms, &inputs, promise.job, tasks.first);
            let estimate = explanation.and_then(|explanation| explanation.start_estimate);
            let firm_estimate = estimate.filter(|estimate| estimate.commitment == Commitment::Firm);
            if let Some(at_ms) = firm_estimate.and_then(|estimate| estimate.at_ms) {
                let starts_at_ms = self.firm_starts_ms.entry(promise.job).or_insert(at_ms);
                *starts_at_ms = at_ms.min(*starts_at_ms);
            }
        }
    }

    /// Marks the holds that this round may delay. Repairs and reservations may delay any hold. So
    /// may another job that gets a placement or a hold, if that job is in a queue with a higher
    /// priority, has an unused guarantee, or is preempting.
    fn mark_delayable_holds(&mut self, round: &Round<'_>) {
        let state = round.state;
        let queue_priority = |job: JobId| state.queues[state.jobs[job].queue].settings.priority;
        let placed_jobs = round.result.plan.placements.iter().map(|placement| placement.job);
        let held_jobs = round.result.withheld.holds.iter().map(|hold| hold.job);
        let served_jobs: Vec<JobId> = placed_jobs.chain(held_jobs).collect();
        for hold in &mut self.idling_holds {
            let may_go_first = |other: &JobId| {
                queue_priority(*other) > queue_priority(hold.job)
                    || round.has_unused_guarantee(state.jobs[*other].workspace)
                    || state.preemptions_for(*other).next().is_some()
            };
            hold.may_be_delayed |= !state.repairs.is_empty()
                || !state.sharing.reservations.is_empty()
                || served_jobs.iter().filter(|other| **other != hold.job).any(may_go_first);
        }
    }

    fn check_idling_holds(&mut self, round: &Round<'_>) -> Result<(), Violation> {
        let state = round.state;
        for idling in &mut self.idling_holds {
            let job = idling.job;
            let hold = next_task_hold(round, job);
            let has_promise = state.sharing.promises().iter().any(|promise| promise.job == job);
            require(
                hold.is_some() || idling.may_be_delayed && has_promise,
                "idling_hold_kept",
                || format!("job {job} has lost its hold"),
            )?;
            let starts_at_ms = hold.map_or(u64::MAX, expected_start_ms);
            let is_preempting = hold.is_some_and(|hold| hold.kind == HoldKind::Preemption);
            let is_on_time = starts_at_ms <= idling.starts_at_ms.max(round.now_ms + 1);
            require(
                is_on_time || is_preempting || idling.may_be_delayed,
                "idling_hold_kept",
                || format!("job {job} moved from {} to {starts_at_ms}", idling.starts_at_ms),
            )?;
            *idling = IdlingHold::observe(round, job);
        }
        Ok(())
    }

    fn record_idling_holds(&mut self, round: &Round<'_>) {
        for hold in &round.result.withheld.holds {
            let job = hold.job;
            if hold.kind == HoldKind::Waiting
                && next_task_hold(round, job) == Some(hold)
                && hold.assignments.iter().any(|held| keeps_gpu_idle(round, hold, held))
                && self.idling_holds.iter().all(|idling| idling.job != job)
            {
                self.idling_holds.push(IdlingHold::observe(round, job));
            }
        }
        self.mark_delayable_holds(round);
    }
}

fn expected_start_ms(hold: &Hold) -> u64 {
    hold.starts_at_ms.unwrap_or(u64::MAX)
}

/// The hold of a job's next task.
fn next_task_hold<'r>(round: &Round<'r>, job: JobId) -> Option<&'r Hold> {
    round.result.withheld.holds.iter().find(|hold| {
        hold.job == job && hold.kind != HoldKind::Extension && !hold.assignments.is_empty()
    })
}

/// Whether an assignment of a hold includes a GPU that no attempt uses, and that no other hold
/// would keep idle anyway.
fn keeps_gpu_idle(round: &Round<'_>, hold: &Hold, held: &HeldAssignment) -> bool {
    let state = round.state;
    let assignments = state.allocations.iter().flat_map(|(_, allocation)| {
        let assigned = allocation.assignments.iter().map(|used| (used.node, used.gpus));
        assigned.chain(allocation.spares().iter().map(|spare| (spare.node, spare.gpus)))
    });
    let holds_ahead = round.result.withheld.holds.iter().take_while(|other| *other != hold);
    let held_ahead = holds_ahead.flat_map(|other| &other.assignments);
    let taken_gpus: Vec<usize> = assignments
        .chain(held_ahead.map(|other| (other.node, other.gpus)))
        .filter(|(node, _)| *node == held.node)
        .flat_map(|(_, gpus)| gpus.devices.positions())
        .collect();
    held.gpus.devices.positions().any(|gpu| !taken_gpus.contains(&gpu))
}
