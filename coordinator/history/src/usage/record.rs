//! Builds usage records: the resource usage and cost of an allocation, and the idle time of GPUs.
//!
//! A record consists of *lines*. Each line has the amounts for one pool, one GPU model, and one
//! period within a day.

use super::{LineKey, add_waits};
use crate::DAY_MS;
use crate::database::saturating_i64;
use crate::jobs::workspace_scope;
use std::collections::BTreeMap;
use std::ops::Range;
use yard_common::cause::Fault;
use yard_common::gpu::{GpuGrant, WHOLE_GPU_PARTS};
use yard_common::id::{AllocationId, JobId, NodeId};
use yard_coordinator_files::attempts::AttemptHistory;
use yard_core::command::Stamp;
use yard_core::state::{Allocation, Job, Node, State};
use yard_proto::internal::history_record::Payload as RecordPayload;
use yard_proto::internal::{GpuIdleTime, HistoryRecord, UsageLine, UsageRecord};
use yard_proto::v1::{UsageAmounts, WaitTimes};

pub(crate) const HOUR_MS: f64 = 3_600_000.0;

/// The part of an allocation's time that was wasted because its tasks failed or were interrupted.
#[derive(Clone, Copy, Debug, Default)]
pub struct LostWork {
    /// The fraction of the allocation's tasks that failed, were stopped by the cluster (as in a
    /// preemption), or were retried.
    lost_fraction: f64,
    /// The cluster time of the latest checkpoint of the allocation's last task, or 0 if it has
    /// none. Only the work after it is lost.
    checkpoint_at_ms: u64,
}

impl LostWork {
    /// Computes the lost work of an allocation. `job` must be the job's state right after the
    /// allocation was freed.
    #[must_use]
    pub fn of_allocation(allocation: &Allocation, job: &Job) -> LostWork {
        let mut lost_count = 0u32;
        let mut task_count = 0u32;
        let mut checkpoint_at_ms = 0;
        // Tasks that were *recalled*, taken back from the chain before they started, do not count.
        for (task, attempt) in allocation.chain.slice(0, allocation.unrecalled_chain_len).tasks() {
            let Some(status) = job.tasks.get(task) else { continue };
            let fault = status.cause.map(|cause| cause.fault());
            let has_failed_or_was_stopped =
                matches!(fault, Some(Fault::User | Fault::Infra | Fault::Reclaim));
            let was_retried = status.attempt > attempt;
            lost_count += u32::from(has_failed_or_was_stopped || was_retried);
            task_count += 1;
            checkpoint_at_ms =
                job.checkpoint_of(task).map_or(0, |checkpoint| checkpoint.committed_at.cluster_ms);
        }
        LostWork {
            lost_fraction: f64::from(lost_count) / f64::from(task_count.max(1)),
            checkpoint_at_ms,
        }
    }
}

/// The resources that an allocation holds on one node.
struct HeldResources {
    node: NodeId,
    cpu_milli: u64,
    gpus: GpuGrant,
    granted_at_ms: u64,
}

/// The key of an allocation's usage record.
#[must_use]
pub fn record_key(id: AllocationId) -> String {
    format!("usage/{id}")
}

/// Builds the usage record of an allocation, including its spares, from its grant until `ended_at`.
#[must_use]
pub fn allocation_record(
    state: &State,
    attempts: &AttemptHistory,
    id: AllocationId,
    ended_at: Stamp,
    lost_work: LostWork,
) -> Option<HistoryRecord> {
    let allocation = state.allocations.get(id)?;
    let copy_wait = allocation.copy_wait.as_deref();
    let assignments = copy_wait.map_or(&allocation.assignments, |wait| &wait.assignments);
    let assignments = assignments.iter().map(|assignment| HeldResources {
        node: assignment.node,
        cpu_milli: assignment.amounts.cpu_milli,
        gpus: assignment.gpus,
        granted_at_ms: allocation.granted_at_ms,
    });
    let spares = allocation.spares().iter().map(|spare| HeldResources {
        node: spare.node,
        cpu_milli: spare.amounts.cpu_milli,
        gpus: spare.gpus,
        granted_at_ms: spare.since_ms,
    });
    // Durations come from the cluster's clock. The wall clock only places them in time.
    let to_wall_ms = |cluster_ms: u64| {
        ended_at.wall_ms.saturating_sub(ended_at.cluster_ms.saturating_sub(cluster_ms))
    };
    let checkpoint_wall_ms = to_wall_ms(lost_work.checkpoint_at_ms);
    let mut waits = wait_times(state, attempts, id, allocation);
    let mut lines: BTreeMap<LineKey, UsageLine> = BTreeMap::new();
    for resources in assignments.chain(spares) {
        let node = state.nodes.get(resources.node);
        let device = node
            .zip(resources.gpus.devices.positions().next())
            .and_then(|(node, device_index)| node.inventory.devices.get(device_index));
        let cpu_count = resources.cpu_milli as f64 / 1e3;
        let gpu_count = resources.gpus.total_parts() as f64 / f64::from(WHOLE_GPU_PARTS);
        let model =
            device.map_or(if gpu_count > 0.0 { "unknown" } else { "" }, |device| &device.model);
        let price_per_hour = node.and_then(|node| hourly_price(state, node, cpu_count, gpu_count));
        let released_at_ms = copy_wait.map_or(ended_at.cluster_ms, |wait| wait.since_ms);
        let held = to_wall_ms(resources.granted_at_ms)..to_wall_ms(released_at_ms);
        // A report treats a line's amounts as spread evenly over the line's period. So the time
        // after the checkpoint, in which work was lost, gets separate lines.
        let lost_since_wall_ms = if lost_work.lost_fraction > 0.0 {
            checkpoint_wall_ms.clamp(held.start, held.end)
        } else {
            held.end
        };
        for period in split_days(held.start..lost_since_wall_ms)
            .chain(split_days(lost_since_wall_ms..held.end))
        {
            let hours = (period.end - period.start) as f64 / HOUR_MS;
            let is_lost = period.start >= lost_since_wall_ms;
            let lost_hours = if is_lost { hours * lost_work.lost_fraction } else { 0.0 };
            let key = LineKey::new(period, pool_name(state, node), model);
            let line = lines.entry(key).or_insert_with_key(LineKey::empty_line);
            // The tasks' wait times go into the first line only. That line starts at the grant,
            // which is when the waiting ended.
            line.waits = line.waits.or(waits.take());
            let sum = line.amounts.get_or_insert_default();
            sum.gpu_hours += gpu_count * hours;
            sum.cpu_hours += cpu_count * hours;
            sum.lost_gpu_hours += gpu_count * lost_hours;
            sum.lost_cpu_hours += cpu_count * lost_hours;
            sum.cost += price_per_hour.unwrap_or(0.0) * hours;
            sum.priced_cpu_hours += price_per_hour.map_or(0.0, |_| cpu_count * hours);
        }
    }
    let payload = usage_payload(state, allocation.job, lines.into_values().collect())?;
    Some(HistoryRecord {
        key: record_key(id),
        version: 0,
        cluster_ms: ended_at.cluster_ms,
        payload: Some(payload),
    })
}

/// Builds the record of the idle GPU time that a node has measured. The idle time is also the
/// record's version, so that a later, larger measurement replaces an earlier one.
#[must_use]
pub fn idle_record(state: &State, node: NodeId, idle_time: &GpuIdleTime) -> Option<HistoryRecord> {
    let GpuIdleTime { job_id, task, attempt, first_rank: rank, since_wall_ms, idle_ms, .. } =
        idle_time;
    let node = state.nodes.get(node)?;
    let device = node.inventory.devices.iter().find(|device| device.uuid == idle_time.gpu_uuid)?;
    let key = LineKey::new(idle_period(idle_time), pool_name(state, Some(node)), &device.model);
    let amounts = UsageAmounts { idle_gpu_hours: *idle_ms as f64 / HOUR_MS, ..Default::default() };
    let line = UsageLine { amounts: Some(amounts), ..key.empty_line() };
    Some(HistoryRecord {
        key: format!("idle/{job_id}/{task}/{attempt}/{rank}/{since_wall_ms}"),
        version: saturating_i64(*idle_ms),
        cluster_ms: state.now_ms(),
        payload: Some(usage_payload(state, JobId(*job_id), vec![line])?),
    })
}

/// Reconstructs an earlier version of a record. Only an [`idle_record`] has several versions, and
/// its version is its idle time in milliseconds.
pub(crate) fn record_at_version(record: &UsageRecord, version: i64) -> UsageRecord {
    let mut earlier_record = record.clone();
    for amounts in earlier_record.lines.iter_mut().filter_map(|line| line.amounts.as_mut()) {
        amounts.idle_gpu_hours = version as f64 / HOUR_MS;
    }
    earlier_record
}

/// The period of an idle time measurement, truncated at midnight in UTC. The period is empty if the
/// agent did not report its end.
fn idle_period(idle_time: &GpuIdleTime) -> Range<u64> {
    let since_wall_ms = idle_time.since_wall_ms;
    let midnight_wall_ms = (since_wall_ms / DAY_MS + 1).saturating_mul(DAY_MS);
    // Add 1 ms, so that the range includes the last idle sample.
    let end_wall_ms = idle_time.until_wall_ms.saturating_add(1);
    since_wall_ms..end_wall_ms.clamp(since_wall_ms, midnight_wall_ms)
}

/// How long the tasks of an allocation waited for its grant: since the submission for a first
/// attempt, and otherwise since the end of the previous attempt. A task is left out if the attempt
/// history no longer has that previous attempt.
fn wait_times(
    state: &State,
    attempts: &AttemptHistory,
    id: AllocationId,
    allocation: &Allocation,
) -> Option<WaitTimes> {
    let submitted_at = state.jobs.get(allocation.job)?.submitted_at;
    let mut waits = None;
    for (task, attempt) in allocation.chain.slice(0, allocation.unrecalled_chain_len).tasks() {
        let waiting_since = match attempt.0 {
            ..=1 => Some(submitted_at),
            _ => attempts.previous_end(allocation.job, task, id),
        };
        let Some(waiting_since) = waiting_since else { continue };
        let wait_ms = allocation.granted_at_ms.saturating_sub(waiting_since.cluster_ms);
        add_waits(&mut waits, WaitTimes { count: 1, total_ms: wait_ms, max_ms: wait_ms });
    }
    waits
}

fn usage_payload(state: &State, job: JobId, lines: Vec<UsageLine>) -> Option<RecordPayload> {
    let job = state.jobs.get(job)?;
    let experiment = job.experiment.and_then(|id| state.experiments.get(id));
    Some(RecordPayload::Usage(UsageRecord {
        // The scope is the workspace's id and name, which together identify it permanently.
        scope: workspace_scope(state, job.workspace),
        owner: state.principals.get(job.owner)?.name.to_string(),
        queue: state.queues.get(job.queue)?.name.to_string(),
        experiment: experiment.map(|experiment| experiment.name.to_string()).unwrap_or_default(),
        lines,
    }))
}

fn pool_name<'a>(state: &'a State, node: Option<&Node>) -> &'a str {
    node.and_then(|node| state.pools.get(node.pool)).map_or("", |pool| &pool.name)
}

/// The hourly price of the part of a machine that a job uses: the machine's price times the job's
/// fraction of its GPUs or, if the job uses no GPU, of its CPUs. `None` if the machine has no
/// price.
fn hourly_price(state: &State, node: &Node, cpu_count: f64, gpu_count: f64) -> Option<f64> {
    let fraction = if gpu_count > 0.0 {
        gpu_count / node.inventory.devices.len().max(1) as f64
    } else {
        cpu_count * 1e3 / node.inventory.amounts.cpu_milli.max(1) as f64
    };
    Some(state.machine_of(node)?.hourly_price_micros? as f64 / 1e6 * fraction.min(1.0))
}

/// Splits a period at each midnight in UTC. No part is empty.
pub(crate) fn split_days(period: Range<u64>) -> impl Iterator<Item = Range<u64>> {
    (period.start / DAY_MS..period.end.div_ceil(DAY_MS))
        .map(move |day| {
            period.start.max(day * DAY_MS)..period.end.min((day + 1).saturating_mul(DAY_MS))
        })
        .filter(|part| !part.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_period_is_split_at_midnight() {
        let days: Vec<_> = split_days(DAY_MS - 5..2 * DAY_MS).collect();
        assert_eq!(days, [DAY_MS - 5..DAY_MS, DAY_MS..2 * DAY_MS]);
        assert_eq!(split_days(5..5).count(), 0);
    }

    #[test]
    fn an_idle_period_includes_its_last_sample_and_stays_within_its_day() {
        let period_until = |until_wall_ms| {
            idle_period(&GpuIdleTime { since_wall_ms: 7, until_wall_ms, ..Default::default() })
        };
        assert_eq!([0, 7, u64::MAX].map(period_until), [7..7, 7..8, 7..DAY_MS]);
    }
}
