//! Reads the training metrics of jobs.

use crate::cluster::Cluster;
use crate::error::Error;
use crate::select::SelectedJob;
use std::collections::{BTreeMap, BTreeSet};
use yard_proto::v1;

/// The maximum number of jobs in one request for latest values.
const JOBS_PER_REQUEST: usize = 1_000;

/// Reads a job's metric series page by page, in passes. The first pass reads the pages of all
/// selected tasks, and each further pass reads the points that have arrived since the previous one.
#[derive(Debug)]
pub struct MetricReader {
    cluster: Cluster,
    job: SelectedJob,
    request: v1::ReadMetricsRequest,
    /// The first response of the current pass. Its cursor is where the next pass starts.
    first_response_of_pass: Option<v1::ReadMetricsResponse>,
    /// For each series, the index of the last point that was returned.
    last_returned_index: BTreeMap<SeriesId, u64>,
    has_job_finished: bool,
    /// Explanations of values that are missing.
    pub warnings: BTreeSet<String>,
}

/// Identifies one series of a job.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct SeriesId {
    task: u32,
    attempt: u32,
    rank: u32,
    name: String,
}

impl MetricReader {
    /// Creates a reader. `filter` selects metric names, steps, an attempt or a rank.
    #[must_use]
    pub fn new(
        cluster: &Cluster,
        job: SelectedJob,
        filter: v1::ReadMetricsRequest,
    ) -> MetricReader {
        let first_task_index = job.tasks.iter().map(|range| range.first).min();
        let end_task_index = job.tasks.iter().map(|range| range.end()).max();
        let tasks = first_task_index
            .zip(end_task_index)
            .map(|(first, end)| v1::TaskRange { first, len: end - first });
        let job_id = job.job;
        let request = v1::ReadMetricsRequest { job_id, tasks, page: None, ..filter };
        MetricReader {
            cluster: cluster.clone(),
            job,
            request,
            first_response_of_pass: None,
            last_returned_index: BTreeMap::new(),
            has_job_finished: false,
            warnings: BTreeSet::new(),
        }
    }

    /// The series of the next page of tasks, or `None` at the end of a pass. Later calls then
    /// return the points that have arrived since. No point is returned twice.
    ///
    /// # Errors
    /// If the job is unknown, or no coordinator answers.
    pub async fn next_page(&mut self) -> Result<Option<Vec<v1::MetricSeries>>, Error> {
        let has_no_next_page = self.request.page.is_none();
        if let Some(first_response) = self.first_response_of_pass.take_if(|_| has_no_next_page) {
            self.request.cursor = first_response.cursor;
            self.has_job_finished = first_response.job_finished;
            return Ok(None);
        }
        let mut response = self.cluster.client.metrics(self.request.clone()).await?;
        self.request.page = next_page_request(response.page.take());
        self.warnings.extend(response.warnings.drain(..));
        let mut page_series = std::mem::take(&mut response.series);
        self.first_response_of_pass.get_or_insert(response);
        page_series.retain_mut(|series| {
            let v1::MetricSeries { task, attempt, rank, .. } = *series;
            let id = SeriesId { task, attempt, rank, name: series.name.clone() };
            let last_index = self.last_returned_index.get(&id).copied();
            series.points.retain(|point| Some(point.index) > last_index);
            self.last_returned_index.extend(series.points.last().map(|point| (id, point.index)));
            let is_selected = self.job.tasks.is_empty()
                || self.job.tasks.iter().any(|range| range.contains(task));
            is_selected && !series.points.is_empty()
        });
        Ok(Some(page_series))
    }

    /// Whether the job had finished before the last complete pass began.
    #[must_use]
    pub fn is_job_finished(&self) -> bool {
        self.has_job_finished
    }
}

/// The latest metric values of all tasks of these jobs.
///
/// # Errors
/// If no coordinator answers.
pub async fn latest_values(
    cluster: &Cluster,
    job_ids: &[u64],
) -> Result<v1::LatestMetricsResponse, Error> {
    let mut combined = v1::LatestMetricsResponse::default();
    for id_batch in job_ids.chunks(JOBS_PER_REQUEST) {
        let mut page = Some(v1::Page::default());
        while page.is_some() {
            let request =
                v1::LatestMetricsRequest { job_ids: id_batch.into(), page, training: false };
            let response = cluster.client.latest_metrics(request).await?;
            combined.tasks.extend(response.tasks);
            combined.warnings.extend(response.warnings);
            page = next_page_request(response.page);
        }
    }
    combined.warnings.sort();
    combined.warnings.dedup();
    Ok(combined)
}

/// Like [`latest_values`], for callers that can do without metrics: an error is reported as a
/// warning, and the result is then empty.
pub async fn latest_values_or_warn(cluster: &Cluster, job_ids: &[u64]) -> Vec<v1::TaskMetrics> {
    let warn =
        |error: &Error| cluster.emit_warning(format!("cannot show metrics: {}", error.message));
    let response = latest_values(cluster, job_ids).await.inspect_err(warn).unwrap_or_default();
    response.warnings.into_iter().for_each(|text| cluster.emit_warning(text));
    response.tasks
}

/// The step and the loss of those of `jobs` that are running. They are optional, so the result is
/// empty after an error.
#[doc(hidden)]
pub async fn training_statuses(cluster: &Cluster, jobs: &[&v1::Job]) -> Vec<v1::TrainingStatus> {
    let is_training = |job: &&v1::Job| job.state() == v1::JobState::Running && !job.is_array;
    let job_ids: Vec<u64> =
        jobs.iter().copied().filter(is_training).map(|job| job.id).take(JOBS_PER_REQUEST).collect();
    if job_ids.is_empty() {
        return Vec::new();
    }
    let request = v1::LatestMetricsRequest { job_ids, page: None, training: true };
    cluster.client.latest_metrics(request).await.unwrap_or_default().training
}

pub(crate) fn next_page_request(page_info: Option<v1::PageInfo>) -> Option<v1::Page> {
    let page_info = page_info.filter(|page_info| !page_info.next_key.is_empty())?;
    Some(v1::Page {
        after_key: page_info.next_key,
        applied_index: page_info.applied_index,
        // 0 selects the server's default page size.
        size: 0,
    })
}
