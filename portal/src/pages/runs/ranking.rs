//! Reads *runs* (jobs, or tasks of an array or a search) with their metrics, and ranks them.
//!
//! **Invariant.** Only a search or the user says whether a metric should be low or high. Without
//! that goal, no run has a place.

use super::RunQuery;
use crate::app::AuthenticatedUser;
use crate::error::Result;
use crate::pages::job_frame::JobFrame;
use crate::pages::metric_curves::TrialResult;
use crate::pages::metric_names::sort_main_first;
use std::collections::{BTreeMap, BTreeSet};
use yard_present::{text, view};
use yard_proto::v1;
use yard_sdk::inspect::runs_with_parameters;

const RUNS_MAX: usize = 2_000;
const METRIC_PAGES_MAX: usize = 16;

/// One row of the ranking: a job, or one task of an array or a search.
#[derive(Default)]
pub(super) struct Run {
    pub(super) job_id: u64,
    pub(super) task: Option<u32>,
    pub(super) label: String,
    pub(super) state: String,
    step: u64,
    pub(super) parameters: BTreeMap<String, String>,
    /// The latest value of each metric. For the metric of a search, the value in `result`.
    pub(super) metric_values: BTreeMap<String, f64>,
    pub(super) result: Option<TrialResult>,
    /// The position among the runs that have succeeded with a finite value, from 1.
    pub(super) place: Option<usize>,
}

pub(super) struct Ranking {
    /// Best first, if the goal is known.
    pub(super) runs: Vec<Run>,
    /// The metric that the runs are ranked by or, without a goal, drawn by. Empty if they have
    /// none.
    pub(super) metric: String,
    pub(super) metric_names: Vec<String>,
    /// Whether higher values are better, according to the searches among the jobs.
    pub(super) search_maximizes: Option<bool>,
    /// The same, unless the user has chosen a goal.
    pub(super) maximizes: Option<bool>,
    /// Whether all runs were read. If not, the best may be missing, so none has a place.
    pub(super) is_complete: bool,
}

impl Run {
    pub(super) fn finite_value(&self, metric: &str) -> Option<f64> {
        self.metric_values.get(metric).copied().filter(|value| value.is_finite())
    }

    /// The step of the trial's result if `metric` is that of its search, or else the latest step.
    pub(super) fn step(&self, metric: &str) -> u64 {
        let result = self.result.as_ref().filter(|result| result.metric == metric);
        result.map_or(self.step, |result| result.step)
    }

    pub(super) fn selector(&self) -> String {
        text::job_selector(self.job_id, self.task)
    }

    fn key(&self) -> (u64, u32) {
        (self.job_id, self.task.unwrap_or(0))
    }
}

impl Ranking {
    /// Ranks the trials of a search, or else the tasks of an array.
    pub(super) async fn of_array(
        viewer: &AuthenticatedUser,
        frame: &JobFrame,
        query: &RunQuery,
    ) -> Result<Ranking> {
        let is_complete = true;
        match frame.details.search.clone() {
            Some(search) => {
                Ranking::load(viewer, vec![search], Vec::new(), is_complete, query).await
            }
            None => {
                Ranking::of_jobs(viewer, std::slice::from_ref(&frame.job), is_complete, query).await
            }
        }
    }

    /// Ranks the runs of `jobs`, up to `RUNS_MAX` of them. `has_all_jobs` is false if the caller
    /// has left out some jobs.
    pub(super) async fn of_jobs(
        viewer: &AuthenticatedUser,
        jobs: &[v1::Job],
        has_all_jobs: bool,
        query: &RunQuery,
    ) -> Result<Ranking> {
        let mut runs = Vec::new();
        let mut searches = BTreeMap::new();
        for view::history::Run { job, task, parameters, search } in
            runs_with_parameters(viewer, jobs, RUNS_MAX).await?
        {
            searches.extend(search.map(|search| (job.id, search)));
            let state =
                task.map_or(text::job_state(job.state), |(_, state)| text::task_state(state));
            let task = task.map(|(index, _)| index);
            let selector = text::job_selector(job.id, task);
            let label = if jobs.len() > 1 { format!("{} #{selector}", job.name) } else { selector };
            runs.push(Run { job_id: job.id, task, label, state, parameters, ..Run::default() });
        }
        // Equal values keep this order, which is that of `yard experiment show`.
        runs.sort_by_key(Run::key);
        let run_count: usize = jobs.iter().map(|job| job.task_count as usize).sum();
        let has_all_runs = has_all_jobs && run_count <= RUNS_MAX;
        // The newest search comes first, because it has the trials of those that it extends.
        let searches = searches.into_values().rev().map(|search| (*search).clone()).collect();
        Ranking::load(viewer, searches, runs, has_all_runs, query).await
    }

    pub(super) fn best(&self) -> Option<&Run> {
        self.runs.iter().find(|run| run.place == Some(1))
    }

    /// Whether `run` and another one have places, and the same value.
    pub(super) fn is_tied(&self, run: &Run) -> bool {
        let value = |run: &Run| run.place.and(run.finite_value(&self.metric));
        value(run).is_some() && self.runs.iter().filter(|it| value(it) == value(run)).count() > 1
    }

    /// Ranks `runs` together with the trials of `searches`, which may be among them.
    async fn load(
        viewer: &AuthenticatedUser,
        mut searches: Vec<v1::SearchStatus>,
        runs: Vec<Run>,
        has_all_runs: bool,
        query: &RunQuery,
    ) -> Result<Ranking> {
        let trials = searches.iter().flat_map(|search| &search.trials);
        let trial_keys = trials.map(|trial| (trial.job_id, trial.task));
        let keys = trial_keys.chain(runs.iter().map(Run::key)).collect();
        let (latest, has_all_metrics) = read_latest_metrics(viewer, &keys).await?;
        for search in &mut searches {
            view::search::update_running_trials(search, &latest);
        }
        let runs = combine(&searches, runs, latest);
        Ok(Ranking::new(runs, &searches, has_all_runs && has_all_metrics, query))
    }

    fn new(
        mut runs: Vec<Run>,
        searches: &[v1::SearchStatus],
        is_complete: bool,
        query: &RunQuery,
    ) -> Ranking {
        let names = runs.iter().flat_map(|run| run.metric_values.keys().cloned());
        let metric_names = Vec::from_iter(names.collect::<BTreeSet<_>>());
        let mut main_names: Vec<&str> = metric_names.iter().map(String::as_str).collect();
        sort_main_first(&mut main_names, &[]);
        let metric = Some(&*query.metric)
            .filter(|metric| !metric.is_empty())
            .or(searches.first().map(|search| &*search.metric))
            .or(main_names.first().copied())
            .unwrap_or_default()
            .to_string();
        // Searches with different metrics leave open which of them the user cares about.
        let is_relevant =
            |search: &&v1::SearchStatus| query.metric.is_empty() || search.metric == metric;
        let goals =
            searches.iter().filter(is_relevant).map(|search| (&search.metric, search.maximizes));
        let goals: BTreeSet<_> = goals.collect();
        let search_maximizes = goals.first().filter(|_| goals.len() == 1).map(|(_, goal)| *goal);
        let maximizes = query.goal.map(|goal| goal == super::Goal::Max).or(search_maximizes);
        // A search orders its trials by their rungs as well as their values, and they come first.
        let has_search_order = maximizes == search_maximizes
            && searches.first().is_some_and(|search| {
                let mut other_runs = runs.iter().skip(search.trials.len());
                search.metric == metric && other_runs.all(|run| run.finite_value(&metric).is_none())
            });
        if let Some(descending) = maximizes.filter(|_| !has_search_order) {
            let key = |run: &Run| view::metrics::sort_key(run.finite_value(&metric), descending);
            runs.sort_by(|left, right| key(left).total_cmp(&key(right)));
        }
        if maximizes.is_some() && is_complete {
            let has_result =
                |run: &&mut Run| run.state == "Succeeded" && run.finite_value(&metric).is_some();
            for (run, place) in runs.iter_mut().filter(has_result).zip(1..) {
                run.place = Some(place);
            }
        }
        Ranking { runs, metric, metric_names, search_maximizes, maximizes, is_complete }
    }
}

/// The trials of `searches` in their order, as `yard results` lists them, and then the other
/// `runs`.
fn combine(
    searches: &[v1::SearchStatus],
    runs: Vec<Run>,
    latest: Vec<v1::TaskMetrics>,
) -> Vec<Run> {
    let mut latest: BTreeMap<_, _> =
        latest.into_iter().map(|metrics| ((metrics.job_id, metrics.task), metrics)).collect();
    let mut with_metrics = |run: Run| {
        let v1::TaskMetrics { step, values, .. } = latest.remove(&run.key()).unwrap_or_default();
        let metric_values = values.into_iter().map(|metric| (metric.name, metric.value)).collect();
        Run { step, metric_values, ..run }
    };
    let listed_keys: Vec<_> = runs.iter().map(Run::key).collect();
    let mut listed: BTreeMap<_, _> = runs.into_iter().map(|run| (run.key(), run)).collect();
    let mut seen_keys = BTreeSet::new();
    let mut combined = Vec::new();
    for search in searches {
        for trial in search.trials.iter().filter(|it| seen_keys.insert((it.job_id, it.task))) {
            let (job_id, task) = (trial.job_id, Some(trial.task));
            let mut run =
                with_metrics(listed.remove(&(job_id, trial.task)).unwrap_or_else(|| Run {
                    job_id,
                    task,
                    label: text::job_selector(job_id, task),
                    parameters:
                        search.parameters.iter().cloned().zip(trial.values.clone()).collect(),
                    ..Run::default()
                }));
            run.state = view::search::state_name(trial);
            run.result = TrialResult::of(search, trial);
            run.metric_values.remove(&search.metric);
            run.metric_values.extend(trial.value.map(|value| (search.metric.clone(), value)));
            combined.push(run);
        }
    }
    combined.extend(listed_keys.iter().filter_map(|key| listed.remove(key)).map(with_metrics));
    combined
}

/// The latest metrics of the tasks in `keys`, and whether all were read. Stops reading a job after
/// its last task in `keys`, so that a large array is not read in full.
async fn read_latest_metrics(
    viewer: &AuthenticatedUser,
    keys: &BTreeSet<(u64, u32)>,
) -> Result<(Vec<v1::TaskMetrics>, bool)> {
    let last_tasks: BTreeMap<u64, u32> = keys.iter().copied().collect();
    let mut all_metrics = Vec::new();
    let job_ids = last_tasks.keys().copied().collect();
    let mut request = v1::LatestMetricsRequest { job_ids, page: None, training: false };
    for _ in 0..METRIC_PAGES_MAX {
        let response = viewer.client.latest_metrics(request.clone()).await?;
        viewer.add_warnings(
            response.warnings.into_iter().chain(view::metrics::warnings(&response.tasks)),
        );
        for metrics in response.tasks {
            if Some(&metrics.task) >= last_tasks.get(&metrics.job_id) {
                request.job_ids.retain(|id| *id != metrics.job_id);
            }
            all_metrics.push(metrics);
        }
        let after_key = response.page.unwrap_or_default().next_key;
        if after_key.is_empty() || request.job_ids.is_empty() {
            return Ok((all_metrics, true));
        }
        request.page = Some(v1::Page { after_key, ..Default::default() });
    }
    Ok((all_metrics, false))
}

#[cfg(test)]
mod tests {
    use super::super::Goal;
    use super::*;

    /// A search whose trials have succeeded with these values, best first.
    fn search(job_id: u64, metric: &str, maximizes: bool, values: [f64; 2]) -> v1::SearchStatus {
        let state = v1::TrialState::Succeeded.into();
        let trial = |(value, task)| v1::Trial {
            job_id,
            task,
            state,
            value: Some(value),
            ..Default::default()
        };
        let trials = values.into_iter().zip(0..).map(trial).collect();
        v1::SearchStatus { metric: metric.into(), maximizes, trials, ..Default::default() }
    }

    fn winner(
        searches: &[v1::SearchStatus],
        is_complete: bool,
        metric: &str,
        goal: Option<Goal>,
    ) -> Option<String> {
        let query = RunQuery { metric: metric.into(), goal, ..RunQuery::default() };
        let runs = combine(searches, Vec::new(), Vec::new());
        Ranking::new(runs, searches, is_complete, &query).best().map(Run::selector)
    }

    #[test]
    fn searches_have_a_common_winner_only_if_they_agree_on_the_goal() {
        let with = |other| [search(2, "iou", true, [0.7, 0.1]), other];
        let same_goal = with(search(1, "iou", true, [0.9, 0.5]));
        assert_eq!(winner(&same_goal, true, "", None).unwrap(), "1[0]");
        let other_direction = with(search(1, "iou", false, [0.5, 0.9]));
        assert_eq!(winner(&other_direction, true, "iou", None), None);
        assert_eq!(winner(&other_direction, true, "iou", Some(Goal::Min)).unwrap(), "2[1]");
        let other_metric = with(search(1, "loss", false, [0.5, 0.9]));
        assert_eq!(winner(&other_metric, true, "", None), None);
        assert_eq!(winner(&other_metric, true, "loss", None).unwrap(), "1[0]");
    }

    #[test]
    fn there_is_no_winner_among_a_part_of_the_runs() {
        assert_eq!(winner(&[search(2, "iou", true, [0.7, 0.1])], false, "", None), None);
    }
}
