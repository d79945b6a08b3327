//! The names of jobs, and the progress of searches and batch scoring jobs. The task counts in a
//! list of jobs cannot show that progress: they count a trial that was stopped early as cancelled,
//! and do not count items.

use super::RowDetails;
use crate::outcomes::Outcomes;
use futures_util::{StreamExt, stream};
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use yard_client::Client;
use yard_present::view;
use yard_proto::v1;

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
    /// The counts of a search's trials, or of a batch scoring job's items.
    pub(crate) progress: Option<String>,
    /// The outcomes of those trials or items.
    pub(crate) outcomes: Option<Outcomes>,
    has_finished: bool,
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
        let client = client.clone();
        let shared_cache = Arc::clone(cache);
        let fetch = move |job_id| {
            let client = client.clone();
            let cache = Arc::clone(&shared_cache);
            async move {
                // After a failure, the next request for the page tries again.
                if let Ok(details) = client.job(v1::GetJobRequest { job_id }).await {
                    cache.insert(job_id, JobSummary::new(details));
                }
            }
        };
        let fetch_all = stream::iter(stale_ids).for_each_concurrent(CONCURRENT_CALLS_MAX, fetch);
        cache.refresh(fetch_all).await;
    }
    job_ids.iter().filter_map(|&job_id| Some((job_id, cache.get(job_id)?))).collect()
}

impl JobSummary {
    fn new(details: v1::GetJobResponse) -> JobSummary {
        let progress = view::progress::summary(&details);
        let outcomes = progress.as_ref().and_then(|_| Outcomes::of(&details));
        let v1::Job { name, owner, ended, .. } = details.job.unwrap_or_default();
        JobSummary { name, owner, progress, outcomes, has_finished: ended.is_some() }
    }

    fn lifetime(&self) -> Duration {
        let can_progress = self.progress.is_some() && !self.has_finished;
        if can_progress { CHANGING_SUMMARY_LIFETIME } else { STABLE_SUMMARY_LIFETIME }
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
        let summary = JobSummary::new(v1::GetJobResponse { job, batch, ..Default::default() });
        assert!(summary.progress.unwrap().starts_with("500 of 1000 items (50%), 1 failed"));
        assert_eq!(summary.outcomes.unwrap().complete(), 499);
    }
}
