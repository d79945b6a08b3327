//! Reads *runs* (jobs, or tasks of an array or a search) with their latest metrics, and ranks them.

use super::RunQuery;
use crate::app::AuthenticatedUser;
use crate::error::Result;
use crate::pages::job_frame::JobFrame;
use futures_util::{StreamExt, TryStreamExt, stream};
use std::collections::{BTreeMap, BTreeSet};
use yard_present::{text, view};
use yard_proto::v1;
use yard_sdk::inspect::runs_with_parameters;

const RUNS_MAX: usize = 2_000;
const CONCURRENT_JOBS_MAX: usize = 16;
const METRIC_PAGES_MAX: usize = 16;
/// By default, a metric whose name contains one of these is ranked highest first.
const HIGHER_IS_BETTER_KEYWORDS: [&str; 7] =
    ["acc", "auc", "bleu", "f1", "recall", "reward", "score"];

/// One row of the ranking: a job, or one task of an array or a search.
#[derive(Default)]
pub(super) struct Run {
    pub(super) job_id: u64,
    pub(super) task: Option<u32>,
    pub(super) label: String,
    pub(super) state: String,
    pub(super) step: u64,
    pub(super) parameters: BTreeMap<String, String>,
    /// The latest value of each metric.
    pub(super) metric_values: BTreeMap<String, f64>,
    /// The position in the ranking, from 1. `None` without a finite value of the metric.
    pub(super) place: Option<usize>,
}

pub(super) struct Ranking {
    /// Best first.
    pub(super) runs: Vec<Run>,
    /// The metric that the runs are ranked by; empty if they have none.
    pub(super) metric: String,
    pub(super) metric_names: Vec<String>,
    pub(super) is_higher_better: bool,
    /// Whether the first run counts as the best. In a search, only a completed trial does.
    has_best: bool,
}

impl Run {
    pub(super) fn finite_value(&self, metric: &str) -> Option<f64> {
        self.metric_values.get(metric).copied().filter(|value| value.is_finite())
    }

    pub(super) fn selector(&self) -> String {
        text::job_selector(self.job_id, self.task)
    }
}

impl Ranking {
    /// Ranks the trials of a search, or else the tasks of an array.
    pub(super) async fn of_array(
        viewer: &AuthenticatedUser,
        frame: &JobFrame,
        query: &RunQuery,
    ) -> Result<Ranking> {
        let Some(search) = &frame.details.search else {
            return Ranking::of_jobs(viewer, std::slice::from_ref(&frame.job), query).await;
        };
        let to_run = |trial: &v1::Trial| Run {
            job_id: trial.job_id,
            task: Some(trial.task),
            label: text::job_selector(trial.job_id, Some(trial.task)),
            state: view::search::state_name(trial),
            step: trial.step,
            parameters: search.parameters.iter().cloned().zip(trial.values.clone()).collect(),
            ..Run::default()
        };
        let mut runs: Vec<Run> = search.trials.iter().map(to_run).collect();
        load_latest_metrics(viewer, &mut runs).await?;
        for (run, trial) in runs.iter_mut().zip(&search.trials) {
            // A search may rank a trial by its best value instead of its last.
            if let Some(value) = trial.value
                && (search.ranks_by_best || !run.metric_values.contains_key(&search.metric))
            {
                run.metric_values.insert(search.metric.clone(), value);
            }
        }
        Ok(Ranking::new(runs, Some(search), query))
    }

    /// Ranks the runs of `jobs`, up to `RUNS_MAX` of them.
    pub(super) async fn of_jobs(
        viewer: &AuthenticatedUser,
        jobs: &[v1::Job],
        query: &RunQuery,
    ) -> Result<Ranking> {
        let all_runs = runs_with_parameters(viewer, jobs, RUNS_MAX).await?;
        let mut runs = Vec::new();
        for view::history::Run { job, task, parameters } in all_runs {
            let state =
                task.map_or(text::job_state(job.state), |(_, state)| text::task_state(state));
            let task = task.map(|(index, _)| index);
            let selector = text::job_selector(job.id, task);
            let label = if jobs.len() > 1 { format!("{} #{selector}", job.name) } else { selector };
            runs.push(Run { job_id: job.id, task, label, state, parameters, ..Run::default() });
        }
        use_trial_states(viewer, &mut runs).await?;
        load_latest_metrics(viewer, &mut runs).await?;
        Ok(Ranking::new(runs, None, query))
    }

    pub(super) fn best(&self) -> Option<&Run> {
        self.runs.first().filter(|run| self.has_best && run.place.is_some())
    }

    fn new(mut runs: Vec<Run>, search: Option<&v1::SearchStatus>, query: &RunQuery) -> Ranking {
        let metric_names: BTreeSet<&String> =
            runs.iter().flat_map(|run| run.metric_values.keys()).collect();
        let metric_names: Vec<String> = metric_names.into_iter().cloned().collect();
        let metric = ranking_metric(query, search, &metric_names).to_string();
        // A search ranks its trials itself, by their rungs as well as their values, and sends them
        // in that order. Keep that order, unless the user chooses another metric or a goal.
        let search_with_own_ranking =
            search.filter(|search| search.metric == metric && query.goal.is_empty());
        let is_higher_better = if !query.goal.is_empty() {
            query.goal == "max"
        } else if let Some(search) = search_with_own_ranking {
            search.maximizes
        } else {
            HIGHER_IS_BETTER_KEYWORDS.iter().any(|keyword| metric.to_lowercase().contains(keyword))
        };
        if search_with_own_ranking.is_none() {
            sort_best_first(&mut runs, &metric, is_higher_better);
        }
        let scored_runs = runs.iter_mut().filter(|run| run.finite_value(&metric).is_some());
        for (index, run) in scored_runs.enumerate() {
            run.place = Some(index + 1);
        }
        let has_best = search_with_own_ranking.is_none_or(|search| search.has_best);
        Ranking { runs, metric, metric_names, is_higher_better, has_best }
    }
}

/// Renames the states of trials: a search blocks the task of a trial that is `Paused`, and cancels
/// that of a trial that is `Stopped`.
async fn use_trial_states(viewer: &AuthenticatedUser, runs: &mut [Run]) -> Result<()> {
    let may_differ =
        |run: &Run| run.task.is_some() && matches!(run.state.as_str(), "Blocked" | "Cancelled");
    let job_ids: BTreeSet<u64> =
        runs.iter().filter(|run| may_differ(run)).map(|run| run.job_id).collect();
    let mut reads = Vec::new();
    for job_id in job_ids {
        reads.push(viewer.client.job(v1::GetJobRequest { job_id }));
    }
    let jobs: Vec<_> = stream::iter(reads).buffered(CONCURRENT_JOBS_MAX).try_collect().await?;
    let trials =
        jobs.iter().filter_map(|job| job.search.as_ref()).flat_map(|search| &search.trials);
    let trials: BTreeMap<_, _> =
        trials.map(|trial| ((trial.job_id, Some(trial.task)), trial)).collect();
    for run in runs {
        if let Some(trial) = trials.get(&(run.job_id, run.task)) {
            run.state = view::search::state_name(trial);
        }
    }
    Ok(())
}

/// Fills in each run's latest step and metric values. Stops reading a job at its first task that is
/// not in `runs`, so that a large array is not read in full.
async fn load_latest_metrics(viewer: &AuthenticatedUser, runs: &mut [Run]) -> Result<()> {
    let job_ids = Vec::from_iter(runs.iter().map(|run| run.job_id).collect::<BTreeSet<_>>());
    let mut run_by_task: BTreeMap<_, _> =
        runs.iter_mut().map(|run| ((run.job_id, run.task.unwrap_or(0)), run)).collect();
    let mut request = v1::LatestMetricsRequest { job_ids, page: None, training: false };
    for _ in 0..METRIC_PAGES_MAX {
        let response = viewer.client.latest_metrics(request.clone()).await?;
        viewer.add_warnings(
            response.warnings.into_iter().chain(view::metrics::warnings(&response.tasks)),
        );
        for task_metrics in response.tasks {
            match run_by_task.get_mut(&(task_metrics.job_id, task_metrics.task)) {
                Some(run) => {
                    run.step = task_metrics.step;
                    run.metric_values.extend(
                        task_metrics.values.into_iter().map(|metric| (metric.name, metric.value)),
                    );
                }
                None => request.job_ids.retain(|id| *id != task_metrics.job_id),
            }
        }
        let after_key = response.page.unwrap_or_default().next_key;
        if after_key.is_empty() || request.job_ids.is_empty() {
            return Ok(());
        }
        request.page = Some(v1::Page { after_key, ..Default::default() });
    }
    viewer.add_warnings(["some metrics may be missing; `yard results` ranks all runs".into()]);
    Ok(())
}

/// The metric to rank by: the user's choice, or else the search's metric, or else the
/// alphabetically last metric with `loss` in its name (so `val_loss` beats `train_loss`), or else
/// the alphabetically first metric. `metric_names` must be sorted.
fn ranking_metric<'a>(
    query: &'a RunQuery,
    search: Option<&'a v1::SearchStatus>,
    metric_names: &'a [String],
) -> &'a str {
    if !query.metric.is_empty() {
        return &query.metric;
    }
    let search_metric = search.map(|search| &search.metric);
    let loss_metric = metric_names.iter().rfind(|name| name.contains("loss"));
    search_metric.or(loss_metric).or(metric_names.first()).map_or("", String::as_str)
}

/// Sorts the runs best first. Those without a finite value of the metric come last.
fn sort_best_first(runs: &mut [Run], metric: &str, is_higher_better: bool) {
    let sort_key = |run: &Run| match run.finite_value(metric) {
        Some(value) if is_higher_better => -value,
        Some(value) => value,
        None => f64::INFINITY,
    };
    runs.sort_by(|a, b| sort_key(a).total_cmp(&sort_key(b)));
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ranking(search: Option<&v1::SearchStatus>) -> Ranking {
        let runs = [f64::NAN, 2.0, 1.0].into_iter().zip(0..).map(|(loss, job_id)| Run {
            job_id,
            metric_values: [("loss".into(), loss)].into(),
            ..Run::default()
        });
        Ranking::new(runs.collect(), search, &RunQuery::default())
    }

    #[test]
    fn only_runs_with_a_finite_value_have_a_place() {
        let ranking = ranking(None);
        let places = Vec::from_iter(ranking.runs.iter().map(|run| (run.job_id, run.place)));
        assert_eq!(places, [(2, Some(1)), (1, Some(2)), (0, None)]);
        assert_eq!(ranking.best().unwrap().job_id, 2);
    }

    #[test]
    fn a_search_keeps_its_order_and_may_have_no_best_trial() {
        let ranking =
            ranking(Some(&v1::SearchStatus { metric: "loss".into(), ..Default::default() }));
        assert_eq!(Vec::from_iter(ranking.runs.iter().map(|run| run.job_id)), [0, 1, 2]);
        assert!(ranking.best().is_none());
    }
}
