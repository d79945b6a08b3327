//! Audits jobs: task counts, states, queue order, dependencies, retention and request ids.

use super::{Findings, Rule};
use crate::command::Actor;
use crate::feature;
use crate::state::{Job, Made, PendingKey, Phase, State, Timer, Waits};
use std::collections::{BTreeMap, BTreeSet};
use yard_common::id::{JobId, TaskIndex};
use yard_common::state::TaskState;

pub(super) fn check(state: &State, findings: &mut Findings) {
    for (id, job) in state.jobs.iter() {
        check_counts(id, job, findings);
        check_end(state, id, job, findings);
        check_waiting(state, id, job, findings);
        check_blocked(state, id, job, findings);
        check_progress(id, job, findings);
    }
    check_pending(state, findings);
    check_dependents(state, findings);
    check_ended(state, findings);
    check_dedup(state, findings);
    check_reservations(state, findings);
}

/// The task counts and the hint for the first queued task agree with the runs.
fn check_counts(id: JobId, job: &Job, findings: &mut Findings) {
    let mut recomputed: BTreeMap<TaskState, u32> = BTreeMap::new();
    let mut next = job.tasks.range().first;
    for (run, status) in job.tasks.iter() {
        findings.same(Rule::TaskCounts, || format!("job {id}, begin of run"), &run.first, &next);
        next = run.end();
        *recomputed.entry(status.phase.state()).or_default() += run.len;
    }
    let end = job.tasks.range().end();
    findings.same(Rule::TaskCounts, || format!("job {id}, end of its runs"), &end, &next);
    for task in TaskState::ALL {
        let stored = job.tasks.counts().of(*task);
        let recomputed = recomputed.get(task).copied().unwrap_or(0);
        findings.same(Rule::TaskCounts, || format!("job {id}, {task} tasks"), &stored, &recomputed);
    }
    let listed: u32 = job.tasks.queued().map(|(run, _)| run.len).sum();
    let queued = recomputed.get(&TaskState::Queued).copied().unwrap_or(0);
    findings.same(Rule::TaskCounts, || format!("job {id}, queued tasks"), &listed, &queued);
    findings.same(Rule::TaskCounts, || format!("job {id}, range"), &job.tasks.range(), &{
        job.plan.tasks()
    });
}

fn check_end(state: &State, id: JobId, job: &Job, findings: &mut Findings) {
    let rule = Rule::JobState;
    findings.same(rule, || format!("job {id}, state"), &job.state, &job.derived_state());
    let is_finished = job.tasks.iter().all(|(_, status)| status.phase.state().is_terminal());
    findings.same(rule, || format!("job {id}, end"), &job.ended.is_some(), &is_finished);
    findings.same(rule, || format!("job {id}, terminal"), &job.state.is_terminal(), &is_finished);
    let job_allocations = state.allocations.iter().filter(|(_, allocation)| allocation.job == id);
    let allocation_count = job_allocations.count() as u32;
    findings.same(rule, || format!("job {id}, allocations"), &job.allocations, &allocation_count);
    if is_finished {
        findings.same(rule, || format!("ended job {id}, allocations"), &allocation_count, &0);
        findings.same(rule, || format!("ended job {id}"), &job.waits, &Waits::default());
    }
}

/// A job's count of unfinished dependencies is correct.
fn check_waiting(state: &State, id: JobId, job: &Job, findings: &mut Findings) {
    // A timer processes the end of a dependency, and a timer that is due may not have fired yet.
    let due = |(at_ms, timer)| at_ms <= state.now_ms() && timer == Timer::Dependency(id);
    if job.state.is_terminal() || state.timers.iter().any(due) {
        return;
    }
    let unfinished = job.plan.after.whole().filter(|(other, _)| is_unfinished(state, *other));
    let unfinished = unfinished.count() as u32;
    findings.same(Rule::Dependents, || format!("job {id} waits for"), &job.waits.jobs, &unfinished);
}

fn is_unfinished(state: &State, id: JobId) -> bool {
    state.jobs.get(id).is_some_and(|job| !job.state.is_terminal())
}

/// No task is queued while its job waits, and every blocked task has a reason.
fn check_blocked(state: &State, id: JobId, job: &Job, findings: &mut Findings) {
    let waits = job.waits.any();
    for (run, status) in job.tasks.iter() {
        if waits {
            let pending = matches!(status.phase, Phase::Queued | Phase::Backoff(_));
            let describe =
                || format!("tasks {run} of job {id} queued, but it waits: {:?}", job.waits);
            findings.expect(Rule::Blocked, !pending, describe);
        } else if status.phase == Phase::Blocked {
            let unexplained = run
                .indices()
                .find(|index| !job.awaits_search(*index) && !waits_by_index(state, job, *index));
            let describe = || format!("task {unexplained:?} of job {id} waits for nothing");
            findings.expect(Rule::Blocked, unexplained.is_none(), describe);
        }
    }
}

/// Trials and batches agree with the tasks that run them.
fn check_progress(id: JobId, job: &Job, findings: &mut Findings) {
    let adds_up = job.batch.as_ref().is_none_or(|queue| queue.adds_up());
    findings.expect(Rule::JobState, adds_up, || format!("job {id} lost or repeated a batch"));
    for (run, status) in job.tasks.iter().take_while(|_| job.plan.reports_progress()) {
        let state = status.phase.state();
        let may_wait =
            state.is_terminal() || matches!(state, TaskState::Blocked | TaskState::Stopping);
        for task in run.indices() {
            let has_work = job.batch.as_ref().is_some_and(|queue| queue.grant(task).is_some());
            let agrees = (may_wait || !job.awaits_search(task)) && (state.is_active() || !has_work);
            findings.expect(Rule::Blocked, agrees, || format!("task {id}[{task}] is {state}"));
        }
    }
}

/// Whether a task waits for the task of the same index of another array.
fn waits_by_index(state: &State, job: &Job, index: TaskIndex) -> bool {
    job.plan.after.each.iter().any(|other| {
        let other = state.jobs.get(*other).and_then(|other| other.tasks.get(index));
        other.is_some_and(|status| !status.phase.state().is_terminal())
    })
}

fn check_pending(state: &State, findings: &mut Findings) {
    let queued = |job: &Job| job.tasks.iter().any(|(_, status)| status.phase == Phase::Queued);
    let recomputed = state.jobs.iter().filter(|(_, job)| queued(job));
    let recomputed: BTreeSet<PendingKey> = recomputed.map(|(id, job)| job.place(id)).collect();
    let stored: BTreeSet<PendingKey> = state.pending.iter().map(|(key, ())| *key).collect();
    findings.same(Rule::Pending, || "order of the queues".into(), &stored, &recomputed);
}

fn check_dependents(state: &State, findings: &mut Findings) {
    let unfinished = state.jobs.iter().filter(|(_, job)| !job.state.is_terminal());
    let recomputed: BTreeSet<(JobId, JobId)> = unfinished
        .flat_map(|(id, job)| job.plan.after.all().map(move |other| (other, id)))
        .collect();
    let stored: BTreeSet<_> = state.dependents.iter().map(|(key, ())| *key).collect();
    findings.same(Rule::Dependents, || "who waits for whom".into(), &stored, &recomputed);
    for (other, id) in recomputed {
        let exists = state.jobs.contains(other);
        findings.expect(Rule::Dependents, exists, || {
            format!("job {id} waits for job {other}, which is forgotten")
        });
    }
}

fn check_ended(state: &State, findings: &mut Findings) {
    let ended = |(id, job): (JobId, &Job)| Some((job.ended?.cluster_ms, id));
    let recomputed: BTreeSet<(u64, JobId)> = state.jobs.iter().filter_map(ended).collect();
    let stored: BTreeSet<_> = state.ended.iter().map(|(key, ())| *key).collect();
    findings.same(Rule::Ended, || "ended jobs".into(), &stored, &recomputed);
    check_past(state, findings);
}

/// The per-owner index holds exactly the finished jobs that no job depends on.
fn check_past(state: &State, findings: &mut Findings) {
    let is_indexed = state.feature_level >= feature::USER_QUOTAS;
    let awaited: BTreeSet<JobId> = state.dependents.iter().map(|((id, _), ())| *id).collect();
    let past = state.jobs.iter().filter(|(id, _)| is_indexed && !awaited.contains(id));
    let key = |(id, job): (JobId, &Job)| {
        Some(((job.owner, job.ended?.cluster_ms, id), job.weight_once_ended()))
    };
    let recomputed: BTreeMap<_, u64> = past.filter_map(key).collect();
    let stored: BTreeMap<_, u64> = state.past.iter().map(|(key, weight)| (*key, *weight)).collect();
    findings.same(Rule::Ended, || "ended jobs by owner".into(), &stored, &recomputed);
    let adds_up = state.past.adds_up();
    findings.expect(Rule::Ended, adds_up, || "what owners have does not add up".into());
}

fn check_dedup(state: &State, findings: &mut Findings) {
    for (id, job) in state.jobs.iter() {
        let stored_answer = state.dedup.get(Actor::User(job.owner), job.request);
        let maps_to_job = stored_answer.is_some_and(|answer| answer.made == Made::Job(id));
        findings
            .expect(Rule::Dedup, maps_to_job, || format!("the request of job {id} is forgotten"));
    }
    let mut recomputed = BTreeSet::new();
    for ((actor, request), answer) in state.dedup.iter() {
        match &answer.made {
            Made::Job(job) => {
                let exists = state.jobs.contains(*job);
                findings.expect(Rule::Dedup, exists, || {
                    format!("request {request} of {actor:?} leads to job {job}, which is gone")
                });
            }
            Made::Other(at_ms, _) => {
                recomputed.insert((*at_ms, *actor, *request));
            }
        }
    }
    let stored: BTreeSet<_> = state.dedup.by_age().copied().collect();
    findings.same(Rule::Dedup, || "answers by age".into(), &stored, &recomputed);
    if let Some(by_owner) = state.dedup.by_owner() {
        let stored = by_owner.iter().map(|((actor, at_ms, request), _)| (*at_ms, *actor, *request));
        let describe = || "answers by who asked".into();
        findings.same(Rule::Dedup, describe, &stored.collect(), &recomputed);
        let adds_up = by_owner.adds_up();
        findings.expect(Rule::Dedup, adds_up, || "answers by who asked do not add up".into());
    }
}

fn check_reservations(state: &State, findings: &mut Findings) {
    let rule = Rule::Reservations;
    for (key, promise) in state.reservations.iter() {
        findings.same(rule, || "its key".into(), key, &(promise.job, promise.task));
        let status = state.jobs.get(key.0).and_then(|job| job.tasks.get(key.1));
        let waits = status.is_some_and(|status| status.phase.state().is_pending());
        findings.expect(rule, waits, || format!("task {}[{}] waits no longer", key.0, key.1));
        let absent = promise.nodes.iter().find(|node| state.nodes.get(**node).is_none());
        findings.expect(rule, absent.is_none(), || {
            format!("task {}[{}] was promised node {absent:?}, which is gone", key.0, key.1)
        });
    }
}
