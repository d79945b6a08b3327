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
use yard_core::job::RequestedAmount;
use yard_core::limits::{CONDITION_BYTES_MAX, CORDON_MS, HELD_BACK_MAX, REASON_BYTES_MAX};

const GPU_CHECK_FAILED: ExitCause = ExitCause::PrepareFailed(PrepareStep::GpuCheck);

/// Submits a job with one GPU, and tries to place it on the node's GPU at `gpu_position`.
fn place(cluster: &mut Lab, node: NodeId, gpu_position: usize) -> Result<AllocationId, Rejection> {
    let job = cluster.submit(with_gpus(1));
    let assignment = ShareChoice { node, group: 0, gpus: devices([gpu_position]) };
    cluster.try_place(Placement { job, tasks: vec![TaskRange::one(0)], shares: vec![assignment] })
}

/// Reports a changed inventory as the node's agent.
fn update_inventory(
    cluster: &mut Lab,
    node: NodeId,
    change: impl FnOnce(&mut Inventory),
) -> Result<(), Rejection> {
    let mut inventory = (*cluster.state.nodes[node].facts).clone();
    change(&mut inventory);
    let command = Command::Node(NodeCommand::Update { node, inventory });
    let outcome = cluster.apply(Actor::Node(node), None, command).reply;
    outcome.map(drop)
}

fn condition(kind: ConditionKind, device: Option<u16>) -> Condition {
    Condition { kind, device, since_wall_ms: 5, why: "why".into(), until_boot: false }
}

#[test]
fn a_drained_gpu_is_not_granted_but_the_other_gpu_is() {
    let mut cluster = Lab::new();
    let node = cluster.join("a", 8, &["H100", "H100"]);
    let admin = cluster.user();
    let gpu_uuid = "GPU-a-0".to_string();
    let reason = "noisy fan".to_string();
    let allocation = place(&mut cluster, node, 0).unwrap();
    let drain = NodeCommand::DrainGpu { node, gpu: gpu_uuid.clone(), reason };
    cluster.ok(admin, Command::Node(drain));
    assert!(cluster.state.allocations.contains(allocation), "the running attempt continues");
    cluster.run_to_end(node, allocation, ExitCause::Exited(0));
    assert!(place(&mut cluster, node, 0).is_err());
    assert_eq!(cluster.state.nodes[node].free_devices().len(), 1);
    place(&mut cluster, node, 1).unwrap();
    // After a reboot, the GPUs may be listed in a different order.
    let new_boot_id = inventory("b", 8, &["H100"], 9).boot;
    update_inventory(&mut cluster, node, |inventory| {
        inventory.boot = new_boot_id;
        inventory.devices.reverse();
    })
    .unwrap();
    assert!(place(&mut cluster, node, 1).is_err());
    cluster.ok(admin, Command::Node(NodeCommand::UndrainGpu { node, gpu: gpu_uuid }));
    assert_eq!(cluster.state.nodes[node].check, 1, "the undrain requests a health check");
    place(&mut cluster, node, 1).unwrap();
    assert_eq!(cluster.state.check(), []);
}

#[test]
fn a_node_may_report_fewer_resources_than_its_jobs_hold() {
    let mut cluster = Lab::new();
    let node = cluster.join("a", 8, &[]);
    let mut large_compiled = single();
    large_compiled.shape.groups[0].memory = RequestedAmount::Exactly(32 * GIB);
    large_compiled.shape.groups[0].disk = Bytes(100 * GIB);
    let large_job = cluster.submit(large_compiled);
    let large_allocation = cluster.place(large_job, TaskRange::one(0), &[node]);
    // Other users of the file system fill the disk, and the operating system reserves memory.
    update_inventory(&mut cluster, node, |inventory| {
        inventory.amounts.disk_bytes -= 10 * GIB;
        inventory.amounts.memory_bytes -= 2 * GIB;
    })
    .unwrap();
    let mut small_compiled = single();
    small_compiled.shape.groups[0].memory = RequestedAmount::Exactly(0);
    let small_job = cluster.submit(small_compiled);
    let small_allocation = cluster.place(small_job, TaskRange::one(0), &[node]);
    let third_job = cluster.submit(single());
    let assignment = ShareChoice { node, group: 0, gpus: GpuGrant::NONE };
    let third_placement =
        Placement { job: third_job, tasks: vec![TaskRange::one(0)], shares: vec![assignment] };
    assert!(cluster.try_place(third_placement.clone()).is_err(), "the large job holds all memory");
    cluster.run_to_end(node, large_allocation, ExitCause::Exited(0));
    cluster.run_to_end(node, small_allocation, ExitCause::Exited(0));
    cluster.try_place(third_placement).unwrap();
    assert_eq!(cluster.state.check(), []);
}

#[test]
fn only_existing_gpus_can_be_drained_and_their_number_is_limited() {
    let mut cluster = Lab::new();
    let node = cluster.join("a", 8, &["H100"]);
    let admin = cluster.user();
    let drain_gpu = |gpu: &str, reason: String| {
        Command::Node(NodeCommand::DrainGpu { node, gpu: gpu.into(), reason })
    };
    cluster.refused(admin, drain_gpu("GPU-b-0", String::new()));
    cluster.refused(admin, drain_gpu("GPU-a-0", "x".repeat(REASON_BYTES_MAX + 1)));
    cluster.refused(admin, Command::Node(NodeCommand::UndrainGpu { node, gpu: "GPU-b-0".into() }));
    cluster.ok(admin, drain_gpu("GPU-a-0", "one".into()));
    cluster.ok(admin, drain_gpu("GPU-a-0", "two".into()));
    let drained_gpus = &cluster.state.nodes[node].held_back;
    assert_eq!((drained_gpus.len(), &*drained_gpus[0].reason), (1, "two"));
    // Drained GPUs stay on the list after they are replaced, so they can fill it.
    for boot_id in 2..2 + HELD_BACK_MAX as u128 - 1 {
        let new_inventory = inventory(&format!("b{boot_id}"), 8, &["H100"], boot_id);
        let uuid = new_inventory.devices[0].uuid.clone();
        update_inventory(&mut cluster, node, |inventory| *inventory = new_inventory).unwrap();
        cluster.ok(admin, drain_gpu(&uuid, String::new()));
    }
    let new_inventory = inventory("last", 8, &["H100"], 999);
    update_inventory(&mut cluster, node, |inventory| *inventory = new_inventory).unwrap();
    let rejection = cluster.refused(admin, drain_gpu("GPU-last-0", String::new()));
    assert!(matches!(rejection, Rejection::LimitReached { .. }), "{rejection}");
}

#[test]
fn a_blocking_condition_prevents_placement_and_a_warning_does_not() {
    let mut cluster = Lab::new();
    let node = cluster.join("a", 8, &["H100"]);
    update_inventory(&mut cluster, node, |inventory| {
        inventory.conditions = vec![condition(ConditionKind::GpuSlow, Some(0))];
    })
    .unwrap();
    let allocation = place(&mut cluster, node, 0).unwrap();
    cluster.run_to_end(node, allocation, ExitCause::Exited(0));
    update_inventory(&mut cluster, node, |inventory| {
        inventory.conditions = vec![condition(ConditionKind::CheckFailed, None)];
    })
    .unwrap();
    assert!(cluster.state.nodes[node].unwell);
    assert!(place(&mut cluster, node, 0).is_err());
    update_inventory(&mut cluster, node, |inventory| inventory.conditions.clear()).unwrap();
    place(&mut cluster, node, 0).unwrap();
    assert_eq!(cluster.state.check(), []);
}

#[test]
fn invalid_conditions_are_rejected() {
    let mut cluster = Lab::new();
    let node = cluster.join("a", 8, &["H100"]);
    let mut assert_rejected = |conditions: Vec<Condition>| {
        let result =
            update_inventory(&mut cluster, node, |inventory| inventory.conditions = conditions);
        assert!(result.is_err());
    };
    let slow_gpu = || condition(ConditionKind::GpuSlow, Some(0));
    // The conditions are a duplicate, on a GPU that does not exist, unsorted, and too long.
    assert_rejected(vec![slow_gpu(), slow_gpu()]);
    assert_rejected(vec![condition(ConditionKind::GpuSlow, Some(1))]);
    assert_rejected(vec![condition(ConditionKind::ClockOff, None), slow_gpu()]);
    assert_rejected(vec![Condition { why: "x".repeat(CONDITION_BYTES_MAX + 1), ..slow_gpu() }]);
    assert!(cluster.state.nodes[node].facts.conditions.is_empty());
}

/// Cordons a node by failing two jobs on it, and returns their ids as text.
fn cordon(cluster: &mut Lab, node: NodeId) -> Vec<String> {
    let mut job_ids = Vec::new();
    for _ in 0..2 {
        let job = cluster.submit(single());
        let allocation = cluster.place(job, TaskRange::one(0), &[node]);
        cluster.exit(node, allocation, GPU_CHECK_FAILED);
        cluster.reap(node, allocation);
        job_ids.push(job.to_string());
    }
    assert!(cluster.state.nodes[node].cordoned);
    job_ids
}

#[test]
fn a_passed_check_lifts_a_cordon_and_each_cordon_lasts_longer() {
    let mut cluster = Lab::new();
    let node = cluster.join("a", 4, &[]);
    let job_ids = cordon(&mut cluster, node).join(", ");
    let reason = cluster.state.nodes[node].cordon.as_ref().unwrap().reason.to_string();
    assert_eq!(
        reason,
        format!("attempts of jobs {job_ids} failed here, at last: {GPU_CHECK_FAILED}")
    );
    // A check that an operator requests does not lift the cordon early.
    cluster.ok(cluster.user(), Command::Node(NodeCommand::Check(node)));
    update_inventory(&mut cluster, node, |inventory| inventory.checked = 1).unwrap();
    assert!(cluster.state.nodes[node].cordoned);
    cluster.wait(CORDON_MS);
    assert_eq!(cluster.state.nodes[node].check, 2, "a check is requested");
    assert_eq!(cluster.state.desired(node).unwrap().check, 2);
    // The check fails, so it is requested again later.
    update_inventory(&mut cluster, node, |inventory| {
        inventory.checked = 2;
        inventory.conditions = vec![condition(ConditionKind::CheckFailed, None)];
    })
    .unwrap();
    assert!(cluster.state.nodes[node].cordoned);
    cluster.wait(CORDON_MS);
    assert_eq!(cluster.state.nodes[node].check, 3);
    update_inventory(&mut cluster, node, |inventory| {
        inventory.checked = 3;
        inventory.conditions.clear();
    })
    .unwrap();
    assert!(!cluster.state.nodes[node].cordoned);
    assert_eq!(cluster.state.nodes[node].cordon, None);

    cordon(&mut cluster, node);
    cluster.wait(CORDON_MS);
    assert_eq!(cluster.state.nodes[node].check, 3, "the second cordon lasts twice as long");
    cluster.wait(CORDON_MS);
    assert_eq!(cluster.state.nodes[node].check, 4);
    update_inventory(&mut cluster, node, |inventory| inventory.checked = 4).unwrap();
    // A successful job resets the count of cordons.
    let job = cluster.submit(single());
    let allocation = cluster.place(job, TaskRange::one(0), &[node]);
    cluster.run_to_end(node, allocation, ExitCause::Exited(0));
    assert_eq!(cluster.state.nodes[node].cordons, 0);
    assert_eq!(cluster.state.check(), []);
}

/// Whether up to six consecutive jobs that exit with `cause` cordon a node at `level`.
fn is_cordoned_by(level: FeatureLevel, cause: ExitCause) -> bool {
    let mut cluster = Lab::at_level(level);
    let node = cluster.join("a", 4, &[]);
    for _ in 0..6 {
        let job = cluster.submit(single());
        let allocation = cluster.place(job, TaskRange::one(0), &[node]);
        cluster.exit(node, allocation, cause);
        cluster.reap(node, allocation);
        if cluster.state.nodes[node].cordoned {
            return true;
        }
    }
    false
}

#[test]
fn a_node_is_cordoned_only_for_node_faults() {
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
        assert_eq!(is_cordoned_by(feature::INITIAL, cause), cordons_at_initial_level, "{cause}");
        assert_eq!(is_cordoned_by(FEATURE_LEVEL_MAX, cause), cordons_at_latest_level, "{cause}");
    }
}
