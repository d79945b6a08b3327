//! The daily sums of goodput, for usage reports.
//!
//! A task's time is weighted by the resources of its running attempt or, while the task waits, of
//! its next attempt. The weight is the number of GPUs that the attempt holds or, on nodes where it
//! holds none, the number of CPUs.
//!
//! A task has a *progress signal* if its training steps were seen to advance. Tasks without one are
//! left out.

use super::{GoodputSources, MeasuredTask, phase_fields};
use crate::DAY_MS;
use crate::database::{ReadTransaction, Result, WriteTransaction, saturating_i64};
use crate::jobs::{WorkspaceScopes, workspace_scope};
use crate::limits::{GOODPUT_LINES_MAX, GOODPUT_UNFINISHED_JOB_ATTEMPTS_MAX};
use crate::usage::{self, GROUPINGS, HOUR_MS, LineKey, LostWork, group_name, split_days};
use rusqlite::{ToSql, params};
use std::collections::BTreeMap;
use yard_common::id::{AllocationId, JobId};
use yard_core::command::Stamp;
use yard_proto::internal::history_record::Payload;
use yard_proto::internal::{HistoryRecord, UsageLine, UsageRecord};
use yard_proto::v1;
use yard_watchdog::goodput::{Phase, Segment};

/// The goodput of the unfinished jobs so far.
#[derive(Debug, Default)]
pub struct RunningGoodput {
    /// A provisional record for each job.
    pub records: Vec<HistoryRecord>,
    /// Whether jobs were left out because of [`GOODPUT_UNFINISHED_JOB_ATTEMPTS_MAX`].
    pub is_incomplete: bool,
}

/// The mean number of GPUs or CPUs of an allocation, by pool and GPU model.
type Weights = BTreeMap<(String, String), f64>;
/// The weighted times of each *line* of a record. A line covers one pool, one GPU model and one
/// period.
type LineTimes = BTreeMap<LineKey, v1::PhaseTimes>;

impl ReadTransaction<'_> {
    /// Measures the unfinished jobs of the workspaces in `scopes`.
    pub fn running_goodput(
        &self,
        sources: GoodputSources<'_>,
        scopes: &WorkspaceScopes,
    ) -> Result<RunningGoodput> {
        let mut running = RunningGoodput::default();
        let mut attempt_count = 0;
        for (id, job) in sources.state.jobs.iter() {
            let is_selected = job.finished_at.is_none()
                && sources.attempts.has_entries_of_job(id)
                && scopes.contains(&workspace_scope(sources.state, job.workspace));
            if !is_selected {
                continue;
            }
            running.is_incomplete = attempt_count >= GOODPUT_UNFINISHED_JOB_ATTEMPTS_MAX;
            if running.is_incomplete {
                break;
            }
            let tasks = self.measure_tasks(sources, id)?;
            attempt_count += tasks.iter().map(|task| task.allocations.len()).sum::<usize>();
            let unstored_records = &[];
            running.records.extend(self.goodput_record(sources, id, &tasks, unstored_records)?);
        }
        Ok(running)
    }

    /// Builds the record of a job's contribution to the sums. Returns `None` if no task has a
    /// progress signal and a known usage. The record's version and time are left at 0.
    /// `unstored_records` are not in the database yet, and may include the job's usage records.
    pub(super) fn goodput_record(
        &self,
        sources: GoodputSources<'_>,
        id: JobId,
        tasks: &[MeasuredTask],
        unstored_records: &[HistoryRecord],
    ) -> Result<Option<HistoryRecord>> {
        let mut line_times = LineTimes::new();
        // Any usage record of the job names its workspace, owner, queue and experiment.
        let mut latest_usage = None;
        for task in tasks.iter().filter(|task| task.timeline.has_progress_signal) {
            let segments = &task.timeline.segments;
            for attempt_segments in
                segments.chunk_by(|left, right| left.attempt_index == right.attempt_index)
            {
                let (allocation, granted_at) = task.allocations[attempt_segments[0].attempt_index];
                let Some(HistoryRecord {
                    cluster_ms, payload: Some(Payload::Usage(usage)), ..
                }) = self.usage_of_allocation(sources, allocation, unstored_records)?
                else {
                    continue;
                };
                let weights = weights_of(&usage, granted_at, cluster_ms);
                add_segments(&mut line_times, attempt_segments, &weights);
                latest_usage = Some(usage);
            }
        }
        let lines = to_lines(line_times);
        Ok(latest_usage.map(|usage| HistoryRecord {
            key: format!("goodput/{id}"),
            payload: Some(Payload::Goodput(UsageRecord { lines, ..usage })),
            ..HistoryRecord::default()
        }))
    }

    /// The usage record of an allocation: computed until now if the allocation is still in the
    /// state, and otherwise taken from `unstored_records` or from the database.
    fn usage_of_allocation(
        &self,
        sources: GoodputSources<'_>,
        id: AllocationId,
        unstored_records: &[HistoryRecord],
    ) -> Result<Option<HistoryRecord>> {
        let GoodputSources { state, attempts, now } = sources;
        let key = usage::record_key(id);
        let record = usage::allocation_record(state, attempts, id, now, LostWork::default())
            .or_else(|| unstored_records.iter().rfind(|record| record.key == key).cloned());
        if record.is_some() { Ok(record) } else { self.record(&key) }
    }
}

impl WriteTransaction<'_> {
    /// Adds a record to the daily sums if `sign` is 1, or subtracts it if `sign` is -1.
    pub(crate) fn update_goodput_sums(&self, record: &UsageRecord, sign: i32) -> Result<()> {
        const ADD_SQL: &str = "INSERT INTO goodput
            VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)
            ON CONFLICT DO UPDATE SET lines = lines + ?6, waiting = waiting + ?7,
            preparing = preparing + ?8, starting = starting + ?9, training = training + ?10,
            saving = saving + ?11, repeated = repeated + ?12, hung = hung + ?13,
            recovering = recovering + ?14, unknown = unknown + ?15";
        const PRUNE_EMPTY_SQL: &str = "DELETE FROM goodput
            WHERE (grouping, day, scope, name, model, lines) = (?, ?, ?, ?, ?, 0)";
        for line in &record.lines {
            let times = phase_fields(&mut line.phase_times.unwrap_or_default())
                .map(|field| saturating_i64(*field) * i64::from(sign));
            for group in GROUPINGS {
                let name = group_name(group, record, line);
                let key = params![group as i32, line.day, record.scope, name, line.gpu_model];
                let mut values = [key, params![sign]].concat();
                values.extend(times.iter().map(|time| time as &dyn ToSql));
                self.execute(ADD_SQL, &*values)?;
                if sign < 0 {
                    self.execute(PRUNE_EMPTY_SQL, key)?;
                }
            }
        }
        Ok(())
    }
}

/// The weights of an allocation whose `usage` was measured until the cluster time `until_ms`.
fn weights_of(usage: &UsageRecord, granted_at: Stamp, until_ms: u64) -> Weights {
    let held_hours = until_ms.saturating_sub(granted_at.cluster_ms).max(1) as f64 / HOUR_MS;
    let mut weights = Weights::new();
    for line in &usage.lines {
        let amounts = line.amounts.unwrap_or_default();
        let hours = if line.gpu_model.is_empty() { amounts.cpu_hours } else { amounts.gpu_hours };
        *weights.entry((line.pool.clone(), line.gpu_model.clone())).or_default() +=
            hours / held_hours;
    }
    weights
}

fn add_segments(line_times: &mut LineTimes, segments: &[Segment], weights: &Weights) {
    for segment in segments {
        for period in split_days(segment.period.clone()) {
            let times = segment.phase_times_within(&period);
            for ((pool, model), weight) in weights {
                let sum = line_times.entry(LineKey::new(period.clone(), pool, model)).or_default();
                for (field, phase) in phase_fields(sum).into_iter().zip(Phase::ALL) {
                    *field = field.saturating_add((times[phase] as f64 * weight).round() as u64);
                }
            }
        }
    }
}

/// Builds a record's lines. If there are more than [`GOODPUT_LINES_MAX`], merges those with the
/// same pool, GPU model and day.
fn to_lines(line_times: LineTimes) -> Vec<UsageLine> {
    let must_merge = line_times.len() > GOODPUT_LINES_MAX;
    let entries = Vec::from_iter(line_times);
    let groups = entries.chunk_by(|(left, _), (right, _)| {
        must_merge
            && (&left.pool, &left.gpu_model, left.since_wall_ms / DAY_MS)
                == (&right.pool, &right.gpu_model, right.since_wall_ms / DAY_MS)
    });
    let to_line = |group: &[(LineKey, v1::PhaseTimes)]| {
        let mut merged_key = group[0].0.clone();
        let mut sum = v1::PhaseTimes::default();
        for &(ref key, mut times) in group {
            merged_key.until_wall_ms = merged_key.until_wall_ms.max(key.until_wall_ms);
            for (total, time_ms) in phase_fields(&mut sum).into_iter().zip(phase_fields(&mut times))
            {
                *total = total.saturating_add(*time_ms);
            }
        }
        UsageLine { phase_times: Some(sum), ..merged_key.empty_line() }
    };
    groups.map(to_line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::usage::UsageQuery;
    use crate::{Database, Quotas};
    use std::ops::Range;
    use yard_watchdog::goodput::{Attempt, Task, Timeline};

    /// The record of a job that waits for 8 GPUs from 23:00 until 02:00.
    fn waiting_job_record(key: &str, version: i64) -> HistoryRecord {
        let hour_ms = HOUR_MS as u64;
        let lifetime = DAY_MS - hour_ms..DAY_MS + 2 * hour_ms;
        let attempt = Attempt { number: 1, granted_at_ms: lifetime.end, ..Attempt::default() };
        let timeline = Timeline::of(&Task { lifetime, attempts: vec![attempt] });
        let amounts = v1::UsageAmounts { gpu_hours: 4.0, cpu_hours: 50.0, ..Default::default() };
        let line =
            UsageLine { gpu_model: "H100".into(), amounts: Some(amounts), ..Default::default() };
        let usage = UsageRecord { lines: vec![line], ..UsageRecord::default() };
        // 4 GPU-hours in half an hour are 8 GPUs.
        let weights = weights_of(&usage, Stamp::default(), hour_ms / 2);
        let mut line_times = LineTimes::new();
        add_segments(&mut line_times, &timeline.segments, &weights);
        let payload = Payload::Goodput(UsageRecord { lines: to_lines(line_times), ..usage });
        HistoryRecord { key: key.into(), version, cluster_ms: 1, payload: Some(payload) }
    }

    #[test]
    fn each_job_counts_once_within_the_hours_of_the_report_weighted_by_its_gpus() {
        let database = Database::open(None, /* database_id */ 1, Quotas::default()).unwrap();
        let hour_ms = HOUR_MS as u64;
        let waiting_gpu_hours = |hours: Range<u64>, running_keys: &[&str]| {
            let running = Vec::from_iter(running_keys.iter().map(|key| waiting_job_record(key, 0)));
            let request = v1::UsageReportRequest {
                since_wall_ms: hours.start * hour_ms,
                until_wall_ms: Some(hours.end * hour_ms),
                ..Default::default()
            };
            let query = UsageQuery::new(&request, WorkspaceScopes(None), u64::MAX).unwrap();
            let rows = database.read(|db| db.usage_report(&query, &running)).unwrap();
            Some(rows.first()?.phase_times?.waiting_ms / hour_ms)
        };
        let versions = [waiting_job_record("goodput/1", 1), waiting_job_record("goodput/1", 2)];
        database.write(|db| db.put(&versions)).unwrap();
        assert_eq!(waiting_gpu_hours(0..24, &[]), Some(8));
        assert_eq!(waiting_gpu_hours(25..30, &[]), Some(8));
        assert_eq!(waiting_gpu_hours(24..48, &["goodput/1", "goodput/2"]), Some(2 * 16));
        database.write(|db| db.delete_expired(/* cutoff_at_ms */ 2, |_| false)).unwrap();
        assert_eq!(waiting_gpu_hours(0..48, &[]), None);
    }

    #[test]
    fn too_many_lines_are_merged() {
        let lines_of = |count: usize| {
            let times = v1::PhaseTimes { training_ms: 1, ..Default::default() };
            let key_at = |wall_ms| LineKey::new(wall_ms..wall_ms + 1, "pool", "H100");
            to_lines((0..count as u64).map(|wall_ms| (key_at(wall_ms), times)).collect())
        };
        assert_eq!(lines_of(GOODPUT_LINES_MAX).len(), GOODPUT_LINES_MAX);
        let count = GOODPUT_LINES_MAX + 1;
        let [line] = &lines_of(count)[..] else { panic!("the lines were not merged") };
        assert_eq!(line.duration_ms as usize, count);
        assert_eq!(line.phase_times.unwrap().training_ms as usize, count);
    }
}
