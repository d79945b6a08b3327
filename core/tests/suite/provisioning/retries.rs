//! Job retries after a machine is drained, lost or *reclaimed*. Here that word means that the cloud
//! takes back a spot VM.

use super::*;
use yard_common::ExitCause;
use yard_core::agent::ReportKind;
use yard_core::job::{CheckpointPolicy, CompiledJob};
use yard_core::notice::{NoticeKind, NoticeReport};
use yard_core::retry::{RetryCounts, RetryPolicy};

fn cloud_with_spot_pool() -> CloudFixture {
    CloudFixture::with_settings(|settings| settings.capacity_type = CapacityType::Spot)
}

/// Submits a job that saves checkpoints and has no retries.
fn submit_job_without_retries(cloud: &mut CloudFixture, node_count: u32) -> JobId {
    let retry = RetryPolicy { infra: 0, preempted: Some(0), ..RetryPolicy::default() };
    let checkpoint = Some(CheckpointPolicy { wait_ms: 120_000, total_wait_ms_max: 600_000 });
    cloud.cluster.submit(CompiledJob { retry, checkpoint, ..gang_of(node_count, 1) })
}

/// Places the job's task on these nodes, and reports its start.
fn start_job(cloud: &mut CloudFixture, job: JobId, nodes: &[NodeId]) -> AllocationId {
    let allocation = cloud.cluster.place(job, TaskRange::one(0), nodes);
    if nodes.len() > 1 {
        nodes
            .iter()
            .for_each(|node| drop(cloud.cluster.report(*node, allocation, ReportKind::Ready)));
    }
    nodes.iter().for_each(|node| cloud.cluster.report_started(*node, allocation, ONE_TASK));
    allocation
}

/// Boots a new machine, and starts the job on it.
fn start_on_new_machine(cloud: &mut CloudFixture, job: JobId) -> (MachineId, NodeId, AllocationId) {
    let (id, node) = cloud.add_ready_machine();
    (id, node, start_job(cloud, job, &[node]))
}

/// Asserts that the job's task is queued again, and has used no retry.
#[track_caller]
fn assert_requeued_without_using_a_retry(cloud: &CloudFixture, job: JobId) {
    let retry_counts = cloud.cluster.state.jobs[job].tasks.get(0).unwrap().retry_counts;
    assert_eq!(
        (&*cloud.cluster.task_states(job), retry_counts),
        ("0:Queued", RetryCounts::default())
    );
}

#[test]
fn a_drain_requests_a_checkpoint_and_then_requeues_or_cancels() {
    for running_jobs_policy in [DrainPolicy::Requeue, DrainPolicy::Terminate] {
        let mut cloud = CloudFixture::new();
        let job = submit_job_without_retries(&mut cloud, 1);
        let (id, node, allocation) = start_on_new_machine(&mut cloud, job);
        cloud.drain(id, DrainPolicy::Wait);
        cloud.cluster.advance_time(3_600_000);
        assert_eq!(cloud.cluster.task_states(job), "0:Running");
        cloud.drain(id, running_jobs_policy);
        assert!(cloud.cluster.state.allocations[allocation].checkpoint_wait().is_some());
        let step = 7;
        let is_for_planned_stop = true;
        cloud.cluster.report(node, allocation, checkpoint_report(step, is_for_planned_stop));
        cloud.cluster.report_exited(node, allocation, ExitCause::Drained);
        if running_jobs_policy == DrainPolicy::Requeue {
            assert_requeued_without_using_a_retry(&cloud, job);
        } else {
            assert_eq!(cloud.cluster.task_states(job), "0:Cancelled");
            let cancellation = cloud.cluster.state.jobs[job].cancellation_of(0).unwrap();
            assert!(cancellation.reason.contains(&*cloud.machine(id).name));
        }
    }
}

#[test]
fn a_node_drain_by_an_operator_uses_a_retry() {
    let mut cloud = CloudFixture::new();
    let job = submit_job_without_retries(&mut cloud, 1);
    let (_, node, allocation) = start_on_new_machine(&mut cloud, job);
    let schedule = DrainSchedule { delay_ms: 0, grace_ms: Some(0), reason: String::new() };
    cloud.cluster.apply_ok(
        cloud.cluster.admin_actor(),
        Command::Node(NodeCommand::Drain { node, schedule }),
    );
    cloud.cluster.report_exited(node, allocation, ExitCause::Drained);
    assert_eq!(cloud.cluster.task_states(job), "0:Failed");
}

#[test]
fn a_reclaim_uses_no_retry_regardless_of_how_it_is_detected() {
    let mut cloud = cloud_with_spot_pool();
    let job = submit_job_without_retries(&mut cloud, 1);
    for detected_by in ["provider", "lease", "notice", "shutdown"] {
        let (id, node, allocation) = start_on_new_machine(&mut cloud, job);
        let kind = NoticeKind::Gone;
        let name = "Preempt".into();
        let notice = Some(NoticeReport { kind, name, starts_in_ms: 30_000, drain_lead_ms: 60_000 });
        let advance_warning = match detected_by {
            "notice" => Some(NodeCommand::SetNotice { node, notice }),
            "shutdown" => Some(NodeCommand::ShuttingDown { node, duration_ms: 30_000 }),
            _ => None,
        };
        if let Some(advance_warning) = advance_warning {
            cloud.cluster.apply_ok(Actor::Node(node), Command::Node(advance_warning));
            cloud.cluster.report_exited(node, allocation, ExitCause::PlannedEvent);
        } else if detected_by == "lease" {
            cloud.cluster.mark_lost(node);
            assert_requeued_without_using_a_retry(&cloud, job);
        }
        cloud.report_reclaimed(id);
        assert_requeued_without_using_a_retry(&cloud, job);
        cloud.cluster.report_observation(id, Observation::Deleted);
        assert!(cloud.cluster.state.nodes.is_empty(), "{detected_by}");
        // Each reclaim here is an early loss, and the third opens the pool's circuit breaker. Wait
        // until the pool may order machines again.
        cloud.cluster.advance_time(yard_core::limits::BREAKER_PAUSE_MS);
    }
}

#[test]
fn a_gang_that_fails_because_a_peer_was_reclaimed_uses_no_retry() {
    let mut cloud = cloud_with_spot_pool();
    let job = submit_job_without_retries(&mut cloud, 3);
    let [(reclaimed_machine, reclaimed_node), (_, first_survivor), (_, second_survivor)] =
        [(); 3].map(|()| cloud.add_ready_machine());
    let allocation = start_job(&mut cloud, job, &[reclaimed_node, first_survivor, second_survivor]);
    cloud.cluster.report_exited(first_survivor, allocation, ExitCause::Exited(1));
    cloud.report_reclaimed(reclaimed_machine);
    cloud.cluster.report_observation(reclaimed_machine, Observation::Deleted);
    assert!(
        cloud.cluster.state.nodes.get(reclaimed_node).is_some(),
        "the attempt still refers to the node"
    );
    cloud.cluster.report_exited(second_survivor, allocation, ExitCause::StoppedWithGang);
    assert_requeued_without_using_a_retry(&cloud, job);
    assert!(cloud.cluster.state.nodes.get(reclaimed_node).is_none());
}

#[test]
fn a_job_that_crashes_spot_machines_runs_out_of_retries() {
    for does_node_return in [true, false] {
        let mut cloud = cloud_with_spot_pool();
        let retry = RetryPolicy { infra: 1, ..RetryPolicy::default() };
        let job = cloud.cluster.submit(CompiledJob { retry, ..single_task_job() });
        // A lost spot machine may have been reclaimed, so the task is queued again immediately. The
        // retry is charged only afterwards, when the node returns or is deleted as unreachable. So
        // the task runs a third time, although its second loss exceeded the limit of one retry.
        for expected_states in ["0:Queued", "0:Queued", "0:Failed"] {
            let (id, node, _) = start_on_new_machine(&mut cloud, job);
            cloud.cluster.mark_lost(node);
            if does_node_return {
                cloud.cluster.mark_reachable(node);
            } else {
                cloud.force_delete(id, RebootOrRemovalReason::Unreachable);
            }
            assert_eq!(cloud.cluster.task_states(job), expected_states);
        }
    }
}

#[test]
fn the_failure_of_an_on_demand_machine_uses_a_retry() {
    let mut cloud = CloudFixture::new();
    let job = submit_job_without_retries(&mut cloud, 1);
    let (id, ..) = start_on_new_machine(&mut cloud, job);
    cloud.report_stopped(id);
    assert_eq!(cloud.cluster.task_states(job), "0:Failed");
}
