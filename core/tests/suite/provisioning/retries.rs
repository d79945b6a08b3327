//! What happens to jobs when their machines are drained, reclaimed or lost.

use super::*;
use yard_common::ExitCause;
use yard_core::agent::ReportKind;
use yard_core::job::{CheckpointPolicy, JobPlan};
use yard_core::notice::{NoticeKind, NoticePlan};
use yard_core::retry::{RetryPolicy, Tries};

fn spot() -> Cloud {
    Cloud::with(|settings| settings.capacity = Capacity::Spot)
}

/// Submits a job that saves checkpoints and has no retries.
fn submit(cloud: &mut Cloud, node_count: u32) -> JobId {
    let retry = RetryPolicy { infra: 0, preempted: Some(0), ..RetryPolicy::default() };
    let checkpoint = Some(CheckpointPolicy { notice_ms: 120_000, max_grace_ms: 600_000 });
    cloud.lab.submit(JobPlan { retry, checkpoint, ..gang(node_count, 1) })
}

/// Places the job's task on these nodes, and reports its start.
fn run(cloud: &mut Cloud, job: JobId, nodes: &[NodeId]) -> AllocationId {
    let allocation = cloud.lab.place(job, TaskRange::one(0), nodes);
    if nodes.len() > 1 {
        nodes.iter().for_each(|node| drop(cloud.lab.report(*node, allocation, ReportKind::Ready)));
    }
    nodes.iter().for_each(|node| cloud.lab.start(*node, allocation, 1));
    allocation
}

/// Boots a new machine, and starts the job on it.
fn run_alone(cloud: &mut Cloud, job: JobId) -> (MachineId, NodeId, AllocationId) {
    let (id, node) = cloud.ready();
    (id, node, run(cloud, job, &[node]))
}

/// Asserts that the job's task is queued again, and has used no retry.
#[track_caller]
fn assert_requeued_for_free(cloud: &Cloud, job: JobId) {
    let retry_counts = cloud.lab.state.jobs[job].tasks.get(0).unwrap().tries;
    assert_eq!((&*cloud.lab.states(job), retry_counts), ("0:Queued", Tries::default()));
}

#[test]
fn a_drain_requests_a_checkpoint_and_then_requeues_or_cancels() {
    for drain_policy in [RunningJobs::Requeue, RunningJobs::Terminate] {
        let mut cloud = Cloud::new();
        let job = submit(&mut cloud, 1);
        let (id, node, allocation) = run_alone(&mut cloud, job);
        cloud.drain(id, RunningJobs::Wait);
        cloud.lab.wait(3_600_000);
        assert_eq!(cloud.lab.states(job), "0:Running");
        cloud.drain(id, drain_policy);
        assert!(cloud.lab.state.allocations[allocation].checkpoint_wait().is_some());
        let answers_stop = true;
        cloud.lab.report(node, allocation, checkpoint(7, answers_stop));
        cloud.lab.exit(node, allocation, ExitCause::Drained);
        if drain_policy == RunningJobs::Requeue {
            assert_requeued_for_free(&cloud, job);
        } else {
            assert_eq!(cloud.lab.states(job), "0:Cancelled");
            let cancellation = cloud.lab.state.jobs[job].cancel_of(0).unwrap();
            assert!(cancellation.reason.contains(&*cloud.machine(id).name));
        }
    }
}

#[test]
fn a_manual_eviction_still_uses_a_retry() {
    let mut cloud = Cloud::new();
    let job = submit(&mut cloud, 1);
    let (_, node, allocation) = run_alone(&mut cloud, job);
    let schedule = DrainPlan { in_ms: 0, deadline_ms: Some(0), reason: String::new() };
    cloud.lab.ok(cloud.lab.user(), Command::Node(NodeCommand::Drain { node, plan: schedule }));
    cloud.lab.exit(node, allocation, ExitCause::Drained);
    assert_eq!(cloud.lab.states(job), "0:Failed");
}

#[test]
fn a_reclaim_costs_no_retry_however_it_becomes_known() {
    let mut cloud = spot();
    let job = submit(&mut cloud, 1);
    for source in ["provider", "lease", "notice", "shutdown"] {
        let (id, node, allocation) = run_alone(&mut cloud, job);
        let kind = NoticeKind::Gone;
        let name = "Preempt".into();
        let notice = Some(NoticePlan { kind, name, in_ms: 30_000, lead_ms: 60_000 });
        let warning = match source {
            "notice" => Some(NodeCommand::Notice { node, plan: notice }),
            "shutdown" => Some(NodeCommand::GoesDown { node, for_ms: 30_000 }),
            _ => None,
        };
        if let Some(warning) = warning {
            cloud.lab.ok(Actor::Node(node), Command::Node(warning));
            cloud.lab.exit(node, allocation, ExitCause::PlannedEvent);
        } else if source == "lease" {
            cloud.lab.lose(node);
            assert_requeued_for_free(&cloud, job);
        }
        cloud.report_reclaimed(id);
        assert_requeued_for_free(&cloud, job);
        cloud.lab.observe(id, Observation::Deleted);
        assert!(cloud.lab.state.nodes.is_empty(), "{source}");
        // The third early loss opens the circuit breaker, so wait until it allows orders again.
        cloud.lab.wait(yard_core::limits::BREAKER_MS);
    }
}

#[test]
fn a_gang_that_fails_because_a_peer_was_reclaimed_uses_no_retry() {
    let mut cloud = spot();
    let job = submit(&mut cloud, 3);
    let [(reclaimed_machine, reclaimed_node), (_, first_survivor), (_, second_survivor)] =
        [(); 3].map(|()| cloud.ready());
    let allocation = run(&mut cloud, job, &[reclaimed_node, first_survivor, second_survivor]);
    cloud.lab.exit(first_survivor, allocation, ExitCause::Exited(1));
    cloud.report_reclaimed(reclaimed_machine);
    cloud.lab.observe(reclaimed_machine, Observation::Deleted);
    assert!(
        cloud.lab.state.nodes.get(reclaimed_node).is_some(),
        "the attempt still refers to the node"
    );
    cloud.lab.exit(second_survivor, allocation, ExitCause::StoppedWithGang);
    assert_requeued_for_free(&cloud, job);
    assert!(cloud.lab.state.nodes.get(reclaimed_node).is_none());
}

#[test]
fn a_job_that_crashes_spot_machines_runs_out_of_retries() {
    for does_node_return in [true, false] {
        let mut cloud = spot();
        let retry = RetryPolicy { infra: 1, ..RetryPolicy::default() };
        let job = cloud.lab.submit(JobPlan { retry, ..single() });
        for expected in ["0:Queued", "0:Queued", "0:Failed"] {
            let (id, node, _) = run_alone(&mut cloud, job);
            cloud.lab.lose(node);
            if does_node_return {
                cloud.lab.bring_back(node);
            } else {
                cloud.destroy(id, Reason::Unreachable);
            }
            assert_eq!(cloud.lab.states(job), expected);
        }
    }
}

#[test]
fn the_failure_of_a_dedicated_machine_uses_a_retry() {
    let mut cloud = Cloud::new();
    let job = submit(&mut cloud, 1);
    let (id, ..) = run_alone(&mut cloud, job);
    cloud.report_stopped(id);
    assert_eq!(cloud.lab.states(job), "0:Failed");
}
