//! The tasks that a selector such as `812[0-5]` names, and the nodes that they ran on.

use crate::cluster::Cluster;
use crate::error::{Error, ErrorKind};
use crate::pages::{ROWS_MAX, Rows, all_pages};
use crate::select::SelectedJob;
use std::collections::BTreeMap;
use yard_proto::v1;

/// A task and its last attempt.
#[derive(Clone, Copy, Debug)]
pub struct Task {
    /// Its index in the array.
    pub index: u32,
    /// 0: it has not run.
    pub attempt: u32,
    /// Its state.
    pub state: v1::TaskState,
}

/// The selected tasks in the order of their indices; all tasks if the selector names none.
///
/// # Errors
/// If no such task exists, or a call fails.
pub async fn selected(cluster: &Cluster, chosen: &SelectedJob) -> Result<Vec<Task>, Error> {
    let request =
        v1::ListTasksRequest { job_id: chosen.job, tasks: span(chosen), ..Default::default() };
    let Rows { rows: runs, .. } = all_pages(
        |notice| cluster.notify(notice),
        |page| {
            let request = v1::ListTasksRequest { page: Some(page), ..request.clone() };
            async move { cluster.client.tasks(request).await.map(|all| (all.runs, all.page)) }
        },
    )
    .await?;
    let tasks = runs.iter().flat_map(|run| {
        indices(run.tasks).map(|index| Task { index, attempt: run.attempt, state: run.state() })
    });
    let is_named = |task: &Task| {
        chosen.tasks.is_empty() || chosen.tasks.iter().any(|range| range.contains(task.index))
    };
    let mut tasks: Vec<Task> = tasks.filter(is_named).collect();
    tasks.sort_by_key(|task| task.index);
    if tasks.is_empty() {
        return Err(Error::new(ErrorKind::NotFound, format!("there is no task {chosen}"), ""));
    }
    let mut named = chosen.tasks.iter().flat_map(|range| range.indices());
    let missing = named.find(|index| tasks.binary_search_by_key(index, |task| task.index).is_err());
    // A truncated list has its own note.
    if let Some(index) = missing.filter(|_| runs.len() < ROWS_MAX) {
        let count = tasks.len();
        cluster.note(format!(
            "{chosen} includes indices that the job does not have, such as {index}; it selects \
             {count} of its tasks"
        ));
    }
    Ok(tasks)
}

/// The nodes of the attempts of these tasks, by task and attempt: in rank order, each once.
pub(crate) async fn nodes(
    cluster: &Cluster,
    job_id: u64,
    tasks: &[Task],
) -> Result<BTreeMap<(u32, u32), Vec<String>>, Error> {
    let range = tasks.first().zip(tasks.last());
    let range = range.map(|(a, b)| v1::TaskRange { first: a.index, len: b.index - a.index + 1 });
    let Rows { rows: attempts, .. } = all_pages(
        |notice| cluster.notify(notice),
        |page| async move {
            let request = v1::AttemptsRequest { job_id, tasks: range, page: Some(page) };
            cluster.client.attempts(request).await.map(|all| (all.attempts, all.page))
        },
    )
    .await?;
    let mut found = BTreeMap::new();
    for attempt in attempts {
        let mut nodes: Vec<String> = Vec::new();
        for share in attempt.shares {
            if !nodes.contains(&share.node) {
                nodes.push(share.node);
            }
        }
        // The newest come first, and count.
        for index in indices(attempt.tasks) {
            found.entry((index, attempt.attempt)).or_insert_with(|| nodes.clone());
        }
    }
    Ok(found)
}

fn indices(range: Option<v1::TaskRange>) -> std::ops::Range<u32> {
    let range = range.unwrap_or_default();
    range.first..range.first.saturating_add(range.len)
}

/// The smallest range that holds all selected tasks.
fn span(chosen: &SelectedJob) -> Option<v1::TaskRange> {
    let first = chosen.tasks.iter().map(|range| range.first).min()?;
    let end = chosen.tasks.iter().map(|range| range.end()).max()?;
    Some(v1::TaskRange { first, len: end - first })
}
