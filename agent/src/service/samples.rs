//! Samples the resource use of running assignments, and reports those that stall, do not exit after
//! a kill, or are slow to prepare.

use crate::driver::AssignmentStatus;
use crate::session::metrics::Sampled;
use crate::session::{Delays, Shared};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::sleep;
use yard_agent_shim::samples::{Gpu, Gpus, Running};
use yard_common::limits::STUCK_TOLD_MAX;
use yard_common::state::AssignmentState;
use yard_core::agent::AssignmentId;
use yard_core::stall::StallReport;
use yard_proto::v1;
use yard_runtime::shutdown::CancellationToken;

/// Before the first sample, and after one that could not be taken.
const RETRY_DELAY: Duration = Duration::from_secs(1);

pub(super) async fn run(
    shared: Arc<Shared>,
    series: mpsc::Sender<Sampled>,
    stop: CancellationToken,
) {
    let mut next = RETRY_DELAY;
    loop {
        tokio::select! {
            () = stop.cancelled() => return,
            () = sleep(next) => {}
        }
        // Whoever waits for the driver hears of its end.
        let Ok((_, shares)) = shared.driver.shares().await else { return };
        publish_delays(&shared, &shares);
        let running = |share: &AssignmentStatus| {
            let runs = share.state == AssignmentState::Running;
            runs.then_some(Running { id: share.id, position: share.ended, silent: share.silent })
        };
        let running: Vec<Running> = shares.iter().filter_map(running).collect();
        let gpus = gpus(&shared.facts.borrow());
        let (paths, samples) = (shared.paths.clone(), shared.samples.clone());
        let taken = tokio::task::spawn_blocking(move || {
            (samples.take(&paths, &running, &gpus), samples.all(&gpus))
        });
        let (taken, reports) = match taken.await {
            Ok(taken) => taken,
            Err(error) => {
                tracing::error!(%error, "cannot sample resource usage");
                next = RETRY_DELAY;
                continue;
            }
        };
        let _ = series.try_send(Sampled { reports, wall_ms: yard_agent_sys::wall_ms() });
        for (id, position, report) in taken.news {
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
            if shared.driver.silence(id, position, report).await.is_err() {
                return;
            }
        }
        next = taken.next;
    }
}

/// Publishes what assignments wait for, if that has changed.
fn publish_delays(shared: &Shared, shares: &[AssignmentStatus]) {
    let place = |share: &AssignmentStatus| {
        let AssignmentId { allocation, group } = share.id;
        (share.job.0, allocation.0, group.into(), shared.name.clone())
    };
    let stuck = |share: &AssignmentStatus| {
        let (job_id, allocation_id, group, node) = place(share);
        let text = share.stuck.clone()?;
        Some(v1::StuckProcesses { job_id, allocation_id, group, text, node })
    };
    let preparing = |share: &AssignmentStatus| {
        let (job_id, allocation_id, group, node) = place(share);
        let (step, since_wall_ms) = share.preparing.clone()?;
        let (done_bytes, total_bytes) = shared.images.progress(share.id).unwrap_or_default();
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
        stuck: shares.iter().filter_map(stuck).take(STUCK_TOLD_MAX).collect(),
        preparing: shares.iter().filter_map(preparing).take(STUCK_TOLD_MAX).collect(),
    };
    shared.delays.send_if_modified(|old| {
        let has_changed = *old != delays;
        *old = delays;
        has_changed
    });
}

/// What the GPUs of the machine do, as last looked at.
fn gpus(facts: &v1::NodeFacts) -> Gpus {
    let of = |gpu: &v1::GpuFacts| {
        let (busy_percent, used_bytes) = (gpu.busy_percent, gpu.memory_used_bytes);
        (gpu.uuid.clone(), Gpu { busy_percent, used_bytes, is_part: !gpu.parent_uuid.is_empty() })
    };
    facts.gpus.iter().map(of).collect()
}
