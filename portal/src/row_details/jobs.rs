//! The names of jobs, and the progress of searches and batch scoring jobs. The task counts in a
//! list of jobs cannot show that progress: they count a trial that was stopped early as cancelled,
//! and do not count items.

use super::RowDetails;
use crate::outcomes::{Outcomes, has_all_data};
use crate::python::{FunctionJob, map_failures};
use futures_util::{StreamExt, stream};
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use yard_client::Client;
use yard_present::view;
use yard_proto::v1;
use yard_sdk::{Cluster, ConnectOptions};

const CONCURRENT_CALLS_MAX: usize = 8;
/// How long a job's summary is cached if its progress can change.
const CHANGING_SUMMARY_LIFETIME: Duration = Duration::from_secs(1);
/// How long any other summary is cached. It must expire too, because a job that has not started can
/// be replaced, which may change its name and kind.
const STABLE_SUMMARY_LIFETIME: Duration = Duration::from_secs(60);

#[derive(Clone)]
pub(crate) struct JobSummary {
    pub(crate) name: String,
    pub(crate) owner: String,
    /// The counts of a search's trials, of a batch scoring job's items, or of the items of a map
    /// in which some have failed.
    pub(crate) progress: Option<String>,
    /// The outcomes of those trials or items.
    pub(crate) outcomes: Option<Outcomes>,
    can_change: bool,
}

/// The cached summaries of these jobs, by job id. Missing and expired summaries are fetched in the
/// background, and this function waits only briefly for them.
pub(crate) async fn summaries(
    caches: &RowDetails,
    client: &Client,
    job_ids: &[u64],
) -> HashMap<u64, JobSummary> {
    let cache = &caches.jobs;
    let stale_ids = cache.stale_keys(job_ids, JobSummary::lifetime);
    if !stale_ids.is_empty() {
        let cluster =
            Cluster::with_client(client.clone(), ConnectOptions::default()).without_notices();
        let shared_cache = Arc::clone(cache);
        let fetch = move |job_id| {
            let cluster = cluster.clone();
            let cache = Arc::clone(&shared_cache);
            async move {
                // After a failure, the next request for the page tries again.
                if let Ok(details) = cluster.client.job(v1::GetJobRequest { job_id }).await {
                    let failures = map_failures::load(&cluster, &details).await.unwrap_or_default();
                    cache.insert(job_id, JobSummary::new(details, failures.outcomes));
                }
            }
        };
        let fetch_all = stream::iter(stale_ids).for_each_concurrent(CONCURRENT_CALLS_MAX, fetch);
        cache.refresh(fetch_all).await;
    }
    job_ids.iter().filter_map(|&job_id| Some((job_id, cache.get(job_id)?))).collect()
}

impl JobSummary {
    fn new(details: v1::GetJobResponse, map_outcomes: Option<Outcomes>) -> JobSummary {
        let progress = view::progress::summary(&details);
        let outcomes = progress.as_ref().and_then(|_| Outcomes::of(&details)).or(map_outcomes);
        let has_progress = progress.is_some()
            || matches!(
                FunctionJob::of(&details.spec),
                Some(FunctionJob::Map { returns_exceptions: true, .. })
            );
        let can_change = has_progress && !has_all_data(&details);
        let progress = progress.or(map_outcomes.map(|outcomes| outcomes.describe()));
        let v1::Job { name, owner, .. } = details.job.unwrap_or_default();
        JobSummary { name, owner, progress, outcomes, can_change }
    }

    fn lifetime(&self) -> Duration {
        if self.can_change { CHANGING_SUMMARY_LIFETIME } else { STABLE_SUMMARY_LIFETIME }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_batch_scoring_job_counts_items_instead_of_tasks() {
        let job = Some(v1::Job { task_count: 2, ..Default::default() });
        let batch =
            Some(v1::BatchStatus { items: 1_000, done: 500, failed: 1, ..Default::default() });
        let summary =
            JobSummary::new(v1::GetJobResponse { job, batch, ..Default::default() }, None);
        assert!(summary.progress.unwrap().starts_with("500 of 1000 items (50%), 1 failed"));
        assert_eq!(summary.outcomes.unwrap().complete(), 499);
    }
}
