//! Tests of `State::check`: each index and counter of a valid state is corrupted in turn, and the
//! matching rule must report a violation.

use crate::support::*;
use std::collections::BTreeSet;
use yard_common::ExitCause;
use yard_common::amount::Amounts;
use yard_common::id::*;
use yard_common::state::{AttemptState, JobState};
use yard_core::agent::Chain;
use yard_core::command::*;
use yard_core::provision::MachinePhase;
use yard_core::state::{Holdings, Member, Phase, Rule, State, Tasks};
use yard_core::table::Ordered;

/// A state with jobs that are running, blocked, in backoff, finished and queued, and with resources
/// promised to a task, a volume, a drain and a machine of a managed pool.
fn populated_state() -> State {
    let mut cluster = Lab::new();
    let node_a = cluster.join("a", 4, &["h100"]);
    let node_b = cluster.join("b", 4, &["h100"]);
    let running_job = cluster.submit(gang(2, 2));
    cluster.place(running_job, TaskRange::one(0), &[node_a, node_b]);
    let mut blocked_job = single();
    blocked_job.after.ok = vec![running_job];
    cluster.submit(blocked_job);
    let mut retried_job = with_gpus(1);
    retried_job.retry.user = 1;
    let backoff_job = cluster.submit(retried_job);
    let assignments = vec![ShareChoice { node: node_a, group: 0, gpus: devices([0]) }];
    let placement =
        Placement { job: backoff_job, tasks: vec![TaskRange::one(0)], shares: assignments };
    let allocation = cluster.try_place(placement).expect("the job fits on the node");
    cluster.start(node_a, allocation, 1);
    cluster.exit(node_a, allocation, ExitCause::Exited(1));
    let finished_job = cluster.submit(single());
    cluster.cancel(finished_job, None);
    let queued_job = cluster.submit(single());
    let promises = vec![Promise { job: queued_job, task: 0, nodes: vec![node_b], from_ms: 0 }];
    cluster.ok(Actor::Leader, Command::Plan(Plan { promises, ..Plan::default() }));
    let workspace = cluster.workspace;
    let name = "data".to_string();
    let definition = "nfs".to_string();
    let admin = cluster.user();
    cluster.ok(admin, Command::Holder(Holder::AddMount { workspace, name, definition }));
    let drain_plan = DrainPlan { in_ms: 60_000, deadline_ms: None, reason: String::new() };
    cluster.ok(admin, Command::Node(NodeCommand::Drain { node: node_b, plan: drain_plan }));
    let provider = cluster.add_provider("cloud");
    let pool = cluster.add_managed_pool("gpu", machines::provisioning(provider));
    let machine_ids = cluster.order_machines(pool, 1);
    cluster.boot_machine(machine_ids[0], 2);
    cluster.state
}

/// The rules that the audit reports as violated after `corrupt`.
fn violated_rules(corrupt: impl Fn(&mut State)) -> BTreeSet<Rule> {
    let mut state = populated_state();
    assert!(state.check().is_empty(), "the state is consistent before the corruption");
    corrupt(&mut state);
    let violations = state.check();
    assert!(violations.iter().all(|violation| !violation.to_string().is_empty()));
    violations.into_iter().map(|violation| violation.rule).collect()
}

// The ids that `populated_state` assigns.
const RUNNING: JobId = JobId(0);
const BLOCKED: JobId = JobId(1);
const ENDED: JobId = JobId(3);
const QUEUED: JobId = JobId(4);
const NODE: NodeId = NodeId(0);
const GANG: AllocationId = AllocationId(0);

type Corruption = fn(&mut State);

/// Adds a coordinator with an id that was never assigned.
fn unnumbered_member(state: &mut State) {
    let address = "a:1".into();
    let member = Member { address, joined: None, votes: false, leaves: false };
    state.members.insert(MemberId(state.member_last + 1), member);
}

/// Each corruption, with the rule that must detect it.
fn corruptions() -> Vec<(Rule, Corruption)> {
    [job_and_node_corruptions(), index_and_reference_corruptions(), machine_corruptions()].concat()
}

fn machine_corruptions() -> Vec<(Rule, Corruption)> {
    const MACHINE: MachineId = MachineId(1);
    const PROVIDER: PrincipalId = PrincipalId(1);
    const MANAGED_POOL: PoolId = PoolId(1);
    vec![
        (Rule::Services, |state| state.services = Ordered::default()),
        (Rule::Services, |state| state.principals[PROVIDER].unix = Some("ada".into())),
        (Rule::Machines, |state| state.machine_index.live = Ordered::default()),
        (Rule::Machines, |state| state.machine_last = 0),
        (Rule::Machines, |state| state.machines[MACHINE].provider = PrincipalId(0)),
        (Rule::Machines, |state| state.machines[MACHINE].node = None),
        (Rule::Machines, |state| state.machines[MACHINE].phase = MachinePhase::Draining),
        (Rule::Machines, |state| state.machines[MACHINE].idle_since_ms = None),
        (Rule::Machines, |state| state.nodes[NODE].machine = Some(MACHINE)),
        (Rule::Machines, |state| state.managed_pools[MANAGED_POOL].initial = 9),
    ]
}

fn job_and_node_corruptions() -> Vec<(Rule, Corruption)> {
    vec![
        (Rule::TaskCounts, |state| {
            state.jobs[QUEUED].tasks = Tasks::new(TaskRange::one(3), Phase::Queued)
        }),
        (Rule::JobState, |state| state.jobs[QUEUED].state = JobState::Running),
        (Rule::JobState, |state| state.jobs[RUNNING].allocations = 2),
        (Rule::JobState, |state| state.jobs[ENDED].ended = None),
        (Rule::JobState, |state| state.jobs[ENDED].waits.jobs = 1),
        (Rule::Pending, |state| state.pending = Ordered::default()),
        (Rule::Pending, |state| {
            let pending_key = state.jobs[BLOCKED].place(BLOCKED);
            state.pending.insert(pending_key, ());
        }),
        (Rule::Blocked, |state| state.jobs[QUEUED].waits.until_ms = 5),
        (Rule::Blocked, |state| state.jobs[BLOCKED].waits.jobs = 0),
        (Rule::Attempt, |state| state.allocations[GANG].chain = Chain::one(0, AttemptNumber(2))),
        (Rule::Attempt, |state| {
            let tasks = Tasks::new(TaskRange::one(0), Phase::Running(AllocationId(404)));
            state.jobs[QUEUED].tasks = tasks;
        }),
        (Rule::Attempt, |state| {
            state.jobs[RUNNING].tasks = Tasks::new(TaskRange::one(0), Phase::Queued)
        }),
        (Rule::Attempt, |state| state.allocations[GANG].started = 1),
        (Rule::Chain, |state| state.allocations[GANG].ended = 1),
        (Rule::Chain, |state| state.allocations[GANG].state = AttemptState::Stopping),
        (Rule::Chain, |state| state.allocations[GANG].cause = Some(ExitCause::Preempted)),
        (Rule::Gang, |state| state.allocations[GANG].shares.truncate(1)),
        (Rule::Gang, |state| state.allocations[GANG].shares[1].node = NODE),
        (Rule::NodeBooks, |state| state.nodes[NODE].used = Amounts::ZERO),
        (Rule::NodeBooks, |state| state.nodes[NODE].allocations = Ordered::default()),
        (Rule::NodeBooks, |state| state.nodes[NODE].leftovers = Ordered::default()),
        (Rule::NodeBooks, |state| drop(state.allocations.remove(GANG))),
        (Rule::Devices, |state| state.nodes[NODE].device_parts.make_mut()[0] = 0),
        (Rule::Devices, |state| state.nodes[NODE].device_parts.make_mut().push(0)),
        (Rule::Devices, |state| state.allocations[GANG].shares[0].gpus = devices([0])),
        (Rule::Pools, |state| state.pools[PoolId(0)].nodes = 1),
        (Rule::Pools, |state| state.pools[PoolId(0)].floor = None),
        (Rule::Holdings, |state| state.holdings = Holdings::default()),
        (Rule::Holdings, |state| state.allocations[GANG].shares[0].amounts.cpu_milli += 1),
    ]
}

fn index_and_reference_corruptions() -> Vec<(Rule, Corruption)> {
    vec![
        (Rule::Shapes, |state| state.jobs[QUEUED].shape = state.jobs[RUNNING].shape),
        (Rule::Dedup, |state| state.jobs[QUEUED].request = RequestId::from_u128(404)),
        (Rule::Dedup, |state| drop(state.jobs.remove(ENDED))),
        (Rule::Timers, |state| state.timers = Default::default()),
        (Rule::Timers, |state| state.jobs[QUEUED].waits.until_ms = 5),
        (Rule::Timers, |state| state.allocations[GANG].deadline_ms = None),
        (Rule::Timers, |state| state.nodes[NODE].maintenance_until_ms = u64::MAX),
        (Rule::Timers, |state| state.nodes[NODE].back = true),
        (Rule::Dependents, |state| state.dependents = Ordered::default()),
        (Rule::Dependents, |state| state.jobs[BLOCKED].waits.jobs = 2),
        (Rule::Ended, |state| state.ended = Ordered::default()),
        (Rule::Names, |state| state.nodes[NODE].name = "c".into()),
        (Rule::Names, |state| state.queues[QueueId(0)].name = "c".into()),
        (Rule::Names, |state| state.mount_names = Ordered::default()),
        (Rule::HolderCounts, |state| state.workspaces[WorkspaceId(0)].jobs = 0),
        (Rule::HolderCounts, |state| state.workspaces[WorkspaceId(0)].holds = 0),
        (Rule::HolderCounts, |state| state.queues[QueueId(0)].jobs = 0),
        (Rule::References, |state| state.jobs[QUEUED].owner = PrincipalId(404)),
        (Rule::References, |state| state.queues[QueueId(0)].set.pools = vec![PoolId(404)]),
        (Rule::References, |state| state.mounts[MountId(0)].workspace = WorkspaceId(404)),
        (Rule::References, |state| {
            let grant = Grant { workspace: Some(WorkspaceId(404)), role: Role::User };
            state.principals[PrincipalId(0)].grants.push(grant);
        }),
        (Rule::Reservations, |state| {
            let (key, promise) = state.reservations.first().expect("a promise");
            let key = *key;
            let promise = Promise { nodes: vec![NodeId(404)], ..promise.clone() };
            state.reservations.insert(key, promise);
        }),
        (Rule::Reservations, |state| drop(state.jobs.remove(QUEUED))),
        (Rule::Admin, |state| state.principals[PrincipalId(0)].disabled = true),
        (Rule::Members, unnumbered_member),
    ]
}

#[test]
fn every_corruption_is_detected() {
    for (number, (rule, corrupt)) in corruptions().into_iter().enumerate() {
        let violated = violated_rules(corrupt);
        assert!(violated.contains(&rule), "corruption {number} of {rule:?}: found {violated:?}");
    }
}

#[test]
fn every_rule_has_a_corruption() {
    let covered_rules: BTreeSet<Rule> = corruptions().into_iter().map(|(rule, _)| rule).collect();
    let uncovered_rules: Vec<_> =
        Rule::ALL.iter().filter(|rule| !covered_rules.contains(rule)).collect();
    assert!(uncovered_rules.is_empty(), "{uncovered_rules:?}");
}
