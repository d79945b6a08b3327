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

fn gpu_placement(node: NodeId, gpu: usize) -> Placement {
    let share = ShareChoice { node, group: 0, gpus: devices([gpu]) };
    Placement { job: JobId(0), tasks: vec![TaskRange::one(0)], shares: vec![share] }
}

fn place(lab: &mut Lab, node: NodeId, gpu: usize) -> Result<AllocationId, Rejection> {
    let job = lab.submit(with_gpus(1));
    lab.try_place(Placement { job, ..gpu_placement(node, gpu) })
}

/// Reports a changed inventory as the node's agent.
fn update_inventory(
    lab: &mut Lab,
    node: NodeId,
    change: impl FnOnce(&mut Inventory),
) -> Result<(), Rejection> {
    let mut inventory = (*lab.state.nodes[node].facts).clone();
    change(&mut inventory);
    let command = Command::Node(NodeCommand::Update { node, inventory });
    let outcome = lab.apply(Actor::Node(node), None, command).reply;
    outcome.map(drop)
}

fn condition(kind: ConditionKind, device: Option<u16>) -> Condition {
    Condition { kind, device, since_wall_ms: 5, why: "why".into(), until_boot: false }
}

#[test]
fn a_drained_gpu_is_not_granted_but_the_other_gpu_is() {
    let mut lab = Lab::new();
    let node = lab.join("a", 8, &["H100", "H100"]);
    let user = lab.user();
    let gpu = "GPU-a-0".to_string();
    let reason = "noisy fan".to_string();
    let held = place(&mut lab, node, 0).unwrap();
    let drain = NodeCommand::DrainGpu { node, gpu: gpu.clone(), reason };
    lab.ok(user, Command::Node(drain));
    assert!(lab.state.allocations.contains(held), "the running attempt continues");
    lab.run_to_end(node, held, ExitCause::Exited(0));
    assert!(place(&mut lab, node, 0).is_err());
    assert_eq!(lab.state.nodes[node].free_devices().len(), 1);
    place(&mut lab, node, 1).unwrap();
    // After a reboot, the GPUs may be listed in a different order.
    let boot = inventory("b", 8, &["H100"], 9).boot;
    update_inventory(&mut lab, node, |facts| {
        facts.boot = boot;
        facts.devices.reverse();
    })
    .unwrap();
    assert!(place(&mut lab, node, 1).is_err());
    lab.ok(user, Command::Node(NodeCommand::UndrainGpu { node, gpu }));
    assert_eq!(lab.state.nodes[node].check, 1, "the node must check its health again");
    place(&mut lab, node, 1).unwrap();
    assert_eq!(lab.state.check(), []);
}

#[test]
fn a_node_may_report_fewer_resources_than_its_jobs_hold() {
    let mut lab = Lab::new();
    let node = lab.join("a", 8, &[]);
    let mut large = single();
    large.shape.groups[0].memory = RequestedAmount::Exactly(32 * GIB);
    large.shape.groups[0].disk = Bytes(100 * GIB);
    let large = lab.submit(large);
    let held = lab.place(large, TaskRange::one(0), &[node]);
    // Other users of the file system fill the disk, and the operating system reserves memory.
    update_inventory(&mut lab, node, |facts| {
        facts.amounts.disk_bytes -= 10 * GIB;
        facts.amounts.memory_bytes -= 2 * GIB;
    })
    .unwrap();
    let mut small = single();
    small.shape.groups[0].memory = RequestedAmount::Exactly(0);
    let small = lab.submit(small);
    let small_allocation = lab.place(small, TaskRange::one(0), &[node]);
    let third = lab.submit(single());
    let share = ShareChoice { node, group: 0, gpus: GpuGrant::NONE };
    let third = Placement { job: third, tasks: vec![TaskRange::one(0)], shares: vec![share] };
    assert!(lab.try_place(third.clone()).is_err(), "its memory is held");
    lab.run_to_end(node, held, ExitCause::Exited(0));
    lab.run_to_end(node, small_allocation, ExitCause::Exited(0));
    lab.try_place(third).unwrap();
    assert_eq!(lab.state.check(), []);
}

#[test]
fn only_existing_gpus_can_be_drained_and_their_number_is_limited() {
    let mut lab = Lab::new();
    let node = lab.join("a", 8, &["H100"]);
    let user = lab.user();
    let drain = |gpu: &str, reason: String| {
        Command::Node(NodeCommand::DrainGpu { node, gpu: gpu.into(), reason })
    };
    lab.refused(user, drain("GPU-b-0", String::new()));
    lab.refused(user, drain("GPU-a-0", "x".repeat(REASON_BYTES_MAX + 1)));
    lab.refused(user, Command::Node(NodeCommand::UndrainGpu { node, gpu: "GPU-b-0".into() }));
    lab.ok(user, drain("GPU-a-0", "one".into()));
    lab.ok(user, drain("GPU-a-0", "two".into()));
    let held = &lab.state.nodes[node].held_back;
    assert_eq!((held.len(), &*held[0].reason), (1, "two"));
    // GPUs that were removed from the node can fill the list.
    for boot in 2..2 + HELD_BACK_MAX as u128 - 1 {
        let other = inventory(&format!("b{boot}"), 8, &["H100"], boot);
        let uuid = other.devices[0].uuid.clone();
        update_inventory(&mut lab, node, |facts| *facts = other).unwrap();
        lab.ok(user, drain(&uuid, String::new()));
    }
    let other = inventory("last", 8, &["H100"], 999);
    update_inventory(&mut lab, node, |facts| *facts = other).unwrap();
    let refused = lab.refused(user, drain("GPU-last-0", String::new()));
    assert!(matches!(refused, Rejection::LimitReached { .. }), "{refused}");
}

#[test]
fn a_blocking_condition_prevents_placement_and_a_warning_does_not() {
    let mut lab = Lab::new();
    let node = lab.join("a", 8, &["H100"]);
    update_inventory(&mut lab, node, |facts| {
        facts.conditions = vec![condition(ConditionKind::GpuSlow, Some(0))];
    })
    .unwrap();
    let held = place(&mut lab, node, 0).unwrap();
    lab.run_to_end(node, held, ExitCause::Exited(0));
    update_inventory(&mut lab, node, |facts| {
        facts.conditions = vec![condition(ConditionKind::CheckFailed, None)];
    })
    .unwrap();
    assert!(lab.state.nodes[node].unwell);
    assert!(place(&mut lab, node, 0).is_err());
    update_inventory(&mut lab, node, |facts| facts.conditions.clear()).unwrap();
    place(&mut lab, node, 0).unwrap();
    assert_eq!(lab.state.check(), []);
}

#[test]
fn invalid_conditions_are_rejected() {
    let mut lab = Lab::new();
    let node = lab.join("a", 8, &["H100"]);
    let mut refused = |conditions: Vec<Condition>| {
        let result = update_inventory(&mut lab, node, |facts| facts.conditions = conditions);
        assert!(result.is_err());
    };
    let slow = || condition(ConditionKind::GpuSlow, Some(0));
    refused(vec![slow(), slow()]);
    refused(vec![condition(ConditionKind::GpuSlow, Some(1))]);
    refused(vec![condition(ConditionKind::ClockOff, None), slow()]);
    refused(vec![Condition { why: "x".repeat(CONDITION_BYTES_MAX + 1), ..slow() }]);
    assert!(lab.state.nodes[node].facts.conditions.is_empty());
}

/// Cordons a node by failing two jobs on it, and returns their ids.
fn cordon(lab: &mut Lab, node: NodeId) -> Vec<String> {
    let mut jobs = Vec::new();
    for _ in 0..2 {
        let job = lab.submit(single());
        let allocation = lab.place(job, TaskRange::one(0), &[node]);
        lab.exit(node, allocation, GPU_CHECK_FAILED);
        lab.reap(node, allocation);
        jobs.push(job.to_string());
    }
    assert!(lab.state.nodes[node].cordoned);
    jobs
}

#[test]
fn a_passed_check_lifts_a_cordon_and_each_cordon_lasts_longer() {
    let mut lab = Lab::new();
    let node = lab.join("a", 4, &[]);
    let jobs = cordon(&mut lab, node).join(", ");
    let reason = lab.state.nodes[node].cordon.as_ref().unwrap().reason.to_string();
    assert_eq!(reason, format!("attempts of jobs {jobs} failed here, at last: {GPU_CHECK_FAILED}"));
    // A check that an operator requests does not lift the cordon early.
    lab.ok(lab.user(), Command::Node(NodeCommand::Check(node)));
    update_inventory(&mut lab, node, |facts| facts.checked = 1).unwrap();
    assert!(lab.state.nodes[node].cordoned);
    lab.wait(CORDON_MS);
    assert_eq!(lab.state.nodes[node].check, 2, "a check is requested");
    assert_eq!(lab.state.desired(node).unwrap().check, 2);
    // The check fails, so it is requested again later.
    update_inventory(&mut lab, node, |facts| {
        facts.checked = 2;
        facts.conditions = vec![condition(ConditionKind::CheckFailed, None)];
    })
    .unwrap();
    assert!(lab.state.nodes[node].cordoned);
    lab.wait(CORDON_MS);
    assert_eq!(lab.state.nodes[node].check, 3);
    update_inventory(&mut lab, node, |facts| {
        facts.checked = 3;
        facts.conditions.clear();
    })
    .unwrap();
    assert!(!lab.state.nodes[node].cordoned);
    assert_eq!(lab.state.nodes[node].cordon, None);

    cordon(&mut lab, node);
    lab.wait(CORDON_MS);
    assert_eq!(lab.state.nodes[node].check, 3, "twice as long");
    lab.wait(CORDON_MS);
    assert_eq!(lab.state.nodes[node].check, 4);
    update_inventory(&mut lab, node, |facts| facts.checked = 4).unwrap();
    // A successful job resets the count of cordons.
    let job = lab.submit(single());
    let allocation = lab.place(job, TaskRange::one(0), &[node]);
    lab.run_to_end(node, allocation, ExitCause::Exited(0));
    assert_eq!(lab.state.nodes[node].cordons, 0);
    assert_eq!(lab.state.check(), []);
}

/// Whether up to six consecutive jobs that exit with `cause` cordon a node at `level`.
fn is_cordoned_by(level: FeatureLevel, cause: ExitCause) -> bool {
    let mut lab = Lab::at_level(level);
    let node = lab.join("a", 4, &[]);
    for _ in 0..6 {
        let job = lab.submit(single());
        let allocation = lab.place(job, TaskRange::one(0), &[node]);
        lab.exit(node, allocation, cause);
        lab.reap(node, allocation);
        if lab.state.nodes[node].cordoned {
            return true;
        }
    }
    false
}

#[test]
fn a_node_is_cordoned_only_for_node_faults() {
    let step = ExitCause::PrepareFailed;
    for (cause, at_initial_level, at_latest_level) in [
        (ExitCause::GpuFault(79), true, true),
        (step(PrepareStep::NodeCheck), true, true),
        // Mistakes of users.
        (ExitCause::StartFailed(2), true, false),
        (ExitCause::DiskFull, true, false),
        (step(PrepareStep::Account), true, false),
        // The agent was stopped together with its shims, or the node was powered off.
        (ExitCause::Lost(LostReason::Shim), true, false),
        (ExitCause::Lost(LostReason::Reboot), true, false),
        // The coordinators were unreachable.
        (ExitCause::Lost(LostReason::LeaseExpired), true, false),
        (ExitCause::Exited(1), false, false),
    ] {
        assert_eq!(is_cordoned_by(feature::INITIAL, cause), at_initial_level, "{cause}");
        assert_eq!(is_cordoned_by(FEATURE_LEVEL_MAX, cause), at_latest_level, "{cause}");
    }
}
