//! Lists the logs that a text search covers, failures first. Tasks and attempts are fetched only
//! when needed, since an array can have 100,000 tasks.

use super::super::job_focus::Focus;
use super::attempts::{self, AttemptSummary};
use super::query::{LogAddress, LogQuery, Ranks};
use crate::app::AuthenticatedUser;
use crate::error::{Result, WebError};
use std::cmp::Reverse;
use std::collections::VecDeque;
use yard_proto::v1;

/// The tasks that one pass over a job lists. A search makes either the single pass `All`, or
/// `Failed` and then `NotFailed`. The numbers appear in URLs, as part of a [`Cursor`].
#[derive(Clone, Copy, Debug, PartialEq)]
enum Pass {
    All = 0,
    Failed = 1,
    NotFailed = 2,
}

/// The position of a log in the list. A search can continue from there on its next page.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Cursor {
    pass: Pass,
    task: u32,
    attempt: u32,
    rank: u32,
}

pub(super) struct ListedLog<'a> {
    pub(super) address: LogAddress<'a>,
    pub(super) cursor: Cursor,
    /// Why the attempt failed; `None` if it is not known to have failed.
    pub(super) failure: Option<v1::ExitCause>,
    /// Whether this is a rank that failed or hangs, in an attempt with several ranks.
    pub(super) is_failed_rank: bool,
}

pub(super) struct LogList<'a> {
    viewer: &'a AuthenticatedUser,
    job: &'a v1::Job,
    query: &'a LogQuery,
    focus: &'a Focus,
    ranks: Option<Ranks>,
    pass: Pass,
    /// The request for the next page of tasks in this pass.
    next_request: Option<v1::ListTasksRequest>,
    /// Ranges of tasks whose logs are not listed yet.
    task_ranges: VecDeque<v1::TaskRun>,
    /// The remaining logs of the current task.
    logs: VecDeque<ListedLog<'a>>,
    /// The log at which a continued search starts. `None` once the first task has been listed.
    start: Option<Cursor>,
}

impl ListedLog<'_> {
    pub(super) fn rank(&self) -> u32 {
        self.cursor.rank
    }
}

impl Cursor {
    pub(super) fn to_parameter(self) -> String {
        format!("{}.{}.{}.{}", self.pass as u32, self.task, self.attempt, self.rank)
    }

    fn parse(text: &str) -> Result<Cursor> {
        let numbers: Option<Vec<u32>> = text.split('.').map(|part| part.parse().ok()).collect();
        let Some(&[pass @ 0..=2, task, attempt, rank]) = numbers.as_deref() else {
            return Err(WebError::invalid(format!("invalid after {text:?}"), "search again"));
        };
        let pass = [Pass::All, Pass::Failed, Pass::NotFailed][pass as usize];
        Ok(Cursor { pass, task, attempt, rank })
    }
}

impl<'a> LogList<'a> {
    pub(super) fn new(
        viewer: &'a AuthenticatedUser,
        job: &'a v1::Job,
        query: &'a LogQuery,
        focus: &'a Focus,
    ) -> Result<LogList<'a>> {
        let cursor_text = Some(&query.search_cursor).filter(|text| !text.is_empty());
        let start = cursor_text.map(|text| Cursor::parse(text)).transpose()?;
        let has_failed_tasks = job.is_array && job.counts.is_some_and(|counts| counts.failed > 0);
        let pass = match start {
            Some(start) => start.pass,
            None if has_failed_tasks && query.task.is_none() => Pass::Failed,
            None => Pass::All,
        };
        let tasks = match query.task {
            Some(first) => Some(v1::TaskRange { first, len: 1 }),
            None => {
                start.map(|start| v1::TaskRange { first: start.task, len: u32::MAX - start.task })
            }
        };
        Ok(LogList {
            viewer,
            job,
            query,
            focus,
            ranks: query.ranks()?,
            pass,
            next_request: Some(tasks_request(job.id, pass, tasks)),
            task_ranges: VecDeque::new(),
            logs: VecDeque::new(),
            start,
        })
    }

    pub(super) async fn next(&mut self) -> Result<Option<ListedLog<'a>>> {
        while self.logs.is_empty() {
            if let Some(range) = self.task_ranges.pop_front() {
                self.list_first_task(range).await?;
            } else if let Some(request) = self.next_request.take() {
                self.fetch_tasks(request).await?;
            } else if self.pass == Pass::Failed {
                self.pass = Pass::NotFailed;
                self.next_request = Some(tasks_request(self.job.id, self.pass, None));
            } else {
                break;
            }
        }
        Ok(self.logs.pop_front())
    }

    async fn fetch_tasks(&mut self, mut request: v1::ListTasksRequest) -> Result<()> {
        let response = self.viewer.client.tasks(request.clone()).await?;
        let needs_listing = |range: &v1::TaskRun| {
            let was_listed = self.pass == Pass::NotFailed && range.state() == v1::TaskState::Failed;
            // `query.attempt` is 0 if the search covers all attempts.
            let has_requested_attempt = range.attempt >= self.query.attempt.max(1);
            !was_listed && has_requested_attempt
        };
        self.task_ranges = response.runs.into_iter().filter(needs_listing).collect();
        let next_key = response.page.unwrap_or_default().next_key;
        if !next_key.is_empty() {
            request.page.get_or_insert_default().after_key = next_key;
            self.next_request = Some(request);
        }
        Ok(())
    }

    /// Lists the logs of a range's first task, and keeps the other tasks for later.
    async fn list_first_task(&mut self, range: v1::TaskRun) -> Result<()> {
        let v1::TaskRange { first: task, len } = range.tasks.unwrap_or_default();
        let array_task = self.job.is_array.then_some(task);
        let has_single_log = range.attempt == 1 && attempts::rank_count_max(self.job) == 1;
        let recorded = if has_single_log {
            vec![AttemptSummary::with_one_rank(range.attempt, range.cause)]
        } else {
            attempts::fetch(self.viewer, self.job.id, array_task, self.focus).await?
        };
        for attempt in in_search_order(recorded, range.attempt) {
            let is_selected = |rank: &u32| match self.ranks {
                _ if !attempt.is_selected_by(self.query.attempt) => false,
                Some(Ranks::One(selected)) => *rank == selected,
                _ => self.query.stream != "prepare" || attempt.first_ranks.contains(rank),
            };
            self.logs.extend(attempt.ranks().filter(is_selected).map(|rank| ListedLog {
                address: LogAddress {
                    job_id: self.job.id,
                    task: array_task,
                    attempt: attempt.number,
                    ranks: Ranks::One(rank),
                    stream: &self.query.stream,
                },
                cursor: Cursor { pass: self.pass, task, attempt: attempt.number, rank },
                failure: attempt.failure(),
                is_failed_rank: attempt.rank_count > 1 && attempt.failed_ranks.contains(&rank),
            }));
        }
        let start = self.start.take();
        let searched_count = self.logs.iter().position(|log| Some(log.cursor) == start);
        self.logs.drain(..searched_count.unwrap_or(0));
        if len > 1 {
            let tasks = Some(v1::TaskRange { first: task + 1, len: len - 1 });
            self.task_ranges.push_front(v1::TaskRun { tasks, ..range });
        }
        Ok(())
    }
}

fn tasks_request(job_id: u64, pass: Pass, tasks: Option<v1::TaskRange>) -> v1::ListTasksRequest {
    let failed_state = (pass == Pass::Failed).then_some(v1::TaskState::Failed.into());
    v1::ListTasksRequest { job_id, tasks, states: failed_state.into_iter().collect(), page: None }
}

/// All attempts up to `latest`: the failed ones first, and otherwise the newest first. An attempt
/// without a record is included, so that the search reports its log as missing.
fn in_search_order(mut attempts: Vec<AttemptSummary>, latest: u32) -> Vec<AttemptSummary> {
    let is_missing = |number: &u32| attempts.iter().all(|attempt| attempt.number != *number);
    let missing_numbers: Vec<_> = (1..=latest).filter(is_missing).collect();
    let with_one_rank = |number| AttemptSummary::with_one_rank(number, None);
    attempts.extend(missing_numbers.into_iter().map(with_one_rank));
    attempts.sort_by_key(|attempt| Reverse((attempt.failure().is_some(), attempt.number)));
    attempts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_attempts_and_ranks_come_first_and_none_is_omitted() {
        let cause = Some(v1::ExitCause { fault: v1::Fault::User.into(), ..Default::default() });
        let failed = AttemptSummary {
            rank_count: 3,
            failed_ranks: vec![2],
            ..AttemptSummary::with_one_rank(2, cause)
        };
        let attempts = in_search_order(vec![AttemptSummary::with_one_rank(3, None), failed], 3);
        assert_eq!(attempts.iter().map(|attempt| attempt.number).collect::<Vec<_>>(), [2, 3, 1]);
        assert_eq!(attempts[0].ranks().collect::<Vec<_>>(), [2, 0, 1]);
    }

    #[test]
    fn a_cursor_round_trips_and_invalid_ones_are_rejected() {
        let cursor = Cursor { pass: Pass::NotFailed, task: 99_999, attempt: 2, rank: 7 };
        assert_eq!(Cursor::parse(&cursor.to_parameter()).ok(), Some(cursor));
        assert!(["3.0.1.0", "1.2", "x"].iter().all(|text| Cursor::parse(text).is_err()));
    }
}
