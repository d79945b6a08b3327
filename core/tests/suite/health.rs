//! Node health in the state: reported conditions, drained GPUs, and automatic cordons.

use crate::support::*;
use yard_common::Bytes;
use yard_common::ExitCause;
use yard_common::cause::{LostReason, PrepareStep};
use yard_common::condition::ConditionKind;
use yard_common::gpu::GpuGrant;
use yard_common::id::*;
use yard_core::command::*;
use yard_core::feature;
use yard_core::incidents::IncidentKind;
use yard_core::job::RequestedAmount;
use yard_core::limits::{
    CONDITION_BYTES_MAX, CORDON_DURATION_MS, DRAINED_GPUS_MAX, REASON_BYTES_MAX,
};

const GPU_CHECK_FAILED: ExitCause = ExitCause::PrepareFailed(PrepareStep::GpuCheck);

/// Submits a job with one GPU, and tries to place it on the node's GPU at `gpu_position`.
fn place_gpu_job(
    cluster: &mut TestCluster,
    node: NodeId,
    gpu_position: usize,
) -> Result<AllocationId, Rejection> {
    let job = cluster.submit(job_with_gpus(1));
    let assignment = AssignmentChoice { node, group_index: 0, gpus: whole_gpus([gpu_position]) };
    cluster.try_place(Placement {
        job,
        tasks: vec![TaskRange::one(0)],
        assignments: vec![assignment],
    })
}

/// Reports a changed inventory as the node's agent.
fn update_inventory(
    cluster: &mut TestCluster,
    node: NodeId,
    change: impl FnOnce(&mut Inventory),
) -> Result<(), Rejection> {
    let mut inventory = (*cluster.state.nodes[node].inventory).clone();
    change(&mut inventory);
    let command = Command::Node(NodeCommand::UpdateInventory { node, inventory });
    let reply = cluster.apply(Actor::Node(node), None, command).reply;
    reply.map(drop)
}

fn condition(kind: ConditionKind, device_index: Option<u16>) -> Condition {
    Condition {
        kind,
        device_index,
        since_wall_ms: 5,
        reason: "why".into(),
        persists_until_reboot: false,
    }
}

#[test]
fn a_drained_gpu_is_not_granted_but_the_other_gpu_is() {
    let mut cluster = TestCluster::new();
    let node = cluster.join_node("a", 8, &["H100", "H100"]);
    let admin = cluster.admin_actor();
    let gpu_uuid = "GPU-a-0".to_string();
    let reason = "noisy fan".to_string();
    let allocation = place_gpu_job(&mut cluster, node, 0).unwrap();
    let drain = NodeCommand::DrainGpu { node, gpu_uuid: gpu_uuid.clone(), reason };
    cluster.apply_ok(admin, Command::Node(drain));
    assert!(cluster.state.allocations.contains(allocation), "the running attempt continues");
    cluster.run_to_end(node, allocation, ExitCause::Exited(0));
    assert!(place_gpu_job(&mut cluster, node, 0).is_err());
    assert_eq!(cluster.state.nodes[node].free_devices().len(), 1);
    place_gpu_job(&mut cluster, node, 1).unwrap();
    // After a reboot, the GPUs may be listed in a different order. The drain follows the GPU to its
    // new position.
    let new_boot_id = BootId::from_u128(9);
    update_inventory(&mut cluster, node, |inventory| {
        inventory.boot_id = new_boot_id;
        inventory.devices.reverse();
    })
    .unwrap();
    assert!(place_gpu_job(&mut cluster, node, 1).is_err());
    cluster.apply_ok(admin, Command::Node(NodeCommand::UndrainGpu { node, gpu_uuid }));
    assert_eq!(
        cluster.state.nodes[node].requested_health_check_number, 1,
        "the undrain requests a health check"
    );
    place_gpu_job(&mut cluster, node, 1).unwrap();
    assert_eq!(cluster.state.check(), []);
}

#[test]
fn a_node_with_a_broken_control_stream_gets_no_jobs_whatever_it_reports() {
    let mut cluster = TestCluster::new();
    let node = cluster.join_node("a", 8, &["H100"]);
    let set_fault = |reason| Command::Node(NodeCommand::SetStreamFault { node, reason });
    cluster.apply_refused(Actor::Leader, set_fault(Some("x".repeat(CONDITION_BYTES_MAX + 1))));
    cluster.apply_ok(Actor::Leader, set_fault(Some("x".repeat(CONDITION_BYTES_MAX))));
    update_inventory(&mut cluster, node, |inventory| inventory.conditions = [].into()).unwrap();
    assert!(place_gpu_job(&mut cluster, node, 0).is_err());
    cluster.apply_ok(Actor::Leader, set_fault(None));
    place_gpu_job(&mut cluster, node, 0).unwrap();
    assert_eq!(cluster.state.check(), []);
}

#[test]
fn the_largest_host_is_accepted_at_the_level_of_the_previous_release() {
    let subnet = |number: u8, address| {
        let name = format!("rail{number}").into();
        Interface { name, address, prefix_len: 24, speed_mbit: 0, rdma_device: None }
    };
    let subnets = (0..64).map(|number| subnet(number, [10, 0, number, 1].into()).to_capability());
    let features = capability::ALWAYS_REPORTED.into_iter().map(|name| Capability {
        name: name.into(),
        details: "".into(),
        unavailable_reason: None,
    });
    let mut cluster = TestCluster::new();
    let node = cluster.join_node("a", 512, &["H100"; 112]);
    cluster.state.feature_level = feature::replay::EXPIRED_REPAIRS;
    let mut inventory = (*cluster.state.nodes[node].inventory).clone();
    inventory.capabilities = Some(features.clone().chain(subnets).collect());
    let fitted = inventory.restricted_to_level(feature::replay::EXPIRED_REPAIRS);
    update_inventory(&mut cluster, node, |inventory| *inventory = fitted).unwrap();
    let stored = &cluster.state.nodes[node].inventory;
    assert!(features.into_iter().all(|feature| stored.capability(&feature.name).is_some()));
}

#[test]
fn a_node_may_report_fewer_resources_than_its_jobs_hold() {
    let mut cluster = TestCluster::new();
    let node = cluster.join_node("a", 8, &[]);
    let mut large_job_definition = single_task_job();
    large_job_definition.shape.groups[0].memory = RequestedAmount::Exactly(32 * GIB);
    large_job_definition.shape.groups[0].disk = Bytes(100 * GIB);
    let large_job = cluster.submit(large_job_definition);
    let large_allocation = cluster.place(large_job, TaskRange::one(0), &[node]);
    // Other users of the file system fill the disk, and the operating system reserves memory.
    update_inventory(&mut cluster, node, |inventory| {
        inventory.amounts.disk_bytes -= 10 * GIB;
        inventory.amounts.memory_bytes -= 2 * GIB;
    })
    .unwrap();
    let mut small_job_definition = single_task_job();
    small_job_definition.shape.groups[0].memory = RequestedAmount::Exactly(0);
    let small_job = cluster.submit(small_job_definition);
    let small_allocation = cluster.place(small_job, TaskRange::one(0), &[node]);
    let third_job = cluster.submit(single_task_job());
    let assignment = AssignmentChoice { node, group_index: 0, gpus: GpuGrant::NONE };
    let third_placement =
        Placement { job: third_job, tasks: vec![TaskRange::one(0)], assignments: vec![assignment] };
    assert!(cluster.try_place(third_placement.clone()).is_err(), "the large job holds all memory");
    cluster.run_to_end(node, large_allocation, ExitCause::Exited(0));
    cluster.run_to_end(node, small_allocation, ExitCause::Exited(0));
    cluster.try_place(third_placement).unwrap();
    assert_eq!(cluster.state.check(), []);
}

#[test]
fn only_existing_gpus_can_be_drained_and_their_number_is_limited() {
    let mut cluster = TestCluster::new();
    let node = cluster.join_node("a", 8, &["H100"]);
    let admin = cluster.admin_actor();
    let drain_gpu = |gpu_uuid: &str, reason: String| {
        Command::Node(NodeCommand::DrainGpu { node, gpu_uuid: gpu_uuid.into(), reason })
    };
    cluster.apply_refused(admin, drain_gpu("GPU-b-0", String::new()));
    cluster.apply_refused(admin, drain_gpu("GPU-a-0", "x".repeat(REASON_BYTES_MAX + 1)));
    cluster.apply_refused(
        admin,
        Command::Node(NodeCommand::UndrainGpu { node, gpu_uuid: "GPU-b-0".into() }),
    );
    cluster.apply_ok(admin, drain_gpu("GPU-a-0", "one".into()));
    cluster.apply_ok(admin, drain_gpu("GPU-a-0", "two".into()));
    let drained_gpus = &cluster.state.nodes[node].drained_gpus;
    assert_eq!((drained_gpus.len(), &*drained_gpus[0].reason), (1, "two"));
    // Each reboot replaces the node's GPU. A drained GPU stays in `drained_gpus` after it is
    // replaced, so the list fills up.
    for boot_number in 2..2 + DRAINED_GPUS_MAX as u128 - 1 {
        let new_inventory = node_inventory(&format!("b{boot_number}"), 8, &["H100"], boot_number);
        let uuid = new_inventory.devices[0].uuid.clone();
        update_inventory(&mut cluster, node, |inventory| *inventory = new_inventory).unwrap();
        cluster.apply_ok(admin, drain_gpu(&uuid, String::new()));
    }
    let new_inventory = node_inventory("last", 8, &["H100"], 999);
    update_inventory(&mut cluster, node, |inventory| *inventory = new_inventory).unwrap();
    let rejection = cluster.apply_refused(admin, drain_gpu("GPU-last-0", String::new()));
    assert!(matches!(rejection, Rejection::LimitReached { .. }), "{rejection}");
}

#[test]
fn a_blocking_condition_prevents_placement_and_a_warning_does_not() {
    let mut cluster = TestCluster::new();
    let node = cluster.join_node("a", 8, &["H100"]);
    update_inventory(&mut cluster, node, |inventory| {
        inventory.conditions = vec![condition(ConditionKind::GpuSlow, Some(0))];
    })
    .unwrap();
    let allocation = place_gpu_job(&mut cluster, node, 0).unwrap();
    cluster.run_to_end(node, allocation, ExitCause::Exited(0));
    update_inventory(&mut cluster, node, |inventory| {
        inventory.conditions = vec![condition(ConditionKind::CheckFailed, None)];
    })
    .unwrap();
    assert!(cluster.state.nodes[node].is_unhealthy);
    assert!(place_gpu_job(&mut cluster, node, 0).is_err());
    update_inventory(&mut cluster, node, |inventory| inventory.conditions.clear()).unwrap();
    place_gpu_job(&mut cluster, node, 0).unwrap();
    assert_eq!(cluster.state.check(), []);
}

#[test]
fn invalid_conditions_are_rejected() {
    let mut cluster = TestCluster::new();
    let node = cluster.join_node("a", 8, &["H100"]);
    let mut assert_rejected = |conditions: Vec<Condition>| {
        let result =
            update_inventory(&mut cluster, node, |inventory| inventory.conditions = conditions);
        assert!(result.is_err());
    };
    let slow_gpu = || condition(ConditionKind::GpuSlow, Some(0));
    let duplicates = vec![slow_gpu(), slow_gpu()];
    assert_rejected(duplicates);
    let on_missing_gpu = condition(ConditionKind::GpuSlow, Some(1));
    assert_rejected(vec![on_missing_gpu]);
    let unsorted = vec![condition(ConditionKind::ClockSkew, None), slow_gpu()];
    assert_rejected(unsorted);
    let too_long_reason = "x".repeat(CONDITION_BYTES_MAX + 1);
    assert_rejected(vec![Condition { reason: too_long_reason, ..slow_gpu() }]);
    assert!(cluster.state.nodes[node].inventory.conditions.is_empty());
}

/// Cordons a node by failing two jobs on it, and returns their ids as text.
fn cordon_by_failures(cluster: &mut TestCluster, node: NodeId) -> Vec<String> {
    let mut job_ids = Vec::new();
    for _ in 0..2 {
        let job = cluster.submit(single_task_job());
        let allocation = cluster.place(job, TaskRange::one(0), &[node]);
        cluster.report_exited(node, allocation, GPU_CHECK_FAILED);
        cluster.report_reaped(node, allocation);
        job_ids.push(job.to_string());
    }
    assert!(cluster.state.nodes[node].is_cordoned);
    job_ids
}

#[test]
fn a_passed_health_check_ends_a_cordon_and_each_cordon_lasts_longer() {
    let mut cluster = TestCluster::new();
    let node = cluster.join_node("a", 4, &[]);
    let job_ids = cordon_by_failures(&mut cluster, node).join(", ");
    // The wording of the stored reason is frozen, so that all versions store the same text.
    let stored_reason =
        cluster.state.nodes[node].cordon_details.as_ref().unwrap().reason_key.to_string();
    assert_eq!(
        stored_reason,
        format!("attempts of jobs {job_ids} failed here, at last: {GPU_CHECK_FAILED}")
    );
    // A health check that an operator requests does not end the cordon early.
    cluster.apply_ok(cluster.admin_actor(), Command::Node(NodeCommand::RequestHealthCheck(node)));
    update_inventory(&mut cluster, node, |inventory| inventory.completed_health_check_number = 1)
        .unwrap();
    assert!(cluster.state.nodes[node].is_cordoned);
    cluster.advance_time(CORDON_DURATION_MS);
    assert_eq!(cluster.state.nodes[node].requested_health_check_number, 2, "a check is requested");
    assert_eq!(cluster.state.desired_set(node).unwrap().health_check_number, 2);
    // The check fails, so it is requested again later.
    update_inventory(&mut cluster, node, |inventory| {
        inventory.completed_health_check_number = 2;
        inventory.conditions = vec![condition(ConditionKind::CheckFailed, None)];
    })
    .unwrap();
    assert!(cluster.state.nodes[node].is_cordoned);
    cluster.advance_time(CORDON_DURATION_MS);
    assert_eq!(cluster.state.nodes[node].requested_health_check_number, 3);
    update_inventory(&mut cluster, node, |inventory| {
        inventory.completed_health_check_number = 3;
        inventory.conditions.clear();
    })
    .unwrap();
    assert!(!cluster.state.nodes[node].is_cordoned);
    assert_eq!(cluster.state.nodes[node].cordon_details, None);

    cordon_by_failures(&mut cluster, node);
    cluster.advance_time(CORDON_DURATION_MS);
    assert_eq!(
        cluster.state.nodes[node].requested_health_check_number, 3,
        "the second cordon lasts twice as long"
    );
    cluster.advance_time(CORDON_DURATION_MS);
    assert_eq!(cluster.state.nodes[node].requested_health_check_number, 4);
    update_inventory(&mut cluster, node, |inventory| inventory.completed_health_check_number = 4)
        .unwrap();
    // A successful job resets the count of cordons.
    let job = cluster.submit(single_task_job());
    let allocation = cluster.place(job, TaskRange::one(0), &[node]);
    cluster.run_to_end(node, allocation, ExitCause::Exited(0));
    assert_eq!(cluster.state.nodes[node].cordon_count, 0);
    assert_eq!(cluster.state.check(), []);
}

/// Runs up to six jobs in a row on one node, each of which exits with `cause`. Returns whether a
/// cluster at feature level `level` cordons the node.
fn is_cordoned_by(level: FeatureLevel, cause: ExitCause) -> bool {
    let mut cluster = TestCluster::at_level(level);
    let node = cluster.join_node("a", 4, &[]);
    for _ in 0..6 {
        let job = cluster.submit(single_task_job());
        let allocation = cluster.place(job, TaskRange::one(0), &[node]);
        cluster.report_exited(node, allocation, cause);
        cluster.report_reaped(node, allocation);
        if cluster.state.nodes[node].is_cordoned {
            return true;
        }
    }
    false
}

#[test]
fn the_latest_feature_level_cordons_only_for_node_faults_unlike_the_initial_one() {
    let prepare_failed = ExitCause::PrepareFailed;
    for (cause, cordons_at_initial_level, cordons_at_latest_level) in [
        (ExitCause::GpuFault(79), true, true),
        (prepare_failed(PrepareStep::NodeCheck), true, true),
        // Mistakes of users.
        (ExitCause::StartFailed(2), true, false),
        (ExitCause::DiskFull, true, false),
        (prepare_failed(PrepareStep::Account), true, false),
        // The agent was stopped together with its shims, or the node was powered off.
        (ExitCause::Lost(LostReason::Shim), true, false),
        (ExitCause::Lost(LostReason::Reboot), true, false),
        // The coordinators were unreachable.
        (ExitCause::Lost(LostReason::LeaseExpired), true, false),
        (ExitCause::Exited(1), false, false),
    ] {
        assert_eq!(
            is_cordoned_by(feature::replay::INITIAL, cause),
            cordons_at_initial_level,
            "{cause}"
        );
        assert_eq!(is_cordoned_by(FEATURE_LEVEL_MAX, cause), cordons_at_latest_level, "{cause}");
    }
}

/// Joins a node whose agent has a burn-in test.
fn join_node_with_burn_in(cluster: &mut TestCluster) -> NodeId {
    let node = cluster.join_node("a", 4, &[]);
    let name = capability::BURN_IN.into();
    let burn_in = Capability { name, details: "".into(), unavailable_reason: None };
    update_inventory(cluster, node, |inventory| inventory.capabilities = Some([burn_in].into()))
        .unwrap();
    node
}

/// Completes the requested health check, after which the node has conditions of these kinds.
fn complete_check(cluster: &mut TestCluster, node: NodeId, kinds: &[ConditionKind]) {
    let check_number = cluster.state.nodes[node].requested_health_check_number;
    update_inventory(cluster, node, |inventory| {
        inventory.completed_health_check_number = check_number;
        inventory.conditions = kinds.iter().map(|kind| condition(*kind, None)).collect();
    })
    .unwrap();
    assert_eq!(cluster.state.check(), []);
}

#[test]
fn a_burn_in_test_follows_a_drain_a_crash_and_a_loss_but_not_a_planned_reboot() {
    let mut cluster = TestCluster::new();
    let node = join_node_with_burn_in(&mut cluster);
    let admin = cluster.admin_actor();
    // Asserts that the node takes no work until it has passed its burn-in test.
    let pass_required_burn_in = |cluster: &mut TestCluster| {
        assert!(cluster.state.nodes[node].is_unhealthy);
        assert_eq!(cluster.state.check(), []);
        complete_check(cluster, node, &[]);
        assert!(!cluster.state.nodes[node].is_unhealthy);
    };
    let reboot = |cluster: &mut TestCluster, boot_number| {
        let boot_id = BootId::from_u128(boot_number);
        update_inventory(cluster, node, |inventory| inventory.boot_id = boot_id).unwrap();
    };
    let schedule = DrainSchedule { delay_ms: 0, grace_ms: None, reason: String::new() };
    cluster.apply_ok(admin, Command::Node(NodeCommand::Drain { node, schedule }));
    cluster.apply_ok(admin, Command::Node(NodeCommand::Undrain(node)));
    pass_required_burn_in(&mut cluster);
    // The reboot of an idle node counts as planned, so the node takes work without a test.
    reboot(&mut cluster, 901);
    let job = cluster.submit(single_task_job());
    cluster.place(job, TaskRange::one(0), &[node]);
    // The reboot of a node that has an attempt counts as a crash.
    reboot(&mut cluster, 902);
    pass_required_burn_in(&mut cluster);
    let lease = cluster.state.nodes[node].lease;
    cluster.apply_ok(Actor::Leader, Command::Node(NodeCommand::MarkSuspect { node, lease }));
    cluster.apply_ok(admin, Command::Node(NodeCommand::ConfirmDead(node)));
    pass_required_burn_in(&mut cluster);
}

#[test]
fn a_cordoned_node_that_fails_its_burn_in_test_waits_for_an_operator() {
    let mut cluster = TestCluster::new();
    let node = join_node_with_burn_in(&mut cluster);
    cordon_by_failures(&mut cluster, node);
    cluster.advance_time(CORDON_DURATION_MS);
    complete_check(&mut cluster, node, &[ConditionKind::BurnInFailed]);
    let incident = cluster.state.nodes[node].recent_incidents(cluster.state.now_ms()).last();
    assert_eq!(incident.map(|incident| incident.kind), Some(IncidentKind::FailedTest));
    cluster.advance_time(100 * CORDON_DURATION_MS);
    assert_eq!(cluster.state.nodes[node].requested_health_check_number, 1);
    cluster.apply_ok(cluster.admin_actor(), Command::Node(NodeCommand::RequestHealthCheck(node)));
    complete_check(&mut cluster, node, &[]);
    assert!(cluster.state.nodes[node].accepts_work(cluster.state.now_ms()));
}

#[test]
fn an_older_level_rejects_link_conditions_and_does_not_wait_for_the_burn_in_test() {
    use ConditionKind::{BurnIn, ClockSkew, LinkDown};
    let mut cluster = TestCluster::at_level(feature::replay::EXPERIMENTS);
    let node = join_node_with_burn_in(&mut cluster);
    let conditions = [ClockSkew, LinkDown, BurnIn].map(|kind| condition(kind, None));
    let report = |inventory: &mut Inventory| inventory.conditions = conditions.to_vec();
    // This feature level does not know `LinkDown` and `BurnIn`.
    assert!(update_inventory(&mut cluster, node, report).is_err());
    // At this level, a node is not unhealthy while it waits for its burn-in test.
    cluster.apply_ok(cluster.admin_actor(), Command::Node(NodeCommand::RequestHealthCheck(node)));
    assert!(!cluster.state.nodes[node].is_unhealthy, "older coordinators must decide alike");
}
