//! The leaderboard of a hyperparameter search, and its warnings.

use super::metrics::format_number;
use crate::json::{self, to_value};
use crate::output::{Format, Listing, Row, column, user_column};
use crate::text::{self, NONE};
use std::collections::BTreeMap;
use yard_proto::v1::{self, SearchStatus, Trial, TrialState};

/// The number of best trials that a leaderboard shows, and the maximum number of running trials
/// that it shows below them.
const LEADERBOARD_TRIALS: usize = 5;
/// If at least this many trials have identical results, the program is suspected of ignoring its
/// parameters.
const SUSPICIOUS_TIES_MIN: usize = 3;

/// The name of a trial's state, such as `Running`.
#[must_use]
pub fn state_name(trial: &Trial) -> String {
    text::enum_value_name(
        TrialState::try_from(trial.state).ok().map(|trial_state| trial_state.as_str_name()),
        trial.state,
        "TRIAL_STATE_",
    )
}

/// The trial that a task of the job in `details` runs; `None` if the job is not a search, or the
/// task has no parameters yet.
#[must_use]
pub fn trial_of_task(details: &v1::GetJobResponse, task: u32) -> Option<&Trial> {
    let job_id = details.job.as_ref()?.id;
    let trials = &details.search.as_ref()?.trials;
    trials.iter().find(|trial| trial.job_id == job_id && trial.task == task)
}

/// The names and values of a trial's parameters. The API calls those values `trial.values`, whereas
/// `trial.value` is the value of the search's metric.
pub fn parameters<'a>(search: &'a SearchStatus, trial: &Trial) -> Vec<(&'a str, String)> {
    search.parameters.iter().map(String::as_str).zip(trial.values.iter().cloned()).collect()
}

/// The best trial, which the selector `JOB:best` refers to.
#[must_use]
pub fn best_trial(search: &SearchStatus) -> Option<&Trial> {
    search.trials.first().filter(|_| search.has_best)
}

/// Updates the value and step of each running trial if its task has reported the metric at a later
/// step. In a search that ranks trials by their best value, the new value must also be better.
pub fn update_running_trials(search: &mut SearchStatus, latest_metrics: &[v1::TaskMetrics]) {
    for trial in search.trials.iter_mut().filter(|trial| trial.state() == TrialState::Running) {
        let trial_metrics = latest_metrics
            .iter()
            .filter(|metrics| (metrics.job_id, metrics.task) == (trial.job_id, trial.task));
        let mut metric_values = trial_metrics.flat_map(|metrics| &metrics.values);
        let is_better = |value: f64| {
            let best = trial.value.filter(|best| best.is_finite());
            let beats = |best| if search.maximizes { value > best } else { value < best };
            value.is_finite() && best.is_none_or(beats)
        };
        if let Some(newer_value) = metric_values.find(|value| {
            value.name == search.metric
                && value.step > trial.step
                && (!search.ranks_by_best || is_better(value.value))
        }) {
            trial.value = Some(newer_value.value);
            trial.step = newer_value.step;
        }
    }
}

/// A row per trial, best first.
#[must_use]
pub fn listing(search: &SearchStatus, format: Format) -> Listing {
    let mut columns = vec![column("JOB").right(), column("TASK").right(), column("STATE")];
    columns.extend([user_column(&search.metric).right(), column("STEP").right()]);
    columns.extend(search.parameters.iter().map(user_column));
    let to_row = |trial: &Trial| {
        let value_and_step = match (trial.value, format) {
            (Some(value), Format::Csv) => {
                [super::metrics::format_exact(value), trial.step.to_string()]
            }
            (Some(value), _) => [format_number(value), trial.step.to_string()],
            (None, Format::Csv) => Default::default(),
            (None, _) => [NONE.into(), NONE.into()],
        };
        let cells = [trial.job_id.to_string(), trial.task.to_string(), state_name(trial)];
        let cells = [&cells[..], &value_and_step, &trial.values].concat();
        Row {
            cells,
            value: to_value(json::Trial::new(search, trial)),
            name: trial.task.to_string(),
            ..Row::default()
        }
    };
    Listing { kind: "Trial", columns, rows: search.trials.iter().map(to_row).collect() }
}

/// Counts the trials by state, as in `2 running, 9 stopped of 60 trials`. `search` also lists the
/// trials of earlier jobs that this one extends, but those are not counted.
pub(super) fn trial_counts(job: &v1::Job, search: &SearchStatus) -> String {
    // The key begins with the state's number, so that the counts are in the order of the states.
    let mut counts: BTreeMap<_, u32> = BTreeMap::new();
    for trial in search.trials.iter().filter(|trial| trial.job_id == job.id) {
        *counts.entry((trial.state, state_name(trial).to_lowercase())).or_default() += 1;
    }
    let counts: Vec<_> =
        counts.iter().map(|((_, state), count)| format!("{count} {state}")).collect();
    let counts = if counts.is_empty() { "0".into() } else { counts.join(", ") };
    let gpu_hours = (search.gpu_hours > 0.0)
        .then(|| format!("; {} GPU-hours", format_number(search.gpu_hours)));
    format!(
        "{counts} of {}{}",
        text::count(job.task_count.into(), "trial"),
        gpu_hours.unwrap_or_default()
    )
}

/// The best trial in one line.
#[must_use]
pub fn best_line(search: &SearchStatus) -> Option<String> {
    let trial = best_trial(search)?;
    let parameter_texts: Vec<_> =
        parameters(search, trial).iter().map(|(name, value)| format!("{name}={value}")).collect();
    let metric = &search.metric;
    let value = format_number(trial.value?);
    Some(format!(
        "best: {}[{}] has {metric}={value} with {}{}",
        trial.job_id,
        trial.task,
        parameter_texts.join(" "),
        tie_note(search, trial)
    ))
}

/// ` (tied)` if another trial in the same state has the same value.
#[must_use]
pub fn tie_note(search: &SearchStatus, trial: &Trial) -> &'static str {
    let is_equal = |other: &&Trial| (other.state, other.value) == (trial.state, trial.value);
    if search.trials.iter().filter(is_equal).count() > 1 { " (tied)" } else { "" }
}

/// The table of the best trials, followed by running ones, without colors.
#[must_use]
pub fn leaderboard(search: &SearchStatus) -> String {
    let running_trials = search
        .trials
        .iter()
        .skip(LEADERBOARD_TRIALS)
        .filter(|trial| trial.state() == TrialState::Running);
    let trials = search
        .trials
        .iter()
        .take(LEADERBOARD_TRIALS)
        .chain(running_trials.take(LEADERBOARD_TRIALS))
        .cloned()
        .collect();
    let listing = listing(&SearchStatus { trials, ..search.clone() }, Format::Table);
    anstream::adapter::strip_str(&listing.render(Format::Table)).to_string()
}

/// Explains why the search keeps a task from running: it has stopped or paused the trial, or has
/// not sampled its parameters yet. `None` otherwise.
#[must_use]
pub fn explain_decision(search: &SearchStatus, task: u32) -> Option<String> {
    let Some(trial) = search.trials.iter().find(|trial| trial.task == task) else {
        return Some("the trial has no parameters: they are sampled when it can start".into());
    };
    let metric = &search.metric;
    let value = format_number(trial.value?);
    let step = trial.step;
    let outcome = match trial.state() {
        TrialState::Stopped => "stopped early",
        TrialState::Paused => "paused, until enough worse trials have reported,",
        _ => return None,
    };
    let rung = trial.rungs_passed + 1;
    let best_or_last = if search.ranks_by_best { "best" } else { "last" };
    Some(format!(
        "the trial was {outcome} at rung {rung}; its {best_or_last} {metric} was {value}, at step \
         {step}"
    ))
}

/// Warnings about trials that failed, reported no usable value or were paused without a checkpoint,
/// and about a search that has exhausted its budget or has no useful result.
pub(super) fn warnings(job: &v1::Job, search: &SearchStatus) -> Vec<String> {
    let metric = &search.metric;
    let mut warnings = Vec::new();
    let mut warn_about_trials = |is_affected: fn(&Trial) -> bool, problem: &str, fix: &str| {
        let trials =
            search.trials.iter().filter(|trial| trial.job_id == job.id && is_affected(trial));
        let tasks = trials.map(|trial| trial.task);
        if let Some(first_task) = tasks.clone().min() {
            let count = text::count(tasks.count() as u64, "trial");
            warnings.push(format!("{count} {problem}; {fix} '{}[{first_task}]'", job.id));
        }
    };
    warn_about_trials(|trial| trial.state() == TrialState::Failed, "failed", "see yard logs");
    warn_about_trials(
        |trial| trial.state() == TrialState::Succeeded && trial.value.is_none(),
        &format!("never reported {metric} from rank 0, or from metrics.rank"),
        "compare search.metric with yard metrics",
    );
    warn_about_trials(
        |trial| trial.value.is_some_and(|value| !value.is_finite()),
        "reported NaN or infinity",
        "see yard metrics",
    );
    warn_about_trials(
        |trial| trial.lacks_checkpoint,
        "had no checkpoint when paused, and must start over if promoted",
        "save one on request, and see yard logs",
    );
    let succeeded_trials =
        search.trials.iter().filter(|trial| trial.state() == TrialState::Succeeded);
    let succeeded_values: Vec<f64> = succeeded_trials.filter_map(|trial| trial.value).collect();
    // Warn if all successful trials have the same value, unless two neighbors in the ranking have
    // different values at the same step. This second check also covers trials that were stopped
    // early.
    let is_tied_or_incomparable =
        |pair: &[Trial]| pair[0].step != pair[1].step || pair[0].value == pair[1].value;
    if succeeded_values.len() >= SUSPICIOUS_TIES_MIN
        && succeeded_values.iter().all(|value| *value == succeeded_values[0])
        && search.trials.windows(2).all(is_tied_or_incomparable)
    {
        warnings.push(format!(
            "all trials have the same {metric}; check that the program reads YARD_PARAM_<NAME>, \
             or set search.pass"
        ));
    }
    if search.over_budget {
        warnings
            .push("search.max_gpu_hours is used up, so the unfinished trials were canceled".into());
    }
    if job.ended.is_some() && !search.has_best && !search.trials.is_empty() {
        warnings.push(format!("there is no best trial: none succeeded with a finite {metric}"));
    }
    warnings
}
