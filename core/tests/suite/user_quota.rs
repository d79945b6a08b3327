//! Per-user quotas on the coordinator memory that jobs occupy.

use crate::support::*;
use yard_common::id::*;
use yard_common::{ErrorCode, ExitCause};
use yard_core::command::*;
use yard_core::feature;
use yard_core::job::{Dependencies, JobPlan};
use yard_core::limits::{
    DEPENDENCIES_MAX, ENDED_BYTES_MAX, ENDED_JOBS_MAX, JOB_RECORD_BYTES, OWNER_JOB_BYTES_MAX,
    SPEC_BYTES_MAX,
};
use yard_core::state::HoldingKey;

/// The size of a job from [`Lab::submission`], whose spec is `{}`.
const SMALL_JOB_BYTES: u64 = JOB_RECORD_BYTES + 2;

fn id_of(actor: Actor) -> PrincipalId {
    match actor {
        Actor::User(user) => user,
        other => panic!("{other:?} is no user"),
    }
}

fn add_cluster_user(lab: &mut Lab, name: &str) -> Actor {
    lab.add_user(name, vec![Grant { workspace: None, role: Role::User }])
}

fn set_quota(lab: &mut Lab, scope: LimitScope, limit: HolderLimit) {
    lab.ok(lab.user(), Command::Holder(Holder::SetLimit(scope, Some(limit))));
}

/// Submits a job with a spec of `bytes` bytes, and asserts that `check_room_for` predicts the
/// result.
fn submit(lab: &mut Lab, actor: Actor, plan: JobPlan, bytes: usize) -> Result<JobId, Rejection> {
    let request = lab.request();
    let spec = "x".repeat(bytes).into();
    let submit = Submit { spec, ..lab.submission(plan) };
    let predicted = lab.state.check_room_for(id_of(actor), &submit);
    let command = Command::Job(JobCommand::Submit(Box::new(submit)));
    let result = match lab.apply(actor, Some(request), command).reply {
        Ok(Reply::Job(job)) => Ok(job),
        Ok(other) => panic!("{other:?}"),
        Err(rejection) => Err(rejection),
    };
    assert_eq!(predicted.err().as_ref(), result.as_ref().err());
    result
}

fn held_job_after(jobs: &[JobId]) -> JobPlan {
    JobPlan {
        after: Dependencies { any: jobs.to_vec(), ..Dependencies::default() },
        hold: true,
        ..single()
    }
}

#[test]
fn job_specs_count_toward_the_quota_until_the_jobs_finish() {
    let mut lab = Lab::new();
    let ann = add_cluster_user(&mut lab, "ann");
    let job_bytes = Some(3 * JOB_RECORD_BYTES);
    set_quota(
        &mut lab,
        LimitScope::Owner(id_of(ann)),
        HolderLimit { job_bytes, ..Default::default() },
    );
    let first = submit(&mut lab, ann, single(), 500).unwrap();
    submit(&mut lab, ann, single(), 500).unwrap();
    let full = submit(&mut lab, ann, single(), 25).unwrap_err();
    assert_eq!(full.code(), ErrorCode::LimitReached);
    let key = "bytes of jobs of user ann that have not ended, and of those that they wait for \
               (3KiB; an operator can raise it: yard user set ann --job-bytes-max)";
    assert_eq!(full, Rejection::LimitReached { what: Detail::from_key(key), limit: 3_072 });
    assert!(full.to_string().contains("user ann has a quota of 3KiB"), "{full}");
    let bob = add_cluster_user(&mut lab, "bob");
    submit(&mut lab, bob, single(), 25).unwrap();
    lab.cancel(first, None);
    submit(&mut lab, ann, single(), 25).unwrap();
}

#[test]
fn every_user_has_a_default_quota() {
    let mut lab = Lab::new();
    let ann = add_cluster_user(&mut lab, "ann");
    let bob = add_cluster_user(&mut lab, "bob");
    // Large specs count once for each dependent job, so the test needs little real memory.
    let large = |_| submit(&mut lab, ann, single(), SPEC_BYTES_MAX).unwrap();
    let awaited: Vec<JobId> = (0..DEPENDENCIES_MAX).map(large).collect();
    let mut submit_dependent = |actor| submit(&mut lab, actor, held_job_after(&awaited), 2);
    let bytes_per_job =
        DEPENDENCIES_MAX as u64 * (SPEC_BYTES_MAX as u64 + JOB_RECORD_BYTES) + SMALL_JOB_BYTES;
    let fit = OWNER_JOB_BYTES_MAX / bytes_per_job;
    for _ in 1..fit {
        submit_dependent(ann).unwrap();
    }
    let full = submit_dependent(ann).unwrap_err();
    assert_eq!(full.code(), ErrorCode::LimitReached);
    assert!(full.to_string().contains("yard user set ann --job-bytes-max"), "{full}");
    submit_dependent(bob).unwrap();
    let doubled = HolderLimit { job_bytes: Some(2 * OWNER_JOB_BYTES_MAX), ..Default::default() };
    set_quota(&mut lab, LimitScope::Owner(id_of(ann)), doubled);
    submit(&mut lab, ann, held_job_after(&awaited), 2).unwrap();
}

#[test]
fn replacing_a_job_counts_only_the_added_bytes() {
    let mut lab = Lab::new();
    let scope = LimitScope::Queue(lab.queue);
    let user = lab.user();
    let job = submit(&mut lab, user, single(), 100).unwrap();
    let limit = |jobs, bytes: u64| {
        let job_bytes = Some(JOB_RECORD_BYTES + bytes);
        HolderLimit { jobs: Some(jobs), job_bytes, ..HolderLimit::default() }
    };
    set_quota(&mut lab, scope, limit(0, 200));
    let mut replace = |revision, bytes| {
        let new = Submit { spec: "x".repeat(bytes).into(), ..lab.submission(single()) };
        let command = JobCommand::Replace { job, revision, new: Box::new(new) };
        lab.apply(user, None, Command::Job(command)).reply
    };
    assert!(replace(0, 200).is_ok(), "the job is already counted");
    assert_eq!(replace(1, 201).unwrap_err().code(), ErrorCode::LimitReached);
    assert!(replace(1, 50).is_ok());
    let held = lab.state.holdings.get(HoldingKey::Queue(lab.queue));
    assert_eq!((held.jobs, held.job_bytes), (1, JOB_RECORD_BYTES + 50));
}

#[test]
fn dependencies_count_toward_the_quota_of_the_waiting_user() {
    let mut lab = Lab::new();
    let ann = add_cluster_user(&mut lab, "ann");
    let bob = add_cluster_user(&mut lab, "bob");
    let old = lab.submit_as(ann, single());
    lab.cancel(old, None);
    let waiter = lab.submit_as(bob, held_job_after(&[old]));
    let held = |lab: &Lab, user| lab.state.holdings.get(HoldingKey::Owner(id_of(user))).job_bytes;
    assert_eq!((held(&lab, ann), held(&lab, bob)), (0, 2 * SMALL_JOB_BYTES));
    // A job that another job waits for cannot be evicted.
    assert!(lab.state.past.is_empty());
    lab.cancel(waiter, None);
    assert_eq!((held(&lab, bob), lab.state.past.len()), (0, 2));
}

#[test]
fn finished_jobs_of_the_largest_user_are_evicted_first() {
    let mut lab = Lab::new();
    let ann = add_cluster_user(&mut lab, "ann");
    let bob = add_cluster_user(&mut lab, "bob");
    let mut ended = |actor| {
        let job = lab.submit_as(actor, single());
        lab.cancel(job, None);
        lab.wait(1);
        job
    };
    let of_bob = ended(bob);
    let first = ended(ann);
    let second = ended(ann);
    let third = ended(ann);
    // Pretend that one job's spec fills the whole budget for finished jobs.
    lab.audit = false;
    let at_ms = lab.state.jobs[second].ended.unwrap().cluster_ms;
    lab.state.past.insert(id_of(ann), at_ms, second, ENDED_BYTES_MAX);
    lab.wait(1);
    assert!(lab.state.jobs.get(of_bob).is_some(), "though it ended first");
    assert!(lab.state.jobs.get(first).is_none() && lab.state.jobs.get(second).is_none());
    assert!(lab.state.jobs.get(third).is_some());
    assert!(lab.state.check().is_empty());
}

#[test]
fn a_large_job_among_many_small_ones_is_not_evicted_when_it_finishes() {
    let mut lab = Lab::new();
    let ann = add_cluster_user(&mut lab, "ann");
    let bob = add_cluster_user(&mut lab, "bob");
    let small = lab.submit_as(ann, single());
    lab.cancel(small, None);
    // Pretend that a thousand users have the maximum number of such finished jobs.
    lab.audit = false;
    let ((_, at_ms, _), weight) =
        lab.state.past.iter().next().map(|(key, bytes)| (*key, *bytes)).unwrap();
    for index in 0..ENDED_JOBS_MAX as u32 {
        let owner = PrincipalId(1_000 + index % 1_000);
        let job = JobId(1_000_000 + u64::from(index));
        lab.state.past.insert(owner, at_ms, job, weight);
    }
    let sweep = submit(&mut lab, bob, single(), 200 << 10).unwrap();
    lab.cancel(sweep, None);
    lab.wait(1);
    assert!(lab.state.jobs.get(sweep).is_some(), "a waiting client can still see the result");
}

#[test]
fn existing_finished_jobs_are_indexed_when_the_feature_level_rises() {
    let mut lab = Lab::at_level(feature::REQUIRED_PATHS);
    let old = lab.submit(single());
    let awaited = lab.submit(single());
    let dependent = lab.submit(held_job_after(&[awaited]));
    lab.cancel(old, None);
    lab.cancel(awaited, None);
    assert!(lab.state.past.is_empty());
    lab.ok(Actor::Leader, Command::Cluster(Cluster::RaiseFeatureLevel(raise_to(3))));
    let past: Vec<_> = lab.state.past.iter().map(|((_, _, job), _)| *job).collect();
    assert_eq!(past, [old]);
    lab.cancel(dependent, None);
    assert_eq!(lab.state.past.len(), 3);
}

#[test]
fn jobs_accepted_before_quotas_stay_even_if_they_exceed_one() {
    let mut lab = Lab::at_level(feature::REQUIRED_PATHS);
    let ann = lab.user();
    let owner = LimitScope::Owner(lab.admin);
    let mut jobs = Vec::new();
    for _ in 0..3 {
        jobs.push(submit(&mut lab, ann, single(), 5_000).unwrap());
    }
    lab.ok(Actor::Leader, Command::Cluster(Cluster::RaiseFeatureLevel(raise_to(3))));
    let held = |lab: &Lab| lab.state.holdings.get(HoldingKey::Owner(lab.admin));
    assert_eq!((held(&lab).jobs, held(&lab).job_bytes), (3, 0));
    let tight = HolderLimit { jobs: Some(1), job_bytes: Some(2_000), ..HolderLimit::default() };
    set_quota(&mut lab, owner, tight);
    assert!(submit(&mut lab, ann, single(), 10).is_err());
    // An existing job can be replaced by one that is no larger, and all jobs can finish.
    let new = Submit { spec: "y".repeat(5_000).into(), ..lab.submission(single()) };
    lab.job(JobCommand::Replace { job: jobs[0], revision: 0, new: Box::new(new) });
    assert_eq!(held(&lab).job_bytes, 5_000 + JOB_RECORD_BYTES);
    for job in jobs {
        lab.cancel(job, None);
    }
    assert_eq!((held(&lab).jobs, held(&lab).job_bytes, lab.state.past.len()), (0, 0, 3));
    submit(&mut lab, ann, single(), 10).unwrap();
}

#[test]
fn a_job_can_be_removed_only_after_it_has_finished() {
    let mut lab = Lab::new();
    let job = lab.submit(single());
    let mut plan = single();
    plan.after.any = vec![job];
    let waiting = lab.submit(plan);
    let remove = Command::Job(JobCommand::Remove(job));
    let refused = |lab: &mut Lab| lab.refused(lab.user(), remove.clone()).code();
    assert_eq!(refused(&mut lab), ErrorCode::WrongState);
    lab.state.jobs.get(job).expect("the job still exists");
    lab.job(JobCommand::Hold { job: waiting, reason: String::new() });
    let node = lab.join("a", 4, &[]);
    let allocation = lab.place(job, TaskRange::one(0), &[node]);
    lab.run_to_end(node, allocation, ExitCause::Exited(0));
    lab.cancel(waiting, None);
    lab.job(JobCommand::Remove(job));
    assert_eq!(refused(&mut lab), ErrorCode::NotFound);
}
