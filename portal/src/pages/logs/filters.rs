//! The form of the Logs tab: the search text, and drop-down lists of tasks, attempts and ranks.
//! Failed entries are marked. A long list of tasks or ranks is shortened, and gets a field in which
//! the user can type any number.

use super::attempts::{AttemptSummary, rank_count_max};
use super::query::{LogAddress, LogQuery, Ranks};
use crate::app::AuthenticatedUser;
use crate::html::{self, input};
use maud::{Markup, html};
use std::collections::BTreeSet;
use yard_present::text;
use yard_proto::v1;

/// A list has up to two sections: the failed entries, and the entries around the selected one.
const OPTIONS_PER_SECTION_MAX: u32 = 100;
const STREAM_OPTIONS: [(&str, &str); 4] = [
    ("", "stdout and stderr"),
    ("stdout", "stdout"),
    ("stderr", "stderr"),
    ("prepare", "Preparation"),
];

/// An entry of a list.
#[derive(Debug)]
pub(super) struct Choice {
    number: u32,
    label: String,
}

pub(super) struct Filters<'a> {
    pub(super) job: &'a v1::Job,
    pub(super) query: &'a LogQuery,
    pub(super) tasks: &'a [Choice],
    /// The attempts of the selected task; empty if a search covers several tasks.
    pub(super) attempts: &'a [AttemptSummary],
    /// The log that the page shows; `None` for a search.
    pub(super) shown_log: Option<LogAddress<'a>>,
}

/// The failed tasks of an array, and then the tasks around `selected_task`.
pub(super) async fn fetch_task_choices(
    viewer: &AuthenticatedUser,
    job: &v1::Job,
    selected_task: Option<u32>,
) -> Vec<Choice> {
    if !job.is_array {
        return Vec::new();
    }
    let fetch = |tasks, states| async move {
        let page = Some(v1::Page { size: OPTIONS_PER_SECTION_MAX, ..Default::default() });
        let request = v1::ListTasksRequest { job_id: job.id, page, tasks, states };
        // If the task does not exist, reading its log reports that.
        viewer.client.tasks(request).await.unwrap_or_default().runs
    };
    let first = first_listed(selected_task.unwrap_or(0), job.task_count);
    let (failed, nearby) = tokio::join!(
        fetch(None, vec![v1::TaskState::Failed.into()]),
        fetch(Some(v1::TaskRange { first, len: u32::MAX - first }), Vec::new())
    );
    without_duplicates(task_choices(&failed).chain(task_choices(&nearby)))
}

impl Filters<'_> {
    pub(super) fn render(&self) -> Markup {
        let Filters { job, query, .. } = self;
        html! {
            form #filters .filters.log-filters action={ "jobs/" (job.id) "/logs" } role="search" {
                div.filters {
                    (input("Search", "q", &query.search_text, "Text in any task, attempt or rank"))
                    button name="everywhere" value="true" { "Search all logs" }
                }
                div.filters {
                    @if job.is_array { (self.task_fields()) }
                    @if job.attempt > 1 { (self.attempt_field()) }
                    @if rank_count_max(job) > 1 { (self.rank_fields()) }
                    (html::select("Stream", "stream", &query.stream, &STREAM_OPTIONS))
                    button { @if query.is_search() { "Search these" } @else { "Show" } }
                }
            }
        }
    }

    fn task_fields(&self) -> Markup {
        let selected = self.shown_log.map_or(self.query.task, |log| log.task);
        let all_option = self.query.is_search().then_some(("", "All tasks"));
        let selected = selected.map(|task| task.to_string()).unwrap_or_default();
        html! {
            (select("Task", "task", &selected, all_option, self.tasks, None))
            @if self.tasks.len() < self.job.task_count as usize {
                (number_field("Other task", "other_task", self.job.task_count))
            }
        }
    }

    fn attempt_field(&self) -> Markup {
        let choice = |attempt: &AttemptSummary| {
            let cause = attempt.cause.as_ref().map(text::cause).unwrap_or_default();
            Choice::new(attempt.number, attempt.failure().is_some(), &cause)
        };
        let choices: Vec<_> = if self.attempts.is_empty() {
            let numbers = (1..=self.job.attempt).rev().take(OPTIONS_PER_SECTION_MAX as usize);
            numbers.map(|number| Choice::new(number, /* has_failed */ false, "")).collect()
        } else {
            self.attempts.iter().map(choice).collect()
        };
        let all_option = self.query.is_search().then_some(("", "All attempts"));
        match self.query.attempt {
            // The user has selected no attempt.
            0 => {
                let default = self.shown_log.map(|log| log.attempt);
                select("Attempt", "attempt", "", all_option, &choices, default)
            }
            number => select("Attempt", "attempt", &number.to_string(), all_option, &choices, None),
        }
    }

    fn rank_fields(&self) -> Markup {
        let attempt_number = self.shown_log.map_or(self.query.attempt, |log| log.attempt);
        let attempt = self.attempts.iter().find(|attempt| attempt.is_selected_by(attempt_number));
        let rank_count = attempt.map_or(rank_count_max(self.job), |attempt| attempt.rank_count);
        let failed_ranks = attempt.map_or(&[][..], |attempt| &attempt.failed_ranks);
        let requested = self.query.ranks().unwrap_or_default();
        let shown_rank = match self.shown_log.map(|log| log.ranks).or(requested) {
            Some(Ranks::One(rank)) => Some(rank),
            Some(Ranks::All) | None => None,
        };
        let choices = rank_choices(rank_count, failed_ranks, shown_rank.unwrap_or(0));
        let search_default = self.query.is_search().then_some(Ranks::All);
        let selected = requested.or(search_default).map(Ranks::to_parameter).unwrap_or_default();
        let default = shown_rank.filter(|_| requested.is_none());
        html! {
            (select("Rank", "rank", &selected, Some(("all", "All ranks")), &choices, default))
            @if choices.len() < rank_count as usize {
                (number_field("Other rank", "other_rank", rank_count))
            }
        }
    }
}

impl Choice {
    fn new(number: u32, has_failed: bool, detail: &str) -> Choice {
        let label = match (has_failed, detail) {
            (true, "") => format!("{number} · Failed"),
            (true, _) => format!("{number} · Failed: {detail}"),
            (false, "") => number.to_string(),
            (false, _) => format!("{number} · {detail}"),
        };
        Choice { number, label }
    }
}

/// A drop-down list of `choices`. `all_option` is the value and the label of an extra first entry.
///
/// `default` is the entry that the page has chosen because the user selected none. That entry is
/// submitted as an empty value, so that the page chooses again for another task or attempt.
fn select(
    label: &str,
    name: &str,
    selected: &str,
    all_option: Option<(&str, &str)>,
    choices: &[Choice],
    default: Option<u32>,
) -> Markup {
    let value = |choice: &Choice| {
        if Some(choice.number) == default { String::new() } else { choice.number.to_string() }
    };
    let values: Vec<_> = choices.iter().map(value).collect();
    let options = values.iter().zip(choices).map(|(value, choice)| (&**value, &*choice.label));
    html::select(label, name, selected, &all_option.into_iter().chain(options).collect::<Vec<_>>())
}

fn number_field(label: &str, name: &str, count: u32) -> Markup {
    html! {
        label {
            span { (label) }
            input type="number" min="0" name=(name) placeholder={ "Any of " (count) };
        }
    }
}

/// The first entry of a list that is centered on `selected`, or 0 if all entries fit.
fn first_listed(selected: u32, count: u32) -> u32 {
    if count <= OPTIONS_PER_SECTION_MAX {
        0
    } else {
        selected.saturating_sub(OPTIONS_PER_SECTION_MAX / 2)
    }
}

/// The entries for the tasks in `ranges`. Each `TaskRun` is a range of tasks in the same state.
fn task_choices(ranges: &[v1::TaskRun]) -> impl Iterator<Item = Choice> {
    let choices = ranges.iter().flat_map(|range| {
        let v1::TaskRange { first, len } = range.tasks.unwrap_or_default();
        let is_failed_or_awaits_retry =
            matches!(range.state(), v1::TaskState::Failed | v1::TaskState::Backoff);
        let cause = range.cause.as_ref().filter(|_| is_failed_or_awaits_retry);
        let detail = cause.map_or_else(|| text::task_state(range.state), text::cause);
        (first..first.saturating_add(len))
            .map(move |task| Choice::new(task, is_failed_or_awaits_retry, &detail))
    });
    choices.take(OPTIONS_PER_SECTION_MAX as usize)
}

fn rank_choices(rank_count: u32, failed_ranks: &[u32], selected: u32) -> Vec<Choice> {
    let choice = |rank: u32| Choice::new(rank, failed_ranks.contains(&rank), "");
    let failed = failed_ranks.iter().copied().take(OPTIONS_PER_SECTION_MAX as usize);
    let nearby =
        (first_listed(selected, rank_count)..rank_count).take(OPTIONS_PER_SECTION_MAX as usize);
    without_duplicates(failed.chain(nearby).map(choice))
}

fn without_duplicates(choices: impl Iterator<Item = Choice>) -> Vec<Choice> {
    let mut numbers = BTreeSet::new();
    choices.filter(|choice| numbers.insert(choice.number)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_list_has_the_failures_and_the_neighbors_of_the_selected_entry() {
        let choices = rank_choices(1_000, &[999, 460], 500);
        let labels: Vec<_> = choices.iter().map(|choice| choice.label.as_str()).collect();
        assert_eq!(labels[..3], ["999 · Failed", "460 · Failed", "450"]);
        assert_eq!((labels.len(), labels.last()), (101, Some(&"549")));
        let tasks = Some(v1::TaskRange { first: 0, len: 100_000 });
        assert_eq!(task_choices(&[v1::TaskRun { tasks, ..Default::default() }]).count(), 100);
    }
}
