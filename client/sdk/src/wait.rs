//! Waits until jobs have finished.

use crate::cluster::Cluster;
use crate::error::Error;
use std::collections::BTreeMap;
use yard_client::WatchItem;
use yard_present::view::state::has_ended;
use yard_proto::v1;
use yard_proto::v1::event::What as EventPayload;

/// Waits until all jobs have finished or, with `return_on_any`, at least one. Returns the finished
/// jobs, in the order of `job_ids`.
///
/// # Errors
/// If the call fails.
pub async fn until_finished(
    cluster: &Cluster,
    job_ids: &[u64],
    return_on_any: bool,
) -> Result<Vec<v1::Job>, Error> {
    let mut finished_jobs: BTreeMap<u64, v1::Job> = BTreeMap::new();
    loop {
        let from_index = collect_finished_jobs(cluster, job_ids, &mut finished_jobs).await?;
        if is_wait_over(job_ids, &finished_jobs, return_on_any) {
            return Ok(job_ids
                .iter()
                .filter_map(|job_id| finished_jobs.get(job_id).cloned())
                .collect());
        }
        let unfinished_ids: Vec<u64> =
            job_ids.iter().filter(|job_id| !finished_jobs.contains_key(job_id)).copied().collect();
        let request = v1::WatchJobsRequest {
            from_index,
            job_ids: unfinished_ids,
            ..v1::WatchJobsRequest::default()
        };
        let mut watch = cluster.client.watch_jobs(request);
        // Wait until one of the jobs finishes, and then read all unfinished jobs again.
        while let Some(item) = watch.next().await? {
            if may_have_finished(&item) {
                break;
            }
        }
    }
}

/// Whether a job may have finished: the item reports a final state, a removed job (`Forgotten`), or
/// lost events (`Compacted`).
fn may_have_finished(item: &WatchItem) -> bool {
    match item {
        WatchItem::Event(event) => match &event.what {
            Some(EventPayload::Job(transition)) => {
                has_ended(&v1::Job { state: transition.state, ..v1::Job::default() })
            }
            Some(EventPayload::Forgotten(_)) => true,
            _ => false,
        },
        WatchItem::Progress(_) => false,
        WatchItem::Compacted { .. } => true,
    }
}

/// Reads the jobs that are not in `finished_jobs` yet, and adds those that have finished. Returns
/// the Raft log index to watch from.
async fn collect_finished_jobs(
    cluster: &Cluster,
    job_ids: &[u64],
    finished_jobs: &mut BTreeMap<u64, v1::Job>,
) -> Result<u64, Error> {
    let mut from_index = u64::MAX;
    for job_id in job_ids {
        if finished_jobs.contains_key(job_id) {
            continue;
        }
        let response = cluster.client.job(v1::GetJobRequest { job_id: *job_id }).await?;
        // Watch from the earliest read, so that no event between two reads is missed.
        from_index = from_index.min(response.applied_index + 1);
        let job = response.job.unwrap_or_default();
        if has_ended(&job) {
            finished_jobs.insert(*job_id, job);
        }
    }
    Ok(from_index)
}

fn is_wait_over(
    job_ids: &[u64],
    finished_jobs: &BTreeMap<u64, v1::Job>,
    return_on_any: bool,
) -> bool {
    let is_finished = |job_id: &u64| finished_jobs.contains_key(job_id);
    if return_on_any { job_ids.iter().any(is_finished) } else { job_ids.iter().all(is_finished) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_wait_is_over_once_all_jobs_have_finished_or_optionally_any_job() {
        let finished_jobs = BTreeMap::from([1, 3].map(|id| (id, v1::Job::default())));
        let are_all_finished = |job_ids: &[u64]| {
            let return_on_any = false;
            is_wait_over(job_ids, &finished_jobs, return_on_any)
        };
        let is_any_finished = |job_ids: &[u64]| {
            let return_on_any = true;
            is_wait_over(job_ids, &finished_jobs, return_on_any)
        };
        assert!(are_all_finished(&[3, 1]));
        assert!(!are_all_finished(&[3, 4]));
        assert!(is_any_finished(&[4, 1]));
        assert!(!is_any_finished(&[4]));
    }

    #[test]
    fn final_states_and_lost_events_end_the_watch_but_progress_does_not() {
        let state_event = |state: v1::JobState| {
            let payload = EventPayload::Job(v1::JobMoved { job_id: 1, state: state.into() });
            WatchItem::Event(v1::Event { what: Some(payload), ..v1::Event::default() })
        };
        assert!(may_have_finished(&state_event(v1::JobState::Failed)));
        assert!(!may_have_finished(&state_event(v1::JobState::Running)));
        assert!(may_have_finished(&WatchItem::Compacted { first_index: 3 }));
        assert!(!may_have_finished(&WatchItem::Progress(3)));
    }
}
