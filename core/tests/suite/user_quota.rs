//! Per-user quotas on the coordinator memory that jobs occupy, and the eviction of finished jobs.

use crate::support::*;
use yard_common::id::*;
use yard_common::{ErrorCode, ExitCause};
use yard_core::command::*;
use yard_core::feature;
use yard_core::job::{CompiledJob, Dependencies};
use yard_core::limits::{
    DEPENDENCIES_MAX, FINISHED_JOBS_BYTES_MAX, FINISHED_JOBS_MAX, JOB_RECORD_BYTES,
    OWNER_JOB_BYTES_MAX, SPEC_BYTES_MAX,
};
use yard_core::state::QuotaUsageKey;

/// The size of the spec `{}`, which [`TestCluster::submission`] gives every job.
const SMALL_SPEC_BYTES: usize = 2;
/// The bytes that a job with that spec counts toward the quota.
const SMALL_JOB_BYTES: u64 = JOB_RECORD_BYTES + SMALL_SPEC_BYTES as u64;

fn user_id(actor: Actor) -> PrincipalId {
    match actor {
        Actor::User(user) => user,
        other => panic!("{other:?} is not a user"),
    }
}

fn add_cluster_user(cluster: &mut TestCluster, name: &str) -> Actor {
    cluster.add_user(name, vec![RoleGrant { workspace: None, role: Role::User }])
}

fn set_quota(cluster: &mut TestCluster, scope: QuotaScope, quota: QuotaLimits) {
    cluster.apply_ok(
        cluster.admin_actor(),
        Command::Config(ConfigCommand::SetQuota(scope, Some(quota))),
    );
}

/// Submits a job with a spec of `spec_bytes` bytes, and asserts that `check_new_job_quota` predicts
/// the result.
fn try_submit(
    cluster: &mut TestCluster,
    actor: Actor,
    compiled: CompiledJob,
    spec_bytes: usize,
) -> Result<JobId, Rejection> {
    let request_id = cluster.next_request_id();
    let spec = "x".repeat(spec_bytes).into();
    let submission = JobSubmission { spec, ..cluster.submission(compiled) };
    let predicted_result = cluster.state.check_new_job_quota(user_id(actor), &submission);
    let command = Command::Job(JobCommand::Submit(Box::new(submission)));
    let result = match cluster.apply(actor, Some(request_id), command).reply {
        Ok(Reply::Job(job)) => Ok(job),
        Ok(other) => panic!("{other:?}"),
        Err(rejection) => Err(rejection),
    };
    assert_eq!(predicted_result.err().as_ref(), result.as_ref().err());
    result
}

/// A job that depends on these jobs, and is submitted on hold so that it stays unfinished.
fn held_dependent_of(jobs: &[JobId]) -> CompiledJob {
    CompiledJob {
        dependencies: Dependencies { on_any_outcome: jobs.to_vec(), ..Dependencies::default() },
        starts_held: true,
        ..single_task_job()
    }
}

#[test]
fn job_specs_count_toward_the_quota_until_the_jobs_finish() {
    let mut cluster = TestCluster::new();
    let ann = add_cluster_user(&mut cluster, "ann");
    let job_bytes = Some(3 * JOB_RECORD_BYTES);
    set_quota(
        &mut cluster,
        QuotaScope::Owner(user_id(ann)),
        QuotaLimits { job_bytes, ..Default::default() },
    );
    let first_job = try_submit(&mut cluster, ann, single_task_job(), 500).unwrap();
    try_submit(&mut cluster, ann, single_task_job(), 500).unwrap();
    let rejection = try_submit(&mut cluster, ann, single_task_job(), 25).unwrap_err();
    assert_eq!(rejection.code(), ErrorCode::LimitReached);
    // Coordinators hash a rejection by a *key*, a text that never changes. Users see a separate
    // message, which is checked next.
    let detail_key = "bytes of jobs of user ann that have not ended, and of those that they wait \
                      for (3KiB; an operator can raise it: yard user set ann --job-bytes-max)";
    assert_eq!(
        rejection,
        Rejection::LimitReached { detail: Detail::from_key(detail_key), limit: 3_072 }
    );
    assert!(rejection.to_string().contains("user ann has a quota of 3KiB"), "{rejection}");
    let bob = add_cluster_user(&mut cluster, "bob");
    try_submit(&mut cluster, bob, single_task_job(), 25).unwrap();
    cluster.cancel(first_job, None);
    try_submit(&mut cluster, ann, single_task_job(), 25).unwrap();
}

#[test]
fn every_user_has_a_default_quota() {
    let mut cluster = TestCluster::new();
    let ann = add_cluster_user(&mut cluster, "ann");
    let bob = add_cluster_user(&mut cluster, "bob");
    // A dependency's spec counts toward the quota again for each job that depends on it, so the
    // test can fill the quota with little real memory.
    let submit_large_job =
        |_| try_submit(&mut cluster, ann, single_task_job(), SPEC_BYTES_MAX).unwrap();
    let dependencies: Vec<JobId> = (0..DEPENDENCIES_MAX).map(submit_large_job).collect();
    let mut submit_dependent =
        |actor| try_submit(&mut cluster, actor, held_dependent_of(&dependencies), SMALL_SPEC_BYTES);
    let bytes_per_dependent_job =
        DEPENDENCIES_MAX as u64 * (SPEC_BYTES_MAX as u64 + JOB_RECORD_BYTES) + SMALL_JOB_BYTES;
    let jobs_within_quota = OWNER_JOB_BYTES_MAX / bytes_per_dependent_job;
    // The large jobs themselves use as much of the quota as one dependent job, so one fewer fits.
    for _ in 1..jobs_within_quota {
        submit_dependent(ann).unwrap();
    }
    let rejection = submit_dependent(ann).unwrap_err();
    assert_eq!(rejection.code(), ErrorCode::LimitReached);
    assert!(rejection.to_string().contains("yard user set ann --job-bytes-max"), "{rejection}");
    submit_dependent(bob).unwrap();
    let doubled_quota =
        QuotaLimits { job_bytes: Some(2 * OWNER_JOB_BYTES_MAX), ..Default::default() };
    set_quota(&mut cluster, QuotaScope::Owner(user_id(ann)), doubled_quota);
    try_submit(&mut cluster, ann, held_dependent_of(&dependencies), SMALL_SPEC_BYTES).unwrap();
}

#[test]
fn replacing_a_job_counts_only_the_added_bytes() {
    let mut cluster = TestCluster::new();
    let scope = QuotaScope::Queue(cluster.queue);
    let admin = cluster.admin_actor();
    let job = try_submit(&mut cluster, admin, single_task_job(), 100).unwrap();
    let new_quota = |jobs_max, spec_bytes: u64| {
        let job_bytes = Some(JOB_RECORD_BYTES + spec_bytes);
        QuotaLimits { jobs: Some(jobs_max), job_bytes, ..QuotaLimits::default() }
    };
    set_quota(&mut cluster, scope, new_quota(0, 200));
    let mut replace = |revision, spec_bytes| {
        let replacement = JobSubmission {
            spec: "x".repeat(spec_bytes).into(),
            ..cluster.submission(single_task_job())
        };
        let command = JobCommand::Replace { job, revision, replacement: Box::new(replacement) };
        cluster.apply(admin, None, Command::Job(command)).reply
    };
    assert!(replace(0, 200).is_ok(), "the job is already counted");
    assert_eq!(replace(1, 201).unwrap_err().code(), ErrorCode::LimitReached);
    assert!(replace(1, 50).is_ok());
    let usage = cluster.state.quota_table.usage(QuotaUsageKey::Queue(cluster.queue));
    assert_eq!((usage.job_count, usage.job_bytes), (1, JOB_RECORD_BYTES + 50));
}

#[test]
fn dependencies_count_toward_the_quota_of_the_waiting_user() {
    let mut cluster = TestCluster::new();
    let ann = add_cluster_user(&mut cluster, "ann");
    let bob = add_cluster_user(&mut cluster, "bob");
    let finished_job = cluster.submit_as(ann, single_task_job());
    cluster.cancel(finished_job, None);
    let dependent = cluster.submit_as(bob, held_dependent_of(&[finished_job]));
    let used_bytes = |cluster: &TestCluster, user| {
        cluster.state.quota_table.usage(QuotaUsageKey::Owner(user_id(user))).job_bytes
    };
    assert_eq!((used_bytes(&cluster, ann), used_bytes(&cluster, bob)), (0, 2 * SMALL_JOB_BYTES));
    // A finished job that another job depends on cannot be evicted from the state.
    assert!(cluster.state.evictable_jobs.is_empty());
    cluster.cancel(dependent, None);
    assert_eq!((used_bytes(&cluster, bob), cluster.state.evictable_jobs.len()), (0, 2));
}

#[test]
fn finished_jobs_of_the_user_with_the_most_bytes_are_evicted_first() {
    let mut cluster = TestCluster::new();
    let ann = add_cluster_user(&mut cluster, "ann");
    let bob = add_cluster_user(&mut cluster, "bob");
    let mut add_finished_job = |actor| {
        let job = cluster.submit_as(actor, single_task_job());
        cluster.cancel(job, None);
        cluster.advance_time(1);
        job
    };
    let bob_job = add_finished_job(bob);
    let first_ann_job = add_finished_job(ann);
    let second_ann_job = add_finished_job(ann);
    let third_ann_job = add_finished_job(ann);
    // Pretend that one job's spec alone reaches the size limit for all finished jobs.
    cluster.should_check_invariants = false;
    let finished_at_ms = cluster.state.jobs[second_ann_job].finished_at.unwrap().cluster_ms;
    cluster.state.evictable_jobs.insert(
        user_id(ann),
        finished_at_ms,
        second_ann_job,
        FINISHED_JOBS_BYTES_MAX,
    );
    cluster.advance_time(1);
    assert!(
        cluster.state.jobs.get(bob_job).is_some(),
        "bob's job stays although it finished first"
    );
    assert!(
        cluster.state.jobs.get(first_ann_job).is_none()
            && cluster.state.jobs.get(second_ann_job).is_none()
    );
    assert!(cluster.state.jobs.get(third_ann_job).is_some());
    assert!(cluster.state.check().is_empty());
}

#[test]
fn a_large_job_among_many_small_ones_is_not_evicted_when_it_finishes() {
    let mut cluster = TestCluster::new();
    let ann = add_cluster_user(&mut cluster, "ann");
    let bob = add_cluster_user(&mut cluster, "bob");
    let small_job = cluster.submit_as(ann, single_task_job());
    cluster.cancel(small_job, None);
    // Pretend that a thousand users together have the maximum number of finished jobs, all as small
    // as that one. The large job then exceeds the limit on their total size. It is the largest job,
    // but each of those users has more bytes in total than bob, so their jobs are evicted instead.
    cluster.should_check_invariants = false;
    let (&(_, finished_at_ms, _), &job_bytes) = cluster.state.evictable_jobs.iter().next().unwrap();
    for index in 0..FINISHED_JOBS_MAX as u32 {
        let owner = PrincipalId(1_000 + index % 1_000);
        let job = JobId(1_000_000 + u64::from(index));
        cluster.state.evictable_jobs.insert(owner, finished_at_ms, job, job_bytes);
    }
    let large_job = try_submit(&mut cluster, bob, single_task_job(), 200 * 1024).unwrap();
    cluster.cancel(large_job, None);
    cluster.advance_time(1);
    assert!(
        cluster.state.jobs.get(large_job).is_some(),
        "a waiting client can still see the result"
    );
}

#[test]
fn existing_finished_jobs_are_indexed_when_the_feature_level_rises() {
    // `REQUIRED_PATHS` is the last feature level before `USER_QUOTAS`.
    let mut cluster = TestCluster::at_level(feature::replay::REQUIRED_PATHS);
    let independent_job = cluster.submit(single_task_job());
    let dependency = cluster.submit(single_task_job());
    let dependent = cluster.submit(held_dependent_of(&[dependency]));
    cluster.cancel(independent_job, None);
    cluster.cancel(dependency, None);
    assert!(cluster.state.evictable_jobs.is_empty());
    cluster.apply_ok(
        Actor::Leader,
        Command::Cluster(ClusterCommand::RaiseFeatureLevel(feature_level_raise(
            feature::replay::USER_QUOTAS.0,
        ))),
    );
    let evictable_jobs: Vec<_> =
        cluster.state.evictable_jobs.iter().map(|((_, _, job), _)| *job).collect();
    assert_eq!(evictable_jobs, [independent_job]);
    cluster.cancel(dependent, None);
    assert_eq!(cluster.state.evictable_jobs.len(), 3);
}

#[test]
fn jobs_accepted_before_quotas_existed_stay_even_if_they_exceed_a_quota() {
    // `REQUIRED_PATHS` is the last feature level before `USER_QUOTAS`.
    let mut cluster = TestCluster::at_level(feature::replay::REQUIRED_PATHS);
    let admin = cluster.admin_actor();
    let owner_scope = QuotaScope::Owner(cluster.admin);
    let mut jobs = Vec::new();
    for _ in 0..3 {
        jobs.push(try_submit(&mut cluster, admin, single_task_job(), 5_000).unwrap());
    }
    cluster.apply_ok(
        Actor::Leader,
        Command::Cluster(ClusterCommand::RaiseFeatureLevel(feature_level_raise(
            feature::replay::USER_QUOTAS.0,
        ))),
    );
    let owner_usage = |cluster: &TestCluster| {
        cluster.state.quota_table.usage(QuotaUsageKey::Owner(cluster.admin))
    };
    // Jobs from before that level count toward the number of jobs, but not toward the bytes.
    assert_eq!((owner_usage(&cluster).job_count, owner_usage(&cluster).job_bytes), (3, 0));
    let tight_quota =
        QuotaLimits { jobs: Some(1), job_bytes: Some(2_000), ..QuotaLimits::default() };
    set_quota(&mut cluster, owner_scope, tight_quota);
    assert!(try_submit(&mut cluster, admin, single_task_job(), 10).is_err());
    // An existing job can be replaced by one that is no larger. The replacement's bytes then count,
    // even though they exceed the quota.
    let replacement =
        JobSubmission { spec: "y".repeat(5_000).into(), ..cluster.submission(single_task_job()) };
    cluster.apply_job_command(JobCommand::Replace {
        job: jobs[0],
        revision: 0,
        replacement: Box::new(replacement),
    });
    assert_eq!(owner_usage(&cluster).job_bytes, 5_000 + JOB_RECORD_BYTES);
    for job in jobs {
        cluster.cancel(job, None);
    }
    assert_eq!(
        (
            owner_usage(&cluster).job_count,
            owner_usage(&cluster).job_bytes,
            cluster.state.evictable_jobs.len()
        ),
        (0, 0, 3)
    );
    try_submit(&mut cluster, admin, single_task_job(), 10).unwrap();
}

#[test]
fn a_job_can_be_removed_only_after_it_has_finished() {
    let mut cluster = TestCluster::new();
    let job = cluster.submit(single_task_job());
    let mut compiled = single_task_job();
    compiled.dependencies.on_any_outcome = vec![job];
    let dependent = cluster.submit(compiled);
    let remove = Command::Job(JobCommand::Remove(job));
    let removal_error_code = |cluster: &mut TestCluster| {
        cluster.apply_refused(cluster.admin_actor(), remove.clone()).code()
    };
    assert_eq!(removal_error_code(&mut cluster), ErrorCode::WrongState);
    cluster.state.jobs.get(job).expect("the job still exists");
    cluster.apply_job_command(JobCommand::Hold { job: dependent, reason: String::new() });
    let node = cluster.join_node("a", NODE_CPU_COUNT, NO_GPUS);
    let allocation = cluster.place(job, TaskRange::one(0), &[node]);
    cluster.run_to_end(node, allocation, ExitCause::Exited(0));
    cluster.cancel(dependent, None);
    cluster.apply_job_command(JobCommand::Remove(job));
    assert_eq!(removal_error_code(&mut cluster), ErrorCode::NotFound);
}
