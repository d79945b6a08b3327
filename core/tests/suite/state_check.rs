//! Tests of `State::check`: each index and counter of a valid state is corrupted in turn, and the
//! matching rule must report a violation.

use crate::support::*;
use std::collections::BTreeSet;
use yard_common::ExitCause;
use yard_common::amount::Amounts;
use yard_common::id::*;
use yard_common::state::{AttemptState, JobState};
use yard_core::agent::Chain;
use yard_core::checkpoints::{SaveStatus, TaskCheckpoints};
use yard_core::command::*;
use yard_core::provision::MachinePhase;
use yard_core::state::{Member, QuotaTable, Rule, State, TaskPhase, Tasks};
use yard_core::table::OrderedMap;

/// A state with jobs that are running, blocked, in backoff, finished and queued. It also has a hold
/// for a task, a volume, a drain, a machine of a managed pool, and managed checkpoints.
fn populated_state() -> State {
    let mut cluster = TestCluster::new();
    let node_a = cluster.join_node("a", 4, &["h100"]);
    let node_b = cluster.join_node("b", 4, &["h100"]);
    let running_job = cluster.submit(gang_of(2, 2));
    cluster.place(running_job, TaskRange::one(0), &[node_a, node_b]);
    let mut blocked_job_definition = single_task_job();
    blocked_job_definition.dependencies.on_success = vec![running_job];
    cluster.submit(blocked_job_definition);
    let mut backoff_job_definition = job_with_gpus(1);
    backoff_job_definition.retry.user = 1;
    let backoff_job = cluster.submit(backoff_job_definition);
    let assignments =
        vec![AssignmentChoice { node: node_a, group_index: 0, gpus: whole_gpus([0]) }];
    let placement = Placement { job: backoff_job, tasks: vec![TaskRange::one(0)], assignments };
    let allocation = cluster.try_place(placement).expect("the job fits on the node");
    cluster.report_started(node_a, allocation, ONE_TASK);
    cluster.report_exited(node_a, allocation, ExitCause::Exited(1));
    let finished_job = cluster.submit(single_task_job());
    cluster.cancel(finished_job, None);
    let queued_job = cluster.submit(single_task_job());
    let holds =
        vec![SchedulerHold { job: queued_job, task: 0, nodes: vec![node_b], starts_at_ms: 0 }];
    cluster.apply_ok(Actor::Leader, Command::Plan(Plan { holds, ..Plan::default() }));
    let workspace = cluster.workspace;
    let name = "data".to_string();
    let definition = "nfs".to_string();
    let admin = cluster.admin_actor();
    cluster
        .apply_ok(admin, Command::Config(ConfigCommand::AddVolume { workspace, name, definition }));
    let schedule = DrainSchedule { delay_ms: 60_000, grace_ms: None, reason: String::new() };
    cluster.apply_ok(admin, Command::Node(NodeCommand::Drain { node: node_b, schedule }));
    let provider = cluster.add_provider("cloud");
    let pool = cluster.add_managed_pool("gpu", machines::default_provisioning_settings(provider));
    let machine_ids = cluster.order_machines(pool, 1);
    cluster.boot_machine(machine_ids[0], /* gpu_count */ 2);
    crate::managed_checkpoints::add_sample_records(&mut cluster);
    cluster.state
}

/// The rules that `State::check` reports as violated after `corrupt` has changed a valid state.
fn violated_rules(corrupt: impl Fn(&mut State)) -> BTreeSet<Rule> {
    let mut state = populated_state();
    assert!(state.check().is_empty(), "the state is consistent before the corruption");
    corrupt(&mut state);
    let violations = state.check();
    assert!(violations.iter().all(|violation| !violation.to_string().is_empty()));
    violations.into_iter().map(|violation| violation.rule).collect()
}

// The ids that `populated_state` assigns.
const RUNNING_JOB: JobId = JobId(0);
const BLOCKED_JOB: JobId = JobId(1);
const FINISHED_JOB: JobId = JobId(3);
const QUEUED_JOB: JobId = JobId(4);
const NODE_A: NodeId = NodeId(0);
const GANG_ALLOCATION: AllocationId = AllocationId(0);

type Corruption = fn(&mut State);

/// Adds a coordinator with an id that was never assigned.
fn add_coordinator_with_unassigned_id(state: &mut State) {
    let address = "a:1".into();
    let member =
        Member { address, join_record: None, is_promotion_requested: false, is_leaving: false };
    state.members.insert(MemberId(state.last_member_id + 1), member);
}

/// Each corruption, with the rule that must detect it.
fn corruptions() -> Vec<(Rule, Corruption)> {
    [
        job_and_node_corruptions(),
        index_and_reference_corruptions(),
        machine_corruptions(),
        checkpoint_corruptions(),
    ]
    .concat()
}

fn checkpoint_corruptions() -> Vec<(Rule, Corruption)> {
    /// The record of the only task with managed checkpoints. Its first checkpoint is being
    /// captured, the second is safe, and the third is durable.
    fn record(state: &mut State) -> &mut TaskCheckpoints {
        let task = *state.checkpoints.tasks.first().expect("a record").0;
        state.checkpoints.tasks.get_mut(&task).expect("a record")
    }
    let corruptions: [Corruption; 9] = [
        |state| state.checkpoints = Default::default(),
        |state| state.checkpoints.by_node = OrderedMap::default(),
        |state| {
            let task = TaskId { job: QUEUED_JOB, index: 0 };
            state.checkpoints.tasks.insert(task, TaskCheckpoints::default());
        },
        |state| record(state).attempt.as_mut().unwrap().announced_status = SaveStatus::Done,
        |state| record(state).last_number = 1,
        |state| record(state).uploading_number = Some(3),
        |state| record(state).checkpoints.swap(1, 2),
        |state| record(state).checkpoints[0].is_safe = true,
        |state| record(state).checkpoints[1].parts[0].holders.clear(),
    ];
    corruptions.map(|corrupt| (Rule::Checkpoints, corrupt)).into()
}

fn machine_corruptions() -> Vec<(Rule, Corruption)> {
    const MACHINE: MachineId = MachineId(1);
    const PROVIDER: PrincipalId = PrincipalId(1);
    const MANAGED_POOL: PoolId = PoolId(1);
    vec![
        (Rule::Services, |state| state.services = OrderedMap::default()),
        (Rule::Services, |state| state.principals[PROVIDER].unix_login = Some("ada".into())),
        (Rule::Machines, |state| state.machine_index.not_deleted = OrderedMap::default()),
        (Rule::Machines, |state| state.last_machine_id = 0),
        (Rule::Machines, |state| state.machines[MACHINE].provider = PrincipalId(0)),
        (Rule::Machines, |state| state.machines[MACHINE].node = None),
        (Rule::Machines, |state| state.machines[MACHINE].phase = MachinePhase::Draining),
        (Rule::Machines, |state| state.machines[MACHINE].idle_since_ms = None),
        (Rule::Machines, |state| state.nodes[NODE_A].machine = Some(MACHINE)),
        (Rule::Machines, |state| state.managed_pools[MANAGED_POOL].initial_machines_remaining = 9),
    ]
}

fn job_and_node_corruptions() -> Vec<(Rule, Corruption)> {
    vec![
        (Rule::TaskCounts, |state| {
            state.jobs[QUEUED_JOB].tasks = Tasks::new(TaskRange::one(3), TaskPhase::Queued)
        }),
        (Rule::JobState, |state| state.jobs[QUEUED_JOB].state = JobState::Running),
        (Rule::JobState, |state| state.jobs[RUNNING_JOB].allocation_count = 2),
        (Rule::JobState, |state| state.jobs[FINISHED_JOB].finished_at = None),
        (Rule::JobState, |state| state.jobs[FINISHED_JOB].blockers.unfinished_dependency_count = 1),
        (Rule::Pending, |state| state.pending_jobs = OrderedMap::default()),
        (Rule::Pending, |state| {
            let pending_key = state.jobs[BLOCKED_JOB].pending_key(BLOCKED_JOB);
            state.pending_jobs.insert(pending_key, ());
        }),
        (Rule::Blocked, |state| state.jobs[QUEUED_JOB].blockers.earliest_start_at_ms = 5),
        (Rule::Blocked, |state| state.jobs[BLOCKED_JOB].blockers.unfinished_dependency_count = 0),
        (Rule::Attempt, |state| {
            state.allocations[GANG_ALLOCATION].chain = Chain::of_one_task(0, AttemptNumber(2))
        }),
        (Rule::Attempt, |state| {
            let tasks = Tasks::new(TaskRange::one(0), TaskPhase::Running(AllocationId(404)));
            state.jobs[QUEUED_JOB].tasks = tasks;
        }),
        (Rule::Attempt, |state| {
            state.jobs[RUNNING_JOB].tasks = Tasks::new(TaskRange::one(0), TaskPhase::Queued)
        }),
        (Rule::Attempt, |state| state.allocations[GANG_ALLOCATION].started_task_count = 1),
        (Rule::Chain, |state| state.allocations[GANG_ALLOCATION].ended_task_count = 1),
        (Rule::Chain, |state| state.allocations[GANG_ALLOCATION].state = AttemptState::Stopping),
        (Rule::Chain, |state| {
            state.allocations[GANG_ALLOCATION].stop_cause = Some(ExitCause::Preempted)
        }),
        (Rule::Gang, |state| state.allocations[GANG_ALLOCATION].assignments.truncate(1)),
        (Rule::Gang, |state| state.allocations[GANG_ALLOCATION].assignments[1].node = NODE_A),
        (Rule::NodeAccounting, |state| state.nodes[NODE_A].used_amounts = Amounts::ZERO),
        (Rule::NodeAccounting, |state| state.nodes[NODE_A].allocations = OrderedMap::default()),
        (Rule::NodeAccounting, |state| {
            state.nodes[NODE_A].leftover_assignments = OrderedMap::default()
        }),
        (Rule::NodeAccounting, |state| drop(state.allocations.remove(GANG_ALLOCATION))),
        (Rule::Devices, |state| state.nodes[NODE_A].used_device_parts.make_mut()[0] = 0),
        (Rule::Devices, |state| state.nodes[NODE_A].used_device_parts.make_mut().push(0)),
        (Rule::Devices, |state| {
            state.allocations[GANG_ALLOCATION].assignments[0].gpus = whole_gpus([0])
        }),
        (Rule::Pools, |state| state.pools[PoolId(0)].node_count = 1),
        (Rule::Pools, |state| state.pools[PoolId(0)].smallest_node = None),
        (Rule::QuotaUsage, |state| state.quota_table = QuotaTable::default()),
        (Rule::QuotaUsage, |state| {
            state.allocations[GANG_ALLOCATION].assignments[0].amounts.cpu_milli += 1
        }),
    ]
}

fn index_and_reference_corruptions() -> Vec<(Rule, Corruption)> {
    const VOLUME: VolumeId = VolumeId(0);
    vec![
        (Rule::TaskShapes, |state| {
            state.jobs[QUEUED_JOB].task_shape_id = state.jobs[RUNNING_JOB].task_shape_id
        }),
        (Rule::Dedup, |state| state.jobs[QUEUED_JOB].request_id = RequestId::from_u128(404)),
        (Rule::Dedup, |state| drop(state.jobs.remove(FINISHED_JOB))),
        (Rule::Timers, |state| state.timers = Default::default()),
        (Rule::Timers, |state| state.jobs[QUEUED_JOB].blockers.earliest_start_at_ms = 5),
        (Rule::Timers, |state| state.allocations[GANG_ALLOCATION].deadline_at_ms = None),
        (Rule::Timers, |state| state.nodes[NODE_A].maintenance_until_ms = u64::MAX),
        (Rule::Timers, |state| state.nodes[NODE_A].has_returned_from_maintenance = true),
        (Rule::Dependents, |state| state.dependents = OrderedMap::default()),
        (Rule::Dependents, |state| {
            state.jobs[BLOCKED_JOB].blockers.unfinished_dependency_count = 2
        }),
        (Rule::FinishedJobs, |state| state.finished_jobs = OrderedMap::default()),
        (Rule::Names, |state| state.nodes[NODE_A].name = "c".into()),
        (Rule::Names, |state| state.queues[QueueId(0)].name = "c".into()),
        (Rule::Names, |state| state.volume_names = OrderedMap::default()),
        (Rule::ContentCounts, |state| state.workspaces[WorkspaceId(0)].job_count = 0),
        (Rule::ContentCounts, |state| state.workspaces[WorkspaceId(0)].non_job_object_count = 0),
        (Rule::ContentCounts, |state| state.queues[QueueId(0)].job_count = 0),
        (Rule::References, |state| state.jobs[QUEUED_JOB].owner = PrincipalId(404)),
        (Rule::References, |state| state.queues[QueueId(0)].settings.pools = vec![PoolId(404)]),
        (Rule::References, |state| state.volumes[VOLUME].workspace = WorkspaceId(404)),
        (Rule::References, |state| {
            let grant = RoleGrant { workspace: Some(WorkspaceId(404)), role: Role::User };
            state.principals[PrincipalId(0)].role_grants.push(grant);
        }),
        (Rule::SchedulingRecords, |state| {
            let (key, hold) = state.scheduler_holds.first().expect("a hold");
            let key = *key;
            let hold = SchedulerHold { nodes: vec![NodeId(404)], ..hold.clone() };
            state.scheduler_holds.insert(key, hold);
        }),
        (Rule::SchedulingRecords, |state| drop(state.jobs.remove(QUEUED_JOB))),
        (Rule::Admin, |state| state.principals[PrincipalId(0)].is_disabled = true),
        (Rule::CoordinatorIds, add_coordinator_with_unassigned_id),
    ]
}

#[test]
fn every_corruption_is_detected() {
    for (index, (rule, corrupt)) in corruptions().into_iter().enumerate() {
        let reported_rules = violated_rules(corrupt);
        assert!(
            reported_rules.contains(&rule),
            "corruption {index} of {rule:?}: found {reported_rules:?}"
        );
    }
}

#[test]
fn every_rule_has_a_corruption() {
    let covered_rules: BTreeSet<Rule> = corruptions().into_iter().map(|(rule, _)| rule).collect();
    let uncovered_rules: Vec<_> =
        Rule::ALL.iter().filter(|rule| !covered_rules.contains(rule)).collect();
    assert!(uncovered_rules.is_empty(), "{uncovered_rules:?}");
}
