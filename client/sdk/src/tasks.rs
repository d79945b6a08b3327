//! The tasks that a selector such as `812[0-5]` names, and the nodes that they ran on.

use crate::failure::{Failure, exit};
use crate::select::SelectedJob;
use crate::session::{Session, all_pages};
use std::collections::BTreeMap;
use yard_proto::v1;

/// A task and its last attempt.
#[derive(Clone, Copy, Debug)]
pub(super) struct Task {
    pub(super) index: u32,
    /// 0: it has not run.
    pub(super) attempt: u32,
    pub(super) state: v1::TaskState,
}

/// The selected tasks in the order of their indices; all tasks if the selector names none.
pub(super) async fn selected(
    session: &Session,
    chosen: &SelectedJob,
) -> Result<Vec<Task>, Failure> {
    let request =
        v1::ListTasksRequest { job_id: chosen.job, tasks: span(chosen), ..Default::default() };
    let (runs, _) = all_pages(|page| {
        let request = v1::ListTasksRequest { page: Some(page), ..request.clone() };
        async move { session.client.tasks(request).await.map(|all| (all.runs, all.page)) }
    })
    .await?;
    let tasks = runs.iter().flat_map(|run| {
        indices(run.tasks).map(|index| Task { index, attempt: run.attempt, state: run.state() })
    });
    let is_named = |task: &Task| {
        chosen.tasks.is_empty() || chosen.tasks.iter().any(|range| range.contains(task.index))
    };
    let mut tasks: Vec<Task> = tasks.filter(is_named).collect();
    tasks.sort_by_key(|task| task.index);
    match tasks.is_empty() {
        true => Err(Failure::new(exit::NOT_FOUND, format!("there is no task {chosen}"), "")),
        false => Ok(tasks),
    }
}

/// The nodes of the attempts of these tasks, by task and attempt: in rank order, each once.
pub(super) async fn nodes(
    session: &Session,
    job_id: u64,
    tasks: &[Task],
) -> Result<BTreeMap<(u32, u32), Vec<String>>, Failure> {
    let range = tasks.first().zip(tasks.last());
    let range = range.map(|(a, b)| v1::TaskRange { first: a.index, len: b.index - a.index + 1 });
    let (attempts, _) = all_pages(|page| async move {
        let request = v1::AttemptsRequest { job_id, tasks: range, page: Some(page) };
        session.client.attempts(request).await.map(|all| (all.attempts, all.page))
    })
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
