//! A lost or recalled task of a chain does not inherit the result of the previous task.

use crate::support::*;
use yard_common::ExitCause;
use yard_common::id::TaskRange;
use yard_core::agent::ReportKind;
use yard_core::command::JobCommand;

#[test]
fn a_lost_task_does_not_inherit_the_success_of_the_previous_task() {
    let mut cluster = Lab::new();
    let node = cluster.join("a", 4, &[]);
    let job = cluster.submit(array(2));
    let allocation = cluster.place(job, TaskRange { first: 0, len: 2 }, &[node]);
    cluster.start(node, allocation, 1);
    cluster.exit(node, allocation, ExitCause::Exited(0));
    cluster.start(node, allocation, 1);
    cluster.lose(node);
    assert_eq!(cluster.states(job), "0:Succeeded 1:Queued");
    assert_eq!(cluster.state.jobs[job].tasks.get(1).unwrap().cause, Some(ExitCause::NodeLost));
}

#[test]
fn a_recalled_task_does_not_inherit_the_success_of_the_previous_task() {
    let mut cluster = Lab::new();
    let node = cluster.join("a", 4, &[]);
    let job = cluster.submit(array(3));
    let allocation = cluster.place(job, TaskRange { first: 0, len: 3 }, &[node]);
    cluster.start(node, allocation, 1);
    cluster.exit(node, allocation, ExitCause::Exited(0));
    cluster.job(JobCommand::Requeue { job, tasks: None });
    let unstarted = cluster.state.allocations[allocation].chain.slice(1, 3);
    cluster.report(node, allocation, ReportKind::Recalled(unstarted));
    assert_eq!(cluster.states(job), "0:Succeeded 1:Queued 2:Queued");
}
