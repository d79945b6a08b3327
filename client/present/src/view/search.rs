//! The leaderboard of a hyperparameter search, and its warnings.

use super::metrics::number;
use crate::json::{self, to_value};
use crate::output::{Format, Listing, Row, column};
use crate::text::{self, NONE};
use std::collections::BTreeMap;
use yard_proto::v1::{self, SearchStatus, Trial, TrialState};

/// Trials that a leaderboard shows, and running ones in addition to those.
const LEADERS: usize = 5;
/// Equal results from which a search seems to have no effect.
const SUSPICIOUS_TIES: usize = 3;

/// The word for the state of a trial.
#[must_use]
pub fn state(trial: &Trial) -> String {
    text::word(
        TrialState::try_from(trial.state).ok().map(|it| it.as_str_name()),
        trial.state,
        "TRIAL_STATE_",
    )
}

/// The names and values of a trial's parameters.
pub fn parameters<'a>(search: &'a SearchStatus, trial: &Trial) -> Vec<(&'a str, String)> {
    search.parameters.iter().map(String::as_str).zip(trial.values.iter().cloned()).collect()
}

/// The trial that `JOB:best` names.
#[must_use]
pub fn best(search: &SearchStatus) -> Option<&Trial> {
    search.trials.first().filter(|_| search.has_best)
}

/// Replaces the values of running trials by their latest ones.
pub fn update(search: &mut SearchStatus, latest: &[v1::TaskMetrics]) {
    for trial in search.trials.iter_mut().filter(|it| it.state() == TrialState::Running) {
        let mut values = latest.iter().filter(|it| it.task == trial.task).flat_map(|it| &it.values);
        if let Some(newer) = values.find(|it| it.name == search.metric && it.step > trial.step) {
            (trial.value, trial.step) = (Some(newer.value), newer.step);
        }
    }
}

/// A row per trial, best first.
#[must_use]
pub fn listing(search: &SearchStatus, format: Format) -> Listing {
    let mut columns = vec![column("JOB").right(), column("TASK").right(), column("STATE")];
    columns.extend([column(search.metric.clone()).right(), column("STEP").right()]);
    columns.extend(search.parameters.iter().cloned().map(column));
    let row = |trial: &Trial| {
        let result = match (trial.value, format) {
            (Some(value), Format::Csv) => [super::metrics::exact(value), trial.step.to_string()],
            (Some(value), _) => [number(value), trial.step.to_string()],
            (None, Format::Csv) => Default::default(),
            (None, _) => [NONE.into(), NONE.into()],
        };
        let cells = [trial.job_id.to_string(), trial.task.to_string(), state(trial)];
        let cells = [&cells[..], &result, &trial.values].concat();
        Row {
            cells,
            value: to_value(json::Trial::new(search, trial)),
            name: trial.task.to_string(),
            ..Row::default()
        }
    };
    Listing { kind: "Trial", columns, rows: search.trials.iter().map(row).collect() }
}

/// The job's own trials by state, as in `2 running, 9 stopped of 60 trials`.
pub(super) fn counts(job: &v1::Job, search: &SearchStatus) -> String {
    let mut counts: BTreeMap<_, u32> = BTreeMap::new();
    for trial in search.trials.iter().filter(|it| it.job_id == job.id) {
        *counts.entry((trial.state, state(trial).to_lowercase())).or_default() += 1;
    }
    let counts: Vec<_> =
        counts.iter().map(|((_, state), count)| format!("{count} {state}")).collect();
    let counts = if counts.is_empty() { "0".into() } else { counts.join(", ") };
    let hours =
        (search.gpu_hours > 0.0).then(|| format!("; {} GPU-hours", number(search.gpu_hours)));
    format!(
        "{counts} of {}{}",
        text::count(job.task_count.into(), "trial"),
        hours.unwrap_or_default()
    )
}

/// The best trial in one line.
#[must_use]
pub fn best_line(search: &SearchStatus) -> Option<String> {
    let trial = best(search)?;
    let values: Vec<_> =
        parameters(search, trial).iter().map(|(name, it)| format!("{name}={it}")).collect();
    let metric = &search.metric;
    let value = number(trial.value?);
    Some(format!(
        "best: {}[{}] has {metric}={value} with {}",
        trial.job_id,
        trial.task,
        values.join(" ")
    ))
}

/// The table of the best trials, followed by running ones, without colors.
#[must_use]
pub fn leaderboard(search: &SearchStatus) -> String {
    let running = search.trials.iter().skip(LEADERS).filter(|it| it.state() == TrialState::Running);
    let trials = search.trials.iter().take(LEADERS).chain(running.take(LEADERS)).cloned().collect();
    let listing = listing(&SearchStatus { trials, ..search.clone() }, Format::Table);
    anstream::adapter::strip_str(&listing.render(Format::Table)).to_string()
}

/// What the search decided for a task, if that is why it does not run.
#[must_use]
pub fn decision(search: &SearchStatus, task: u32) -> Option<String> {
    let Some(trial) = search.trials.iter().find(|it| it.task == task) else {
        return Some("the trial has no parameters: they are sampled when it can start".into());
    };
    let metric = &search.metric;
    let value = number(trial.value?);
    let step = trial.step;
    let outcome = match trial.state() {
        TrialState::Stopped => "stopped early",
        TrialState::Paused => "paused, until enough worse trials have reported,",
        _ => return None,
    };
    let rung = trial.rungs_passed + 1;
    Some(format!(
        "the trial was {outcome} at rung {rung}; its last {metric} was {value}, at step {step}"
    ))
}

pub(super) fn warnings(job: &v1::Job, search: &SearchStatus) -> Vec<String> {
    let metric = &search.metric;
    let mut warnings = Vec::new();
    let mut warn = |applies: fn(&Trial) -> bool, problem: &str, fix: &str| {
        let tasks =
            search.trials.iter().filter(|it| it.job_id == job.id && applies(it)).map(|it| it.task);
        if let Some(first) = tasks.clone().min() {
            let count = text::count(tasks.count() as u64, "trial");
            warnings.push(format!("{count} {problem}; {fix} '{}[{first}]'", job.id));
        }
    };
    warn(|it| it.state() == TrialState::Failed, "failed", "see yard logs");
    warn(
        |it| it.state() == TrialState::Succeeded && it.value.is_none(),
        &format!("never reported {metric} from rank 0, or from metrics.rank"),
        "compare search.metric with yard metrics",
    );
    warn(
        |it| it.value.is_some_and(|it| !it.is_finite()),
        "reported NaN or infinity",
        "see yard metrics",
    );
    warn(
        |it| it.lacks_checkpoint,
        "had no checkpoint when paused, and must start over if promoted",
        "save one on request, and see yard logs",
    );
    let finished = search.trials.iter().filter(|it| it.state() == TrialState::Succeeded);
    let values: Vec<f64> = finished.filter_map(|it| it.value).collect();
    let agree = |pair: &[Trial]| pair[0].step != pair[1].step || pair[0].value == pair[1].value;
    if values.len() >= SUSPICIOUS_TIES
        && values.iter().all(|it| *it == values[0])
        && search.trials.windows(2).all(agree)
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
