//! Reads one page of an array's tasks, ordered by state and then by index, with failures first.
//!
//! The cost of a page does not depend on the array's size: the API filters by state, and the key of
//! a page, such as `Failed-4096`, is the state and the index of its first task.

use super::RunQuery;
use crate::app::AuthenticatedUser;
use crate::error::{Result, WebError};
use crate::html;
use crate::pages::job_frame::JobFrame;
use crate::queries::DEFAULT_PAGE_SIZE;
use std::collections::BTreeSet;
use yard_present::{text, view};
use yard_proto::v1::{self, TaskState, TrialState};

const PAGE_SIZE: usize = DEFAULT_PAGE_SIZE as usize;

#[derive(Clone)]
pub(super) struct Task {
    pub(super) index: u32,
    pub(super) state: TaskState,
    /// The name of the state. For a trial, it may also be `Paused` or `Stopped`.
    pub(super) state_name: String,
    /// The number of the last attempt; 0 if the task has not run.
    pub(super) attempt: u32,
    pub(super) cause: Option<v1::ExitCause>,
    pub(super) is_stalled: bool,
}

pub(super) struct TaskPage {
    pub(super) tasks: Vec<Task>,
    /// The name of each state that has tasks, with their number, in the order of the list.
    pub(super) counts: Vec<(String, u32)>,
    /// The key of the next page; empty on the last page.
    pub(super) next_key: String,
}

/// A page cursor: the place in the list at which a page starts.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct Position {
    /// The first task's state, as an index into the array that [`counts_in_list_order`] returns.
    state_position: usize,
    /// The first task's [`Task::index`].
    task: u32,
}

pub(super) async fn read_page(
    viewer: &AuthenticatedUser,
    frame: &JobFrame,
    query: &RunQuery,
) -> Result<TaskPage> {
    if let Some(search) = &frame.details.search {
        return read_trial_page(viewer, &frame.job, search, query).await;
    }
    let counts = counts_in_list_order(&frame.job);
    let page_key = &query.after;
    let start = Position::parse(page_key)?;
    let mut tasks = Vec::new();
    for (state_position, (state, count)) in counts.into_iter().enumerate() {
        let is_listed = count > 0 && matches_filter(&state_name(state), query);
        // Read one task more than the page shows. Its position is the key of the next page.
        if is_listed && state_position >= start.state_position && tasks.len() <= PAGE_SIZE {
            let first = if state_position == start.state_position { start.task } else { 0 };
            let count_max = PAGE_SIZE + 1 - tasks.len();
            tasks.extend(read_in_state(viewer, frame.job.id, state, first, count_max).await?);
        }
    }
    let next_key = tasks.get(PAGE_SIZE).map(|task| format!("{}-{}", task.state_name, task.index));
    tasks.truncate(PAGE_SIZE);
    // A task appears twice if it has changed its state between two calls.
    let mut seen_indices = BTreeSet::new();
    tasks.retain(|task| seen_indices.insert(task.index));
    let counts = counts.into_iter().filter(|(_, count)| *count > 0);
    Ok(TaskPage {
        tasks,
        counts: counts.map(|(state, count)| (state_name(state), count)).collect(),
        next_key: next_key.unwrap_or_default(),
    })
}

/// The first `count_max` tasks in `state` whose index is at least `first`.
pub(super) async fn read_in_state(
    viewer: &AuthenticatedUser,
    job_id: u64,
    state: TaskState,
    first: u32,
    count_max: usize,
) -> Result<Vec<Task>> {
    let request = v1::ListTasksRequest {
        job_id,
        page: Some(v1::Page { size: count_max as u32, ..Default::default() }),
        tasks: (first > 0).then_some(v1::TaskRange { first, len: u32::MAX - first }),
        states: vec![state.into()],
    };
    let task_ranges = viewer.client.tasks(request).await?.runs;
    Ok(task_ranges.iter().flat_map(tasks_in_range).take(count_max).collect())
}

/// Reads one page of a search's trials. The API cannot filter by the states that only trials have,
/// so all trials are read; a search has few enough for that. The key of a page is a row offset.
async fn read_trial_page(
    viewer: &AuthenticatedUser,
    job: &v1::Job,
    search: &v1::SearchStatus,
    query: &RunQuery,
) -> Result<TaskPage> {
    let task_ranges = yard_sdk::inspect::list_task_ranges(viewer, job.id, &[]).await?;
    let mut tasks: Vec<Task> = task_ranges.iter().flat_map(tasks_in_range).collect();
    for trial in search.trials.iter().filter(|trial| trial.job_id == job.id) {
        if matches!(trial.state(), TrialState::Paused | TrialState::Stopped)
            && let Ok(position) = tasks.binary_search_by_key(&trial.task, |task| task.index)
        {
            tasks[position].state_name = view::search::state_name(trial);
            tasks[position].cause = None;
        }
    }
    let states = counts_in_list_order(job).map(|(state, _)| state);
    tasks.sort_by_cached_key(|task| {
        (states.iter().position(|state| *state == task.state), task.state_name.clone())
    });
    let counts = tasks
        .chunk_by(|task, next_task| task.state_name == next_task.state_name)
        .map(|same_state| (same_state[0].state_name.clone(), same_state.len() as u32))
        .collect();
    tasks.retain(|task| matches_filter(&task.state_name, query));
    let (shown_tasks, next_key) = html::page_at(&tasks, query.offset(), PAGE_SIZE);
    Ok(TaskPage { tasks: shown_tasks.into(), counts, next_key })
}

impl Position {
    /// Parses the key of a page into the position of that page's first task. An empty key is the
    /// start of the list.
    fn parse(key: &str) -> Result<Position> {
        // Earlier versions had a plain number as the key. Such a key now selects the first page.
        let Some((name, index)) = key.split_once('-') else { return Ok(Position::default()) };
        let states = counts_in_list_order(&v1::Job::default());
        let state_position = states.iter().position(|(state, _)| state_name(*state) == name);
        match (state_position, index.parse()) {
            (Some(state_position), Ok(task)) => Ok(Position { state_position, task }),
            _ => Err(WebError::invalid(format!("invalid after {key:?}"), "open the first page")),
        }
    }
}

fn counts_in_list_order(job: &v1::Job) -> [(TaskState, u32); 9] {
    let counts = job.counts.unwrap_or_default();
    [
        (TaskState::Failed, counts.failed),
        (TaskState::Backoff, counts.backoff),
        (TaskState::Running, counts.running),
        (TaskState::Stopping, counts.stopping),
        (TaskState::Preparing, counts.preparing),
        (TaskState::Queued, counts.queued),
        (TaskState::Blocked, counts.blocked),
        (TaskState::Cancelled, counts.cancelled),
        (TaskState::Succeeded, counts.succeeded),
    ]
}

fn state_name(state: TaskState) -> String {
    text::task_state(state.into())
}

fn matches_filter(state_name: &str, query: &RunQuery) -> bool {
    query.state.is_empty() || query.state.eq_ignore_ascii_case(state_name)
}

/// The tasks of a `TaskRun`, which is the API's name for consecutive tasks with the same status.
fn tasks_in_range(same_status: &v1::TaskRun) -> impl Iterator<Item = Task> {
    let v1::TaskRange { first, len } = same_status.tasks.unwrap_or_default();
    (first..first.saturating_add(len)).map(|index| Task {
        index,
        state: same_status.state(),
        state_name: text::task_state(same_status.state),
        attempt: same_status.attempt,
        cause: same_status.cause,
        is_stalled: same_status.silent_cluster_ms.is_some(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_key_is_a_state_and_an_index() {
        assert_eq!(Position::parse("Running-7").unwrap(), Position { state_position: 2, task: 7 });
        assert_eq!(Position::parse("50").unwrap(), Position::default());
        assert!(Position::parse("Done-7").is_err() && Position::parse("Failed-x").is_err());
    }
}
