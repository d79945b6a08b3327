//! Explanations of tasks that wait for more than one thing.

use crate::support::*;
use yard_common::cause::PrepareStep;
use yard_common::id::TaskRange;
use yard_common::{ExitCause, PendingReason};
use yard_core::command::{Command, JobCommand, NodeCommand};
use yard_core::job::{Dependencies, JobPlan};
use yard_scheduler::{Change, Constraint, Explanation, Policy, explain};

/// Explains the first task of an array that has a per-index dependency on another array.
fn explained(change: impl FnOnce(&mut JobPlan), held: bool) -> Explanation {
    let mut lab = Lab::new();
    let first = lab.submit(array(2));
    let after = Dependencies { each: vec![first], ..Dependencies::default() };
    let mut plan = JobPlan { after, ..array(2) };
    change(&mut plan);
    let job = lab.submit(plan);
    if held {
        lab.job(JobCommand::Hold { job, reason: "lunch".into() });
    }
    let explanation = explain(&lab.state, lab.now_ms, &Policy::default(), job, 0);
    let explanation = explanation.expect("the task exists");
    assert!(
        explanation.constraints.contains(&Constraint::Dependency(vec![first])),
        "{explanation:?}"
    );
    explanation
}

#[test]
fn a_per_index_dependency_is_the_pending_reason() {
    assert_eq!(explained(|_| (), false).reason(), Some(PendingReason::Dependency));
}

#[test]
fn a_dependency_is_listed_before_a_start_time() {
    let late = 1_800_000_000_000 + 3_600_000;
    let explanation = explained(|plan| plan.not_before_wall_ms = Some(late), false);
    assert_eq!(explanation.reason(), Some(PendingReason::Dependency));
    assert!(matches!(explanation.constraints[1], Constraint::NotBefore(_)), "{explanation:?}");
}

#[test]
fn a_release_is_not_suggested_while_a_dependency_is_pending() {
    let explanation = explained(|_| (), true);
    assert_eq!(explanation.reason(), Some(PendingReason::Held));
    assert!(!explanation.changes.contains(&Change::Release), "{explanation:?}");
}

#[test]
fn a_release_is_named_only_if_the_task_would_start_then() {
    let mut lab = Lab::new();
    let job = lab.submit(JobPlan { hold: true, ..single() });
    let changes = |lab: &Lab| {
        let explanation = explain(&lab.state, lab.now_ms, &Policy::default(), job, 0);
        explanation.expect("the task exists").changes
    };
    assert_eq!(changes(&lab), [], "there is no machine");
    lab.join("n0", 8, &[]);
    assert_eq!(changes(&lab), [Change::Release]);
}

#[test]
fn a_job_that_waits_for_a_cordoned_node_names_it() {
    let mut lab = Lab::new();
    lab.join("n0", 8, &[]);
    let bad = lab.join("n1", 8, &[]);
    for _ in 0..2 {
        let job = lab.submit(single());
        let allocation = lab.place(job, TaskRange::one(0), &[bad]);
        lab.exit(bad, allocation, ExitCause::PrepareFailed(PrepareStep::GpuCheck));
        lab.reap(bad, allocation);
        lab.cancel(job, None);
    }
    let job = lab.submit(gang(2, 1));
    let explanation = explain(&lab.state, lab.now_ms, &Policy::default(), job, 0).unwrap();
    let cordoned = Constraint::Cordoned(vec![bad]);
    assert!(explanation.constraints.contains(&cordoned), "{explanation:?}");
    lab.ok(lab.user(), Command::Node(NodeCommand::Undrain(bad)));
    let explanation = explain(&lab.state, lab.now_ms, &Policy::default(), job, 0).unwrap();
    assert_eq!(explanation.reason(), None, "{explanation:?}");
}

#[test]
fn a_gpu_job_is_explained_by_a_cluster_without_gpus() {
    let mut lab = Lab::new();
    lab.join("n0", 8, &[]);
    let job = lab.submit(with_gpus(1));
    let lacks_gpus = |lab: &Lab| {
        let explanation = explain(&lab.state, lab.now_ms, &Policy::default(), job, 0).unwrap();
        let lacks = |constraint: &Constraint| {
            let Constraint::Nodes(groups) = constraint else { return false };
            groups[0].lacks_gpus()
        };
        explanation.constraints.iter().any(lacks)
    };
    assert!(lacks_gpus(&lab));
    lab.join("n1", 1, &["a100"]);
    assert!(!lacks_gpus(&lab));
}
