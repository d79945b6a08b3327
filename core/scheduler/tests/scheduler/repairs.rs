//! Gangs that lose nodes: which node is blamed, which retries are used, and how spares are
//! accounted. The scenario files test where the next attempt is placed.

use crate::support::*;
use yard_common::ExitCause;
use yard_common::gpu::GpuGrant;
use yard_common::id::*;
use yard_core::agent::{DesiredPhase, ReportKind};
use yard_core::command::*;
use yard_core::feature;
use yard_core::job::{CompiledJob, GangSizing};
use yard_core::limits::{REPAIR_GRACE_MS, REPAIRS_MAX};
use yard_core::state::{QuotaUsageKey, TaskPhase};
use yard_scheduler::{Cache, RoundResult, SchedulerInputs, ViolationKind, WorkBudget, lint, plan};

const FIRST_TASK: TaskRange = TaskRange { first: 0, len: 1 };
/// The stop grace period of the test jobs.
const NORMAL_GRACE_MS: u64 = 30_000;

/// Adds five nodes with four CPUs each, and starts a job on the first three. If the job requests a
/// spare, the third node is that spare.
fn start_on_three_nodes(
    mut cluster: TestCluster,
    compiled: CompiledJob,
) -> (TestCluster, [NodeId; 5], JobId, AllocationId) {
    let nodes = ["a", "b", "c", "d", "e"].map(|name| cluster.join_node(name, 4, &[]));
    let job = cluster.submit(compiled);
    let allocation_id = cluster.place(job, FIRST_TASK, &nodes[..3]);
    let rank_nodes: Vec<_> = cluster.state.allocations[allocation_id]
        .assignments
        .iter()
        .map(|assignment| assignment.node)
        .collect();
    rank_nodes
        .iter()
        .for_each(|node| drop(cluster.report(*node, allocation_id, ReportKind::Ready)));
    rank_nodes.iter().for_each(|node| cluster.report_started(*node, allocation_id, ONE_TASK));
    (cluster, nodes, job, allocation_id)
}

/// A job that needs all CPUs of three nodes from `start_on_three_nodes`.
fn three_node_gang() -> CompiledJob {
    let node_count = 3;
    let cpus_per_node = 4;
    gang_of(node_count, cpus_per_node)
}

/// A job with two nodes for ranks, and one spare.
fn job_with_spare() -> CompiledJob {
    CompiledJob {
        sizing: Some(GangSizing { spare_count: 1, ..GangSizing::default() }),
        ..three_node_gang()
    }
}

/// The grace period with which a node is instructed to stop its first assignment.
fn stop_grace_ms(cluster: &TestCluster, node: NodeId) -> u64 {
    match cluster.state.desired_set(node).expect("the node has joined").assignments[0].phase {
        DesiredPhase::Stop { grace_ms, .. } => grace_ms,
        other => panic!("{other:?}"),
    }
}

fn run_round(cluster: &TestCluster) -> RoundResult {
    plan(
        &mut Cache::default(),
        &cluster.state,
        cluster.now_ms,
        &SchedulerInputs::default(),
        WorkBudget::UNLIMITED,
    )
}

#[test]
fn ranks_that_fail_because_a_peer_was_lost_cost_no_user_retry_or_backoff() {
    let (mut cluster, [a, b, c, ..], job, allocation_id) =
        start_on_three_nodes(TestCluster::new(), three_node_gang());
    cluster.report_exited(a, allocation_id, ExitCause::Exited(1));
    assert_eq!(stop_grace_ms(&cluster, b), NORMAL_GRACE_MS, "no loss is known yet");
    let generation_before = cluster.state.nodes[b].generation;
    cluster.mark_lost(c);
    assert!(cluster.state.nodes[b].generation > generation_before);
    assert_eq!(stop_grace_ms(&cluster, b), REPAIR_GRACE_MS);
    cluster.report_exited(b, allocation_id, ExitCause::Signaled(9));
    let job_record = &cluster.state.jobs[job];
    let status = job_record.tasks.get(0).expect("the job has a task");
    assert_eq!((status.phase, status.cause), (TaskPhase::Queued, Some(ExitCause::NodeLost)));
    assert_eq!((status.retry_counts.user, status.retry_counts.infra), (0, 1));
    let blamed_nodes = job_record
        .failures_by_node
        .iter()
        .flat_map(|failures| failures.records())
        .map(|failure| failure.node);
    assert_eq!(blamed_nodes.collect::<Vec<_>>(), [c], "only the lost node is blamed");
    assert_eq!(cluster.state.nodes[a].failure_streak_first_and_last_ms, None);
}

#[test]
fn repair_keeps_surviving_nodes_that_report_node_lost() {
    let (mut cluster, [a, b, c, ..], job, allocation_id) =
        start_on_three_nodes(TestCluster::new(), three_node_gang());
    cluster.mark_lost(c);
    // Agents report the cause of the stop as the exit cause.
    cluster.report_exited(a, allocation_id, ExitCause::NodeLost);
    cluster.report_exited(b, allocation_id, ExitCause::NodeLost);
    let (_, repair) = cluster.state.repairs_of(job).next().expect("the job has a repair");
    // Each entry is a group index and the surviving node, if any.
    assert_eq!(repair.assignments, [(0, Some(a)), (0, Some(b)), (0, None)]);
}

#[test]
fn repairs_and_spares_need_the_recovery_feature_level() {
    // `FILE_SERVERS` is a feature level below `RECOVERY`, which introduced repairs.
    let (mut cluster, [a, b, c, ..], job, allocation_id) = start_on_three_nodes(
        TestCluster::at_level(feature::replay::FILE_SERVERS),
        three_node_gang(),
    );
    cluster.report_exited(a, allocation_id, ExitCause::Exited(1));
    cluster.mark_lost(c);
    assert_eq!(stop_grace_ms(&cluster, b), NORMAL_GRACE_MS);
    cluster.report_exited(b, allocation_id, ExitCause::Signaled(9));
    assert_eq!(cluster.task_states(job), "0:Failed");
    assert_eq!(
        required_level(&Command::Job(JobCommand::Submit(
            cluster.submission(job_with_spare()).into()
        ))),
        feature::replay::RECOVERY
    );
}

#[test]
fn job_still_fails_if_a_node_is_lost_after_reporting_its_exit() {
    let (mut cluster, [a, b, c, ..], job, allocation_id) =
        start_on_three_nodes(TestCluster::new(), three_node_gang());
    cluster.report_exited(a, allocation_id, ExitCause::Exited(1));
    cluster.report_exited(c, allocation_id, ExitCause::Signaled(15));
    cluster.mark_lost(c);
    cluster.report_exited(b, allocation_id, ExitCause::Signaled(15));
    assert_eq!(cluster.task_states(job), "0:Failed");
    assert!(cluster.state.repairs.is_empty());
}

#[test]
fn a_gpu_fault_overrides_an_earlier_peer_exit_and_the_spare_is_kept() {
    let (mut cluster, [a, b, c, ..], job, allocation_id) =
        start_on_three_nodes(TestCluster::new(), job_with_spare());
    cluster.report_exited(a, allocation_id, ExitCause::Exited(1));
    cluster.report_exited(b, allocation_id, ExitCause::GpuFault(79));
    [a, b].into_iter().for_each(|node| cluster.report_reaped(node, allocation_id));
    assert_eq!(
        cluster.state.jobs[job].tasks.get(0).and_then(|status| status.cause),
        Some(ExitCause::GpuFault(79))
    );
    // During the retry backoff, the scheduler only holds the healthy node and the spare.
    assert_eq!(
        run_round(&cluster).withheld.holds.iter().flat_map(|hold| hold.nodes()).collect::<Vec<_>>(),
        [a, c]
    );
    let retry_backoff_ms = 10_000;
    cluster.advance_time(retry_backoff_ms);
    let assignments = &run_round(&cluster).plan.placements[0].assignments;
    assert_eq!(assignments.iter().map(|assignment| assignment.node).collect::<Vec<_>>(), [a, c]);
}

#[test]
fn holding_or_cancelling_a_job_ends_its_repair() {
    for should_cancel in [false, true] {
        let (mut cluster, [a, b, c, ..], job, allocation_id) =
            start_on_three_nodes(TestCluster::new(), three_node_gang());
        cluster.mark_lost(c);
        [a, b].into_iter().for_each(|node| cluster.report_reaped(node, allocation_id));
        assert_eq!(cluster.state.repairs.len(), 1);
        if should_cancel {
            cluster.cancel(job, None);
        } else {
            drop(cluster.apply_job_command(JobCommand::Hold { job, reason: String::new() }));
        }
        assert!(cluster.state.repairs.is_empty());
    }
}

#[test]
fn concurrent_repairs_are_limited() {
    let mut cluster = TestCluster::new();
    cluster.should_check_invariants = false;
    let mut gangs = Vec::new();
    for index in 0..=REPAIRS_MAX {
        let nodes = ["a", "b"].map(|name| cluster.join_node(&format!("{name}{index}"), 1, &[]));
        let job = cluster.submit(gang_of(2, 1));
        gangs.push((nodes, cluster.place(job, FIRST_TASK, &nodes)));
    }
    for (index, ([a, b], allocation_id)) in gangs.into_iter().enumerate() {
        cluster.mark_lost(a);
        cluster.report_reaped(b, allocation_id);
        assert_eq!(cluster.state.repairs.len(), REPAIRS_MAX.min(index + 1));
    }
    // There are no free nodes. Rather than deadlock, a repair takes the surviving node of a later
    // one.
    assert_eq!(
        run_round(&cluster).plan.placements.len(),
        REPAIRS_MAX / 2,
        "half of the repairs take the surviving nodes of the others"
    );
}

#[test]
fn a_spare_has_no_assignment_and_is_billed_until_it_is_lost() {
    let (mut cluster, [_, _, c, ..], job, allocation_id) =
        start_on_three_nodes(TestCluster::new(), job_with_spare());
    let used_cpu_milli = |cluster: &TestCluster| {
        cluster.state.quota_table.usage(QuotaUsageKey::Owner(cluster.admin)).amounts.cpu_milli
    };
    assert!(cluster.state.desired_set(c).expect("the node has joined").assignments.is_empty());
    assert_eq!(used_cpu_milli(&cluster), 12_000);
    cluster.advance_time(1_000);
    cluster.mark_lost(c);
    assert_eq!((used_cpu_milli(&cluster), cluster.task_states(job)), (8_000, "0:Running".into()));
    assert!(cluster.state.allocations[allocation_id].spares().is_empty());
    let billed_cpu_milli_ms: u128 =
        cluster.state.usage.iter().map(|(_, row)| row.cpu_milli_ms.to_u128()).sum();
    // The spare had four CPUs for one second.
    assert_eq!(billed_cpu_milli_ms, 4_000 * 1_000);
}

#[test]
fn apply_rejects_invalid_or_unneeded_spares() {
    let (mut cluster, [a, _, c, d, e], job, allocation_id) =
        start_on_three_nodes(TestCluster::new(), job_with_spare());
    // Commits a plan that adds `nodes` to the attempt as spares. Returns all spares that the
    // attempt then has.
    let propose_spares = |cluster: &mut TestCluster, nodes: &[NodeId]| {
        let assignment_on =
            |node: &NodeId| AssignmentChoice { node: *node, group_index: 0, gpus: GpuGrant::NONE };
        let addition = NodeAddition {
            allocation: allocation_id,
            assignments: nodes.iter().map(assignment_on).collect(),
        };
        let plan = Plan { node_additions: Some(vec![addition]), ..Plan::default() };
        cluster.apply_ok(Actor::Leader, Command::Plan(plan));
        cluster.state.allocations[allocation_id]
            .spares()
            .iter()
            .map(|spare| spare.node)
            .collect::<Vec<_>>()
    };
    assert_eq!(propose_spares(&mut cluster, &[d]), [c]);
    cluster.mark_lost(c);
    for invalid_nodes in [&[a][..], &[c], &[d, e], &[NodeId(404)], &[]] {
        assert_eq!(propose_spares(&mut cluster, invalid_nodes), [], "{invalid_nodes:?}");
    }
    assert_eq!(
        (propose_spares(&mut cluster, &[e]), cluster.task_states(job)),
        (vec![e], "0:Running".into())
    );
}

#[test]
fn an_exclusive_gang_gets_no_spare_with_different_gpus() {
    let mut cluster = TestCluster::new();
    for name in ["a", "b", "c"] {
        cluster.join_node(name, 4, &["h100"]);
    }
    let mut exclusive_job = job_with_spare();
    exclusive_job.shape.is_exclusive = true;
    cluster.submit(exclusive_job);
    cluster.apply_ok(Actor::Leader, Command::Plan(run_round(&cluster).plan));
    let (allocation_id, allocation) =
        cluster.state.allocations.iter().next().expect("the job is placed");
    let spare = allocation.spares()[0].node;
    let rank_nodes: Vec<_> =
        allocation.assignments.iter().map(|assignment| assignment.node).collect();
    rank_nodes
        .iter()
        .for_each(|node| drop(cluster.report(*node, allocation_id, ReportKind::Ready)));
    rank_nodes.iter().for_each(|node| cluster.report_started(*node, allocation_id, ONE_TASK));
    cluster.mark_lost(spare);
    cluster.join_node("without-gpus", 4, &[]);
    assert_eq!(run_round(&cluster).plan.node_additions, None);
    let matching_node = cluster.join_node("d", 4, &["h100"]);
    let additions = run_round(&cluster).plan.node_additions.expect("the job gets a new spare");
    assert_eq!(additions[0].assignments[0].node, matching_node);
}

#[test]
fn linter_detects_a_repair_that_is_passed_over_or_abandons_its_nodes() {
    let (mut cluster, [a, b, c, _, e], _, allocation_id) =
        start_on_three_nodes(TestCluster::new(), three_node_gang());
    cluster.mark_lost(c);
    [a, b].into_iter().for_each(|node| cluster.report_reaped(node, allocation_id));
    cluster.advance_time(5_000);
    let violations_after = |change: &dyn Fn(&mut Plan)| {
        let mut result = run_round(&cluster);
        change(&mut result.plan);
        let violations = lint(&cluster.state, cluster.now_ms, &SchedulerInputs::default(), &result);
        violations.into_iter().map(|violation| violation.kind).collect::<Vec<_>>()
    };
    assert_eq!(violations_after(&|_| {}), []);
    assert_eq!(
        violations_after(&|plan| plan.placements[0].assignments[0].node = e),
        [ViolationKind::AbandonsSurvivor(a)]
    );
    let expected_without_placement = [
        ViolationKind::AbandonsSurvivor(a),
        ViolationKind::AbandonsSurvivor(b),
        ViolationKind::WaitsAlthoughItFits,
    ];
    assert_eq!(violations_after(&|plan| plan.placements.clear()), expected_without_placement);
}

#[test]
fn a_gang_that_loses_the_only_gpu_node_keeps_its_cpu_node() {
    let mut cluster = TestCluster::new();
    let cpu_node = cluster.join_node("cpu", 4, &[]);
    let gpu_node = cluster.join_node("gpu", 4, &["h100"]);
    let mut mixed_gang = gang_of(1, 4);
    let mut gpu_group = job_with_gpus(1).shape.groups.remove(0);
    gpu_group.name = "trainer".into();
    mixed_gang.shape.groups.push(gpu_group);
    let job = cluster.submit(mixed_gang);
    let allocation_id =
        cluster.try_place(run_round(&cluster).plan.placements.remove(0)).expect("the gang fits");
    cluster.mark_lost(gpu_node);
    cluster.report_exited(cpu_node, allocation_id, ExitCause::NodeLost);
    cluster.report_reaped(cpu_node, allocation_id);
    assert_eq!(cluster.task_states(job), "0:Queued");
    cluster.submit(single_task_job());
    assert_eq!(run_round(&cluster).plan.placements, [], "the other job must not get the CPU node");
}
