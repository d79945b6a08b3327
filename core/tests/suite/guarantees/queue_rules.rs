//! A queue's limits on stops and preparations, its access list, and the recommended rules.

use super::*;
use yard_common::gpu::GpuQuantity;
use yard_core::limits::{DURATION_MS_MAX, QUEUE_ACCESS_LIST_MAX};

fn rules_with_limits(stop_ms_max: u64, prepare_ms_max: u64) -> QueueRules {
    QueueRules {
        stop_ms_max: Some(stop_ms_max),
        prepare_ms_max: Some(prepare_ms_max),
        ..QueueRules::NONE
    }
}

/// A job with a very long grace period and preparation timeout.
fn slow_job() -> CompiledJob {
    CompiledJob { grace_ms: 30 * DAY_MS, prepare_timeout_ms: DAY_MS, ..single_task_job() }
}

#[test]
fn the_stop_limit_covers_the_checkpoint_wait_and_the_grace_period_together() {
    // Each array is `[wait_ms, total_wait_ms_max, grace_ms]`: one wait for a checkpoint, the limit
    // on all such waits together, and the grace period.
    for (requested_ms, expected_ms) in [
        ([10_000, 30_000, 30_000], [10_000, 30_000, 30_000]),
        ([10_000, 30_000, 30_001], [10_000, 30_000, 30_000]),
        ([0, 0, 30 * DAY_MS], [0, 0, MINUTE_MS]),
        ([6_000, HOUR_MS, 2_000], [6_000, 58_000, 2_000]),
        ([HOUR_MS, HOUR_MS, 30 * DAY_MS], [45_000, 45_000, 15_000]),
    ] {
        let mut cluster = TestCluster::new();
        set_rules(&mut cluster, rules_with_limits(MINUTE_MS, HOUR_MS));
        let [wait_ms, total_wait_ms_max, grace_ms] = requested_ms;
        let checkpoint = Some(CheckpointPolicy { wait_ms, total_wait_ms_max });
        let job = cluster.submit(CompiledJob { checkpoint, grace_ms, ..single_task_job() });
        let compiled = &cluster.state.jobs[job].compiled;
        let checkpoint = compiled.checkpoint.unwrap();
        let actual_ms = [checkpoint.wait_ms, checkpoint.total_wait_ms_max, compiled.grace_ms];
        assert_eq!(actual_ms, expected_ms, "for {requested_ms:?}");
    }
}

#[test]
fn neither_a_stop_nor_a_preparation_outlasts_the_queues_maximum_time_limit() {
    let mut cluster = cluster_with_recommended_rules();
    change_queue(&mut cluster, |config| config.time_limit_max_ms = Some(4_000));
    let job = cluster.submit(CompiledJob { time_limit_ms: Some(4_000), ..slow_job() });
    let compiled = &cluster.state.jobs[job].compiled;
    assert_eq!([compiled.grace_ms, compiled.prepare_timeout_ms], [4_000, 4_000]);
}

#[test]
fn a_preparation_is_stopped_at_the_limit_of_the_queue() {
    let mut cluster = TestCluster::new();
    set_rules(&mut cluster, rules_with_limits(MINUTE_MS, 10 * MINUTE_MS));
    let node = cluster.join_node("a", NODE_CPU_COUNT, NO_GPUS);
    let job = cluster.submit(slow_job());
    let allocation = cluster.place(job, TaskRange::one(0), &[node]);
    cluster.advance_time(10 * MINUTE_MS - 1);
    assert_eq!(stop_grace_period_ms(&cluster, allocation), None);
    cluster.advance_time(1 + yard_core::limits::READY_TIMEOUT_SLACK_MS);
    assert_eq!(stop_grace_period_ms(&cluster, allocation), Some(MINUTE_MS));
}

#[test]
fn new_limits_apply_to_the_unfinished_jobs_of_that_queue() {
    let mut cluster = TestCluster::new();
    let default_queue = cluster.queue;
    cluster.queue = add_queue(&mut cluster, "other", None);
    let other_job = cluster.submit(slow_job());
    cluster.queue = default_queue;
    let node = cluster.join_node("a", NODE_CPU_COUNT, NO_GPUS);
    let [queued_job, running_job] = [0, 1].map(|_| cluster.submit(slow_job()));
    let allocation = start(&mut cluster, running_job, node);
    set_rules(&mut cluster, rules_with_limits(MINUTE_MS, HOUR_MS));
    let limits_ms = |job: JobId| {
        let compiled = &cluster.state.jobs[job].compiled;
        [compiled.grace_ms, compiled.prepare_timeout_ms]
    };
    assert_eq!(limits_ms(queued_job), [MINUTE_MS, HOUR_MS]);
    assert_eq!(limits_ms(other_job), [30 * DAY_MS, DAY_MS]);
    assert_eq!(stop_grace_period_ms(&cluster, allocation), None, "a running job keeps running");
    cluster.cancel(running_job, /* tasks */ None);
    assert_eq!(stop_grace_period_ms(&cluster, allocation), Some(MINUTE_MS));
}

#[test]
fn a_new_limit_shortens_a_stop_in_progress() {
    let mut cluster = TestCluster::new();
    let node = cluster.join_node("a", NODE_CPU_COUNT, NO_GPUS);
    let job = cluster.submit(slow_job());
    let allocation = start(&mut cluster, job, node);
    cluster.cancel(job, /* tasks */ None);
    let kill_deadline_at_ms = cluster.state.allocations[allocation].kill_deadline_at_ms;
    assert_eq!(kill_deadline_at_ms, Some(cluster.now_ms + 30 * DAY_MS));
    cluster.advance_time(HOUR_MS);
    let old_generation = cluster.state.nodes[node].generation;
    set_rules(&mut cluster, rules_with_limits(MINUTE_MS, HOUR_MS));
    assert_ne!(cluster.state.nodes[node].generation, old_generation);
    assert_eq!(stop_grace_period_ms(&cluster, allocation), Some(MINUTE_MS));
    let kill_deadline_at_ms = cluster.state.allocations[allocation].kill_deadline_at_ms;
    assert_eq!(kill_deadline_at_ms, Some(cluster.now_ms + MINUTE_MS));
}

#[test]
fn a_queue_change_without_rules_keeps_the_stored_ones() {
    let mut cluster = TestCluster::new();
    let rules = rules_with_limits(MINUTE_MS, HOUR_MS);
    set_rules(&mut cluster, rules.clone());
    change_queue(&mut cluster, |config| config.rules = None);
    assert_eq!(*cluster.state.queues[cluster.queue].settings.rules(), rules);
}

#[test]
fn rules_out_of_range_are_refused() {
    let mut cluster = TestCluster::new();
    let admin = cluster.admin_actor();
    let with_users =
        |count| QueueRules { allowed_users: vec![PrincipalId(0); count], ..QueueRules::NONE };
    for (rules, is_valid) in [
        (rules_with_limits(0, 1_000), true),
        (rules_with_limits(0, 999), false),
        (rules_with_limits(DURATION_MS_MAX, DURATION_MS_MAX), true),
        (rules_with_limits(DURATION_MS_MAX + 1, 1_000), false),
        (with_users(QUEUE_ACCESS_LIST_MAX), true),
        (with_users(QUEUE_ACCESS_LIST_MAX + 1), false),
    ] {
        let command = queue_change(&cluster, |config| config.rules = Some(rules.into()));
        let reply = cluster.apply(admin, /* request_id */ None, command).reply;
        assert_eq!(reply.is_ok(), is_valid, "{reply:?}");
    }
}

#[test]
fn an_access_list_admits_its_users_and_its_workspaces() {
    let mut cluster = TestCluster::new();
    let course = add_workspace(&mut cluster, "course");
    let grants = vec![RoleGrant { workspace: None, role: Role::User }];
    let [ann, ben] = ["ann", "ben"].map(|name| cluster.add_user(name, grants.clone()));
    let allowed_users = vec![cluster.state.principals.find("ann").unwrap()];
    let allowed_workspaces = vec![course];
    set_rules(&mut cluster, QueueRules { allowed_users, allowed_workspaces, ..QueueRules::NONE });
    cluster.submit_as(ann, single_task_job());
    let rejection = try_submit(&mut cluster, ben, single_task_job()).unwrap_err();
    assert!(rejection.to_string().contains("access list of queue default"), "{rejection}");
    cluster.workspace = course;
    cluster.submit_as(ben, single_task_job());
}

#[test]
fn a_job_cannot_be_moved_to_a_queue_that_does_not_admit_its_owner() {
    let mut cluster = TestCluster::new();
    let admin = cluster.admin_actor();
    let ann = add_workspace_user(&mut cluster, "ann", Role::User);
    let job = cluster.submit_as(ann, single_task_job());
    let rules = QueueRules { allowed_users: vec![cluster.admin], ..QueueRules::NONE };
    cluster.queue = add_queue(&mut cluster, "urgent", Some(rules));
    for actor in [ann, admin] {
        let command = replace(&cluster, job, single_task_job());
        assert_refused(&mut cluster, actor, command, "access list of queue urgent");
    }
}

#[test]
fn removing_the_only_allowed_workspace_does_not_open_the_queue() {
    let mut cluster = TestCluster::new();
    let admin = cluster.admin_actor();
    let course = add_workspace(&mut cluster, "course");
    set_rules(&mut cluster, QueueRules { allowed_workspaces: vec![course], ..QueueRules::NONE });
    cluster.apply_ok(admin, Command::Config(ConfigCommand::RemoveWorkspace(course)));
    assert!(try_submit(&mut cluster, admin, single_task_job()).is_err());
}

#[test]
fn a_queue_can_refuse_fractional_gpus_in_the_main_or_an_alternative_task_shape() {
    let mut cluster = TestCluster::new();
    let admin = cluster.admin_actor();
    let mut fraction = job_with_gpus(1);
    fraction.shape.groups[0].gpus.count = GpuQuantity::Part(9_900);
    let alternative =
        CompiledJob { other_shapes: vec![fraction.shape.clone()], ..job_with_gpus(1) };
    cluster.submit(fraction.clone());
    set_rules(&mut cluster, QueueRules { allows_fractional_gpus: false, ..QueueRules::NONE });
    cluster.submit(job_with_gpus(1));
    for compiled in [fraction, alternative] {
        let rejection = try_submit(&mut cluster, admin, compiled).unwrap_err();
        assert!(rejection.to_string().contains("does not allow fractions"), "{rejection}");
    }
}

#[test]
fn the_recommended_rules_apply_to_old_and_new_queues_and_keep_chosen_values() {
    let mut cluster = TestCluster::new();
    let job = cluster.submit(slow_job());
    let always = ForcedPreemption::Always;
    let chosen = QueueRules { forced_preemption: always, ..rules_with_limits(DAY_MS, DAY_MS) };
    let chosen_queue = add_queue(&mut cluster, "chosen", Some(chosen.clone()));
    let old_queue = add_queue(&mut cluster, "old", None);
    assert_eq!(cluster.state.queues[old_queue].settings.rules, None);
    apply_sharing_command(&mut cluster, SharingCommand::EnableRecommendedRules);
    let new_queue = add_queue(&mut cluster, "new", None);
    let lax_queue = add_queue(&mut cluster, "lax", Some(QueueRules::NONE));
    let rules_of = |queue: QueueId| cluster.state.queues[queue].settings.rules().clone();
    let recommended = QueueRules {
        forced_preemption: ForcedPreemption::BeyondGuarantee,
        restricts_owners: true,
        charges_largest_share: true,
        ..rules_with_limits(15 * MINUTE_MS, 2 * HOUR_MS)
    };
    assert_eq!(rules_of(old_queue), recommended);
    assert_eq!(rules_of(new_queue), recommended);
    assert_eq!(rules_of(lax_queue), QueueRules::NONE);
    assert_eq!(
        rules_of(chosen_queue),
        QueueRules { restricts_owners: true, charges_largest_share: true, ..chosen }
    );
    assert_eq!(cluster.state.jobs[job].compiled.grace_ms, 15 * MINUTE_MS);
}
