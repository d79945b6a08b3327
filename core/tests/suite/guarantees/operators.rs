//! Immediate kills, forced adjustments, new time limits, and changes that owners cannot undo.

use super::*;

/// As the `time_limit_ms` of an adjustment, this value removes the limit.
const NO_TIME_LIMIT: u64 = 0;
/// As the `running_max` of an adjustment, this value removes the limit.
const NO_RUNNING_MAX: u32 = 0;

fn with_long_grace_period(compiled: CompiledJob) -> CompiledJob {
    CompiledJob { grace_ms: 30 * DAY_MS, ..compiled }
}

fn priority(priority: i32) -> JobAdjustment {
    JobAdjustment { priority: Some(priority), ..JobAdjustment::default() }
}

fn running_max(running_max: u32) -> JobAdjustment {
    JobAdjustment { running_max: Some(running_max), ..JobAdjustment::default() }
}

/// Each command that restricts an array, with the command that undoes it.
fn restrictions(job: JobId) -> [[Command; 2]; 5] {
    [
        [JobCommand::Hold { job, reason: String::new() }, JobCommand::Release(job)]
            .map(Command::Job),
        [JobCommand::Suspend { job, reason: String::new() }, JobCommand::Resume(job)]
            .map(Command::Job),
        [adjust(job, priority(-5)), adjust(job, priority(0))],
        [adjust(job, time_limit(HOUR_MS)), adjust(job, time_limit(NO_TIME_LIMIT))],
        [adjust(job, running_max(1)), adjust(job, running_max(NO_RUNNING_MAX))],
    ]
}

#[test]
fn a_kill_ends_the_grace_period_of_the_selected_stopping_tasks() {
    let mut cluster = TestCluster::new();
    let node = cluster.join_node("a", NODE_CPU_COUNT, NO_GPUS);
    let job = cluster.submit(with_long_grace_period(array_of(3)));
    let allocations = [0, 1, 2].map(|task| cluster.place(job, TaskRange::one(task), &[node]));
    for allocation in allocations {
        cluster.report_started(node, allocation, ONE_TASK);
    }
    cluster.cancel(job, Some(TaskRange::between(0, 2)));
    cluster.advance_time(MINUTE_MS);
    let old_generation = cluster.state.nodes[node].generation;
    let tasks = Some(TaskRange::between(1, 3));
    let reply = cluster.apply_job_command(JobCommand::Kill { job, tasks });
    assert_eq!(reply, Reply::AffectedTaskCount(1));
    assert_ne!(cluster.state.nodes[node].generation, old_generation);
    let graces_ms = allocations.map(|allocation| stop_grace_period_ms(&cluster, allocation));
    assert_eq!(graces_ms, [Some(30 * DAY_MS), Some(0), None]);
    assert_eq!(cluster.state.allocations[allocations[1]].kill_deadline_at_ms, Some(cluster.now_ms));
}

#[test]
fn a_kill_ends_the_checkpoint_wait_and_keeps_the_cause_of_the_stop() {
    let mut cluster = TestCluster::new();
    let node = cluster.join_node("a", NODE_CPU_COUNT, NO_GPUS);
    cluster.set_only_capability(node, capability::CHECKPOINT);
    let checkpoint = Some(CheckpointPolicy { wait_ms: 6_000, total_wait_ms_max: HOUR_MS });
    let job = cluster.submit(CompiledJob { checkpoint, grace_ms: 2_000, ..single_task_job() });
    let allocation = start(&mut cluster, job, node);
    cluster.apply_job_command(JobCommand::Requeue { job, tasks: None });
    let kill_deadline_at_ms = cluster.state.allocations[allocation].kill_deadline_at_ms;
    assert_eq!(kill_deadline_at_ms, Some(cluster.now_ms + HOUR_MS + 2_000));
    cluster.apply_job_command(JobCommand::Kill { job, tasks: None });
    assert_eq!(cluster.state.allocations[allocation].checkpoint_wait(), None);
    assert_eq!(stop_grace_period_ms(&cluster, allocation), Some(0));
    finish(&mut cluster, allocation, ExitCause::Requeued);
    assert_eq!(cluster.task_states(job), "0:Queued");
}

#[test]
fn a_kill_of_a_finished_job_succeeds_and_affects_nothing() {
    let mut cluster = TestCluster::new();
    let job = cluster.submit(single_task_job());
    cluster.cancel(job, None);
    let reply = cluster.apply_job_command(JobCommand::Kill { job, tasks: None });
    assert_eq!(reply, Reply::AffectedTaskCount(0));
}

#[test]
fn a_kill_on_a_node_affects_only_the_attempts_that_are_stopping_there() {
    let mut cluster = TestCluster::new();
    let admin = cluster.admin_actor();
    let [node, other_node] = ["a", "b"].map(|name| cluster.join_node(name, 4, NO_GPUS));
    let allocations = [node, node, other_node].map(|node| {
        let job = cluster.submit(with_long_grace_period(single_task_job()));
        start(&mut cluster, job, node)
    });
    for allocation in &allocations[1..] {
        cluster.cancel(cluster.state.allocations[*allocation].job, None);
    }
    let kill_on = |node| Command::Node(NodeCommand::KillStoppingAttempts(node));
    assert_eq!(cluster.apply_ok(admin, kill_on(node)), Reply::AffectedTaskCount(1));
    let graces_ms = allocations.map(|allocation| stop_grace_period_ms(&cluster, allocation));
    assert_eq!(graces_ms, [None, Some(0), Some(30 * DAY_MS)]);
    let rejection = cluster.apply_refused(admin, kill_on(NodeId(404)));
    assert_eq!(rejection, Rejection::NotFound(Object::Node(NodeId(404))));
}

#[test]
fn only_a_forced_adjustment_exceeds_the_maximums_of_the_queue() {
    let mut cluster = cluster_with_recommended_rules();
    let admin = cluster.admin_actor();
    change_queue(&mut cluster, |config| {
        config.time_limit_max_ms = Some(HOUR_MS);
        config.job_priority_max = 0;
    });
    let node = cluster.join_node("a", NODE_CPU_COUNT, NO_GPUS);
    let job = cluster.submit(CompiledJob { time_limit_ms: Some(HOUR_MS), ..single_task_job() });
    let allocation = start(&mut cluster, job, node);
    for adjustment in [priority(5), time_limit(NO_TIME_LIMIT), time_limit(3 * HOUR_MS)] {
        cluster.apply_refused(admin, adjust(job, adjustment));
    }
    for adjustment in [priority(5), time_limit(NO_TIME_LIMIT), time_limit(3 * HOUR_MS)] {
        cluster.apply_ok(admin, adjust(job, forced(adjustment)));
    }
    cluster.apply_refused(admin, adjust(job, forced(time_limit(u64::MAX))));
    cluster.advance_time(2 * HOUR_MS);
    assert_eq!(cluster.task_states(job), "0:Running");
    cluster.advance_time(2 * HOUR_MS);
    assert_eq!(cluster.state.allocations[allocation].stop_cause, Some(ExitCause::TimedOut));
}

#[test]
fn an_array_task_that_is_preparing_receives_a_new_time_limit() {
    let mut cluster = TestCluster::new();
    let node = cluster.join_node("a", NODE_CPU_COUNT, NO_GPUS);
    let job = cluster.submit(CompiledJob { time_limit_ms: Some(6_000), ..array_of(2) });
    let allocation = cluster.place(job, TaskRange::one(0), &[node]);
    let old_generation = cluster.state.nodes[node].generation;
    cluster.apply_ok(cluster.admin_actor(), adjust(job, time_limit(HOUR_MS)));
    assert_ne!(cluster.state.nodes[node].generation, old_generation);
    let desired_set = cluster.state.desired_set(node).unwrap();
    assert_eq!(desired_set.assignments[0].time_limit_ms, Some(HOUR_MS));
    cluster.report_started(node, allocation, ONE_TASK);
    cluster.advance_time(HOUR_MS - 1);
    assert_eq!(cluster.task_states(job), "0:Running 1:Queued");
}

#[test]
fn an_owner_cannot_undo_what_an_operator_did() {
    let mut cluster = cluster_with_recommended_rules();
    let admin = cluster.admin_actor();
    let ann = add_workspace_user(&mut cluster, "ann", Role::User);
    let job = cluster.submit_as(ann, array_of(4));
    for [restrict, undo] in restrictions(job) {
        cluster.apply_ok(admin, restrict.clone());
        // The owner cannot undo the restriction even after repeating it.
        let _ = cluster.apply(ann, None, restrict.clone());
        assert_refused(&mut cluster, ann, undo.clone(), "only an operator");
        let replacement = replace(&cluster, job, array_of(4));
        assert_refused(&mut cluster, ann, replacement, "only an operator");
        cluster.apply_ok(admin, undo.clone());
        assert_eq!(cluster.state.jobs[job].operator_locks, None);
        cluster.apply_ok(ann, restrict);
        cluster.apply_ok(ann, undo);
    }
}

#[test]
fn an_operator_of_a_workspace_cannot_undo_what_an_operator_of_the_cluster_did() {
    let mut cluster = cluster_with_recommended_rules();
    let admin = cluster.admin_actor();
    let ann = add_workspace_user(&mut cluster, "ann", Role::User);
    let [lead, deputy] =
        ["lead", "deputy"].map(|name| add_workspace_user(&mut cluster, name, Role::Operator));
    let job = cluster.submit_as(ann, array_of(4));
    for [restrict, undo] in restrictions(job) {
        cluster.apply_ok(lead, restrict.clone());
        assert_refused(&mut cluster, ann, undo.clone(), "only an operator");
        cluster.apply_ok(deputy, undo.clone());
        cluster.apply_ok(admin, restrict);
        assert_refused(&mut cluster, lead, undo.clone(), "only an operator");
        cluster.apply_ok(admin, undo);
    }
}

#[test]
fn an_owner_may_restrict_a_locked_job_further_and_cancel_it() {
    let mut cluster = cluster_with_recommended_rules();
    let admin = cluster.admin_actor();
    let ann = add_workspace_user(&mut cluster, "ann", Role::User);
    let job = cluster.submit_as(ann, single_task_job());
    cluster.apply_ok(admin, adjust(job, priority(-5)));
    cluster.apply_ok(ann, adjust(job, priority(-9)));
    // The admin has locked only the priority, so the owner may lower and raise the time limit.
    cluster.apply_ok(ann, adjust(job, time_limit(HOUR_MS)));
    cluster.apply_ok(ann, adjust(job, time_limit(DAY_MS)));
    assert_refused(&mut cluster, ann, adjust(job, priority(0)), "lowered its priority");
    let cancel = JobCommand::Cancel { job, tasks: None, reason: String::new() };
    cluster.apply_ok(ann, Command::Job(cancel));
}

#[test]
fn a_queue_without_rules_lets_owners_undo_everything() {
    let mut cluster = TestCluster::new();
    let admin = cluster.admin_actor();
    let ann = add_workspace_user(&mut cluster, "ann", Role::User);
    let job = cluster.submit_as(ann, array_of(4));
    for [restrict, undo] in restrictions(job) {
        cluster.apply_ok(admin, restrict);
        cluster.apply_ok(ann, undo);
    }
}
