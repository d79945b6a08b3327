//! Reads the training metrics of jobs.

use crate::cluster::Cluster;
use crate::error::Error;
use crate::select::SelectedJob;
use std::collections::{BTreeMap, BTreeSet};
use yard_proto::v1;

/// Jobs in one request for latest values.
const JOBS_PER_REQUEST: usize = 1_000;

/// Reads a job's series page by page, and then follows them.
#[derive(Debug)]
pub struct MetricReader {
    cluster: Cluster,
    job: SelectedJob,
    request: v1::ReadMetricsRequest,
    /// The first response of the current pass over the tasks.
    first: Option<v1::ReadMetricsResponse>,
    /// The index of the last point that was returned of each series.
    returned: BTreeMap<SeriesId, u64>,
    is_finished: bool,
    /// Explanations of values that are missing.
    pub warnings: BTreeSet<String>,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct SeriesId {
    task: u32,
    attempt: u32,
    rank: u32,
    name: String,
}

impl MetricReader {
    /// `filter` selects names, steps, an attempt or a rank.
    #[must_use]
    pub fn new(
        cluster: &Cluster,
        job: SelectedJob,
        filter: v1::ReadMetricsRequest,
    ) -> MetricReader {
        let bounds = job
            .tasks
            .iter()
            .map(|it| it.first)
            .min()
            .zip(job.tasks.iter().map(|it| it.end()).max());
        let tasks = bounds.map(|(first, end)| v1::TaskRange { first, len: end - first });
        let request = v1::ReadMetricsRequest { job_id: job.job, tasks, page: None, ..filter };
        let (first, returned, is_finished, warnings) = Default::default();
        MetricReader {
            cluster: cluster.clone(),
            job,
            request,
            first,
            returned,
            is_finished,
            warnings,
        }
    }

    /// The series of the next few tasks. None: all were read. Later calls then return the points
    /// that have arrived since, and none of them twice.
    ///
    /// # Errors
    /// If the job is unknown, or no coordinator answers.
    pub async fn next_page(&mut self) -> Result<Option<Vec<v1::MetricSeries>>, Error> {
        if let Some(first) = self.first.take_if(|_| self.request.page.is_none()) {
            (self.request.cursor, self.is_finished) = (first.cursor, first.job_finished);
            return Ok(None);
        }
        let mut answer = self.cluster.client.metrics(self.request.clone()).await?;
        self.request.page = next_page(answer.page.take());
        self.warnings.extend(answer.warnings.drain(..));
        let mut all = std::mem::take(&mut answer.series);
        self.first.get_or_insert(answer);
        all.retain_mut(|series| {
            let v1::MetricSeries { task, attempt, rank, .. } = *series;
            let id = SeriesId { task, attempt, rank, name: series.name.clone() };
            let known = self.returned.get(&id).copied();
            series.points.retain(|point| Some(point.index) > known);
            self.returned.extend(series.points.last().map(|point| (id, point.index)));
            let is_selected =
                self.job.tasks.is_empty() || self.job.tasks.iter().any(|it| it.contains(task));
            is_selected && !series.points.is_empty()
        });
        Ok(Some(all))
    }

    /// Whether the job had finished before the last complete pass began.
    #[must_use]
    pub fn is_finished(&self) -> bool {
        self.is_finished
    }
}

/// The last values of all tasks of these jobs.
///
/// # Errors
/// If no coordinator answers.
pub async fn latest(cluster: &Cluster, jobs: &[u64]) -> Result<v1::LatestMetricsResponse, Error> {
    let mut all = v1::LatestMetricsResponse::default();
    for jobs in jobs.chunks(JOBS_PER_REQUEST) {
        let mut page = Some(v1::Page::default());
        while page.is_some() {
            let answer = match cluster
                .client
                .latest_metrics(v1::LatestMetricsRequest { job_ids: jobs.into(), page })
                .await
            {
                // Coordinators before 0.6.0 have no metrics.
                Err(yard_client::ClientError::Refused(it))
                    if it.status == yard_client::UNIMPLEMENTED =>
                {
                    return Ok(all);
                }
                answer => answer?,
            };
            all.tasks.extend(answer.tasks);
            all.warnings.extend(answer.warnings);
            page = next_page(answer.page);
        }
    }
    all.warnings.sort();
    all.warnings.dedup();
    Ok(all)
}

/// As [`latest`], for callers that can do without metrics: problems become warnings.
pub async fn latest_or_warn(cluster: &Cluster, jobs: &[u64]) -> Vec<v1::TaskMetrics> {
    let warn = |error: &Error| cluster.warn(format!("cannot show metrics: {}", error.message));
    let found = latest(cluster, jobs).await.inspect_err(warn).unwrap_or_default();
    found.warnings.into_iter().for_each(|text| cluster.warn(text));
    found.tasks
}

fn next_page(info: Option<v1::PageInfo>) -> Option<v1::Page> {
    let info = info.filter(|info| !info.next_key.is_empty())?;
    Some(v1::Page { after_key: info.next_key, applied_index: info.applied_index, size: 0 })
}
