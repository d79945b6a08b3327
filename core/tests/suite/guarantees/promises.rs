//! How long the state keeps a promised hold (a `Promise`), and which extensions of time limits such
//! a hold forbids.

use super::*;

/// Starts a job with one CPU and a time limit of 10 s. Promises a waiting job that it can start in
/// 100 s, with `cpu_count` CPUs of the same node. Returns the running job and the waiting one.
fn add_backfilled_job(cluster: &mut TestCluster, cpu_count: u64) -> [JobId; 2] {
    let node = cluster.join_node("a", NODE_CPU_COUNT, NO_GPUS);
    let waiting_job = cluster.submit(gang_of(1, cpu_count));
    let job = cluster.submit(CompiledJob { time_limit_ms: Some(10_000), ..single_task_job() });
    start(cluster, job, node);
    let promise = promise_on(waiting_job, node, Some(cluster.now_ms + 100_000));
    cluster.apply_ok(Actor::Leader, plan_with_promise(promise));
    [job, waiting_job]
}

#[test]
fn an_extension_that_delays_a_promised_start_must_be_forced() {
    let mut cluster = cluster_with_recommended_rules();
    let admin = cluster.admin_actor();
    let [job, _] = add_backfilled_job(&mut cluster, NODE_CPU_COUNT);
    // The time limit plus the grace period of 30 s must not exceed the 100 s until the promised
    // start.
    cluster.apply_ok(admin, adjust(job, time_limit(70_000)));
    let expected_text = "would delay a job that is waiting";
    // A limit of 0 removes the limit.
    for limit_ms in [70_001, WEEK_MS, 0] {
        assert_refused(&mut cluster, admin, adjust(job, time_limit(limit_ms)), expected_text);
    }
    cluster.apply_ok(admin, adjust(job, forced(time_limit(WEEK_MS))));
}

#[test]
fn a_job_that_fits_next_to_the_promised_one_may_be_extended() {
    let mut cluster = cluster_with_recommended_rules();
    let [job, _] = add_backfilled_job(&mut cluster, NODE_CPU_COUNT - 1);
    cluster.apply_ok(cluster.admin_actor(), adjust(job, time_limit(WEEK_MS)));
}

#[test]
fn a_queue_without_rules_allows_any_extension() {
    let mut cluster = TestCluster::new();
    let [job, _] = add_backfilled_job(&mut cluster, NODE_CPU_COUNT);
    cluster.apply_ok(cluster.admin_actor(), adjust(job, time_limit(WEEK_MS)));
}

#[test]
fn a_promise_lasts_while_its_job_waits_with_the_same_request() {
    let mut cluster = TestCluster::new();
    let admin = cluster.admin_actor();
    let [_, job] = add_backfilled_job(&mut cluster, NODE_CPU_COUNT);
    let renamed = CompiledJob { name: "renamed".into(), ..gang_of(1, NODE_CPU_COUNT) };
    let reason = String::new;
    let state_with_promise = cluster.state.clone();
    for (actor, command, is_kept) in [
        (Actor::Leader, Command::Plan(Plan::default()), true),
        (admin, replace(&cluster, job, renamed), true),
        (admin, replace(&cluster, job, gang_of(2, NODE_CPU_COUNT)), false),
        (admin, Command::Job(JobCommand::Hold { job, reason: reason() }), false),
        (admin, Command::Job(JobCommand::Cancel { job, tasks: None, reason: reason() }), false),
        (admin, queue_change(&cluster, |config| config.starts_tasks = false), false),
    ] {
        cluster.state = state_with_promise.clone();
        cluster.apply_ok(actor, command.clone());
        assert_eq!(cluster.state.sharing.promises.is_some(), is_kept, "{command:?}");
    }
}

#[test]
fn a_chain_on_a_promised_node_ends_after_its_current_task() {
    let mut cluster = TestCluster::new();
    let node = cluster.join_node("a", NODE_CPU_COUNT, NO_GPUS);
    let array = cluster.submit(array_of(5));
    let chain = cluster.place(array, TaskRange::between(0, 5), &[node]);
    cluster.report_started(node, chain, ONE_TASK);
    let waiting_job = cluster.submit(gang_of(1, NODE_CPU_COUNT));
    assert_eq!(cluster.state.allocations[chain].startable_task_count, 5);
    cluster.apply_ok(Actor::Leader, plan_with_promise(promise_on(waiting_job, node, None)));
    assert_eq!(cluster.state.allocations[chain].startable_task_count, 1);
}
