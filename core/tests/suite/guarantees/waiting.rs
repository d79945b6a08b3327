//! Which time counts as waiting, and when a job goes to the back of the queue.

use super::*;
use yard_common::cause::PrepareStep;

fn waited_ms(cluster: &TestCluster, job: JobId) -> u64 {
    cluster.now_ms.saturating_sub(cluster.state.jobs[job].waiting_since_ms())
}

fn is_ahead(cluster: &TestCluster, job: JobId, other_job: JobId) -> bool {
    let position_of = |id: JobId| cluster.state.jobs[id].queue_position(id);
    position_of(job) < position_of(other_job)
}

/// Gives a job a time limit of 4 s, and immediate retries.
fn retrying(mut compiled: CompiledJob) -> CompiledJob {
    compiled.time_limit_ms = Some(4_000);
    compiled.retry.user = 1_000;
    compiled.retry.backoff_min_ms = 0;
    compiled.retry.backoff_max_ms = 0;
    compiled
}

#[test]
fn time_on_hold_does_not_count_as_waiting() {
    let mut cluster = TestCluster::new();
    let job = cluster.submit(CompiledJob { starts_held: true, ..single_task_job() });
    cluster.advance_time(DAY_MS);
    cluster.apply_job_command(JobCommand::Release(job));
    assert_eq!(waited_ms(&cluster, job), 0);
    for [block, unblock] in [
        [JobCommand::Hold { job, reason: String::new() }, JobCommand::Release(job)],
        [JobCommand::Suspend { job, reason: String::new() }, JobCommand::Resume(job)],
    ] {
        cluster.advance_time(MINUTE_MS);
        cluster.apply_job_command(block);
        cluster.advance_time(DAY_MS);
        cluster.apply_job_command(unblock);
    }
    assert_eq!(waited_ms(&cluster, job), 2 * MINUTE_MS);
}

#[test]
fn time_behind_a_dependency_does_not_count_as_waiting() {
    let mut cluster = TestCluster::new();
    let first_job = cluster.submit(single_task_job());
    let mut compiled = single_task_job();
    compiled.dependencies.on_any_outcome = vec![first_job];
    let job = cluster.submit(compiled);
    cluster.advance_time(DAY_MS);
    cluster.cancel(first_job, None);
    assert_eq!(cluster.task_states(job), "0:Queued");
    assert_eq!(waited_ms(&cluster, job), 0);
}

#[test]
fn a_long_backoff_does_not_count_as_waiting() {
    let mut cluster = TestCluster::new();
    let node = cluster.join_node("a", NODE_CPU_COUNT, NO_GPUS);
    let mut compiled = retrying(single_task_job());
    compiled.retry.backoff_min_ms = DAY_MS;
    compiled.retry.backoff_max_ms = DAY_MS;
    let job = cluster.submit(compiled);
    let allocation = start(&mut cluster, job, node);
    finish(&mut cluster, allocation, ExitCause::Exited(1));
    cluster.advance_time(DAY_MS);
    assert!(waited_ms(&cluster, job) < HOUR_MS, "{} ms", waited_ms(&cluster, job));
}

#[test]
fn with_aging_a_job_loses_its_waiting_time_if_its_resource_request_changes() {
    let mut cluster = TestCluster::new();
    let admin = cluster.admin_actor();
    let policy = Some(QueuePolicy { aging_ms: Some(HOUR_MS), ..QueuePolicy::DEFAULT });
    change_queue(&mut cluster, |config| config.policy = policy);
    let job = cluster.submit(gang_of(500, 1));
    cluster.advance_time(DAY_MS);
    let renamed = CompiledJob { name: "renamed".into(), ..gang_of(500, 1) };
    cluster.apply_ok(admin, replace(&cluster, job, renamed));
    assert_eq!(waited_ms(&cluster, job), DAY_MS);
    cluster.apply_ok(admin, replace(&cluster, job, single_task_job()));
    assert_eq!(waited_ms(&cluster, job), 0);
}

#[test]
fn a_job_goes_behind_waiting_jobs_after_a_timeout_but_not_after_a_preemption() {
    for (cause, keeps_place) in [(ExitCause::TimedOut, false), (ExitCause::Preempted, true)] {
        let mut cluster = TestCluster::new();
        let node = cluster.join_node("a", NODE_CPU_COUNT, NO_GPUS);
        let job = cluster.submit(retrying(single_task_job()));
        let allocation = start(&mut cluster, job, node);
        cluster.advance_time(3_000);
        let other_job = cluster.submit(single_task_job());
        finish(&mut cluster, allocation, cause);
        assert_eq!(is_ahead(&cluster, job, other_job), keeps_place, "{cause:?}");
    }
}

#[test]
fn a_job_goes_behind_waiting_jobs_if_its_owner_restarts_it() {
    let mut cluster = TestCluster::new();
    let admin = cluster.admin_actor();
    let ann = add_workspace_user(&mut cluster, "ann", Role::User);
    let node = cluster.join_node("a", NODE_CPU_COUNT, NO_GPUS);
    let job = cluster.submit_as(ann, single_task_job());
    start(&mut cluster, job, node);
    let other_job = cluster.submit(single_task_job());
    let running_state = cluster.state.clone();
    let requeue = JobCommand::Requeue { job, tasks: None };
    for command in [requeue, JobCommand::Suspend { job, reason: String::new() }] {
        for actor in [ann, admin] {
            cluster.state = running_state.clone();
            cluster.apply_ok(actor, Command::Job(command.clone()));
            let keeps_place = is_ahead(&cluster, job, other_job);
            assert_eq!(keeps_place, actor == admin, "{command:?} by {actor:?}");
        }
    }
}

/// Fails two attempts of a job, each after it has held its node for 3 s. Only both together exceed
/// the job's time limit of 4 s. Returns, for each failure, whether the job is then still ahead of a
/// job that was submitted later.
fn is_ahead_after_each_of_two_failures(cause: ExitCause) -> [bool; 2] {
    let mut cluster = TestCluster::new();
    let job = cluster.submit(retrying(single_task_job()));
    let other_job = cluster.submit(single_task_job());
    ["a", "b"].map(|name| {
        let node = cluster.join_node(name, NODE_CPU_COUNT, NO_GPUS);
        let allocation = cluster.place(job, TaskRange::one(0), &[node]);
        if !matches!(cause, ExitCause::PrepareFailed(_)) {
            cluster.report_started(node, allocation, ONE_TASK);
        }
        cluster.advance_time(3_000);
        finish(&mut cluster, allocation, cause);
        is_ahead(&cluster, job, other_job)
    })
}

#[test]
fn failing_just_before_each_time_limit_does_not_keep_a_job_in_front() {
    assert_eq!(is_ahead_after_each_of_two_failures(ExitCause::Exited(1)), [true, false]);
}

#[test]
fn failing_at_the_end_of_each_preparation_does_not_keep_a_job_in_front() {
    let cause = ExitCause::PrepareFailed(PrepareStep::Setup);
    assert_eq!(is_ahead_after_each_of_two_failures(cause), [true, false]);
}

#[test]
fn an_array_keeps_its_place_for_the_tasks_that_have_not_run() {
    let mut cluster = TestCluster::new();
    let node = cluster.join_node("a", NODE_CPU_COUNT, NO_GPUS);
    let array = cluster.submit(retrying(array_of(2)));
    let other_job = cluster.submit(single_task_job());
    let is_ahead_after_each_task = [0, 1].map(|task| {
        let allocation = cluster.place(array, TaskRange::one(task), &[node]);
        cluster.run_to_end(node, allocation, ExitCause::TimedOut);
        is_ahead(&cluster, array, other_job)
    });
    assert_eq!(is_ahead_after_each_task, [true, false]);
}
