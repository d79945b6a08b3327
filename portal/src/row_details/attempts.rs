//! Fetches and caches the duration and the nodes of each task's last attempt.

use super::RowDetails;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use yard_client::{Client, ClientError};
use yard_present::text;
use yard_proto::v1;

/// One call reads the attempts of at most this many consecutive tasks.
const TASKS_PER_CALL_MAX: u32 = 500;
/// The most pages of API results that are read for one range of tasks.
const PAGES_MAX: usize = 4;
/// The most node names in a summary.
const NODE_NAMES_MAX: usize = 2;
/// How soon an attempt that was not found is requested again. Its record may arrive late.
const MISSING_LIFETIME: Duration = Duration::from_secs(10);
/// How soon an attempt that has not finished is requested again.
const UNFINISHED_LIFETIME: Duration = Duration::from_secs(30);

/// The last attempt of a task. The key includes the task's state, so that a change of the state
/// invalidates the cached summary.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct AttemptKey {
    pub(crate) job_id: u64,
    pub(crate) task: u32,
    pub(crate) attempt: u32,
    pub(crate) task_state: v1::TaskState,
}

#[derive(Clone)]
pub(crate) struct AttemptSummary {
    /// The first few nodes, in rank order.
    pub(crate) nodes: Vec<String>,
    pub(crate) node_count: usize,
    started_cluster_ms: Option<u64>,
    ended_cluster_ms: Option<u64>,
    /// Whether the times cover several short tasks that ran one after the other.
    is_shared_with_other_tasks: bool,
}

/// The summaries for `keys`, by task index. Missing and stale ones are fetched, but the wait for
/// them is limited, so the result may be incomplete. All `keys` must belong to one job.
pub(crate) async fn summaries(
    caches: &RowDetails,
    client: &Client,
    keys: &[AttemptKey],
) -> HashMap<u32, AttemptSummary> {
    let cache = &caches.attempts;
    let stale_keys = cache.stale_keys(keys, |summary| match summary {
        None => MISSING_LIFETIME,
        Some(AttemptSummary { ended_cluster_ms: None, .. }) => UNFINISHED_LIFETIME,
        Some(_) => Duration::MAX,
    });
    if !stale_keys.is_empty() {
        let client = client.clone();
        let shared_cache = Arc::clone(cache);
        let fetch_all = async move {
            for nearby_keys in group_nearby_tasks(stale_keys) {
                // After a failure, the next load of the web page tries again.
                let Ok(attempts) = fetch_attempts(&client, &nearby_keys).await else { break };
                for key in nearby_keys {
                    let attempt = attempts.iter().find(|attempt| key.matches(attempt));
                    shared_cache.insert(key, attempt.map(AttemptSummary::new));
                }
            }
        };
        cache.refresh(fetch_all).await;
    }
    keys.iter().filter_map(|&key| Some((key.task, cache.get(key)??))).collect()
}

impl AttemptSummary {
    /// The run time, as in `yard results`: `<` marks an upper bound.
    pub(crate) fn duration_text(&self, now_cluster_ms: u64) -> Option<String> {
        let started_ms = self.started_cluster_ms?;
        let Some(ended_ms) = self.ended_cluster_ms else {
            return Some(text::duration(now_cluster_ms.saturating_sub(started_ms)));
        };
        let prefix = if self.is_shared_with_other_tasks { "<" } else { "" };
        Some(format!("{prefix}{}", text::precise_duration(ended_ms.saturating_sub(started_ms))))
    }

    fn new(attempt: &v1::Attempt) -> AttemptSummary {
        // The API calls assignments `shares`.
        let nodes = attempt.shares.iter().map(|assignment| assignment.node.clone());
        AttemptSummary {
            nodes: nodes.take(NODE_NAMES_MAX).collect(),
            node_count: attempt.shares.len(),
            started_cluster_ms: attempt.started.map(|stamp| stamp.cluster_ms),
            ended_cluster_ms: attempt.ended.map(|stamp| stamp.cluster_ms),
            is_shared_with_other_tasks: attempt.tasks.is_some_and(|tasks| tasks.len > 1),
        }
    }
}

impl AttemptKey {
    fn matches(&self, attempt: &v1::Attempt) -> bool {
        let v1::TaskRange { first, len } = attempt.tasks.unwrap_or_default();
        attempt.attempt == self.attempt && (first..first.saturating_add(len)).contains(&self.task)
    }
}

/// Divides the keys into nonempty groups that one call can read, each sorted by task.
fn group_nearby_tasks(mut keys: Vec<AttemptKey>) -> Vec<Vec<AttemptKey>> {
    keys.sort_by_key(|key| key.task);
    let block_of = |key: &AttemptKey| key.task / TASKS_PER_CALL_MAX;
    keys.chunk_by(|key, next_key| block_of(key) == block_of(next_key)).map(Vec::from).collect()
}

/// Reads attempts, newest first, until each key's attempt is found or `PAGES_MAX` pages are read.
/// `keys` must be one group from [`group_nearby_tasks`].
async fn fetch_attempts(
    client: &Client,
    keys: &[AttemptKey],
) -> Result<Vec<v1::Attempt>, ClientError> {
    let AttemptKey { job_id, task: first, .. } = keys[0];
    let tasks = Some(v1::TaskRange { first, len: keys[keys.len() - 1].task - first + 1 });
    let mut request = v1::AttemptsRequest { job_id, tasks, page: None };
    let mut attempts = Vec::new();
    for _ in 0..PAGES_MAX {
        let response = client.attempts(request.clone()).await?;
        attempts.extend(response.attempts);
        let after_key = response.page.unwrap_or_default().next_key;
        let is_found = |key: &AttemptKey| attempts.iter().any(|attempt| key.matches(attempt));
        if after_key.is_empty() || keys.iter().all(is_found) {
            break;
        }
        request.page = Some(v1::Page { after_key, ..Default::default() });
    }
    Ok(attempts)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn distant_tasks_are_read_by_separate_calls() {
        let task_state = v1::TaskState::Failed;
        let keys =
            [99_000, 7, 0].map(|task| AttemptKey { job_id: 1, task, attempt: 1, task_state });
        let groups = group_nearby_tasks(keys.into());
        let tasks = groups.iter().map(|group| Vec::from_iter(group.iter().map(|key| key.task)));
        assert_eq!(tasks.collect::<Vec<_>>(), [vec![0, 7], vec![99_000]]);
    }

    #[test]
    fn the_duration_of_chained_tasks_is_an_upper_bound() {
        let stamp = |cluster_ms| Some(v1::Stamp { cluster_ms, wall_ms: 0 });
        let duration = |len, ended| {
            let tasks = Some(v1::TaskRange { first: 0, len });
            let attempt = v1::Attempt { tasks, started: stamp(500), ended, ..Default::default() };
            AttemptSummary::new(&attempt).duration_text(60_500).unwrap()
        };
        assert_eq!(duration(1, stamp(2_000)), "1.50s");
        assert_eq!(duration(9, stamp(2_000)), "<1.50s");
        assert_eq!(duration(1, None), "1m");
    }
}
