//! The table of ranked runs, and its filters.

use super::ranking::{Ranking, Run};
use super::{Goal, RunQuery, row_actions};
use crate::html::{self, select, selection};
use crate::input::with_query;
use crate::pages::job_frame::job_url;
use crate::pages::metric_names::sort_main_first;
use maud::{Markup, html};
use std::collections::BTreeSet;
use yard_present::text;
use yard_present::view::metrics::format_number;

const METRIC_COLUMNS_MAX: usize = 4;
/// The states of runs that have no logs yet.
const UNSTARTED_STATES: [&str; 2] = ["Blocked", "Queued"];
const FINISHED_STATES: [&str; 4] = ["Succeeded", "Failed", "Cancelled", "Stopped"];

pub(super) fn filters(page_url: &str, ranking: &Ranking, query: &RunQuery) -> Markup {
    let default_label = match ranking.search_maximizes {
        Some(true) => "As in the search: highest",
        Some(false) => "As in the search: lowest",
        None => "Not chosen",
    };
    let goal_options = [("", default_label), ("min", "Lowest"), ("max", "Highest")];
    let goal = query.goal.map_or("", |goal| if goal == Goal::Max { "max" } else { "min" });
    let metric_options: Vec<_> =
        ranking.metric_names.iter().map(|name| (name.as_str(), name.as_str())).collect();
    let states: BTreeSet<&str> = ranking.runs.iter().map(|run| run.state.as_str()).collect();
    let form = html! {
        form #filters .filters action=[page_url.split('?').next()] {
            (html::hidden_input("workspace", &query.workspace))
            @if !metric_options.is_empty() {
                (select("Metric", "metric", &ranking.metric, &metric_options))
                (select("Best value", "goal", goal, &goal_options))
            }
            (select("State", "state", &query.state, &html::options_with_all(states)))
            button { "Apply" }
        }
    };
    let is_changed = !query.metric.is_empty() || !goal.is_empty() || !query.state.is_empty();
    let needs_goal = ranking.maximizes.is_none() && !metric_options.is_empty();
    html! {
        details #ranking open[is_changed || needs_goal] {
            summary {
                @match ranking.maximizes {
                    Some(true) => { "Ranked by " (ranking.metric) ", highest first" }
                    Some(false) => { "Ranked by " (ranking.metric) ", lowest first" }
                    None if needs_goal => "To rank the runs, choose a metric and its best value",
                    None => "Filter",
                }
            }
            (form)
        }
    }
}

/// The table of `shown_runs`. The unfinished tasks of `cancelable_job_id` get a cancel button.
pub(super) fn table(
    ranking: &Ranking,
    shown_runs: &[&Run],
    cancelable_job_id: Option<u64>,
) -> Markup {
    // The ranking metric gets the first column.
    let mut metrics: Vec<&str> = ranking.metric_names.iter().map(String::as_str).collect();
    sort_main_first(&mut metrics, &[&ranking.metric]);
    metrics.truncate(METRIC_COLUMNS_MAX);
    let has_metrics = !metrics.is_empty();
    let best_run = ranking.best();
    let has_places = best_run.is_some();
    let parameters: BTreeSet<&String> =
        shown_runs.iter().flat_map(|run| run.parameters.keys()).collect();
    let header = html! {
        (selection::header_cell())
        @if has_places { th { "Place" } }
        th { "Run" }
        th { "State" }
        @for name in &metrics { th.num { (name) } }
        @if has_metrics { th.num { "Step" } }
        @for name in &parameters { th.num { (name) } }
        th { span.unseen { "Actions" } }
    };
    // The Summary tab adds nothing to the URL of the job.
    let summary_tab_path = "";
    let rows = html! {
        @for run in shown_runs {
            @let is_best = run.place == Some(1);
            tr.best[is_best] id={ "run-" (run.job_id) "-" (run.task.unwrap_or(0)) } {
                (selection::cell(&run.selector(), &run.label, &[]))
                @let tie = if ranking.is_tied(run) { " (tied)" } else { "" };
                @if is_best { td { span.badge.good { "Best" } (tie) } }
                @else if has_places {
                    td.muted { (run.place.map_or(text::NONE.into(), ordinal)) (tie) }
                }
                td { a href=(job_url(run.job_id, summary_tab_path, run.task)) { (run.label) } }
                td { (html::badge(&run.state)) }
                @for name in &metrics {
                    @let value = run.metric_values.get(*name).copied();
                    td.num { (value.map_or(text::NONE.into(), format_number)) }
                }
                @if has_metrics { td.num { (run.step(&ranking.metric)) } }
                @for name in &parameters {
                    td.num.parameter { (run.parameters.get(*name).map_or("", String::as_str)) }
                }
                td.actions { (actions(run, best_run.filter(|_| !is_best), cancelable_job_id)) }
            }
        }
    };
    html! {
        (html::table_with_header("Runs", header, rows))
        (ranking_notes(ranking, shown_runs))
        @if ranking.metric_names.len() > metrics.len() {
            p.footnote {
                (metrics.len()) " of " (ranking.metric_names.len())
                " metrics are shown. To see another one, rank by it."
            }
        }
    }
}

/// Says why runs have no place, and which values are not the latest.
fn ranking_notes(ranking: &Ranking, shown_runs: &[&Run]) -> Markup {
    let results = shown_runs.iter().filter_map(|run| run.result.as_ref());
    let best_value_metrics: BTreeSet<_> =
        results.filter(|result| result.is_best_value).map(|result| &result.metric).collect();
    html! {
        @if !ranking.is_complete {
            p.footnote {
                "Some runs or metrics are left out, so no run has a place. "
                code { "yard results" } " and " code { "yard experiment show" } " sort all of them."
            }
        } @else if ranking.maximizes.is_some() && shown_runs.iter().any(|run| run.place.is_none()) {
            p.footnote { "Only a run that has succeeded with a finite value has a place." }
        }
        @for metric in best_value_metrics {
            p.footnote {
                "The search has " code { "rank_by: best" } ", so a trial's " (metric)
                " is its best value. Any other run has its last."
            }
        }
    }
}

/// The links and buttons of a row. `best_run` is the run to compare with; `None` if there is no
/// best run, or if `run` itself is the best.
fn actions(run: &Run, best_run: Option<&Run>, cancelable_job_id: Option<u64>) -> Markup {
    let is_cancelable =
        cancelable_job_id == Some(run.job_id) && !FINISHED_STATES.contains(&run.state.as_str());
    html! {
        @if let Some(task) = run.task.filter(|_| is_cancelable) {
            (row_actions::cancel_button(task))
        }
        @if let Some(best_run) = best_run {
            @let selectors = [best_run.selector(), run.selector()];
            @let run_parameters = [("run", &*selectors[0]), ("run", &*selectors[1])];
            a href=(with_query("compare", &run_parameters)) { "Compare with best" }
        }
        @if !run.metric_values.is_empty() || !UNSTARTED_STATES.contains(&run.state.as_str()) {
            (row_actions::log_and_output_links(run.job_id, run.task))
        }
    }
}

/// A place such as `2nd`, which cannot be mistaken for the number of a job or a task.
fn ordinal(place: usize) -> String {
    let suffix = match (place % 100, place % 10) {
        (11..=13, _) => "th",
        (_, 1) => "st",
        (_, 2) => "nd",
        (_, 3) => "rd",
        _ => "th",
    };
    format!("{place}{suffix}")
}

#[cfg(test)]
mod tests {
    #[test]
    fn places_are_ordinals() {
        let places = [1, 2, 3, 4, 12, 22, 113].map(super::ordinal);
        assert_eq!(places, ["1st", "2nd", "3rd", "4th", "12th", "22nd", "113th"]);
    }
}
