//! If a chained task is lost, or recalled (taken back before it starts), it does not inherit the
//! result of the previous task.

use crate::support::*;
use yard_common::ExitCause;
use yard_common::id::TaskRange;
use yard_core::agent::ReportKind;
use yard_core::command::JobCommand;

#[test]
fn a_lost_task_does_not_inherit_the_success_of_the_previous_task() {
    let mut cluster = TestCluster::new();
    let node = cluster.join_node("a", 4, &[]);
    let job = cluster.submit(array_of(2));
    let allocation = cluster.place(job, TaskRange { first: 0, len: 2 }, &[node]);
    let tasks_per_report = 1;
    cluster.report_started(node, allocation, tasks_per_report);
    cluster.report_exited(node, allocation, ExitCause::Exited(0));
    cluster.report_started(node, allocation, tasks_per_report);
    cluster.mark_lost(node);
    assert_eq!(cluster.task_states(job), "0:Succeeded 1:Queued");
    assert_eq!(cluster.state.jobs[job].tasks.get(1).unwrap().cause, Some(ExitCause::NodeLost));
}

#[test]
fn a_recalled_task_does_not_inherit_the_success_of_the_previous_task() {
    let mut cluster = TestCluster::new();
    let node = cluster.join_node("a", 4, &[]);
    let job = cluster.submit(array_of(3));
    let allocation = cluster.place(job, TaskRange { first: 0, len: 3 }, &[node]);
    let tasks_per_report = 1;
    cluster.report_started(node, allocation, tasks_per_report);
    cluster.report_exited(node, allocation, ExitCause::Exited(0));
    cluster.apply_job_command(JobCommand::Requeue { job, tasks: None });
    let unstarted_tasks = cluster.state.allocations[allocation].chain.slice(1, 3);
    cluster.report(node, allocation, ReportKind::Recalled(unstarted_tasks));
    assert_eq!(cluster.task_states(job), "0:Succeeded 1:Queued 2:Queued");
}
