//! Explanations of pending tasks: the order of several constraints, the suggested changes, and the
//! nodes that are named.

use crate::support::*;
use yard_common::cause::PrepareStep;
use yard_common::id::{JobId, TaskRange};
use yard_common::{ExitCause, PendingReason};
use yard_core::command::{Command, JobCommand, NodeCommand};
use yard_core::job::{CompiledJob, Dependencies};
use yard_scheduler::{Constraint, Explanation, SchedulerInputs, SuggestedChange, explain};

const FIRST_TASK_INDEX: u32 = 0;

/// Submits two array jobs, where each task of the second depends on the task with the same index in
/// the first. Returns the explanation for the second job's first task. `before_submit` modifies the
/// second job, and `after_submit` acts on the cluster.
fn explain_dependent_task(
    before_submit: impl FnOnce(&mut CompiledJob),
    after_submit: impl FnOnce(&mut TestCluster, JobId),
) -> Explanation {
    let mut cluster = TestCluster::new();
    let dependency = cluster.submit(array_of(2));
    let dependencies = Dependencies { per_index: vec![dependency], ..Dependencies::default() };
    let mut compiled = CompiledJob { dependencies, ..array_of(2) };
    before_submit(&mut compiled);
    let job = cluster.submit(compiled);
    after_submit(&mut cluster, job);
    let explanation =
        explain(&cluster.state, cluster.now_ms, &SchedulerInputs::default(), job, FIRST_TASK_INDEX);
    let explanation = explanation.expect("the task exists");
    assert!(
        explanation.constraints.contains(&Constraint::Dependency(vec![dependency])),
        "{explanation:?}"
    );
    explanation
}

#[test]
fn a_per_index_dependency_is_the_pending_reason() {
    assert_eq!(explain_dependent_task(|_| (), |_, _| ()).reason(), Some(PendingReason::Dependency));
}

#[test]
fn a_dependency_is_listed_before_a_start_time() {
    // The test cluster's wall clock starts at 1_800_000_000_000 ms.
    let in_an_hour_wall_ms = 1_800_000_000_000 + 3_600_000;
    let explanation = explain_dependent_task(
        |compiled| compiled.not_before_wall_ms = Some(in_an_hour_wall_ms),
        |_, _| (),
    );
    assert_eq!(explanation.reason(), Some(PendingReason::Dependency));
    assert!(matches!(explanation.constraints[1], Constraint::NotBefore(_)), "{explanation:?}");
}

#[test]
fn releasing_a_held_job_is_not_suggested_while_a_dependency_is_pending() {
    let put_on_hold = |cluster: &mut TestCluster, job| {
        cluster.apply_job_command(JobCommand::Hold { job, reason: "lunch".into() });
    };
    let explanation = explain_dependent_task(|_| (), put_on_hold);
    assert_eq!(explanation.reason(), Some(PendingReason::Held));
    assert!(!explanation.suggestions.contains(&SuggestedChange::Release), "{explanation:?}");
}

#[test]
fn releasing_a_held_job_is_suggested_only_if_it_would_then_start() {
    let mut cluster = TestCluster::new();
    let job = cluster.submit(CompiledJob { starts_held: true, ..single_task_job() });
    let suggestions = |cluster: &TestCluster| {
        let explanation = explain(
            &cluster.state,
            cluster.now_ms,
            &SchedulerInputs::default(),
            job,
            FIRST_TASK_INDEX,
        );
        explanation.expect("the task exists").suggestions
    };
    assert_eq!(suggestions(&cluster), [], "the cluster has no node");
    cluster.join_node("n0", 8, &[]);
    assert_eq!(suggestions(&cluster), [SuggestedChange::Release]);
}

#[test]
fn the_explanation_names_a_cordoned_node() {
    let mut cluster = TestCluster::new();
    cluster.join_node("n0", 8, &[]);
    let faulty_node = cluster.join_node("n1", 8, &[]);
    // Two failed GPU checks cordon the node.
    for _ in 0..2 {
        let job = cluster.submit(single_task_job());
        let allocation = cluster.place(job, TaskRange::one(0), &[faulty_node]);
        cluster.report_exited(
            faulty_node,
            allocation,
            ExitCause::PrepareFailed(PrepareStep::GpuCheck),
        );
        cluster.report_reaped(faulty_node, allocation);
        cluster.cancel(job, None);
    }
    let node_count = 2;
    let cpus_per_node = 1;
    let job = cluster.submit(gang_of(node_count, cpus_per_node));
    let explanation =
        explain(&cluster.state, cluster.now_ms, &SchedulerInputs::default(), job, FIRST_TASK_INDEX)
            .unwrap();
    let cordon_constraint = Constraint::CordonedNodes(vec![faulty_node]);
    assert!(explanation.constraints.contains(&cordon_constraint), "{explanation:?}");
    // `Undrain` also lifts a cordon.
    cluster.apply_ok(cluster.admin_actor(), Command::Node(NodeCommand::Undrain(faulty_node)));
    let explanation =
        explain(&cluster.state, cluster.now_ms, &SchedulerInputs::default(), job, FIRST_TASK_INDEX)
            .unwrap();
    assert_eq!(explanation.reason(), None, "{explanation:?}");
}

#[test]
fn the_explanation_reports_that_no_node_has_a_gpu() {
    let mut cluster = TestCluster::new();
    cluster.join_node("n0", 8, &[]);
    let job = cluster.submit(job_with_gpus(1));
    let lacks_gpus = |cluster: &TestCluster| {
        let explanation = explain(
            &cluster.state,
            cluster.now_ms,
            &SchedulerInputs::default(),
            job,
            FIRST_TASK_INDEX,
        )
        .unwrap();
        let reports_no_gpus = |constraint: &Constraint| {
            let Constraint::TooFewNodes(groups) = constraint else { return false };
            groups[0].lacks_gpus()
        };
        explanation.constraints.iter().any(reports_no_gpus)
    };
    assert!(lacks_gpus(&cluster));
    cluster.join_node("n1", 1, &["a100"]);
    assert!(!lacks_gpus(&cluster));
}
