//! Tests that the plan linter detects invalid plans.

use crate::support::*;
use yard_common::ExitCause;
use yard_common::gpu::WHOLE_GPU_PARTS;
use yard_common::id::*;
use yard_core::command::{
    AssignmentChoice, Command, ConfigCommand, Placement, Plan, QuotaLimits, QuotaScope,
};
use yard_core::fit::Unfit;
use yard_core::job::{CompiledJob, TaskArray};
use yard_core::locality::{CacheEntry, LocalityKey, LocalityKeys};
use yard_scheduler::{
    Cache, HeldAssignment, Hold, HoldKind, RoundResult, SchedulerInputs, ViolationKind, WorkBudget,
    lint, plan,
};

/// Three nodes on which all four pending jobs fit. Job 0 is a gang of two nodes, job 1 needs two
/// GPUs, job 2 is a gang of three nodes, and job 3 is small. The index of each job's placement
/// equals its id.
fn cluster_with_four_jobs() -> TestCluster {
    let mut cluster = TestCluster::new();
    for name in ["a", "b", "c"] {
        cluster.join_node(name, 8, &["h100", "h100"]);
    }
    cluster.submit(gang_of(2, 6));
    cluster.submit(job_with_gpus(2));
    cluster.submit(gang_of(3, 1));
    cluster.submit(single_task_job());
    cluster
}

fn run_round(cluster: &TestCluster) -> RoundResult {
    let mut cache = Cache::default();
    plan(
        &mut cache,
        &cluster.state,
        cluster.now_ms,
        &SchedulerInputs::default(),
        WorkBudget::UNLIMITED,
    )
}

/// The violations of the next plan after `change` is applied to it.
fn violations_after(cluster: &TestCluster, change: impl FnOnce(&mut Plan)) -> Vec<ViolationKind> {
    let mut result = run_round(cluster);
    change(&mut result.plan);
    let violations = lint(&cluster.state, cluster.now_ms, &SchedulerInputs::default(), &result);
    violations.into_iter().map(|violation| violation.kind).collect()
}

#[test]
fn valid_plan_has_no_violations() {
    let cluster = cluster_with_four_jobs();
    assert_eq!(run_round(&cluster).plan.placements.len(), 4);
    assert_eq!(violations_after(&cluster, |_| {}), []);
}

#[test]
fn gang_with_a_missing_or_repeated_node_is_detected() {
    let group_index = 0;
    let drop_node = |plan: &mut Plan| plan.placements[0].assignments.truncate(1);
    assert!(
        violations_after(&cluster_with_four_jobs(), drop_node)
            .contains(&ViolationKind::InvalidGroup(group_index))
    );
    let repeat_node =
        |plan: &mut Plan| plan.placements[0].assignments[1] = plan.placements[0].assignments[0];
    assert!(
        violations_after(&cluster_with_four_jobs(), repeat_node)
            .contains(&ViolationKind::InvalidGroup(group_index))
    );
}

#[test]
fn assignment_with_too_few_gpus_is_detected() {
    let grant_one_gpu = |plan: &mut Plan| plan.placements[1].assignments[0].gpus = whole_gpus([0]);
    let is_gpu_mismatch =
        |kind: &ViolationKind| matches!(kind, ViolationKind::Unfit(_, Unfit::Gpus));
    assert!(violations_after(&cluster_with_four_jobs(), grant_one_gpu).iter().any(is_gpu_mismatch));
}

#[test]
fn task_placed_twice_is_detected() {
    let repeat_placement = |plan: &mut Plan| plan.placements.push(plan.placements[3].clone());
    let task_index = 0;
    assert!(
        violations_after(&cluster_with_four_jobs(), repeat_placement)
            .contains(&ViolationKind::InvalidTask(task_index))
    );
}

#[test]
fn wrong_order_is_detected() {
    assert!(
        violations_after(&cluster_with_four_jobs(), |plan| plan.placements.swap(0, 3))
            .contains(&ViolationKind::OutOfOrder)
    );
}

#[test]
fn omitted_job_is_detected() {
    let violation_kinds =
        violations_after(&cluster_with_four_jobs(), |plan| drop(plan.placements.remove(2)));
    assert!(
        violation_kinds.contains(&ViolationKind::WaitsAlthoughItFits),
        "the job would have fit"
    );
    let held_assignment_count = 0;
    assert!(
        violation_kinds.contains(&ViolationKind::WrongHoldSize(held_assignment_count)),
        "the job holds no nodes"
    );
}

#[test]
fn overtaking_a_hold_is_detected() {
    let cluster = cluster_with_four_jobs();
    let mut result = run_round(&cluster);
    let AssignmentChoice { node, group_index, gpus } = result.plan.placements[3].assignments[0];
    let violations = |result: &RoundResult| {
        lint(&cluster.state, cluster.now_ms, &SchedulerInputs::default(), result)
    };
    let assignments = vec![HeldAssignment {
        node,
        group_index,
        amounts: cluster.state.nodes[node].inventory.amounts,
        gpus,
    }];
    result.withheld.holds = vec![Hold {
        job: JobId(2),
        kind: HoldKind::Waiting,
        assignments,
        starts_at_ms: None,
        ends_at_ms: u64::MAX,
        earlier_placement_count: 3,
    }];
    let expected_violation = ViolationKind::OvertakesHold(node, JobId(2));
    assert!(violations(&result).iter().any(|violation| violation.kind == expected_violation));
    // A hold applies only to later jobs, so a hold of the last job causes no violation.
    result.withheld.holds[0].job = JobId(3);
    assert!(violations(&result).is_empty());
}

#[test]
fn placement_of_a_job_that_is_not_pending_is_detected() {
    let place_unknown_job = |plan: &mut Plan| plan.placements[3].job = JobId(99);
    assert!(
        violations_after(&cluster_with_four_jobs(), place_unknown_job)
            .contains(&ViolationKind::NotPending)
    );
}

#[test]
fn too_many_running_array_tasks_and_invalid_chains_are_detected() {
    let mut cluster = TestCluster::new();
    cluster.join_node("a", 8, &[]);
    let mut compiled = array_of(10);
    let tasks = TaskRange { first: 0, len: 10 };
    compiled.array = Some(TaskArray {
        tasks,
        running_max: Some(1),
        failures_max: None,
        user_indices: Vec::new(),
    });
    cluster.submit(compiled);
    let add_second_task = |plan: &mut Plan| {
        let mut second_placement = plan.placements[0].clone();
        second_placement.tasks = vec![TaskRange::one(9)];
        plan.placements.push(second_placement);
    };
    let already_running_count = 0;
    assert!(
        violations_after(&cluster, add_second_task)
            .contains(&ViolationKind::ThrottleExceeded(already_running_count))
    );
    let clear_tasks = |plan: &mut Plan| plan.placements[0].tasks.clear();
    assert!(violations_after(&cluster, clear_tasks).contains(&ViolationKind::InvalidChain));
    let inputs_without_chains = SchedulerInputs { chain_len_max: 1, ..SchedulerInputs::default() };
    // One task has finished instantly, so the scheduler builds long chains.
    let first_allocation = cluster.place(JobId(0), TaskRange::one(0), &[NodeId(0)]);
    cluster.run_to_end(NodeId(0), first_allocation, ExitCause::Exited(0));
    let result_with_long_chains = run_round(&cluster);
    let violations =
        lint(&cluster.state, cluster.now_ms, &inputs_without_chains, &result_with_long_chains);
    assert_eq!(
        violations.first().map(|violation| &violation.kind),
        Some(&ViolationKind::InvalidChain)
    );
}

#[test]
fn chain_of_long_tasks_is_detected() {
    let mut cluster = TestCluster::new();
    cluster.join_node("a", 8, &[]);
    cluster.submit(array_of(100));
    let chain_two_tasks =
        |plan: &mut Plan| plan.placements[7].tasks = vec![TaskRange { first: 7, len: 2 }];
    assert!(
        violations_after(&cluster, chain_two_tasks).contains(&ViolationKind::InvalidChain),
        "the task duration is not known yet"
    );
    let first_allocation = cluster.place(JobId(0), TaskRange::one(0), &[NodeId(0)]);
    let task_count = 1;
    cluster.report_started(NodeId(0), first_allocation, task_count);
    // The task takes two seconds, which is too long for chaining.
    cluster.advance_time(2_000);
    cluster.report_exited(NodeId(0), first_allocation, ExitCause::Exited(0));
    let chain_two_tasks =
        |plan: &mut Plan| plan.placements[6].tasks = vec![TaskRange { first: 7, len: 2 }];
    assert!(violations_after(&cluster, chain_two_tasks).contains(&ViolationKind::InvalidChain));
}

#[test]
fn avoidable_copy_of_a_cached_input_is_detected() {
    let mut cluster = TestCluster::new();
    for name in ["a", "b"] {
        let node = cluster.join_node(name, 8, &[]);
        let running_job = cluster.submit(single_task_job());
        cluster.place(running_job, TaskRange::one(0), &[node]);
    }
    let key = LocalityKey(7);
    let bytes = 100 << 30;
    let keys = LocalityKeys { inputs: vec![key], packages: None, image: None };
    cluster.submit(CompiledJob { locality: Some(keys.into()), ..single_task_job() });
    let mut inputs = SchedulerInputs::default();
    inputs.locality.set_node_entries(NodeId(1), vec![CacheEntry { key, bytes }]);
    let violations = |result: &RoundResult| lint(&cluster.state, cluster.now_ms, &inputs, result);
    // `run_round` plans without knowing the nodes' caches, so it chooses the node that lacks the
    // input.
    let violation_kinds: Vec<ViolationKind> =
        violations(&run_round(&cluster)).into_iter().map(|violation| violation.kind).collect();
    assert_eq!(violation_kinds, [ViolationKind::AvoidableCopy(NodeId(1))]);
    let budget = WorkBudget::UNLIMITED;
    assert_eq!(
        violations(&plan(&mut Cache::default(), &cluster.state, cluster.now_ms, &inputs, budget)),
        []
    );
}

#[test]
fn gang_with_two_gpu_models_is_detected() {
    let mut cluster = TestCluster::new();
    cluster.join_node("a", 8, &["h100"]);
    cluster.join_node("b", 8, &["a100"]);
    let mut compiled = gang_of(1, 1);
    compiled.shape.groups[0].nodes_max = 2;
    compiled.shape.groups[0].gpus = job_with_gpus(1).shape.groups[0].gpus.clone();
    cluster.submit(compiled);
    let add_other_node = |plan: &mut Plan| {
        let Placement { assignments, .. } = &mut plan.placements[0];
        let mut other_assignment = assignments[0];
        other_assignment.node = NodeId(1 - other_assignment.node.0);
        assignments.push(other_assignment);
    };
    assert!(violations_after(&cluster, add_other_node).contains(&ViolationKind::HeterogeneousGang));
}

#[test]
fn taking_the_quota_of_a_waiting_job_is_detected() {
    let mut cluster = TestCluster::new();
    cluster.join_node("a", 8, &["h100", "h100"]);
    cluster.join_node("b", 8, &["h100"]);
    let running_job = cluster.submit(gang_of(1, 8));
    cluster.place(running_job, TaskRange::one(0), &[NodeId(0)]);
    let two_gpus = 2 * u64::from(WHOLE_GPU_PARTS);
    let quota = QuotaLimits { gpu_parts: Some(two_gpus), ..QuotaLimits::default() };
    let set_quota = ConfigCommand::SetQuota(QuotaScope::Queue(cluster.queue), Some(quota));
    cluster.apply_ok(cluster.admin_actor(), Command::Config(set_quota));
    // This job needs the busy node, and the whole quota of two GPUs.
    cluster.submit(job_with_gpus(2));
    let small_job = cluster.submit(job_with_gpus(1));
    assert_eq!(violations_after(&cluster, |_| {}), []);
    let assignments =
        vec![AssignmentChoice { node: NodeId(1), group_index: 0, gpus: whole_gpus([0]) }];
    let placement = Placement { job: small_job, tasks: vec![TaskRange::one(0)], assignments };
    let is_quota_taken =
        |kind: &ViolationKind| matches!(kind, ViolationKind::QuotaTakenByLaterJobs(_));
    assert!(
        violations_after(&cluster, |plan| plan.placements.push(placement))
            .iter()
            .any(is_quota_taken)
    );
}
