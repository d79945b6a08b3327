//! Waiting until jobs have ended.

use crate::cluster::Cluster;
use crate::error::Error;
use std::collections::BTreeMap;
use yard_client::WatchItem;
use yard_present::view::state::has_ended;
use yard_proto::v1;
use yard_proto::v1::event::What;

/// Waits until all jobs have ended, or with `any` at least one. Returns those that have, in the
/// order of `jobs`.
///
/// # Errors
/// If the call fails.
pub async fn until_ended(
    cluster: &Cluster,
    jobs: &[u64],
    any: bool,
) -> Result<Vec<v1::Job>, Error> {
    let mut ended: BTreeMap<u64, v1::Job> = BTreeMap::new();
    loop {
        let from_index = refresh(cluster, jobs, &mut ended).await?;
        if is_done(jobs, &ended, any) {
            return Ok(jobs.iter().filter_map(|job| ended.get(job).cloned()).collect());
        }
        let open: Vec<u64> = jobs.iter().filter(|job| !ended.contains_key(job)).copied().collect();
        let request =
            v1::WatchJobsRequest { from_index, job_ids: open, ..v1::WatchJobsRequest::default() };
        let mut watch = cluster.client.watch_jobs(request);
        // Until one of them moves into its last state; then all are looked at again.
        while let Some(item) = watch.next().await? {
            if is_end(&item) {
                break;
            }
        }
    }
}

/// Whether an item says that a job has ended, or that events were lost.
fn is_end(item: &WatchItem) -> bool {
    match item {
        WatchItem::Event(event) => match &event.what {
            Some(What::Job(moved)) => {
                has_ended(&v1::Job { state: moved.state, ..v1::Job::default() })
            }
            Some(What::Forgotten(_)) => true,
            _ => false,
        },
        WatchItem::Progress(_) => false,
        WatchItem::Compacted { .. } => true,
    }
}

/// Reads the jobs that had not ended; returns the index to watch from.
async fn refresh(
    cluster: &Cluster,
    jobs: &[u64],
    ended: &mut BTreeMap<u64, v1::Job>,
) -> Result<u64, Error> {
    let mut from_index = u64::MAX;
    for job in jobs {
        if ended.contains_key(job) {
            continue;
        }
        let answer = cluster.client.job(v1::GetJobRequest { job_id: *job }).await?;
        // The earliest read counts: what came between two reads comes again with the watch.
        from_index = from_index.min(answer.applied_index + 1);
        let job_now = answer.job.unwrap_or_default();
        if has_ended(&job_now) {
            ended.insert(*job, job_now);
        }
    }
    Ok(from_index)
}

fn is_done(jobs: &[u64], ended: &BTreeMap<u64, v1::Job>, any: bool) -> bool {
    let mut states = jobs.iter().map(|job| ended.contains_key(job));
    if any { states.any(|has_ended| has_ended) } else { states.all(|has_ended| has_ended) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waiting_ends_with_all_jobs_or_with_any() {
        let ended = BTreeMap::from([1, 3].map(|id| (id, v1::Job::default())));
        assert!(is_done(&[3, 1], &ended, false));
        assert!(!is_done(&[3, 4], &ended, false));
        assert!(is_done(&[4, 1], &ended, true));
        assert!(!is_done(&[4], &ended, true));
    }

    #[test]
    fn only_ends_wake_up() {
        let moved = |state: v1::JobState| {
            let what = What::Job(v1::JobMoved { job_id: 1, state: state.into() });
            WatchItem::Event(v1::Event { what: Some(what), ..v1::Event::default() })
        };
        assert!(is_end(&moved(v1::JobState::Failed)));
        assert!(!is_end(&moved(v1::JobState::Running)));
        assert!(is_end(&WatchItem::Compacted { first_index: 3 }));
        assert!(!is_end(&WatchItem::Progress(3)));
    }
}
