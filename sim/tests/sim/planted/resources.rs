//! Planted violations about resources: allocations, GPUs, quotas, queue order and usage accounting.

use super::attempts::{run, start};
use super::*;
use yard_common::Bytes;
use yard_common::gpu::{DeviceSet, GpuGrant};
use yard_core::agent::AssignmentId;
use yard_core::state::{Leftover, Node};
use yard_scheduler::Planned;
use yard_sim::ground_truth::Run;

planted! {
    "first_not_overtaken": a_gang_that_loses_its_nodes,
    "gang_all_or_nothing": a_gang_that_lost_a_share,
    "gang_all_or_nothing": a_node_that_holds_what_is_gone,
    "gpu_one_holder": a_gpu_with_two_holders,
    "less_is_no_loss": a_grant_of_disk_that_is_gone,
    "less_is_no_loss": a_loss_by_a_word,
    "limits_kept": a_grant_beyond_a_limit,
    "limits_kept": an_array_beyond_its_throttle,
    "limits_kept": a_start_beyond_a_limit_that_was_set_since,
    "queue_order": a_plan_that_passes_a_job_over,
    "reaped_before_granted": a_grant_of_what_is_not_reaped,
    "usage_adds_up": a_hold_that_is_not_billed,
}

/// Two jobs have allocations but have not started, when a quota of one task is set. That recalls
/// the excess allocation; unless `keeps_recall`, the test undoes the recall.
fn after_a_limit(keeps_recall: bool) -> Found {
    let mut cluster = Lab::new();
    cluster.state.feature_level = FEATURE_LEVEL_MAX;
    cluster.submit(1, |_| ());
    cluster.submit(1, |_| ());
    cluster.start();
    let quota = HolderLimit { tasks: Some(1), ..HolderLimit::default() };
    let set_quota = Command::Holder(Holder::SetLimit(LimitScope::Queue(QueueId(0)), Some(quota)));
    let (reply, events) = cluster.apply(ADMIN, set_quota.clone());
    if !keeps_recall {
        let ids: Vec<_> = cluster.state.allocations.iter().map(|(id, _)| id).collect();
        for id in ids {
            cluster.state.allocations.get_mut(id).expect("it was granted").keep = 1;
        }
    }
    Shown::begun().command((LEADER, set_quota), Ok(reply), events, &cluster.state)
}

fn a_start_beyond_a_limit_that_was_set_since() -> Found {
    let keeps_recall = false;
    after_a_limit(keeps_recall)
}

#[test]
fn a_start_within_a_limit_that_was_set_since() {
    let keeps_recall = true;
    assert_eq!(after_a_limit(keeps_recall), None);
}

fn a_gang_that_loses_its_nodes() -> Found {
    a_gang_is_overtaken(NodeId(1), |_| ())
}

#[test]
fn a_change_of_a_node_that_the_gang_cannot_use_moves_no_hold() {
    let violation = a_gang_is_overtaken(NodeId(2), |node| node.cordoned = true);
    assert_eq!(violation, Some("first_not_overtaken"));
}

#[test]
fn a_hold_may_move_when_a_node_gains_disk_or_reaps_a_share_in_doubt() {
    let remove_disk = |node: &mut Node| node.facts.make_mut().amounts.disk_bytes = 0;
    assert_eq!(a_gang_is_overtaken(NodeId(1), remove_disk), None);
    let id = AssignmentId { allocation: AllocationId(99), group: 0 };
    let leftover = Leftover {
        amounts: Default::default(),
        gpus: GpuGrant::default(),
        in_doubt: true,
        job: JobId(0),
        chain: Default::default(),
    };
    assert_eq!(
        a_gang_is_overtaken(NodeId(1), |node| _ = node.leftovers.insert(id, leftover)),
        None
    );
}

/// A gang waits for all of nodes 0 and 1, and then a later job is placed on node 1. Node 2 has no
/// GPUs, so the gang cannot use it. `modify_earlier` modifies `changed_node` in the state of the
/// earlier round only, so the checkers see that modification being undone.
fn a_gang_is_overtaken(changed_node: NodeId, modify_earlier: impl FnOnce(&mut Node)) -> Found {
    let mut cluster = Lab::new();
    cluster.join(2, Vec::new());
    let make_exclusive = |compiled: &mut JobPlan| compiled.shape.exclusive = true;
    cluster.submit(1, |_| ());
    cluster.start();
    cluster.submit(2, make_exclusive);
    let mut checkers = Shown::begun();
    let policy = Policy::default();
    let mut observe_round = |state: &State| {
        let plan = Plan::default();
        let now_ms = state.now_ms();
        let planned = Planned { plan, complete: false, ..Default::default() };
        checkers.see(&Seen::Planned { state, planned: &planned, now_ms, policy: &policy })
    };
    let node = NodeId(1);
    let mut earlier_state = cluster.state.clone();
    modify_earlier(earlier_state.nodes.get_mut(changed_node).expect("the node has joined"));
    assert_eq!(observe_round(&earlier_state), None);
    let job = cluster.submit(1, |_| ());
    let free_gpus = cluster.state.nodes[node].free_devices().positions().take(1).collect();
    let assignments = vec![ShareChoice { node, group: 0, gpus: GpuGrant::whole(free_gpus) }];
    let placement = Placement { job, tasks: vec![TaskRange::one(0)], shares: assignments };
    let plan = Plan { placements: vec![placement], ..Plan::default() };
    cluster.apply(Actor::Leader, Command::Plan(plan));
    observe_round(&cluster.state)
}

fn a_gang_that_lost_a_share() -> Found {
    let mut cluster = Lab::new();
    cluster.submit(2, |_| ());
    cluster.start();
    let mut checkers = Shown::begun();
    assert_eq!(checkers.audit(&cluster.state), None);
    let allocation =
        cluster.state.allocations.get_mut(cluster.allocation()).expect("it was granted");
    allocation.shares.pop();
    checkers.audit(&cluster.state)
}

fn a_node_that_holds_what_is_gone() -> Found {
    let mut cluster = Lab::new();
    cluster.submit(1, |_| ());
    cluster.start();
    let release_events = vec![Event::Freed(cluster.allocation())];
    cluster.state.allocations.remove(cluster.allocation());
    Shown::begun().facts(release_events, &cluster.state)
}

/// Two jobs run on one machine, each with `parts` of the same GPU. A whole GPU has 10,000 parts.
fn two_holders_of(parts: u16) -> Found {
    let mut checkers = Shown::begun();
    for allocation in [1, 2] {
        let grant = GpuGrant { devices: DeviceSet::one(2), parts };
        checkers.truth.grants.insert((AllocationId(allocation), 0, 0), grant);
    }
    assert_eq!(start(&mut checkers, run(0, 1, 1)), None);
    start(&mut checkers, Run { job: JobId(2), ..run(0, 2, 1) })
}

fn a_gpu_with_two_holders() -> Found {
    two_holders_of(5_001)
}

#[test]
fn a_gpu_that_two_share() {
    assert_eq!(two_holders_of(5_000), None);
}

/// A command by which node 0 reports a modified inventory.
fn tell(state: &State, modify: impl FnOnce(&mut Inventory)) -> NodeCommand {
    let mut inventory = (*state.nodes[NodeId(0)].facts).clone();
    modify(&mut inventory);
    NodeCommand::Update { node: NodeId(0), inventory }
}

/// Observes the grant of a job with `disk_bytes` of disk, on a node that has only half of that.
fn a_grant_of(disk_bytes: u64) -> Found {
    let mut cluster = Lab::new();
    cluster.submit(1, |compiled| compiled.shape.groups[0].disk = Bytes(disk_bytes));
    let grants = cluster.start();
    assert_eq!(Shown::begun().facts(grants.clone(), &cluster.state), None);
    let update = tell(&cluster.state, |inventory| inventory.amounts.disk_bytes = disk_bytes / 2);
    cluster.apply(Actor::Node(NodeId(0)), Command::Node(update));
    Shown::begun().facts(grants, &cluster.state)
}

fn a_grant_of_disk_that_is_gone() -> Found {
    a_grant_of(1 << 30)
}

#[test]
fn a_grant_that_needs_no_disk() {
    assert_eq!(a_grant_of(0), None);
}

/// A node reports boot 1 and then `second_boot`. With the second report, it loses an assignment.
fn a_loss_by(second_boot: u128) -> Found {
    let cluster = Lab::new();
    let mut checkers = Shown::begun();
    let mut report_boot = |boot, events| {
        let update = tell(&cluster.state, |inventory| inventory.boot = BootId::from_u128(boot));
        checkers.command((LEADER, Command::Node(update)), Ok(Reply::Done), events, &cluster.state)
    };
    assert_eq!(report_boot(1, vec![]), None);
    report_boot(
        second_boot,
        vec![Event::ShareLost { allocation: AllocationId(1), node: NodeId(0) }],
    )
}

fn a_loss_by_a_word() -> Found {
    a_loss_by(1)
}

#[test]
fn a_loss_by_a_boot() {
    assert_eq!(a_loss_by(2), None);
}

/// Observes two grants in a state with a quota of `tasks_max`. The quota is set after the grants,
/// so that it cannot prevent them.
fn two_grants_under(tasks_max: u64) -> Found {
    let mut cluster = Lab::new();
    cluster.submit(1, |_| ());
    cluster.submit(1, |_| ());
    let grants = cluster.start();
    let quota = HolderLimit { tasks: Some(tasks_max), ..HolderLimit::default() };
    let set_quota = Holder::SetLimit(LimitScope::Queue(QueueId(0)), Some(quota));
    cluster.apply(ADMIN, Command::Holder(set_quota));
    Shown::begun().facts(grants, &cluster.state)
}

fn a_grant_beyond_a_limit() -> Found {
    two_grants_under(1)
}

#[test]
fn a_grant_at_a_limit() {
    assert_eq!(two_grants_under(2), None);
}

fn an_array_beyond_its_throttle() -> Found {
    let mut cluster = Lab::new();
    let tasks = TaskRange { first: 0, len: 2 };
    let array = yard_core::job::Array {
        tasks,
        running_max: Some(2),
        failures_max: None,
        shown: Vec::new(),
    };
    let job = cluster.submit(1, |compiled| compiled.array = Some(array));
    let grants = cluster.start();
    assert_eq!(Shown::begun().facts(grants.clone(), &cluster.state), None);
    let compiled = cluster.state.jobs.get_mut(job).expect("it was submitted").plan.make_mut();
    compiled.array.as_mut().expect("it is an array").running_max = Some(1);
    Shown::begun().facts(grants, &cluster.state)
}

fn a_plan_that_passes_a_job_over() -> Found {
    let mut cluster = Lab::new();
    cluster.submit(1, |_| ());
    cluster.submit(1, |_| ());
    let mut checkers = Shown::begun();
    let policy = Policy::default();
    let mut observe_plan = |plan: Plan| {
        let planned = Planned { plan, complete: true, ..Default::default() };
        let state = &cluster.state;
        let now_ms = cluster.state.now_ms();
        checkers.see(&Seen::Planned { state, planned: &planned, now_ms, policy: &policy })
    };
    // The checker examines only every fifth plan, so the faulty one must be the tenth.
    for _ in 0..9 {
        assert_eq!(observe_plan(cluster.plan()), None);
    }
    let mut plan = cluster.plan();
    plan.placements.remove(0);
    observe_plan(plan)
}

/// GPU 0 is granted on a machine where unreaped processes of another allocation hold the GPU
/// `held_gpu_index`.
fn a_grant_beside_processes_that_hold(held_gpu_index: usize) -> Found {
    let mut cluster = Lab::new();
    cluster.submit(1, |_| ());
    let grants = cluster.start();
    let assignment =
        cluster.state.allocations.get(cluster.allocation()).expect("it was granted").shares[0];
    assert!(assignment.gpus.devices.contains(0), "the first GPU is granted first");
    let mut checkers = Shown::begun();
    let machine_index = assignment.node.0 as usize;
    let allocation = AllocationId(99);
    let held_gpu = GpuGrant::whole(DeviceSet::one(held_gpu_index));
    checkers.truth.grants.insert((allocation, 0, machine_index), held_gpu);
    checkers.truth.processes.insert((machine_index, AssignmentId { allocation, group: 0 }));
    checkers.facts(grants, &cluster.state)
}

fn a_grant_of_what_is_not_reaped() -> Found {
    a_grant_beside_processes_that_hold(0)
}

#[test]
fn a_grant_beside_what_is_not_reaped() {
    assert_eq!(a_grant_beside_processes_that_hold(1), None);
}

fn a_hold_that_is_not_billed() -> Found {
    let mut cluster = Lab::new();
    cluster.submit(1, |_| ());
    let grants = cluster.start();
    let mut checkers = Shown::begun();
    assert_eq!(checkers.facts(grants, &cluster.state), None);
    let (_, command) = tick();
    cluster.apply(Actor::Leader, command);
    // The event reports that the allocation was released, but the state has recorded no usage for
    // it.
    assert_eq!(checkers.facts(vec![Event::Freed(cluster.allocation())], &cluster.state), None);
    checkers.over(&cluster.state)
}

#[test]
fn a_hold_that_lasts() {
    let mut cluster = Lab::new();
    cluster.submit(1, |_| ());
    let grants = cluster.start();
    let mut checkers = Shown::begun();
    assert_eq!(checkers.facts(grants, &cluster.state), None);
    assert_eq!(checkers.over(&cluster.state), None);
}
