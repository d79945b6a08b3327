//! The tasks of a chain with outputs succeed only once their node has saved those.

use crate::support::*;
use yard_common::id::*;
use yard_common::{ExitCause, capability};
use yard_core::agent::ReportKind;
use yard_core::job::CompiledJob;

const SUCCESS: ExitCause = ExitCause::Exited(0);

/// A chain of three tasks.
struct Chain {
    job: JobId,
    allocation: AllocationId,
    node: NodeId,
}

/// Starts a chain, whose first tasks exit with `causes`.
fn run(cluster: &mut TestCluster, causes: &[ExitCause]) -> Chain {
    let node = cluster.join_node("chain", NODE_CPU_COUNT, NO_GPUS);
    cluster.set_only_capability(node, capability::SAVE);
    let mut compiled = CompiledJob { chained_outputs_marker: Some(true), ..array_of(3) };
    (compiled.retry.user, compiled.retry.infra) = (0, 3);
    compiled.require_capability(capability::SAVE);
    let job = cluster.submit(compiled);
    let allocation = cluster.place(job, TaskRange { first: 0, len: 3 }, &[node]);
    for cause in causes {
        cluster.report_started(node, allocation, ONE_TASK);
        cluster.report_exited(node, allocation, *cause);
    }
    Chain { job, allocation, node }
}

impl Chain {
    fn report(&self, cluster: &mut TestCluster, kind: ReportKind) -> String {
        cluster.report(self.node, self.allocation, kind);
        cluster.task_states(self.job)
    }
}

pub(crate) fn add_sample_records(cluster: &mut TestCluster) {
    run(cluster, &[SUCCESS]);
}

#[test]
fn each_task_keeps_its_own_result_until_the_chain_is_saved() {
    let mut cluster = TestCluster::new();
    let chain = run(&mut cluster, &[SUCCESS, ExitCause::Exited(3), SUCCESS]);
    assert_eq!(chain.report(&mut cluster, ReportKind::AwaitsCopy), "0-2:Running");
    assert!(cluster.state.nodes[chain.node].is_vacant());
    assert_eq!(chain.report(&mut cluster, ReportKind::Reaped), "0:Succeeded 1:Failed 2:Succeeded");
}

#[test]
fn a_lost_node_costs_only_the_tasks_that_were_not_saved() {
    let mut cluster = TestCluster::new();
    let chain = run(&mut cluster, &[SUCCESS, SUCCESS]);
    cluster.report_started(chain.node, chain.allocation, ONE_TASK);
    assert_eq!(chain.report(&mut cluster, ReportKind::TasksSaved(1)), "0:Succeeded 1-2:Running");
    cluster.mark_lost(chain.node);
    cluster.advance_time(3_600_000);
    assert_eq!(cluster.task_states(chain.job), "0:Succeeded 1-2:Queued");
}

#[test]
fn one_output_that_cannot_be_copied_does_not_fail_the_other_tasks() {
    let mut cluster = TestCluster::new();
    let chain = run(&mut cluster, &[SUCCESS; 3]);
    chain.report(&mut cluster, ReportKind::AwaitsCopy);
    chain.report(&mut cluster, ReportKind::WritesLost);
    chain.report(&mut cluster, ReportKind::Reaped);
    cluster.advance_time(3_600_000);
    assert_eq!(cluster.task_states(chain.job), "0-2:Queued");
}

#[test]
fn a_cancel_ends_the_wait_for_copies_only_with_the_last_task() {
    let mut cluster = TestCluster::new();
    let chain = run(&mut cluster, &[SUCCESS; 3]);
    chain.report(&mut cluster, ReportKind::AwaitsCopy);
    cluster.cancel(chain.job, Some(TaskRange::one(1)));
    assert!(!cluster.task_states(chain.job).contains("Succeeded"));
    cluster.cancel(chain.job, None);
    assert_eq!(cluster.task_states(chain.job), "0-2:Cancelled");
}
