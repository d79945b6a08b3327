//! Checks the invariants of jobs: task counts, states, queue order, dependencies, retention,
//! request ids and the scheduler's holds.

use super::{Checker, Rule};
use crate::command::Actor;
use crate::feature;
use crate::state::{Job, JobBlockers, PendingKey, RequestOutcome, State, TaskPhase, Timer};
use std::collections::{BTreeMap, BTreeSet};
use yard_common::id::{JobId, TaskIndex};
use yard_common::state::TaskState;

pub(super) fn check(state: &State, checker: &mut Checker) {
    for (id, job) in state.jobs.iter() {
        check_task_counts(id, job, checker);
        check_job_state(state, id, job, checker);
        check_dependency_count(state, id, job, checker);
        check_blocked(state, id, job, checker);
        check_trials_and_batches(id, job, checker);
    }
    check_pending(state, checker);
    check_dependents(state, checker);
    check_finished_jobs(state, checker);
    check_dedup(state, checker);
    check_holds(state, checker);
}

/// A job's task ranges cover all its indices without a gap, and agree with its task counts and with
/// its list of queued tasks.
fn check_task_counts(id: JobId, job: &Job, checker: &mut Checker) {
    let mut recomputed: BTreeMap<TaskState, u32> = BTreeMap::new();
    let mut expected_first_index = job.tasks.range().first;
    for (task_range, status) in job.tasks.iter() {
        checker.require_eq(
            Rule::TaskCounts,
            || format!("job {id}, start of a task range"),
            &task_range.first,
            &expected_first_index,
        );
        expected_first_index = task_range.end();
        *recomputed.entry(status.phase.state()).or_default() += task_range.len;
    }
    let end_index = job.tasks.range().end();
    checker.require_eq(
        Rule::TaskCounts,
        || format!("job {id}, end of the last task range"),
        &end_index,
        &expected_first_index,
    );
    for task_state in TaskState::ALL {
        let stored = job.tasks.counts().in_state(*task_state);
        let recomputed = recomputed.get(task_state).copied().unwrap_or(0);
        checker.require_eq(
            Rule::TaskCounts,
            || format!("job {id}, {task_state} tasks"),
            &stored,
            &recomputed,
        );
    }
    let stored_queued_count: u32 = job.tasks.queued().map(|(task_range, _)| task_range.len).sum();
    let recomputed_queued_count = recomputed.get(&TaskState::Queued).copied().unwrap_or(0);
    checker.require_eq(
        Rule::TaskCounts,
        || format!("job {id}, queued tasks"),
        &stored_queued_count,
        &recomputed_queued_count,
    );
    checker.require_eq(
        Rule::TaskCounts,
        || format!("job {id}, range"),
        &job.tasks.range(),
        &job.compiled.tasks(),
    );
}

/// A job's state, end time and allocation count follow from its tasks and allocations.
fn check_job_state(state: &State, id: JobId, job: &Job, checker: &mut Checker) {
    let rule = Rule::JobState;
    checker.require_eq(rule, || format!("job {id}, state"), &job.state, &job.derived_state());
    let is_finished = job.tasks.iter().all(|(_, status)| status.phase.state().is_terminal());
    checker.require_eq(rule, || format!("job {id}, end"), &job.finished_at.is_some(), &is_finished);
    checker.require_eq(
        rule,
        || format!("job {id}, terminal"),
        &job.state.is_terminal(),
        &is_finished,
    );
    let job_allocations = state.allocations.iter().filter(|(_, allocation)| allocation.job == id);
    let allocation_count = job_allocations.count() as u32;
    checker.require_eq(
        rule,
        || format!("job {id}, allocations"),
        &job.allocation_count,
        &allocation_count,
    );
    if is_finished {
        checker.require_eq(
            rule,
            || format!("finished job {id}, allocations"),
            &allocation_count,
            &0,
        );
        checker.require_eq(
            rule,
            || format!("finished job {id}"),
            &job.blockers,
            &JobBlockers::default(),
        );
    }
}

/// A job's count of unfinished dependencies is correct.
fn check_dependency_count(state: &State, id: JobId, job: &Job, checker: &mut Checker) {
    // The count is updated by a timer after a dependency finishes, so it may be out of date while
    // that timer is due and has not fired yet.
    let is_due_dependency_timer =
        |(at_ms, timer)| at_ms <= state.now_ms() && timer == Timer::Dependency(id);
    if job.state.is_terminal() || state.timers.iter().any(is_due_dependency_timer) {
        return;
    }
    let unfinished_dependencies = job
        .compiled
        .dependencies
        .whole_jobs()
        .filter(|(dependency, _)| is_unfinished(state, *dependency));
    let unfinished_count = unfinished_dependencies.count() as u32
        + u32::from(job.blockers.awaited_namesake.is_some_and(|id| is_unfinished(state, id)));
    checker.require_eq(
        Rule::Dependents,
        || format!("job {id}, unfinished dependencies"),
        &job.blockers.unfinished_dependency_count,
        &unfinished_count,
    );
}

fn is_unfinished(state: &State, id: JobId) -> bool {
    state.jobs.get(id).is_some_and(|job| !job.state.is_terminal())
}

/// No task is queued while its whole job is blocked, and every blocked task has a reason.
fn check_blocked(state: &State, id: JobId, job: &Job, checker: &mut Checker) {
    let is_job_blocked = job.blockers.is_blocking();
    for (task_range, status) in job.tasks.iter() {
        if is_job_blocked {
            let is_queued_or_in_backoff =
                matches!(status.phase, TaskPhase::Queued | TaskPhase::Backoff(_));
            let describe =
                || format!("tasks {task_range} of job {id} are queued despite {:?}", job.blockers);
            checker.require(Rule::Blocked, !is_queued_or_in_backoff, describe);
        } else if status.phase == TaskPhase::Blocked {
            let blocked_without_reason = task_range.indices().find(|index| {
                !job.is_blocked_by_search(*index) && !awaits_task_of_same_index(state, job, *index)
            });
            let describe = || format!("task {blocked_without_reason:?} of job {id} has no blocker");
            checker.require(Rule::Blocked, blocked_without_reason.is_none(), describe);
        }
    }
}

/// A batch scoring job's work queue is consistent, and only active tasks have a batch. A trial that
/// awaits a decision of its search is neither queued nor running.
fn check_trials_and_batches(id: JobId, job: &Job, checker: &mut Checker) {
    let is_queue_consistent =
        job.work_queue.as_ref().is_none_or(|work_queue| work_queue.is_consistent());
    checker.require(Rule::JobState, is_queue_consistent, || {
        format!("job {id} lost or repeated a batch")
    });
    let is_search_or_batch_scoring = job.compiled.is_search_or_batch();
    if !is_search_or_batch_scoring {
        return;
    }
    for (task_range, status) in job.tasks.iter() {
        let task_state = status.phase.state();
        let state_allows_search_block = task_state.is_terminal()
            || matches!(task_state, TaskState::Blocked | TaskState::Stopping);
        for task in task_range.indices() {
            let has_batch = job
                .work_queue
                .as_ref()
                .is_some_and(|work_queue| work_queue.grant_for(task).is_some());
            let is_consistent = (state_allows_search_block || !job.is_blocked_by_search(task))
                && (task_state.is_active() || !has_batch);
            checker.require(Rule::Blocked, is_consistent, || {
                format!("task {id}[{task}] is {task_state}")
            });
        }
    }
}

/// Whether a task waits for the task of the same index of another array.
fn awaits_task_of_same_index(state: &State, job: &Job, index: TaskIndex) -> bool {
    job.compiled.dependencies.per_index.iter().any(|dependency_id| {
        let status =
            state.jobs.get(*dependency_id).and_then(|dependency| dependency.tasks.get(index));
        status.is_some_and(|status| !status.phase.state().is_terminal())
    })
}

/// The pending index holds exactly the jobs that have a queued task.
fn check_pending(state: &State, checker: &mut Checker) {
    let has_queued_task =
        |job: &Job| job.tasks.iter().any(|(_, status)| status.phase == TaskPhase::Queued);
    let recomputed = state.jobs.iter().filter(|(_, job)| has_queued_task(job));
    let recomputed: BTreeSet<PendingKey> =
        recomputed.map(|(id, job)| job.pending_key(id)).collect();
    let stored: BTreeSet<PendingKey> = state.pending_jobs.iter().map(|(key, ())| *key).collect();
    checker.require_eq(Rule::Pending, || "order of the queues".into(), &stored, &recomputed);
}

/// The dependency index matches the unfinished jobs, and every job that they depend on exists.
fn check_dependents(state: &State, checker: &mut Checker) {
    let unfinished_jobs = state.jobs.iter().filter(|(_, job)| !job.state.is_terminal());
    let recomputed: BTreeSet<(JobId, JobId)> = unfinished_jobs
        .flat_map(|(id, job)| job.awaited_jobs().map(move |dependency| (dependency, id)))
        .collect();
    let stored: BTreeSet<_> = state.dependents.iter().map(|(key, ())| *key).collect();
    checker.require_eq(Rule::Dependents, || "dependency index".into(), &stored, &recomputed);
    for (dependency, id) in recomputed {
        let exists = state.jobs.contains(dependency);
        checker.require(Rule::Dependents, exists, || {
            format!("job {id} depends on job {dependency}, which does not exist")
        });
    }
}

/// `State::kept_jobs` holds exactly the finished jobs with stored files, and `State::finished_jobs`
/// the other ones.
fn check_finished_jobs(state: &State, checker: &mut Checker) {
    let is_due = |(at_ms, _): &(u64, Timer)| *at_ms <= state.now_ms();
    let due_timers: Vec<Timer> = state.timers.iter().take_while(is_due).map(|it| it.1).collect();
    let kept: BTreeSet<JobId> = state.kept_jobs.iter().map(|((_, _, id), _)| *id).collect();
    let must_be_kept = state.jobs.iter().filter(|(id, job)| {
        state.has_stored_files(*id, job)
            || kept.contains(id) && due_timers.contains(&Timer::Expiry(*id))
    });
    let must_be_kept = must_be_kept.map(|(id, _)| id).collect();
    checker.require_eq(Rule::FinishedJobs, || "kept jobs".into(), &kept, &must_be_kept);
    let index_key = |(id, job): (JobId, &Job)| Some((job.finished_at?.cluster_ms, id));
    let other_jobs = state.jobs.iter().filter(|(id, _)| !kept.contains(id));
    let recomputed: BTreeSet<(u64, JobId)> = other_jobs.filter_map(index_key).collect();
    let stored: BTreeSet<_> = state.finished_jobs.iter().map(|(key, ())| *key).collect();
    checker.require_eq(Rule::FinishedJobs, || "finished jobs".into(), &stored, &recomputed);
    check_evictable_jobs(state, kept, checker);
}

/// `State::evictable_jobs` holds exactly the finished jobs that are not `kept`, and that no job
/// depends on. Below the feature level `USER_QUOTAS`, it is empty.
fn check_evictable_jobs(state: &State, mut kept: BTreeSet<JobId>, checker: &mut Checker) {
    let is_index_enabled = state.feature_level >= feature::replay::USER_QUOTAS;
    kept.extend(state.dependents.iter().map(|((id, _), ())| *id));
    let evictable_jobs = state.jobs.iter().filter(|(id, _)| is_index_enabled && !kept.contains(id));
    let index_entry = |(id, job): (JobId, &Job)| {
        Some(((job.owner, job.finished_at?.cluster_ms, id), job.retention_weight()))
    };
    let recomputed: BTreeMap<_, u64> = evictable_jobs.filter_map(index_entry).collect();
    let stored: BTreeMap<_, u64> =
        state.evictable_jobs.iter().map(|(key, weight)| (*key, *weight)).collect();
    checker.require_eq(
        Rule::FinishedJobs,
        || "finished jobs by owner".into(),
        &stored,
        &recomputed,
    );
    let is_consistent = state.evictable_jobs.is_consistent() && state.kept_jobs.is_consistent();
    checker.require(Rule::FinishedJobs, is_consistent, || {
        "the owners' total weights are wrong".into()
    });
}

/// Checks the table that deduplicates requests. Each job's request id maps to that job. The table's
/// two indexes, by age and by actor, contain exactly the requests that created no job.
fn check_dedup(state: &State, checker: &mut Checker) {
    for (id, job) in state.jobs.iter() {
        let record = state.dedup.get(Actor::User(job.owner), job.request_id);
        let maps_to_job = record.is_some_and(|record| record.outcome == RequestOutcome::Job(id));
        checker
            .require(Rule::Dedup, maps_to_job, || format!("the request of job {id} has no record"));
    }
    let mut recomputed = BTreeSet::new();
    for ((actor, request), record) in state.dedup.iter() {
        match &record.outcome {
            RequestOutcome::Job(job) => {
                let exists = state.jobs.contains(*job);
                checker.require(Rule::Dedup, exists, || {
                    format!("request {request} of {actor:?} maps to the missing job {job}")
                });
            }
            RequestOutcome::NoNewJob(at_ms, _) => {
                recomputed.insert((*at_ms, *actor, *request));
            }
        }
    }
    let stored: BTreeSet<_> = state.dedup.by_age().copied().collect();
    checker.require_eq(Rule::Dedup, || "requests by age".into(), &stored, &recomputed);
    if let Some(by_actor) = state.dedup.by_actor() {
        let stored = by_actor.iter().map(|((actor, at_ms, request), _)| (*at_ms, *actor, *request));
        let describe = || "requests by actor".into();
        checker.require_eq(Rule::Dedup, describe, &stored.collect(), &recomputed);
        let is_consistent = by_actor.is_consistent();
        checker
            .require(Rule::Dedup, is_consistent, || "the actors' request totals are wrong".into());
    }
}

/// The scheduler's holds belong only to pending tasks, and name only nodes that exist.
fn check_holds(state: &State, checker: &mut Checker) {
    let rule = Rule::SchedulingRecords;
    for (key, hold) in state.scheduler_holds.iter() {
        let (job_id, task) = *key;
        checker.require_eq(rule, || "key of a hold".into(), key, &(hold.job, hold.task));
        let job = state.jobs.get(job_id);
        // Replacing a job may remove tasks. Their holds are unused until a plan drops them.
        let is_valid = match job.and_then(|job| job.tasks.get(task)) {
            Some(status) => status.phase.state().is_pending(),
            None => job.is_some_and(|job| job.revision > 0),
        };
        checker.require(rule, is_valid, || format!("task {job_id}[{task}] is not pending"));
        let removed_node = hold.nodes.iter().find(|node| state.nodes.get(**node).is_none());
        checker.require(rule, removed_node.is_none(), || {
            format!("task {job_id}[{task}] has a hold on the missing node {removed_node:?}")
        });
    }
}
