//! An attempt's wait for second copies of its outputs, during which it holds no resources.

use crate::support::*;
use yard_common::ExitCause;
use yard_common::id::*;
use yard_core::agent::ReportKind;
use yard_core::command::*;
use yard_core::job::{CompiledJob, SuccessRule};
use yard_core::state::QuotaUsageKey;

const SUCCESS: ExitCause = ExitCause::Exited(0);

/// A running gang with outputs, which takes its nodes exclusively.
struct Gang {
    job: JobId,
    allocation: AllocationId,
    nodes: Vec<NodeId>,
}

fn exclusive_job(node_count: u32) -> CompiledJob {
    let mut compiled = CompiledJob { time_limit_ms: Some(60_000), ..gang_of(node_count, 1) };
    compiled.shape.is_exclusive = true;
    compiled.retry.user = 3;
    compiled.retry.infra = 3;
    compiled.require_capability(capability::SAVE);
    compiled
}

fn start(cluster: &mut TestCluster, compiled: CompiledJob) -> Gang {
    let join = |index| {
        let node = cluster.join_node(&format!("copier{index}"), NODE_CPU_COUNT, NO_GPUS);
        cluster.set_only_capability(node, capability::SAVE);
        node
    };
    let nodes: Vec<NodeId> = (0..compiled.shape.nodes_min()).map(join).collect();
    let job = cluster.submit(compiled);
    let allocation = cluster.place(job, TaskRange::one(0), &nodes);
    for node in &nodes {
        cluster.report(*node, allocation, ReportKind::Ready);
    }
    nodes.iter().for_each(|node| cluster.report_started(*node, allocation, ONE_TASK));
    Gang { job, allocation, nodes }
}

impl Gang {
    fn exit_and_wait(&self, cluster: &mut TestCluster, position: usize, cause: ExitCause) {
        cluster.report_exited(self.nodes[position], self.allocation, cause);
        cluster.report(self.nodes[position], self.allocation, ReportKind::AwaitsCopy);
    }

    fn is_desired_on(&self, cluster: &TestCluster, position: usize) -> bool {
        let desired = cluster.state.desired_set(self.nodes[position]).unwrap();
        desired.assignments.iter().any(|assignment| assignment.id.allocation == self.allocation)
    }
}

fn waiting_job(cluster: &mut TestCluster) -> Gang {
    let gang = start(cluster, exclusive_job(1));
    gang.exit_and_wait(cluster, 0, SUCCESS);
    gang
}

pub(crate) fn add_sample_records(cluster: &mut TestCluster) {
    let gang = waiting_job(cluster);
    cluster.report(gang.nodes[0], gang.allocation, ReportKind::WritesLost);
}

#[test]
fn a_gang_frees_its_nodes_once_all_have_saved_and_succeeds_once_all_have_copied() {
    let mut cluster = TestCluster::new();
    let gang = start(&mut cluster, exclusive_job(3));
    gang.exit_and_wait(&mut cluster, 0, SUCCESS);
    gang.exit_and_wait(&mut cluster, 1, SUCCESS);
    cluster.report_exited(gang.nodes[2], gang.allocation, SUCCESS);
    assert!(!cluster.state.nodes[gang.nodes[0]].is_vacant());
    cluster.now_ms += 1_000;
    cluster.report_reaped(gang.nodes[2], gang.allocation);
    let usage = cluster.state.quota_table.usage(QuotaUsageKey::Owner(cluster.admin));
    assert_eq!((usage.task_count, usage.amounts.cpu_milli), (0, 0));
    assert!(!cluster.state.nodes[gang.nodes[0]].is_idle());

    let next_job = cluster.submit(exclusive_job(3));
    cluster.place(next_job, TaskRange::one(0), &gang.nodes);
    cluster.now_ms += 5_000;
    // A restarted agent repeats its report.
    cluster.report(gang.nodes[0], gang.allocation, ReportKind::AwaitsCopy);
    cluster.report_reaped(gang.nodes[0], gang.allocation);
    assert_eq!(cluster.task_states(gang.job), "0:Running");
    assert!(gang.is_desired_on(&cluster, 1));
    cluster.report_reaped(gang.nodes[1], gang.allocation);
    assert_eq!(cluster.task_states(gang.job), "0:Succeeded");
    let billed = cluster.state.usage.iter().map(|(_, row)| row.cpu_milli_ms.to_u128());
    assert_eq!(billed.sum::<u128>(), u128::from(3 * NODE_CPU_COUNT * 1_000 * 1_000));
}

#[test]
fn neither_a_time_limit_nor_a_preemption_nor_a_drain_stops_the_wait() {
    let mut cluster = TestCluster::new();
    let gang = waiting_job(&mut cluster);
    let stops = vec![AttemptStop { allocation: gang.allocation, cause: ExitCause::Preempted }];
    cluster.apply_ok(Actor::Leader, Command::Plan(Plan { stops, ..Plan::default() }));
    let node = gang.nodes[0];
    let shutdown = NodeCommand::ShuttingDown { node, duration_ms: 1_000 };
    cluster.apply_ok(Actor::Node(node), Command::Node(shutdown));
    cluster.advance_time(24 * 3_600_000);
    assert_eq!(cluster.task_states(gang.job), "0:Running");
    cluster.report_reaped(node, gang.allocation);
    assert_eq!(cluster.task_states(gang.job), "0:Succeeded");
}

#[test]
fn a_cancel_ends_the_wait_and_a_lost_node_causes_a_retry() {
    let mut cluster = TestCluster::new();
    let gang = waiting_job(&mut cluster);
    cluster.cancel(gang.job, None);
    assert_eq!(cluster.task_states(gang.job), "0:Cancelled");
    assert!(cluster.state.nodes[gang.nodes[0]].is_idle());

    let mut cluster = TestCluster::new();
    let gang = waiting_job(&mut cluster);
    cluster.mark_lost(gang.nodes[0]);
    cluster.advance_time(3_600_000);
    assert_eq!(cluster.task_states(gang.job), "0:Queued");
    assert!(!gang.is_desired_on(&cluster, 0));
}

#[test]
fn no_node_waits_once_the_attempt_has_failed() {
    let mut cluster = TestCluster::new();
    let gang = start(&mut cluster, exclusive_job(2));
    gang.exit_and_wait(&mut cluster, 0, SUCCESS);
    assert!(gang.is_desired_on(&cluster, 0));
    cluster.report_exited(gang.nodes[1], gang.allocation, ExitCause::Exited(1));
    assert!(!gang.is_desired_on(&cluster, 0));
    cluster.report(gang.nodes[1], gang.allocation, ReportKind::AwaitsCopy);
    assert!(cluster.state.allocations.is_empty() && cluster.state.nodes[gang.nodes[1]].is_idle());
}

#[test]
fn the_nodes_that_the_first_rank_has_stopped_wait_too() {
    let mut cluster = TestCluster::new();
    let compiled = CompiledJob { success_rule: SuccessRule::FirstRank, ..exclusive_job(2) };
    let gang = start(&mut cluster, compiled);
    (0..2).for_each(|position| gang.exit_and_wait(&mut cluster, position, SUCCESS));
    assert!(cluster.state.nodes[gang.nodes[1]].is_vacant());
    cluster.report_reaped(gang.nodes[0], gang.allocation);
    assert_eq!(cluster.task_states(gang.job), "0:Stopping");
    cluster.report_reaped(gang.nodes[1], gang.allocation);
    assert_eq!(cluster.task_states(gang.job), "0:Succeeded");
}

#[test]
fn an_output_that_cannot_be_copied_fails_its_task_despite_its_retries() {
    let mut cluster = TestCluster::new();
    let gang = waiting_job(&mut cluster);
    cluster.report(gang.nodes[0], gang.allocation, ReportKind::WritesLost);
    cluster.report_reaped(gang.nodes[0], gang.allocation);
    assert_eq!(cluster.task_states(gang.job), "0:Failed");
}
