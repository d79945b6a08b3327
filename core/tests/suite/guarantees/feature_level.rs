//! Below the feature level `GUARANTEES`, its commands are refused and none of its fields is stored.
//! From that level on, snapshots contain those fields.

use super::*;
use yard_core::state::State;

fn raise_level(cluster: &mut TestCluster) {
    let raise =
        ClusterCommand::RaiseFeatureLevel(feature_level_raise(feature::replay::GUARANTEES.0));
    cluster.apply_ok(Actor::Leader, Command::Cluster(raise));
}

#[test]
fn the_new_commands_are_refused_until_the_level_is_raised() {
    let mut cluster = TestCluster::at_level(feature::replay::AUTO_RESUME);
    let admin = cluster.admin_actor();
    let workspace = cluster.workspace;
    let node = cluster.join_node("a", NODE_CPU_COUNT, NO_GPUS);
    let job = cluster.submit(single_task_job());
    let config = QueueConfig { rules: Some(QueueRules::NONE.into()), ..QueueConfig::default() };
    let weekly =
        reservation_request(&cluster, workspace, HOUR_MS, /* weekly_repeat_count */ 1);
    let preempt = |awaited, replaces| {
        let preemption = Preemption {
            job,
            revision: 0,
            assignments: Vec::new(),
            victims: Vec::new(),
            hold_expires_at_ms: None,
            awaited,
            replaces,
        };
        let decisions = PolicyDecisions { preemptions: vec![preemption], ..Default::default() };
        Command::Plan(Plan { policy_decisions: Some(decisions.into()), ..Plan::default() })
    };
    let commands = [
        (admin, Command::Sharing(SharingCommand::EnableRecommendedRules)),
        (admin, Command::Sharing(model_guarantee(workspace, "h100", 1))),
        (admin, Command::Sharing(model_quota(workspace, "h100", Some(1)))),
        (admin, Command::Sharing(SharingCommand::Reserve(weekly.into()))),
        (admin, Command::Config(ConfigCommand::AddQueue("new".into(), config.clone()))),
        (admin, Command::Config(ConfigCommand::SetQueue(cluster.queue, config))),
        (admin, Command::Job(JobCommand::Kill { job, tasks: None })),
        (admin, adjust(job, forced(time_limit(HOUR_MS)))),
        (admin, Command::Node(NodeCommand::KillStoppingAttempts(node))),
        (Actor::Leader, plan_with_promise(promise_on(job, node, None))),
        (Actor::Leader, preempt(Some(vec![AllocationId(0)]), None)),
        (Actor::Leader, preempt(None, Some(AllocationId(0)))),
    ];
    let slow_job = CompiledJob { slow_preparation_marker: Some(true), ..single_task_job() };
    let too_low = Rejection::FeatureLevelTooLow {
        required: feature::replay::GUARANTEES,
        current: feature::replay::AUTO_RESUME,
    };
    for (actor, command) in commands.clone() {
        assert_eq!(cluster.apply_refused(actor, command.clone()), too_low, "{command:?}");
    }
    assert_eq!(try_submit(&mut cluster, admin, slow_job.clone()), Err(too_low));
    raise_level(&mut cluster);
    for (actor, command) in commands {
        cluster.apply_ok(actor, command);
    }
    cluster.submit(slow_job);
}

#[test]
fn old_commands_store_no_new_fields_below_the_level() {
    let mut cluster = TestCluster::at_level(feature::replay::AUTO_RESUME);
    let ann = add_workspace_user(&mut cluster, "ann", Role::User);
    let node = cluster.join_node("a", NODE_CPU_COUNT, &["h100"; 4]);
    let held_job = cluster.submit_as(ann, single_task_job());
    cluster.apply_job_command(JobCommand::Hold { job: held_job, reason: String::new() });
    let mut compiled = CompiledJob { time_limit_ms: Some(HOUR_MS), ..job_with_gpus(1) };
    compiled.retry.user = 1;
    compiled.shape.groups[0].cpus = RequestedAmount::Exactly(3_000);
    let [timed_out_job, requeued_job] = [0, 1].map(|_| cluster.submit_as(ann, compiled.clone()));
    let timed_out = try_place_on_gpu(&mut cluster, timed_out_job, node, 0).unwrap();
    cluster.run_to_end(node, timed_out, ExitCause::TimedOut);
    let stopping = try_place_on_gpu(&mut cluster, requeued_job, node, 0).unwrap();
    cluster.apply_ok(ann, Command::Job(JobCommand::Requeue { job: requeued_job, tasks: None }));
    let request =
        reservation_request(&cluster, cluster.workspace, HOUR_MS, /* weekly_repeat_count */ 0);
    apply_sharing_command(&mut cluster, SharingCommand::Reserve(request.into()));
    let queue = add_queue(&mut cluster, "new", None);
    let state = &cluster.state;
    for (id, job) in state.jobs.iter() {
        assert!(job.wait_clock.is_none() && job.operator_locks.is_none(), "job {id}");
    }
    assert_eq!(state.allocations[stopping].kill_deadline_at_ms, None);
    assert_eq!(state.allocations[stopping].charge, None);
    assert_eq!(workspace_usage(&cluster).charged, ChargedUsage::default());
    assert_eq!(state.queues[queue].settings.rules, None);
    let mut reservations = state.sharing.reservations.iter();
    assert!(reservations.all(|(_, reservation)| reservation.settles_at_ms.is_none()));
}

#[test]
fn a_job_that_was_held_before_the_upgrade_has_not_waited() {
    let mut cluster = TestCluster::at_level(feature::replay::AUTO_RESUME);
    let held_job = cluster.submit(CompiledJob { starts_held: true, ..single_task_job() });
    let queued_job = cluster.submit(single_task_job());
    let submitted_at_ms = cluster.now_ms;
    cluster.advance_time(DAY_MS);
    raise_level(&mut cluster);
    cluster.advance_time(DAY_MS);
    cluster.apply_job_command(JobCommand::Release(held_job));
    assert_eq!(cluster.state.jobs[held_job].waiting_since_ms(), cluster.now_ms);
    assert_eq!(cluster.state.jobs[queued_job].waiting_since_ms(), submitted_at_ms);
}

/// Asserts that a state is unchanged after it was encoded and decoded.
#[track_caller]
fn assert_survives_snapshot(state: &State) {
    let restored = State::from_bytes(&state.to_bytes()).unwrap();
    assert!(restored.to_bytes() == state.to_bytes());
    assert!(restored.check().is_empty());
    // Equal encodings would not reveal a field that is wrongly omitted.
    let sharing = &state.sharing;
    assert!(restored.sharing.gpu_models.iter().eq(sharing.gpu_models.iter()));
    assert!(restored.sharing.model_guarantees.iter().eq(sharing.model_guarantees.iter()));
    let scope = QuotaScope::Workspace(WorkspaceId(0));
    assert!(restored.quota_table.model_quotas(scope).eq(state.quota_table.model_quotas(scope)));
    let key = QuotaUsageKey::Workspace(WorkspaceId(0));
    assert_eq!(restored.quota_table.usage(key), state.quota_table.usage(key));
}

#[test]
fn a_snapshot_keeps_every_new_field() {
    let mut cluster = TestCluster::new();
    let workspace = cluster.workspace;
    assert_survives_snapshot(&cluster.state);
    add_sample_records(&mut cluster);
    let state = &cluster.state;
    assert!(state.jobs.iter().any(|(_, job)| job.wait_clock.is_some()));
    assert!(state.jobs.iter().any(|(_, job)| job.operator_locks.is_some()));
    assert!(
        state.allocations.iter().any(|(_, allocation)| allocation.kill_deadline_at_ms.is_some())
    );
    assert!(state.sharing.preemptions.iter().any(|(_, preemption)| preemption.awaited.is_some()));
    assert_eq!(state.sharing.promises().len(), 1);
    assert_eq!(workspace_usage(&cluster).charged.extra.gpu_parts, 2 * GPU_PARTS);
    assert_survives_snapshot(state);
    // Each of these commands empties a field of the state, which the snapshot then omits.
    for command in [model_guarantee(workspace, "L40", 0), model_quota(workspace, "L40", None)] {
        apply_sharing_command(&mut cluster, command);
        assert_survives_snapshot(&cluster.state);
    }
}
