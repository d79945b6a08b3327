//! Resolves a selector such as `812[0-5]` (tasks 0 to 5 of job 812) to its tasks, and finds the
//! nodes that they ran on.

use crate::cluster::Cluster;
use crate::error::{Error, ErrorKind};
use crate::pages::{ROWS_MAX, Rows, all_pages};
use crate::select::SelectedJob;
use std::collections::BTreeMap;
use yard_proto::v1;

/// A task and its last attempt.
#[derive(Clone, Copy, Debug)]
pub struct Task {
    /// The task's index in its array.
    pub index: u32,
    /// The number of the task's last attempt, or 0 if it has not run.
    pub attempt: u32,
    /// The task's state.
    pub state: v1::TaskState,
}

/// The tasks that `selected_job` names, in the order of their indices; all tasks of the job if it
/// names none.
///
/// # Errors
/// If no such task exists, or a call fails.
pub async fn selected_tasks(
    cluster: &Cluster,
    selected_job: &SelectedJob,
) -> Result<Vec<Task>, Error> {
    let request = v1::ListTasksRequest {
        job_id: selected_job.job,
        tasks: covering_range(selected_job),
        ..Default::default()
    };
    let Rows { rows: task_ranges, .. } = all_pages(
        |notice| cluster.emit_notice(notice),
        |page| {
            let request = v1::ListTasksRequest { page: Some(page), ..request.clone() };
            async move {
                cluster.client.tasks(request).await.map(|response| (response.runs, response.page))
            }
        },
    )
    .await?;
    // Each row (a "run" in the API) is a range of consecutive tasks with the same state and
    // attempt.
    let tasks = task_ranges.iter().flat_map(|task_range| {
        task_indices(task_range.tasks).map(|index| Task {
            index,
            attempt: task_range.attempt,
            state: task_range.state(),
        })
    });
    let is_selected = |task: &Task| {
        selected_job.tasks.is_empty()
            || selected_job.tasks.iter().any(|range| range.contains(task.index))
    };
    let mut tasks: Vec<Task> = tasks.filter(is_selected).collect();
    tasks.sort_by_key(|task| task.index);
    if tasks.is_empty() {
        return Err(Error::new(
            ErrorKind::NotFound,
            format!("there is no task {selected_job}"),
            "",
        ));
    }
    let mut selected_indices = selected_job.tasks.iter().flat_map(|range| range.indices());
    let missing_index = selected_indices
        .find(|index| tasks.binary_search_by_key(index, |task| task.index).is_err());
    // If the list was truncated, the index may exist, and `all_pages` has sent a note already.
    if let Some(index) = missing_index.filter(|_| task_ranges.len() < ROWS_MAX) {
        let count = tasks.len();
        cluster.emit_note(format!(
            "{selected_job} includes indices that the job does not have, such as {index}; it \
             selects {count} of its tasks"
        ));
    }
    Ok(tasks)
}

/// The nodes of each attempt of `tasks`, keyed by task index and attempt number. The nodes are in
/// rank order, without duplicates. `tasks` must be sorted by index.
pub(crate) async fn attempt_nodes(
    cluster: &Cluster,
    job_id: u64,
    tasks: &[Task],
) -> Result<BTreeMap<(u32, u32), Vec<String>>, Error> {
    let range = tasks.first().zip(tasks.last());
    let range = range.map(|(first_task, last_task)| v1::TaskRange {
        first: first_task.index,
        len: last_task.index - first_task.index + 1,
    });
    let Rows { rows: attempts, .. } = all_pages(
        |notice| cluster.emit_notice(notice),
        |page| async move {
            let request = v1::AttemptsRequest { job_id, tasks: range, page: Some(page) };
            cluster
                .client
                .attempts(request)
                .await
                .map(|response| (response.attempts, response.page))
        },
    )
    .await?;
    let mut nodes_by_attempt = BTreeMap::new();
    for attempt in attempts {
        let mut nodes: Vec<String> = Vec::new();
        // The API calls assignments `shares`.
        for assignment in attempt.shares {
            if !nodes.contains(&assignment.node) {
                nodes.push(assignment.node);
            }
        }
        // Attempts are listed newest first. Keep the newest for each key, since the number of an
        // attempt that never started can be reused.
        for index in task_indices(attempt.tasks) {
            nodes_by_attempt.entry((index, attempt.attempt)).or_insert_with(|| nodes.clone());
        }
    }
    Ok(nodes_by_attempt)
}

fn task_indices(range: Option<v1::TaskRange>) -> std::ops::Range<u32> {
    let range = range.unwrap_or_default();
    range.first..range.first.saturating_add(range.len)
}

/// The smallest range that contains all selected tasks.
fn covering_range(selected_job: &SelectedJob) -> Option<v1::TaskRange> {
    let first = selected_job.tasks.iter().map(|range| range.first).min()?;
    let end = selected_job.tasks.iter().map(|range| range.end()).max()?;
    Some(v1::TaskRange { first, len: end - first })
}
