//! Planted violations about resources: allocations, GPUs, quotas, queue order and usage accounting.
//! A planted violation is a fabricated history that an invariant must detect.
//!
//! A *grant* is the creation of an allocation. Jobs request one GPU on each of their nodes.

use super::attempts::{new_execution, observe_start};
use super::*;
use yard_common::Bytes;
use yard_common::gpu::{DeviceSet, GpuGrant};
use yard_core::agent::AssignmentId;
use yard_core::state::{Leftover, Node};
use yard_scheduler::RoundResult;
use yard_sim::ground_truth::Execution;

// Generates a test from each pair: an invariant's name, and a function that violates it.
planted! {
    "queue_head_not_overtaken": detects_first_gang_being_overtaken,
    "gang_all_or_nothing": detects_gang_with_a_missing_assignment,
    "gang_all_or_nothing": detects_node_holding_a_released_allocation,
    "gpu_not_oversubscribed": detects_oversubscribed_gpu,
    "shrunk_node_keeps_jobs": detects_grant_of_more_disk_than_the_node_has,
    "shrunk_node_keeps_jobs": detects_assignment_lost_without_a_reboot,
    "quotas_respected": detects_grant_beyond_a_quota,
    "quotas_respected": detects_array_exceeding_its_running_limit,
    "quotas_respected": detects_start_allowed_beyond_a_new_quota,
    "queue_order": detects_plan_that_skips_the_first_job,
    "reaped_before_granted": detects_grant_of_a_gpu_with_unreaped_processes,
    "usage_adds_up": detects_released_allocation_without_recorded_usage,
}

/// A quota of one task is set while two jobs have allocations but have not started. The state then
/// *recalls* the excess task: its node may no longer start it. Unless `keeps_recall` is set, the
/// test undoes that.
fn observe_quota_set_after_grants(keeps_recall: bool) -> MaybeViolation {
    let mut cluster = TestCluster::new();
    cluster.submit(ONE_NODE, |_| ());
    cluster.submit(ONE_NODE, |_| ());
    cluster.commit_plan();
    let quota = QuotaLimits { tasks: Some(1), ..QuotaLimits::default() };
    let set_quota =
        Command::Config(ConfigCommand::SetQuota(QuotaScope::Queue(QueueId(0)), Some(quota)));
    let (reply, events) = cluster.apply(ADMIN, set_quota.clone());
    if !keeps_recall {
        let ids: Vec<_> = cluster.state.allocations.iter().map(|(id, _)| id).collect();
        for id in ids {
            cluster
                .state
                .allocations
                .get_mut(id)
                .expect("the allocation exists")
                .startable_task_count = 1;
        }
    }
    Checkers::with_leader().observe_command((LEADER, set_quota), Ok(reply), events, &cluster.state)
}

fn detects_start_allowed_beyond_a_new_quota() -> MaybeViolation {
    let keeps_recall = false;
    observe_quota_set_after_grants(keeps_recall)
}

#[test]
fn accepts_recall_of_grants_beyond_a_new_quota() {
    let keeps_recall = true;
    assert_eq!(observe_quota_set_after_grants(keeps_recall), None);
}

fn detects_first_gang_being_overtaken() -> MaybeViolation {
    observe_overtaken_gang(NodeId(1), |_| ())
}

#[test]
fn detects_overtaking_despite_a_change_of_an_ineligible_node() {
    let violation = observe_overtaken_gang(NodeId(2), |node| node.is_cordoned = true);
    assert_eq!(violation, Some("queue_head_not_overtaken"));
}

#[test]
fn accepts_overtaking_after_a_node_gains_disk_or_reaps_a_lost_assignment() {
    // Each closure sets the node's state before the change.
    let had_no_disk = |node: &mut Node| node.inventory.make_mut().amounts.disk_bytes = 0;
    assert_eq!(observe_overtaken_gang(NodeId(1), had_no_disk), None);
    let id = AssignmentId { allocation: AllocationId(99), group_index: 0 };
    let leftover = Leftover {
        amounts: Default::default(),
        gpus: GpuGrant::default(),
        may_still_run: true,
        job: JobId(0),
        chain: Default::default(),
        reap_expected_at_ms: None,
    };
    let had_leftover = |node: &mut Node| _ = node.leftover_assignments.insert(id, leftover);
    assert_eq!(observe_overtaken_gang(NodeId(1), had_leftover), None);
}

/// A gang waits for nodes 0 and 1, and then a later job overtakes it on node 1. Node 2 has no GPUs,
/// so the gang cannot use it. The checkers observe one round before that placement, and one after
/// it. `set_earlier_state` makes `changed_node` differ in the first round, so that the node appears
/// to have changed between the rounds.
fn observe_overtaken_gang(
    changed_node: NodeId,
    set_earlier_state: impl FnOnce(&mut Node),
) -> MaybeViolation {
    let mut cluster = TestCluster::new();
    let no_gpus = Vec::new();
    cluster.join_node(2, no_gpus);
    let make_exclusive = |compiled: &mut CompiledJob| compiled.shape.is_exclusive = true;
    cluster.submit(ONE_NODE, |_| ());
    cluster.commit_plan();
    cluster.submit(TWO_NODES, make_exclusive);
    let mut checkers = Checkers::with_leader();
    let scheduler_inputs = SchedulerInputs::default();
    let mut observe_round = |state: &State| {
        let plan = Plan::default();
        let now_ms = state.now_ms();
        let round_result = RoundResult { plan, is_complete: false, ..Default::default() };
        checkers.observe(&Observation::Planned {
            state,
            round_result: &round_result,
            now_ms,
            scheduler_inputs: &scheduler_inputs,
        })
    };
    let node = NodeId(1);
    let mut earlier_state = cluster.state.clone();
    set_earlier_state(earlier_state.nodes.get_mut(changed_node).expect("the node has joined"));
    assert_eq!(observe_round(&earlier_state), None);
    let job = cluster.submit(ONE_NODE, |_| ());
    let free_gpus = cluster.state.nodes[node].free_devices().positions().take(1).collect();
    let assignments =
        vec![AssignmentChoice { node, group_index: 0, gpus: GpuGrant::whole(free_gpus) }];
    let placement = Placement { job, tasks: vec![TaskRange::one(0)], assignments };
    let plan = Plan { placements: vec![placement], ..Plan::default() };
    cluster.apply(Actor::Leader, Command::Plan(plan));
    observe_round(&cluster.state)
}

fn detects_gang_with_a_missing_assignment() -> MaybeViolation {
    let mut cluster = TestCluster::new();
    cluster.submit(TWO_NODES, |_| ());
    cluster.commit_plan();
    let mut checkers = Checkers::with_leader();
    assert_eq!(checkers.observe_periodic_check(&cluster.state), None);
    let allocation = cluster
        .state
        .allocations
        .get_mut(cluster.first_allocation())
        .expect("the allocation exists");
    allocation.assignments.pop();
    checkers.observe_periodic_check(&cluster.state)
}

fn detects_node_holding_a_released_allocation() -> MaybeViolation {
    let mut cluster = TestCluster::new();
    cluster.submit(ONE_NODE, |_| ());
    cluster.commit_plan();
    let release_events = vec![Event::AllocationReleased(cluster.first_allocation())];
    cluster.state.allocations.remove(cluster.first_allocation());
    Checkers::with_leader().observe_events(release_events, &cluster.state)
}

/// Two jobs run on one machine, each with `parts` of the same GPU. A whole GPU has 10,000 parts.
fn observe_shared_gpu(parts: u16) -> MaybeViolation {
    let mut checkers = Checkers::with_leader();
    let group_index = 0;
    let machine_index = 0;
    let attempt = 1;
    for allocation in [1, 2] {
        let grant = GpuGrant { devices: DeviceSet::single(2), parts };
        checkers
            .truth
            .gpu_grants
            .insert((AllocationId(allocation), group_index, machine_index), grant);
    }
    let execution_of = |allocation| new_execution(machine_index, allocation, attempt);
    assert_eq!(observe_start(&mut checkers, execution_of(1)), None);
    observe_start(&mut checkers, Execution { job: JobId(2), ..execution_of(2) })
}

fn detects_oversubscribed_gpu() -> MaybeViolation {
    observe_shared_gpu(5_001)
}

#[test]
fn accepts_two_jobs_with_half_a_gpu_each() {
    assert_eq!(observe_shared_gpu(5_000), None);
}

/// A command by which node 0 reports a modified inventory.
fn inventory_update(state: &State, modify: impl FnOnce(&mut Inventory)) -> NodeCommand {
    let mut inventory = (*state.nodes[NodeId(0)].inventory).clone();
    modify(&mut inventory);
    NodeCommand::UpdateInventory { node: NodeId(0), inventory }
}

/// Observes the grant of a job with `disk_bytes` of disk, on a node that has only half of that.
fn observe_grant_with_disk(disk_bytes: u64) -> MaybeViolation {
    let mut cluster = TestCluster::new();
    cluster.submit(ONE_NODE, |compiled| compiled.shape.groups[0].disk = Bytes(disk_bytes));
    let grants = cluster.commit_plan();
    assert_eq!(Checkers::with_leader().observe_events(grants.clone(), &cluster.state), None);
    let update =
        inventory_update(&cluster.state, |inventory| inventory.amounts.disk_bytes = disk_bytes / 2);
    cluster.apply(Actor::Node(NodeId(0)), Command::Node(update));
    Checkers::with_leader().observe_events(grants, &cluster.state)
}

fn detects_grant_of_more_disk_than_the_node_has() -> MaybeViolation {
    observe_grant_with_disk(1 << 30)
}

#[test]
fn accepts_grant_without_disk_on_a_node_without_disk() {
    assert_eq!(observe_grant_with_disk(0), None);
}

/// A node reports boot 1 and then `second_boot`. With the second report, it loses an assignment.
fn observe_loss_on_inventory_update(second_boot: u128) -> MaybeViolation {
    let cluster = TestCluster::new();
    let mut checkers = Checkers::with_leader();
    let mut report_boot = |boot, events| {
        let update = inventory_update(&cluster.state, |inventory| {
            inventory.boot_id = BootId::from_u128(boot)
        });
        checkers.observe_command(
            (LEADER, Command::Node(update)),
            Ok(Reply::Done),
            events,
            &cluster.state,
        )
    };
    assert_eq!(report_boot(1, vec![]), None);
    report_boot(
        second_boot,
        vec![Event::AssignmentsLost { allocation: AllocationId(1), node: NodeId(0) }],
    )
}

fn detects_assignment_lost_without_a_reboot() -> MaybeViolation {
    observe_loss_on_inventory_update(1)
}

#[test]
fn accepts_assignment_lost_in_a_reboot() {
    assert_eq!(observe_loss_on_inventory_update(2), None);
}

/// Observes two grants in a state with a quota of `tasks_max`. The quota is set after the grants,
/// so that it cannot prevent them.
fn observe_two_grants_under_quota(tasks_max: u64) -> MaybeViolation {
    let mut cluster = TestCluster::new();
    cluster.submit(ONE_NODE, |_| ());
    cluster.submit(ONE_NODE, |_| ());
    let grants = cluster.commit_plan();
    let quota = QuotaLimits { tasks: Some(tasks_max), ..QuotaLimits::default() };
    let set_quota = ConfigCommand::SetQuota(QuotaScope::Queue(QueueId(0)), Some(quota));
    cluster.apply(ADMIN, Command::Config(set_quota));
    Checkers::with_leader().observe_events(grants, &cluster.state)
}

fn detects_grant_beyond_a_quota() -> MaybeViolation {
    observe_two_grants_under_quota(1)
}

#[test]
fn accepts_grants_up_to_a_quota() {
    assert_eq!(observe_two_grants_under_quota(2), None);
}

fn detects_array_exceeding_its_running_limit() -> MaybeViolation {
    let mut cluster = TestCluster::new();
    let tasks = TaskRange { first: 0, len: 2 };
    let array = yard_core::job::TaskArray {
        tasks,
        running_max: Some(2),
        failures_max: None,
        user_indices: Vec::new(),
    };
    let job = cluster.submit(ONE_NODE, |compiled| compiled.array = Some(array));
    let grants = cluster.commit_plan();
    assert_eq!(Checkers::with_leader().observe_events(grants.clone(), &cluster.state), None);
    let compiled =
        cluster.state.jobs.get_mut(job).expect("the job was submitted").compiled.make_mut();
    compiled.array.as_mut().expect("the job is an array").running_max = Some(1);
    Checkers::with_leader().observe_events(grants, &cluster.state)
}

fn detects_plan_that_skips_the_first_job() -> MaybeViolation {
    let mut cluster = TestCluster::new();
    cluster.submit(ONE_NODE, |_| ());
    cluster.submit(ONE_NODE, |_| ());
    let mut checkers = Checkers::with_leader();
    let scheduler_inputs = SchedulerInputs::default();
    let mut observe_plan = |plan: Plan| {
        let round_result = RoundResult { plan, is_complete: true, ..Default::default() };
        let state = &cluster.state;
        let now_ms = cluster.state.now_ms();
        checkers.observe(&Observation::Planned {
            state,
            round_result: &round_result,
            now_ms,
            scheduler_inputs: &scheduler_inputs,
        })
    };
    // The checker examines only every fifth plan. After nine valid plans, it examines the faulty
    // one.
    for _ in 0..9 {
        assert_eq!(observe_plan(cluster.plan()), None);
    }
    let mut plan = cluster.plan();
    plan.placements.remove(0);
    observe_plan(plan)
}

/// GPU 0 is granted on a machine where unreaped processes of another allocation hold the GPU
/// `held_gpu_index`.
fn observe_grant_next_to_unreaped_processes(held_gpu_index: usize) -> MaybeViolation {
    let mut cluster = TestCluster::new();
    cluster.submit(ONE_NODE, |_| ());
    let grants = cluster.commit_plan();
    let assignment = cluster
        .state
        .allocations
        .get(cluster.first_allocation())
        .expect("the allocation exists")
        .assignments[0];
    assert!(assignment.gpus.devices.contains(0), "the first GPU is granted first");
    let mut checkers = Checkers::with_leader();
    let machine_index = assignment.node.0 as usize;
    let allocation = AllocationId(99);
    let held_gpu = GpuGrant::whole(DeviceSet::single(held_gpu_index));
    let group_index = 0;
    checkers.truth.gpu_grants.insert((allocation, group_index, machine_index), held_gpu);
    checkers.truth.processes.insert((machine_index, AssignmentId { allocation, group_index }));
    checkers.observe_events(grants, &cluster.state)
}

fn detects_grant_of_a_gpu_with_unreaped_processes() -> MaybeViolation {
    observe_grant_next_to_unreaped_processes(0)
}

#[test]
fn accepts_grant_of_a_gpu_that_no_unreaped_process_holds() {
    assert_eq!(observe_grant_next_to_unreaped_processes(1), None);
}

fn detects_released_allocation_without_recorded_usage() -> MaybeViolation {
    let mut cluster = TestCluster::new();
    cluster.submit(ONE_NODE, |_| ());
    let grants = cluster.commit_plan();
    let mut checkers = Checkers::with_leader();
    assert_eq!(checkers.observe_events(grants, &cluster.state), None);
    let (_, command) = tick_command();
    cluster.apply(Actor::Leader, command);
    // The event reports that the allocation was released, but the state has recorded no usage for
    // it.
    assert_eq!(
        checkers.observe_events(
            vec![Event::AllocationReleased(cluster.first_allocation())],
            &cluster.state
        ),
        None
    );
    checkers.observe_end_of_run(&cluster.state)
}

#[test]
fn accepts_allocation_that_is_still_held_at_the_end() {
    let mut cluster = TestCluster::new();
    cluster.submit(ONE_NODE, |_| ());
    let grants = cluster.commit_plan();
    let mut checkers = Checkers::with_leader();
    assert_eq!(checkers.observe_events(grants, &cluster.state), None);
    assert_eq!(checkers.observe_end_of_run(&cluster.state), None);
}
