//! Reads the series and the latest values of tasks.

use crate::database::{Reader, Result, clamp};
use crate::limits::{PAGE_POINTS_MAX, PAGE_VALUES_MAX};
use rusqlite::params;
use std::collections::{BTreeMap, BTreeSet};
use yard_common::id::JobId;
use yard_metrics::SYSTEM_PREFIX;
use yard_metrics::limits::{SERIES_POINTS_MAX, WARNINGS_MAX};
use yard_metrics::recording::SeriesKey;
use yard_metrics::series::{Point, Series, drop_superseded};
use yard_proto::internal::HistoryCursor;
use yard_proto::v1;

/// A task, as the position of a page.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TaskKey {
    /// Its job.
    pub job: u64,
    /// Its index.
    pub task: u32,
}

/// The last point of a series, and where the rest is.
struct Source {
    rank: u32,
    recording: i64,
    last: Point,
}

/// What is known of a task without reading its series.
#[derive(Default)]
struct Overview {
    /// By name and attempt, the series of the lowest rank.
    sources: BTreeMap<(String, u32), Source>,
    total_steps: Option<u64>,
    warnings: BTreeSet<String>,
    packages: Vec<String>,
}

impl Reader<'_> {
    /// A page of series, starting at a task. Also returns the first task of the next page.
    pub fn series(
        &self,
        request: &v1::ReadMetricsRequest,
        first: u32,
        tasks_max: usize,
    ) -> Result<(v1::ReadMetricsResponse, Option<u32>)> {
        let job = request.job_id;
        let head = self.head()?;
        let after = self.resolve(parse_cursor(&request.cursor).unwrap_or_default())?;
        let range = request.tasks.unwrap_or(v1::TaskRange { first: 0, len: u32::MAX });
        let mut tasks = self.tasks(TaskKey { job, task: first.max(range.first) }, tasks_max + 1)?;
        tasks.retain(|task| task - range.first < range.len);
        let mut series = Vec::new();
        let mut warnings = BTreeSet::new();
        let mut points = 0;
        let mut next = None;
        for (count, task) in tasks.into_iter().enumerate() {
            if count == tasks_max || points >= PAGE_POINTS_MAX {
                next = Some(task);
                break;
            }
            let mut overview = self.overview(TaskKey { job, task }, request)?;
            for one in self.task_series(&mut overview, request, after.sequence)? {
                // A name takes as much space as a few points.
                points += one.points.len() + 4;
                series.push(v1::MetricSeries { task, ..one });
            }
            warnings.append(&mut overview.warnings);
        }
        let warnings =
            self.loss_warnings(job)?.into_iter().chain(warnings).take(2 * WARNINGS_MAX).collect();
        let cursor = format!("{}.{}", head.database_id, head.sequence);
        Ok((v1::ReadMetricsResponse { series, warnings, cursor, ..Default::default() }, next))
    }

    /// A page of the latest values of some jobs. Also returns the start of the next page.
    pub fn latest(
        &self,
        jobs: &BTreeSet<u64>,
        first: TaskKey,
        tasks_max: usize,
    ) -> Result<(v1::LatestMetricsResponse, Option<TaskKey>)> {
        let mut response = v1::LatestMetricsResponse::default();
        let mut values = 0;
        let mut count = 0;
        for &job in jobs.range(first.job..) {
            response.warnings.extend(self.loss_warnings(job)?);
            let from = if job == first.job { first } else { TaskKey { job, task: 0 } };
            for task in self.tasks(from, tasks_max + 1)? {
                let key = TaskKey { job, task };
                if count == tasks_max || values >= PAGE_VALUES_MAX {
                    return Ok((response, Some(key)));
                }
                let latest = self.overview(key, &v1::ReadMetricsRequest::default())?.latest(key);
                let size = latest.values.len() + latest.warnings.len() + latest.packages.len();
                (count, values) = (count + 1, values + size);
                response.tasks.extend((size > 0).then_some(latest));
            }
        }
        Ok((response, None))
    }

    fn tasks(&self, from: TaskKey, limit: usize) -> Result<Vec<u32>> {
        let sql =
            "SELECT DISTINCT task FROM recordings WHERE job = ? AND task >= ? ORDER BY 1 LIMIT ?";
        self.rows(sql, params![clamp(from.job), from.task, limit], |row| Ok(row.get(0)?))
    }

    /// Says which metrics of a job were dropped for a quota, or evicted.
    fn loss_warnings(&self, job: u64) -> Result<Vec<String>> {
        let mut warnings = Vec::new();
        let sql = "SELECT has_dropped FROM quotas WHERE holder = ?";
        if self.value(sql, [clamp(job)])? == Some(true) {
            warnings.push(format!(
                "some attempts of job {job} have no metrics, because the job or its owner is over \
                 the metrics quota; report fewer metrics, or remove old jobs"
            ));
        }
        if self.lacks_evicted_metrics(JobId(job))? {
            warnings.push(format!(
                "metrics of job {job} were evicted, because the history database was full; an \
                 operator can raise history_mib"
            ));
        }
        Ok(warnings)
    }

    fn overview(&self, key: TaskKey, request: &v1::ReadMetricsRequest) -> Result<Overview> {
        let mut overview = Overview::default();
        let sql = "SELECT latest, id, attempt FROM recordings WHERE job = ? AND task = ?
                   AND ? IN (0, attempt) AND is_system <= ? ORDER BY attempt, rank";
        self.rows(
            sql,
            params![key.job, key.task, request.attempt, !request.names.is_empty()],
            |row| {
                let latest = self.latest_in(row)?;
                let recording = row.get(1)?;
                let attempt = row.get(2)?;
                for (key, series) in latest.series {
                    let Some(&last) = series.points.last().filter(|_| is_wanted(request, &key))
                    else {
                        continue;
                    };
                    let rank = key.rank;
                    let key = (key.name, attempt);
                    if overview.sources.get(&key).is_none_or(|known| rank < known.rank) {
                        overview.sources.insert(key, Source { rank, recording, last });
                    }
                    if overview.sources.len() > PAGE_VALUES_MAX {
                        overview.sources.pop_last();
                        overview.warnings.insert(format!(
                            "only {PAGE_VALUES_MAX} series are shown; select names"
                        ));
                    }
                }
                overview.total_steps = latest.total_steps.or(overview.total_steps);
                if overview.warnings.len() < WARNINGS_MAX {
                    overview.warnings.extend(latest.warnings);
                }
                if !latest.packages.is_empty() {
                    overview.packages = latest.packages;
                }
                Ok(())
            },
        )?;
        Ok(overview)
    }

    fn task_series(
        &self,
        overview: &mut Overview,
        request: &v1::ReadMetricsRequest,
        after_seq: i64,
    ) -> Result<Vec<v1::MetricSeries>> {
        let mut sources: Vec<_> = overview.sources.iter().collect();
        sources.sort_by_key(|(_, source)| source.recording);
        let recordings = || sources.chunk_by(|a, b| a.1.recording == b.1.recording);
        let budget = PAGE_POINTS_MAX / recordings().count().max(1);
        let mut by_name: BTreeMap<&str, BTreeMap<(u32, u32), Series>> = BTreeMap::new();
        for sources in recordings() {
            let merged = self.merge_batches(sources[0].1.recording, after_seq)?;
            if !merged.damaged.is_empty() {
                let warning = "some values are missing, because their records are damaged";
                overview.warnings.insert(warning.into());
            }
            let mut stored = merged.recording;
            let keys = || {
                sources
                    .iter()
                    .map(|((name, _), it)| SeriesKey { name: name.clone(), rank: it.rank })
            };
            let found: Vec<Series> =
                keys().map(|key| stored.series.remove(&key).unwrap_or_default()).collect();
            let fits = found.iter().map(|series| series.points.len()).sum::<usize>() <= budget;
            for (((name, attempt), source), mut series) in sources.iter().zip(found) {
                series.downsample(if fits {
                    usize::MAX
                } else {
                    SERIES_POINTS_MAX.min(budget / sources.len())
                });
                by_name.entry(name).or_default().insert((*attempt, source.rank), series);
            }
            overview.warnings.extend(stored.warnings);
        }
        let steps = request.first_step..=request.last_step.unwrap_or(u64::MAX);
        let mut all = Vec::new();
        for (name, mut attempts) in by_name {
            drop_superseded(attempts.values_mut());
            for ((attempt, rank), mut series) in attempts {
                series.points.retain(|point| steps.contains(&point.step));
                if request.points_max > 0 {
                    series.downsample(request.points_max as usize);
                }
                let convert = |Point { index, step, wall_ms, value }| v1::MetricPoint {
                    index,
                    step,
                    wall_ms,
                    value,
                };
                let downsampled = series.is_downsampled;
                let points = series.points.into_iter().map(convert).collect();
                all.push(v1::MetricSeries {
                    task: 0,
                    attempt,
                    rank,
                    name: name.into(),
                    points,
                    downsampled,
                });
            }
        }
        all.retain(|series| !series.points.is_empty());
        Ok(all)
    }
}

impl Overview {
    fn latest(mut self, TaskKey { job, task }: TaskKey) -> v1::TaskMetrics {
        let recency = self.sources.iter().map(|((_, attempt), it)| (*attempt, it.last.step));
        let (newest, step) = recency.max().unwrap_or_default();
        let mut values: Vec<v1::MetricValue> = Vec::new();
        for ((name, attempt), Source { last, .. }) in self.sources {
            values.pop_if(|earlier| earlier.name == name);
            values.push(v1::MetricValue { name, value: last.value, step: last.step, attempt });
        }
        let ahead = values.iter().filter(|it| it.step > step).take(WARNINGS_MAX);
        self.warnings.extend(ahead.map(|v1::MetricValue { name, step, attempt, .. }| {
            format!(
                "{name} of {job}[{task}] is from step {step} of attempt {attempt}, which attempt \
                 {newest} has not reached"
            )
        }));
        let warnings = self.warnings.into_iter().collect();
        let packages = self.packages;
        v1::TaskMetrics {
            job_id: job,
            task,
            values,
            step,
            total_steps: self.total_steps,
            warnings,
            packages,
        }
    }
}

fn is_wanted(request: &v1::ReadMetricsRequest, SeriesKey { name, rank }: &SeriesKey) -> bool {
    let matches = |wanted: &String| {
        wanted.strip_suffix('*').map_or(wanted == name, |prefix| name.starts_with(prefix))
    };
    let is_named = match &request.names[..] {
        [] => !name.starts_with(SYSTEM_PREFIX),
        names => names.iter().any(matches),
    };
    is_named && request.rank.is_none_or(|wanted| wanted == *rank)
}

fn parse_cursor(text: &str) -> Option<HistoryCursor> {
    let (id, sequence) = text.split_once('.')?;
    Some(HistoryCursor { database_id: id.parse().ok()?, sequence: sequence.parse().ok()? })
}
