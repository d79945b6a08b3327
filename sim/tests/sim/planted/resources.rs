//! Resources: who holds them, within which limits, in which order, and who pays.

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

/// Two jobs were granted machines, and have not started when a limit of one task is set.
fn after_a_limit(is_called_back: bool) -> Found {
    let mut lab = Lab::new();
    lab.state.feature_level = FEATURE_LEVEL_MAX;
    lab.submit(1, |_| ());
    lab.submit(1, |_| ());
    lab.start();
    let limit = HolderLimit { tasks: Some(1), ..HolderLimit::default() };
    let set = Command::Holder(Holder::SetLimit(LimitScope::Queue(QueueId(0)), Some(limit)));
    let (reply, events) = lab.apply(ADMIN, set.clone());
    if !is_called_back {
        let ids: Vec<_> = lab.state.allocations.iter().map(|(id, _)| id).collect();
        for id in ids {
            lab.state.allocations.get_mut(id).expect("it was granted").keep = 1;
        }
    }
    Shown::begun().command((LEADER, set), Ok(reply), events, &lab.state)
}

fn a_start_beyond_a_limit_that_was_set_since() -> Found {
    after_a_limit(false)
}

#[test]
fn a_start_within_a_limit_that_was_set_since() {
    assert_eq!(after_a_limit(true), None);
}

fn a_gang_that_loses_its_nodes() -> Found {
    a_gang_is_overtaken(NodeId(1), |_| ())
}

#[test]
fn a_change_of_a_node_that_the_gang_cannot_use_moves_no_hold() {
    let found = a_gang_is_overtaken(NodeId(2), |node| node.cordoned = true);
    assert_eq!(found, Some("first_not_overtaken"));
}

#[test]
fn a_hold_may_move_when_a_node_gains_disk_or_reaps_a_share_in_doubt() {
    let remove_disk = |node: &mut Node| node.facts.make_mut().amounts.disk_bytes = 0;
    assert_eq!(a_gang_is_overtaken(NodeId(1), remove_disk), None);
    let id = AssignmentId { allocation: AllocationId(99), group: 0 };
    let share = Leftover {
        amounts: Default::default(),
        gpus: GpuGrant::default(),
        in_doubt: true,
        job: JobId(0),
        chain: Default::default(),
    };
    assert_eq!(a_gang_is_overtaken(NodeId(1), |node| _ = node.leftovers.insert(id, share)), None);
}

/// A gang waits for all of nodes 0 and 1, and node 1 gets other work. Node 2 has no GPUs, so the
/// gang cannot use it. `at_first` modifies the node `changed` in the round before.
fn a_gang_is_overtaken(changed: NodeId, at_first: impl FnOnce(&mut Node)) -> Found {
    let mut lab = Lab::new();
    lab.join(2, Vec::new());
    let whole = |plan: &mut JobPlan| plan.shape.exclusive = true;
    lab.submit(1, |_| ());
    lab.start();
    lab.submit(2, whole);
    let mut shown = Shown::begun();
    let policy = Policy::default();
    let mut see = |state: &State| {
        let plan = Plan::default();
        let now_ms = state.now_ms();
        let planned = Planned { plan, complete: false, ..Default::default() };
        shown.see(&Seen::Planned { state, planned: &planned, now_ms, policy: &policy })
    };
    let node = NodeId(1);
    let mut before = lab.state.clone();
    at_first(before.nodes.get_mut(changed).expect("the node has joined"));
    assert_eq!(see(&before), None);
    let job = lab.submit(1, |_| ());
    let free = lab.state.nodes[node].free_devices().positions().take(1).collect();
    let shares = vec![ShareChoice { node, group: 0, gpus: GpuGrant::whole(free) }];
    let placement = Placement { job, tasks: vec![TaskRange::one(0)], shares };
    let plan = Plan { placements: vec![placement], ..Plan::default() };
    lab.apply(Actor::Leader, Command::Plan(plan));
    see(&lab.state)
}

fn a_gang_that_lost_a_share() -> Found {
    let mut lab = Lab::new();
    lab.submit(2, |_| ());
    lab.start();
    let mut shown = Shown::begun();
    assert_eq!(shown.audit(&lab.state), None);
    let held = lab.state.allocations.get_mut(lab.allocation()).expect("it was granted");
    held.shares.pop();
    shown.audit(&lab.state)
}

fn a_node_that_holds_what_is_gone() -> Found {
    let mut lab = Lab::new();
    lab.submit(1, |_| ());
    lab.start();
    let freed = vec![Event::Freed(lab.allocation())];
    lab.state.allocations.remove(lab.allocation());
    Shown::begun().facts(freed, &lab.state)
}

/// Two jobs run on a machine with grants of so much of one GPU.
fn two_holders_of(parts: u16) -> Found {
    let mut shown = Shown::begun();
    for allocation in [1, 2] {
        let grant = GpuGrant { devices: DeviceSet::one(2), parts };
        shown.truth.grants.insert((AllocationId(allocation), 0, 0), grant);
    }
    assert_eq!(start(&mut shown, run(0, 1, 1)), None);
    start(&mut shown, Run { job: JobId(2), ..run(0, 2, 1) })
}

fn a_gpu_with_two_holders() -> Found {
    two_holders_of(5_001)
}

#[test]
fn a_gpu_that_two_share() {
    assert_eq!(two_holders_of(5_000), None);
}

/// A machine tells of itself.
fn tell(state: &State, change: impl FnOnce(&mut Inventory)) -> NodeCommand {
    let mut inventory = (*state.nodes[NodeId(0)].facts).clone();
    change(&mut inventory);
    NodeCommand::Update { node: NodeId(0), inventory }
}

/// A job got so much disk, and the machine has half of that.
fn a_grant_of(disk: u64) -> Found {
    let mut lab = Lab::new();
    lab.submit(1, |plan| plan.shape.groups[0].disk = Bytes(disk));
    let grants = lab.start();
    assert_eq!(Shown::begun().facts(grants.clone(), &lab.state), None);
    let update = tell(&lab.state, |inventory| inventory.amounts.disk_bytes = disk / 2);
    lab.apply(Actor::Node(NodeId(0)), Command::Node(update));
    Shown::begun().facts(grants, &lab.state)
}

fn a_grant_of_disk_that_is_gone() -> Found {
    a_grant_of(1 << 30)
}

#[test]
fn a_grant_that_needs_no_disk() {
    assert_eq!(a_grant_of(0), None);
}

/// A machine tells of less, and an attempt there ends.
fn a_loss_by(boot: u128) -> Found {
    let lab = Lab::new();
    let mut shown = Shown::begun();
    let mut say = |boot, events| {
        let update = tell(&lab.state, |inventory| inventory.boot = BootId::from_u128(boot));
        shown.command((LEADER, Command::Node(update)), Ok(Reply::Done), events, &lab.state)
    };
    assert_eq!(say(1, vec![]), None);
    say(boot, vec![Event::ShareLost { allocation: AllocationId(1), node: NodeId(0) }])
}

fn a_loss_by_a_word() -> Found {
    a_loss_by(1)
}

#[test]
fn a_loss_by_a_boot() {
    assert_eq!(a_loss_by(2), None);
}

/// Two jobs start under a limit on tasks that comes too late to stop them.
fn two_grants_under(tasks: u64) -> Found {
    let mut lab = Lab::new();
    lab.submit(1, |_| ());
    lab.submit(1, |_| ());
    let grants = lab.start();
    let limit = HolderLimit { tasks: Some(tasks), ..HolderLimit::default() };
    let set = Holder::SetLimit(LimitScope::Queue(QueueId(0)), Some(limit));
    lab.apply(ADMIN, Command::Holder(set));
    Shown::begun().facts(grants, &lab.state)
}

fn a_grant_beyond_a_limit() -> Found {
    two_grants_under(1)
}

#[test]
fn a_grant_at_a_limit() {
    assert_eq!(two_grants_under(2), None);
}

fn an_array_beyond_its_throttle() -> Found {
    let mut lab = Lab::new();
    let tasks = TaskRange { first: 0, len: 2 };
    let array = yard_core::job::Array {
        tasks,
        running_max: Some(2),
        failures_max: None,
        shown: Vec::new(),
    };
    let job = lab.submit(1, |plan| plan.array = Some(array));
    let grants = lab.start();
    assert_eq!(Shown::begun().facts(grants.clone(), &lab.state), None);
    let plan = lab.state.jobs.get_mut(job).expect("it was submitted").plan.make_mut();
    plan.array.as_mut().expect("it is an array").running_max = Some(1);
    Shown::begun().facts(grants, &lab.state)
}

fn a_plan_that_passes_a_job_over() -> Found {
    let mut lab = Lab::new();
    lab.submit(1, |_| ());
    lab.submit(1, |_| ());
    let mut shown = Shown::begun();
    let policy = Policy::default();
    let mut see = |plan: Plan| {
        let planned = Planned { plan, complete: true, ..Default::default() };
        let state = &lab.state;
        let now_ms = lab.state.now_ms();
        shown.see(&Seen::Planned { state, planned: &planned, now_ms, policy: &policy })
    };
    // Every fifth plan is looked at.
    for _ in 0..9 {
        assert_eq!(see(lab.plan()), None);
    }
    let mut plan = lab.plan();
    plan.placements.remove(0);
    see(plan)
}

/// A share is granted on a machine where processes of another allocation hold a GPU.
fn a_grant_beside_processes_that_hold(position: usize) -> Found {
    let mut lab = Lab::new();
    lab.submit(1, |_| ());
    let grants = lab.start();
    let share = lab.state.allocations.get(lab.allocation()).expect("it was granted").shares[0];
    assert!(share.gpus.devices.contains(0), "the first GPU is granted first");
    let mut shown = Shown::begun();
    let machine = share.node.0 as usize;
    let allocation = AllocationId(99);
    let held = GpuGrant::whole(DeviceSet::one(position));
    shown.truth.grants.insert((allocation, 0, machine), held);
    shown.truth.processes.insert((machine, AssignmentId { allocation, group: 0 }));
    shown.facts(grants, &lab.state)
}

fn a_grant_of_what_is_not_reaped() -> Found {
    a_grant_beside_processes_that_hold(0)
}

#[test]
fn a_grant_beside_what_is_not_reaped() {
    assert_eq!(a_grant_beside_processes_that_hold(1), None);
}

fn a_hold_that_is_not_billed() -> Found {
    let mut lab = Lab::new();
    lab.submit(1, |_| ());
    let grants = lab.start();
    let mut shown = Shown::begun();
    assert_eq!(shown.facts(grants, &lab.state), None);
    lab.apply(Actor::Leader, tick().1);
    // Watchers are told that it is free, but no bill says so.
    assert_eq!(shown.facts(vec![Event::Freed(lab.allocation())], &lab.state), None);
    shown.over(&lab.state)
}

#[test]
fn a_hold_that_lasts() {
    let mut lab = Lab::new();
    lab.submit(1, |_| ());
    let grants = lab.start();
    let mut shown = Shown::begun();
    assert_eq!(shown.facts(grants, &lab.state), None);
    assert_eq!(shown.over(&lab.state), None);
}
