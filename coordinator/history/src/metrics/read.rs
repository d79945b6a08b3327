//! Reads the metric series and the latest metric values of tasks.

use crate::database::{ReadTransaction, Result, saturating_i64};
use crate::limits::{PAGE_POINTS_MAX, PAGE_VALUES_MAX};
use rusqlite::params;
use std::collections::{BTreeMap, BTreeSet};
use yard_common::id::JobId;
use yard_common::id::TaskRange;
use yard_common::log_labels::BATCH_WARNING_PREFIX;
use yard_metrics::SYSTEM_PREFIX;
use yard_metrics::limits::{SERIES_POINTS_MAX, WARNINGS_MAX};
use yard_metrics::recording::SeriesKey;
use yard_metrics::series::{AttemptSeries, Point, Series, drop_superseded};
use yard_proto::internal::HistoryCursor;
use yard_proto::v1;

/// Identifies a task, such as the one at which a page starts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TaskKey {
    /// The job's id.
    pub job: u64,
    /// The task's position in its job, which may differ from its array index.
    pub task: u32,
}

/// The last point of a series, and the recording that holds the whole series.
struct SeriesSource {
    rank: u32,
    recording_id: i64,
    last_point: Point,
}

/// The data about a task's metrics that is available without reading its full series.
#[derive(Default)]
struct TaskOverview {
    /// For each (metric name, attempt), the series of the lowest rank that reported the metric.
    sources: BTreeMap<(String, u32), SeriesSource>,
    total_steps: Option<u64>,
    warnings: BTreeSet<String>,
    /// The job's installed Python packages.
    packages: Vec<String>,
}

impl ReadTransaction<'_> {
    /// Reads a page of series, starting at `first_task`. Also returns the first task of the next
    /// page, if there is one. `inherited` has the tasks that earlier jobs have run.
    pub fn read_series(
        &self,
        request: &v1::ReadMetricsRequest,
        inherited: &[(TaskRange, u64)],
        first_task: u32,
        tasks_max: usize,
    ) -> Result<(v1::ReadMetricsResponse, Option<u32>)> {
        let job = request.job_id;
        let head_cursor = self.head_cursor()?;
        let after_cursor =
            self.resolve_cursor(parse_cursor(&request.cursor).unwrap_or_default())?;
        let task_range = request.tasks.unwrap_or(v1::TaskRange { first: 0, len: u32::MAX });
        let start = TaskKey { job, task: first_task.max(task_range.first) };
        let mut tasks = self.task_sources(start, inherited, tasks_max + 1)?;
        tasks.retain(|task, _| task - task_range.first < task_range.len);
        let mut series = Vec::new();
        let mut warnings = BTreeSet::new();
        let mut point_count = 0;
        let mut next_task = None;
        for (page_task_count, (task, job)) in tasks.into_iter().enumerate() {
            if page_task_count == tasks_max || point_count >= PAGE_POINTS_MAX {
                next_task = Some(task);
                break;
            }
            let mut overview = self.task_overview(TaskKey { job, task }, request)?;
            for task_series in
                self.read_task_series(&mut overview, request, after_cursor.sequence)?
            {
                // The series' name counts as four more points, since it takes about as much space.
                point_count += task_series.points.len() + 4;
                series.push(v1::MetricSeries { task, ..task_series });
            }
            warnings.append(&mut overview.warnings);
        }
        let warnings =
            self.loss_warnings(job)?.into_iter().chain(warnings).take(2 * WARNINGS_MAX).collect();
        let cursor = format!("{}.{}", head_cursor.database_id, head_cursor.sequence);
        Ok((v1::ReadMetricsResponse { series, warnings, cursor, ..Default::default() }, next_task))
    }

    /// Reads a page of the latest values of `jobs`. Also returns the start of the next page.
    pub fn read_latest(
        &self,
        jobs: &BTreeSet<u64>,
        first_task: TaskKey,
        tasks_max: usize,
    ) -> Result<(v1::LatestMetricsResponse, Option<TaskKey>)> {
        self.read_latest_with_inherited(jobs, &BTreeMap::new(), first_task, tasks_max)
    }

    /// Like `read_latest`. `inherited` has the tasks that a job has taken over from
    /// other jobs, in ascending order, each range with the job that has its metrics.
    pub fn read_latest_with_inherited(
        &self,
        jobs: &BTreeSet<u64>,
        inherited: &BTreeMap<u64, Vec<(TaskRange, u64)>>,
        first_task: TaskKey,
        tasks_max: usize,
    ) -> Result<(v1::LatestMetricsResponse, Option<TaskKey>)> {
        let mut response = v1::LatestMetricsResponse::default();
        let mut value_count = 0;
        let mut task_count = 0;
        for &job in jobs.range(first_task.job..) {
            response.warnings.extend(self.loss_warnings(job)?);
            let start_key =
                if job == first_task.job { first_task } else { TaskKey { job, task: 0 } };
            let inherited = inherited.get(&job).map_or(&[][..], Vec::as_slice);
            for (task, source_job) in self.task_sources(start_key, inherited, tasks_max + 1)? {
                let key = TaskKey { job, task };
                if task_count == tasks_max || value_count >= PAGE_VALUES_MAX {
                    return Ok((response, Some(key)));
                }
                let task_metrics = self
                    .task_overview(TaskKey { job: source_job, task }, &Default::default())?
                    .into_task_metrics(key);
                let entry_count = task_metrics.values.len()
                    + task_metrics.warnings.len()
                    + task_metrics.packages.len();
                task_count += 1;
                value_count += entry_count;
                if entry_count > 0 {
                    response.tasks.push(task_metrics);
                }
            }
        }
        Ok((response, None))
    }

    /// At least the first `tasks_max` tasks from `start` on that have metrics, each with the job
    /// under which those are stored.
    fn task_sources(
        &self,
        start: TaskKey,
        inherited: &[(TaskRange, u64)],
        tasks_max: usize,
    ) -> Result<BTreeMap<u32, u64>> {
        let mut sources = BTreeMap::new();
        for &(range, job) in inherited.iter().filter(|(range, _)| range.end() > start.task) {
            if sources.len() >= tasks_max {
                break;
            }
            let first = TaskKey { job, task: range.first.max(start.task) };
            let tasks = self.tasks_with_metrics(first, tasks_max.min(range.len as usize))?;
            sources.extend(
                tasks.into_iter().filter(|task| range.contains(*task)).map(|task| (task, job)),
            );
        }
        let own_tasks = self.tasks_with_metrics(start, tasks_max)?;
        sources.extend(own_tasks.into_iter().map(|task| (task, start.job)));
        Ok(sources)
    }

    /// The indexes of a job's tasks that have metrics, from `start` on.
    fn tasks_with_metrics(&self, start: TaskKey, tasks_max: usize) -> Result<Vec<u32>> {
        let sql =
            "SELECT DISTINCT task FROM recordings WHERE job = ? AND task >= ? ORDER BY 1 LIMIT ?";
        self.query_rows(sql, params![saturating_i64(start.job), start.task, tasks_max], |row| {
            Ok(row.get(0)?)
        })
    }

    /// Warnings about metrics of a job that were dropped because of a quota, or evicted.
    fn loss_warnings(&self, job: u64) -> Result<Vec<String>> {
        let mut warnings = Vec::new();
        // The column `holder` identifies what a quota applies to: here, the job.
        let sql = "SELECT has_dropped FROM quotas WHERE holder = ?";
        if self.query_value(sql, [saturating_i64(job)])? == Some(true) {
            warnings.push(format!(
                "some attempts of job {job} have no metrics, because the job or its owner is over \
                 the metrics quota; report fewer metrics, or remove old jobs"
            ));
        }
        if self.has_lost_metrics_to_eviction(JobId(job))? {
            warnings.push(format!(
                "metrics of job {job} were evicted, because the history database was full; an \
                 operator can raise history_mib"
            ));
        }
        Ok(warnings)
    }

    fn task_overview(
        &self,
        key: TaskKey,
        request: &v1::ReadMetricsRequest,
    ) -> Result<TaskOverview> {
        let mut overview = TaskOverview::default();
        // System metrics are read only if the request selects metrics by name.
        let includes_system_metrics = !request.names.is_empty();
        // Attempt 0 selects all attempts.
        let sql = "SELECT latest, id, attempt FROM recordings WHERE job = ? AND task = ?
                   AND ? IN (0, attempt) AND is_system <= ? ORDER BY attempt, rank";
        self.query_rows(
            sql,
            params![key.job, key.task, request.attempt, includes_system_metrics],
            |row| {
                let recording_summary = self.recording_summary(row)?;
                let recording_id = row.get(1)?;
                let attempt = row.get(2)?;
                for (series_key, series) in recording_summary.series {
                    let Some(&last_point) =
                        series.points.last().filter(|_| is_requested(request, &series_key))
                    else {
                        continue;
                    };
                    let rank = series_key.rank;
                    let source_key = (series_key.name, attempt);
                    if overview.sources.get(&source_key).is_none_or(|existing| rank < existing.rank)
                    {
                        overview
                            .sources
                            .insert(source_key, SeriesSource { rank, recording_id, last_point });
                    }
                    if overview.sources.len() > PAGE_VALUES_MAX {
                        overview.sources.pop_last();
                        overview.warnings.insert(format!(
                            "only {PAGE_VALUES_MAX} series are shown; select names"
                        ));
                    }
                }
                overview.total_steps = recording_summary.total_steps.or(overview.total_steps);
                if overview.warnings.len() < WARNINGS_MAX {
                    overview.warnings.extend(recording_summary.warnings);
                }
                if !recording_summary.packages.is_empty() {
                    overview.packages = recording_summary.packages;
                }
                Ok(())
            },
        )?;
        Ok(overview)
    }

    /// Reads the series that `overview` lists, and adds any warnings to it. Only the points stored
    /// after the sequence number `after_sequence` are read.
    fn read_task_series(
        &self,
        overview: &mut TaskOverview,
        request: &v1::ReadMetricsRequest,
        after_sequence: i64,
    ) -> Result<Vec<v1::MetricSeries>> {
        let mut sources: Vec<_> = overview.sources.iter().collect();
        sources.sort_by_key(|(_, source)| source.recording_id);
        let sources_by_recording =
            || sources.chunk_by(|(_, left), (_, right)| left.recording_id == right.recording_id);
        let points_per_recording_max = PAGE_POINTS_MAX / sources_by_recording().count().max(1);
        // By metric name, then by (attempt, rank).
        let mut series_by_name: BTreeMap<&str, BTreeMap<(u32, u32), AttemptSeries>> =
            BTreeMap::new();
        for sources in sources_by_recording() {
            let (_, first_source) = sources[0];
            let merged_batches = self.merge_batches(first_source.recording_id, after_sequence)?;
            if !merged_batches.damaged_seqs.is_empty() {
                let warning = "some values are missing, because their records are damaged";
                overview.warnings.insert(warning.into());
            }
            let mut recording = merged_batches.recording;
            let keys = sources
                .iter()
                .map(|((name, _), source)| SeriesKey { name: name.clone(), rank: source.rank });
            let selected_series: Vec<Series> =
                keys.map(|key| recording.series.remove(&key).unwrap_or_default()).collect();
            let point_count: usize = selected_series.iter().map(|series| series.points.len()).sum();
            let points_per_series_max = if point_count <= points_per_recording_max {
                usize::MAX
            } else {
                SERIES_POINTS_MAX.min(points_per_recording_max / sources.len())
            };
            for (((name, attempt), source), mut series) in sources.iter().zip(selected_series) {
                series.downsample(points_per_series_max);
                let series = AttemptSeries { series, resume_step: recording.resume_step };
                series_by_name.entry(name).or_default().insert((*attempt, source.rank), series);
            }
            overview.warnings.extend(recording.warnings);
        }
        let steps = request.first_step..=request.last_step.unwrap_or(u64::MAX);
        let mut all_series = Vec::new();
        for (name, mut series_by_attempt) in series_by_name {
            drop_superseded(series_by_attempt.values_mut());
            for ((attempt, rank), AttemptSeries { mut series, .. }) in series_by_attempt {
                series.points.retain(|point| steps.contains(&point.step));
                if request.points_max > 0 {
                    series.downsample(request.points_max as usize);
                }
                let to_proto = |Point { index, step, wall_ms, value }| v1::MetricPoint {
                    index,
                    step,
                    wall_ms,
                    value,
                };
                let is_downsampled = series.is_downsampled;
                let points = series.points.into_iter().map(to_proto).collect();
                all_series.push(v1::MetricSeries {
                    // The caller sets the task.
                    task: 0,
                    attempt,
                    rank,
                    name: name.into(),
                    points,
                    downsampled: is_downsampled,
                });
            }
        }
        all_series.retain(|series| !series.points.is_empty());
        Ok(all_series)
    }
}

impl TaskOverview {
    fn into_task_metrics(mut self, TaskKey { job, task }: TaskKey) -> v1::TaskMetrics {
        let attempt_steps =
            self.sources.iter().map(|((_, attempt), source)| (*attempt, source.last_point.step));
        let (newest_attempt, newest_step) = attempt_steps.max().unwrap_or_default();
        let mut values: Vec<v1::MetricValue> = Vec::new();
        for ((name, attempt), SeriesSource { last_point, .. }) in self.sources {
            // The sources are sorted by attempt within a name, so the latest attempt's value wins.
            values.pop_if(|earlier_value| earlier_value.name == name);
            values.push(v1::MetricValue {
                name,
                value: last_point.value,
                step: last_point.step,
                attempt,
            });
        }
        let values_ahead_of_newest_attempt =
            values.iter().filter(|value| value.step > newest_step).take(WARNINGS_MAX);
        for v1::MetricValue { name, step, attempt, .. } in values_ahead_of_newest_attempt {
            self.warnings.insert(format!(
                "{name} of {job}[{task}] is from step {step} of attempt {attempt}, which attempt \
                 {newest_attempt} has not reached"
            ));
        }
        let warnings: Vec<String> = self.warnings.into_iter().collect();
        // Recordings store only a warning's text. The warnings of batch scoring start with the name
        // of the job field that they concern, such as `batch.items`.
        let classify = |text: &String| v1::MetricsWarning {
            text: text.clone(),
            is_about_batch: text.starts_with(BATCH_WARNING_PREFIX),
        };
        let classified_warnings = warnings.iter().map(classify).collect();
        let packages = self.packages;
        v1::TaskMetrics {
            job_id: job,
            task,
            values,
            step: newest_step,
            total_steps: self.total_steps,
            warnings,
            packages,
            classified_warnings,
        }
    }
}

fn is_requested(request: &v1::ReadMetricsRequest, SeriesKey { name, rank }: &SeriesKey) -> bool {
    let matches_pattern = |pattern: &String| {
        pattern.strip_suffix('*').map_or(pattern == name, |prefix| name.starts_with(prefix))
    };
    let is_named = match &request.names[..] {
        [] => !name.starts_with(SYSTEM_PREFIX),
        names => names.iter().any(matches_pattern),
    };
    is_named && request.rank.is_none_or(|requested_rank| requested_rank == *rank)
}

fn parse_cursor(text: &str) -> Option<HistoryCursor> {
    let (id, sequence) = text.split_once('.')?;
    Some(HistoryCursor { database_id: id.parse().ok()?, sequence: sequence.parse().ok()? })
}
