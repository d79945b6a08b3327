//! Samples the resource use of running assignments, and reports those that stall, do not exit after
//! a kill, or are slow to prepare.

use crate::driver::AssignmentStatus;
use crate::session::metrics::Sampled;
use crate::session::{Delays, Shared};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::sleep;
use yard_agent_shim::samples::{Gpu, Gpus, RunningAssignment};
use yard_common::limits::STUCK_TOLD_MAX;
use yard_common::state::AssignmentState;
use yard_core::agent::AssignmentId;
use yard_core::stall::StallReport;
use yard_proto::v1;
use yard_runtime::shutdown::CancellationToken;

/// The delay before the first sample, and after a failed one.
const RETRY_DELAY: Duration = Duration::from_secs(1);

pub(super) async fn run(
    shared: Arc<Shared>,
    series: mpsc::Sender<Sampled>,
    stop: CancellationToken,
) {
    let mut delay = RETRY_DELAY;
    loop {
        tokio::select! {
            () = stop.cancelled() => return,
            () = sleep(delay) => {}
        }
        // Another task reports that the driver has stopped.
        let Ok((_, statuses)) = shared.driver.statuses().await else { return };
        publish_delays(&shared, &statuses);
        let running = |status: &AssignmentStatus| {
            let is_running = status.state == AssignmentState::Running;
            is_running.then_some(RunningAssignment {
                id: status.id,
                position: status.ended,
                is_reported_stalled: status.is_stalled,
            })
        };
        let running: Vec<RunningAssignment> = statuses.iter().filter_map(running).collect();
        let gpus = gpus(&shared.facts.borrow());
        let paths = shared.paths.clone();
        let samples = shared.samples.clone();
        let taken = tokio::task::spawn_blocking(move || {
            (samples.sample_all(&paths, &running, &gpus), samples.latest_of_all(&gpus))
        });
        let (taken, reports) = match taken.await {
            Ok(taken) => taken,
            Err(error) => {
                tracing::error!(%error, "cannot sample resource usage");
                delay = RETRY_DELAY;
                continue;
            }
        };
        let _ = series.try_send(Sampled { reports, wall_ms: yard_agent_sys::wall_ms() });
        for (id, position, report) in taken.stall_reports {
            match report {
                StallReport::Silent(for_ms) => {
                    tracing::info!(assignment = %id, for_ms, "job stalled: its ranks are inactive");
                }
                StallReport::Active => {
                    tracing::info!(
                        assignment = %id,
                        "job no longer stalled: its ranks are active again"
                    );
                }
            }
            if shared.driver.report_stall(id, position, report).await.is_err() {
                return;
            }
        }
        delay = taken.next_delay;
    }
}

/// Publishes the stuck processes and slow prepare steps of assignments, if they have changed.
fn publish_delays(shared: &Shared, statuses: &[AssignmentStatus]) {
    let identifiers = |status: &AssignmentStatus| {
        let AssignmentId { allocation, group } = status.id;
        (status.job.0, allocation.0, group.into(), shared.name.clone())
    };
    let stuck = |status: &AssignmentStatus| {
        let (job_id, allocation_id, group, node) = identifiers(status);
        let text = status.stuck.clone()?;
        Some(v1::StuckProcesses { job_id, allocation_id, group, text, node })
    };
    let preparing = |status: &AssignmentStatus| {
        let (job_id, allocation_id, group, node) = identifiers(status);
        let (step, since_wall_ms) = status.preparing.clone()?;
        let (done_bytes, total_bytes) = shared.images.progress(status.id).unwrap_or_default();
        Some(v1::PreparingStep {
            job_id,
            allocation_id,
            group,
            step,
            since_wall_ms,
            node,
            done_bytes,
            total_bytes,
        })
    };
    let delays = Delays {
        stuck: statuses.iter().filter_map(stuck).take(STUCK_TOLD_MAX).collect(),
        preparing: statuses.iter().filter_map(preparing).take(STUCK_TOLD_MAX).collect(),
    };
    shared.delays.send_if_modified(|old| {
        let has_changed = *old != delays;
        *old = delays;
        has_changed
    });
}

/// The usage of the node's GPUs at the last probe.
fn gpus(facts: &v1::NodeFacts) -> Gpus {
    let usage_by_uuid = |gpu: &v1::GpuFacts| {
        let busy_percent = gpu.busy_percent;
        let used_bytes = gpu.memory_used_bytes;
        (
            gpu.uuid.clone(),
            Gpu { busy_percent, used_bytes, is_partition: !gpu.parent_uuid.is_empty() },
        )
    };
    facts.gpus.iter().map(usage_by_uuid).collect()
}
