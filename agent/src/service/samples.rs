//! Samples the resource usage of running assignments. Also reports the assignments that stall,
//! stop making progress, do not exit after a kill, or are slow to prepare.

use crate::driver::AssignmentStatus;
use crate::health::tcp_fallback::TransportChecks;
use crate::limits::REPORTED_SUSPECTS_MAX;
use crate::session::metrics::SampleRound;
use crate::session::{AssignmentDelays, SessionState};
use parking_lot::Mutex;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::sleep;
use yard_agent_shim::samples::{GpuSample, GpuSamples, RunningAssignment};
use yard_common::limits::REPORTED_DELAYED_ASSIGNMENTS_MAX;
use yard_common::state::AssignmentState;
use yard_core::agent::AssignmentId;
use yard_core::agent::Isolation;
use yard_core::stall::StallReport;
use yard_proto::v1;
use yard_runtime::shutdown::CancellationToken;

/// The delay before the first round of samples, and after a failed one. A successful round chooses
/// the next delay.
const DEFAULT_SAMPLE_DELAY: Duration = Duration::from_secs(1);

/// Samples all running assignments repeatedly until `stop` is cancelled, and sends each round of
/// samples to `samples_tx` for upload.
pub(super) async fn run(
    session: Arc<SessionState>,
    samples_tx: mpsc::Sender<SampleRound>,
    stop: CancellationToken,
) {
    let mut next_sample_delay = DEFAULT_SAMPLE_DELAY;
    let transport_checks =
        Arc::new(Mutex::new(TransportChecks::new(session.gpus.sysfs_root.clone())));
    loop {
        tokio::select! {
            () = stop.cancelled() => return,
            () = sleep(next_sample_delay) => {}
            never = publish_progress_of_slow_steps(&session) => match never {},
        }
        // If the driver has stopped, another Tokio task reports that.
        let Ok((_, statuses)) = session.driver.statuses().await else { return };
        publish_assignment_delays(&session, &statuses);
        let to_running_assignment = |status: &AssignmentStatus| {
            let is_running = status.state == AssignmentState::Running;
            is_running.then_some(RunningAssignment {
                id: status.id,
                // The running task's position in its chain is the number of tasks that have exited.
                chain_position: status.exited_count,
                is_reported_stalled: status.is_stalled,
            })
        };
        // Frozen ranks have not stalled, so their idle time starts again when they resume.
        let unfrozen = if are_ranks_frozen(&session) { &[][..] } else { &statuses[..] };
        let running_assignments = Vec::from_iter(unfrozen.iter().filter_map(to_running_assignment));
        let gpu_usage = gpu_usage_by_uuid(&session.node_details.borrow());
        let paths = session.paths.clone();
        let sampler = session.usage_sampler.clone();
        let transport_checks = transport_checks.clone();
        let sampling_task = tokio::task::spawn_blocking(move || {
            transport_checks.lock().run_round(&paths, &sampler, &running_assignments);
            (
                sampler.sample_all(&paths, &running_assignments, &gpu_usage),
                sampler.latest_reports(&gpu_usage),
                sampler.suspects(),
            )
        });
        let (sampling_result, usage_reports, suspect_ids) = match sampling_task.await {
            Ok(results) => results,
            Err(error) => {
                tracing::error!(%error, "cannot sample resource usage");
                next_sample_delay = DEFAULT_SAMPLE_DELAY;
                continue;
            }
        };
        publish_suspects(&session, &statuses, &suspect_ids);
        // If the upload queue is full, this round is dropped.
        let _ = samples_tx.try_send(SampleRound {
            reports: usage_reports,
            sampled_wall_ms: yard_agent_sys::wall_ms(),
        });
        for (id, chain_position, report) in sampling_result.stall_reports {
            match report {
                StallReport::Stalled(inactive_ms) => {
                    tracing::info!(
                        assignment = %id,
                        for_ms = inactive_ms,
                        "job stalled: its ranks are inactive"
                    );
                }
                StallReport::Active => {
                    tracing::info!(
                        assignment = %id,
                        "job no longer stalled: its ranks are active again"
                    );
                }
            }
            if session.driver.report_stall(id, chain_position, report).await.is_err() {
                return;
            }
        }
        next_sample_delay = sampling_result.next_delay;
    }
}

fn are_ranks_frozen(session: &SessionState) -> bool {
    let lease = Some(*session.lease.borrow()).filter(|lease| lease.expires_at_ms > 0);
    let freeze_at_ms = lease.and_then(|it| it.freeze_at_ms(Isolation::Fenced, /* excess */ 0));
    freeze_at_ms.is_some_and(|at_ms| yard_agent_sys::boot_clock_ms() >= at_ms)
}

/// Keeps the bytes of slow prepare steps current between two rounds. Clients divide them by the
/// time since the step began, so old ones would give a wrong rate and time left.
async fn publish_progress_of_slow_steps(session: &SessionState) -> Infallible {
    let has_progress = || {
        session
            .assignment_delays
            .borrow()
            .slow_prepare_steps
            .iter()
            .any(|step| step.total_bytes > 0)
    };
    while has_progress() {
        sleep(DEFAULT_SAMPLE_DELAY).await;
        if let Ok((_, statuses)) = session.driver.statuses().await {
            publish_assignment_delays(session, &statuses);
        }
    }
    std::future::pending().await
}

/// Publishes the stuck processes and slow prepare steps of assignments, if they have changed.
fn publish_assignment_delays(session: &SessionState, statuses: &[AssignmentStatus]) {
    let identifying_fields = |status: &AssignmentStatus| {
        let AssignmentId { allocation, group_index: group } = status.id;
        (status.job.0, allocation.0, group.into(), session.node_name.clone())
    };
    let stuck_processes_of = |status: &AssignmentStatus| {
        let (job_id, allocation_id, group, node_name) = identifying_fields(status);
        let description = status.stuck_processes.clone()?;
        Some(v1::StuckProcesses {
            job_id,
            allocation_id,
            group,
            text: description,
            node: node_name,
        })
    };
    let slow_step_of = |status: &AssignmentStatus| {
        let (job_id, allocation_id, group, node_name) = identifying_fields(status);
        let (step, since_wall_ms) = status.slow_prepare_step.clone()?;
        let progress = session.checkpoints.download_progress(status.id, &step);
        let progress = progress.or_else(|| session.images.pull_progress(status.id));
        let (done_bytes, total_bytes) = progress.unwrap_or_default();
        Some(v1::PreparingStep {
            job_id,
            allocation_id,
            group,
            step,
            since_wall_ms,
            node: node_name,
            done_bytes,
            total_bytes,
        })
    };
    let stuck_processes = statuses.iter().filter_map(stuck_processes_of);
    let slow_prepare_steps = statuses.iter().filter_map(slow_step_of);
    update_delays(session, |delays| {
        delays.stuck_processes = stuck_processes.take(REPORTED_DELAYED_ASSIGNMENTS_MAX).collect();
        delays.slow_prepare_steps =
            slow_prepare_steps.take(REPORTED_DELAYED_ASSIGNMENTS_MAX).collect();
    });
}

/// Publishes the assignments whose progress is overdue, if they have changed. An entry contains no
/// duration, so it stays the same during a hang. The agent therefore sends a message only when the
/// hang starts and when it ends.
fn publish_suspects(session: &SessionState, statuses: &[AssignmentStatus], ids: &[AssignmentId]) {
    let suspects = statuses.iter().filter(|status| ids.contains(&status.id) && !status.is_stopping);
    let suspects = suspects.map(|status| v1::SuspectAssignment {
        job_id: status.job.0,
        allocation_id: status.id.allocation.0,
    });
    update_delays(session, |delays| {
        delays.suspects = suspects.take(REPORTED_SUSPECTS_MAX).collect()
    });
}

fn update_delays(session: &SessionState, update: impl FnOnce(&mut AssignmentDelays)) {
    session.assignment_delays.send_if_modified(|delays| {
        let published_delays = delays.clone();
        update(delays);
        *delays != published_delays
    });
}

/// The usage of the node's GPUs, from their latest readings.
fn gpu_usage_by_uuid(node_details: &v1::NodeFacts) -> GpuSamples {
    let uuid_and_usage = |gpu: &v1::GpuFacts| {
        let usage = GpuSample {
            busy_percent: gpu.busy_percent,
            used_bytes: gpu.memory_used_bytes,
            // A GPU with a parent is a MIG instance.
            is_partition: !gpu.parent_uuid.is_empty(),
        };
        (gpu.uuid.clone(), usage)
    };
    node_details.gpus.iter().map(uuid_and_usage).collect()
}
