//! Hyperparameter searches: their trials and their ranking (docs/adr/experiments.md).
//!
//! A search is an array whose tasks stay blocked until the leader has committed their parameters.
//! `halving` decides which trials continue, and `objective` derives a trial's results from its
//! metric values. `best_values` follows a trial's best value across its attempts.

mod best_values;
mod halving;
mod objective;
#[cfg(test)]
mod tests;

pub use best_values::BestValues;
pub use halving::Halving;
pub use objective::{MetricObservation, Objective, Score, TrialReport};

use crate::feature;
use crate::limits::{SEARCH_SAMPLES_MAX, TRIALS_WITHOUT_METRIC_MAX};
use crate::state::{Job, State, TaskPhase};
use crate::table::OrderedMap;
use minicbor::{Decode, Encode};
use std::cmp::Reverse;
use yard_common::gpu::WHOLE_GPU_PARTS;
use yard_common::id::{JobId, TaskIndex};
use yard_common::spec::search::{self, Goal, RankBy};

/// One GPU-hour in the unit of all GPU times: parts of a GPU ([`WHOLE_GPU_PARTS`] per GPU)
/// multiplied by milliseconds.
pub const GPU_PART_MS_PER_GPU_HOUR: u64 = WHOLE_GPU_PARTS as u64 * 3_600_000;

/// The settings of a search, compiled from the job file for use in decisions.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct SearchPolicy {
    /// The names of the parameters.
    #[n(0)]
    pub parameter_names: Vec<Box<str>>,
    /// The metric that ranks the trials, and the early-stopping rule.
    #[n(1)]
    pub objective: Objective,
    /// The limit on GPU time; see [`GPU_PART_MS_PER_GPU_HOUR`] for the unit.
    #[n(2)]
    pub gpu_time_max: Option<u64>,
    /// The earlier, finished search that this one extends. This search inherits its trials.
    #[n(3)]
    pub base_search: Option<JobId>,
    /// The memory that the trials occupy on each coordinator, which counts toward the owner's
    /// quota.
    #[n(4)]
    pub trial_state_bytes: u64,
    /// If set, the search samples nothing new: each of its tasks, in order, runs one of these
    /// trials of `base_search` again.
    #[n(5)]
    pub retried_trials: Option<Vec<TaskIndex>>,
}

/// The state of a search.
#[derive(Clone, Debug, Default, Encode, Decode)]
pub struct Search {
    /// The trials that have parameters, including those inherited from
    /// [`SearchPolicy::base_search`].
    #[n(0)]
    pub trials: OrderedMap<TaskIndex, Trial>,
    /// The GPU time of its finished attempts; see [`GPU_PART_MS_PER_GPU_HOUR`] for the unit.
    #[n(1)]
    pub gpu_time: u64,
    /// Why the search's unfinished trials were canceled, if they were.
    #[n(2)]
    pub abort_reason: Option<AbortReason>,
}

/// Why a search finishes before all its trials have run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum AbortReason {
    /// The search has used up its GPU-hours.
    #[n(0)]
    GpuTimeExhausted,
    /// Several trials completed, and none has reported the metric.
    #[n(1)]
    NoMetric,
}

/// One set of parameter values, and its results.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Trial {
    /// The job that runs the trial: this search, or the earlier search from which the trial was
    /// inherited.
    #[n(0)]
    pub job: JobId,
    /// The value of each parameter, in the order of [`SearchPolicy::parameter_names`].
    #[n(1)]
    pub parameter_values: Vec<Box<str>>,
    /// Its status.
    #[n(2)]
    pub status: TrialStatus,
    /// Its score at each rung that it has reached. Later attempts do not change these.
    #[n(3)]
    pub rung_scores: Vec<Score>,
    /// The number of rungs that it has passed. A trial is *promoted* when it may continue after a
    /// rung.
    #[n(4)]
    pub rungs_passed: u8,
    /// Its latest metric value that a node has reported. Nodes do not report every value.
    #[n(5)]
    pub last_observation: Option<MetricObservation>,
    /// Whether the trial had no checkpoint to resume from when it was paused.
    #[n(6)]
    pub lacks_checkpoint: bool,
    /// With `rank_by: best`, the most recent metric values that were each better than all earlier
    /// ones. The best value comes last.
    #[n(7)]
    pub improvements: Option<Vec<MetricObservation>>,
}

/// The status of a trial.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum TrialStatus {
    /// The trial is running, or waiting for resources.
    #[n(0)]
    Active,
    /// The trial is waiting for a promotion.
    #[n(1)]
    Paused,
    /// The trial was not promoted at a rung, and was stopped early.
    #[n(2)]
    Stopped,
    /// The trial's program succeeded.
    #[n(3)]
    Completed,
    /// The trial's program failed, and has no retry left.
    #[n(4)]
    Failed,
    /// A user or a limit canceled the trial.
    #[n(5)]
    Cancelled,
}

/// The parameters that the leader has sampled for a trial.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct SampledParameters {
    /// The task of the trial.
    #[n(0)]
    pub task: TaskIndex,
    /// The value of each parameter, in the order of [`SearchPolicy::parameter_names`].
    #[n(1)]
    pub parameter_values: Vec<Box<str>>,
}

impl From<&search::Search> for SearchPolicy {
    fn from(spec: &search::Search) -> SearchPolicy {
        let halving = spec.early_stop.as_ref().map(|early_stop| Halving {
            min_steps: early_stop.min_steps.get(),
            factor: early_stop.factor.get(),
            pauses_trials: early_stop.pause,
        });
        let metric = spec.metric.as_str().into();
        let maximizes = spec.goal == Goal::Max;
        let ranks_by_best = (spec.rank_by == RankBy::Best).then_some(true);
        SearchPolicy {
            parameter_names: spec.params.iter().map(|param| param.name.as_str().into()).collect(),
            objective: Objective { metric, maximizes, halving, ranks_by_best },
            gpu_time_max: spec
                .max_gpu_hours
                .map(|hours| (hours.get() * GPU_PART_MS_PER_GPU_HOUR as f64) as u64),
            base_search: spec.extends,
            trial_state_bytes: spec.state_bytes(),
            retried_trials: spec
                .retry_trials
                .as_ref()
                .map(|indices| indices.ranges().iter().flat_map(|range| range.indices()).collect()),
        }
    }
}

impl Trial {
    /// A trial that has not run yet.
    #[must_use]
    pub fn new(job: JobId, parameter_values: Vec<Box<str>>) -> Trial {
        let status = TrialStatus::Active;
        let rung_scores = Vec::new();
        Trial {
            job,
            parameter_values,
            status,
            rung_scores,
            rungs_passed: 0,
            last_observation: None,
            lacks_checkpoint: false,
            improvements: None,
        }
    }

    /// Whether the trial has completed with a finite score.
    #[must_use]
    pub fn is_completed_with_score(&self) -> bool {
        self.status == TrialStatus::Completed
            && self.result().is_some_and(|observation| observation.score.is_finite())
    }

    /// A key that sorts the best trial first. Completed trials come first, by score. The others
    /// follow by the number of rungs that they have reached, and then by score. Trials that failed
    /// or have no finite score come last.
    fn sort_key(&self, objective: &Objective) -> impl Ord + use<> {
        let is_usable = |observation: &MetricObservation| {
            observation.score.is_finite() && self.status != TrialStatus::Failed
        };
        let result = self.result().filter(is_usable);
        let rungs_reached =
            if self.is_completed_with_score() { usize::MAX } else { self.rung_scores.len() };
        Reverse(
            result
                .map(|observation| (rungs_reached, Reverse(objective.sort_key(observation.score)))),
        )
    }
}

impl Search {
    /// All trials, best first. Ties are ordered by task index.
    #[must_use]
    pub fn ranking(&self, objective: &Objective) -> Vec<(TaskIndex, &Trial)> {
        let mut ranked_trials: Vec<_> =
            self.trials.iter().map(|(task, trial)| (*task, trial)).collect();
        ranked_trials.sort_by_key(|(_, trial)| trial.sort_key(objective));
        ranked_trials
    }

    /// Adds a trial that has not run yet. If the new trial is a retry, the earlier trial of
    /// `retried_task` is removed. But an earlier trial that has a result or was stopped early is
    /// kept, so that a retry never loses a result.
    pub fn add_trial(&mut self, task: TaskIndex, trial: Trial, retried_task: Option<TaskIndex>) {
        let is_replaceable = |retried_task: &TaskIndex| {
            self.trials.get(retried_task).is_some_and(|retried_trial| {
                !retried_trial.is_completed_with_score()
                    && retried_trial.status != TrialStatus::Stopped
            })
        };
        if let Some(replaced_task) = retried_task.filter(is_replaceable) {
            self.trials.remove(&replaced_task);
        }
        self.trials.insert(task, trial);
    }

    /// The number of trials that have `status`.
    #[must_use]
    pub fn count_with_status(&self, status: TrialStatus) -> u32 {
        self.trials.iter().filter(|(_, trial)| trial.status == status).count() as u32
    }
}

impl Job {
    /// The settings and the trials of the job, if it is a search.
    #[must_use]
    pub fn as_search(&self) -> Option<(&SearchPolicy, &Search)> {
        self.compiled.search.as_deref().zip(self.search.as_deref())
    }

    /// The trial of a task, once it has parameters.
    #[must_use]
    pub fn trial(&self, task: TaskIndex) -> Option<&Trial> {
        self.search.as_ref()?.trials.get(&task)
    }

    /// The index of the earlier trial that a task runs again, if the search is a retry.
    #[must_use]
    pub fn retried_trial(&self, task: TaskIndex) -> Option<TaskIndex> {
        let retried_trials = self.compiled.search.as_ref()?.retried_trials.as_ref()?;
        retried_trials.get(task.checked_sub(self.tasks.range().first)? as usize).copied()
    }

    /// The completed trial with the best result.
    #[must_use]
    pub fn best_trial(&self) -> Option<(TaskIndex, &Trial)> {
        let (policy, search) = self.as_search()?;
        search
            .ranking(&policy.objective)
            .into_iter()
            .next()
            .filter(|(_, trial)| trial.is_completed_with_score())
    }

    /// Whether the search blocks a task, because its trial has no parameters yet or awaits a
    /// promotion.
    #[must_use]
    pub fn is_blocked_by_search(&self, task: TaskIndex) -> bool {
        self.search.is_some()
            && self.trial(task).is_none_or(|trial| trial.status == TrialStatus::Paused)
    }

    /// The trials that need parameters now. They are sampled as late as possible, so that the
    /// sampler knows as many results as possible.
    #[must_use]
    pub fn trials_to_sample(&self) -> Vec<TaskIndex> {
        let Some(search) = self.search.as_ref().filter(|_| !self.blockers.is_blocking()) else {
            return Vec::new();
        };
        let running_max = self.compiled.array.as_ref().and_then(|array| array.running_max);
        let startable_count = running_max
            .unwrap_or(u32::MAX)
            .saturating_sub(search.count_with_status(TrialStatus::Active));
        let blocked_ranges =
            self.tasks.iter().filter(|(_, status)| status.phase == TaskPhase::Blocked);
        let blocked_tasks = blocked_ranges.flat_map(|(range, _)| range.indices());
        let unsampled_tasks = blocked_tasks.filter(|task| !search.trials.contains(task));
        unsampled_tasks.take(SEARCH_SAMPLES_MAX.min(startable_count as usize)).collect()
    }
}

impl State {
    /// The GPU time of a search, including that of its running attempts.
    #[must_use]
    pub fn search_gpu_time(&self, job: &Job, now_ms: u64) -> u64 {
        let allocations = job
            .tasks
            .iter()
            .filter_map(|(_, status)| self.allocations.get(status.phase.allocation()?));
        let running_gpu_times = allocations.map(|allocation| {
            let elapsed_ms = now_ms.saturating_sub(allocation.granted_at_ms);
            allocation.quota_usage().gpu_parts.saturating_mul(elapsed_ms)
        });
        let finished_gpu_time = job.search.as_ref().map_or(0, |search| search.gpu_time);
        running_gpu_times.fold(finished_gpu_time, u64::saturating_add)
    }

    /// Why a search must cancel its unfinished trials now; `None` if it continues.
    #[must_use]
    pub fn due_abort_reason(&self, job: &Job, now_ms: u64) -> Option<AbortReason> {
        let is_unfinished = job.tasks.counts().finished_count() < job.tasks.range().len;
        let (policy, search) =
            job.as_search().filter(|(_, search)| is_unfinished && search.abort_reason.is_none())?;
        if policy
            .gpu_time_max
            .is_some_and(|gpu_time_max| self.search_gpu_time(job, now_ms) >= gpu_time_max)
        {
            return Some(AbortReason::GpuTimeExhausted);
        }
        // From the feature level `EXPERIMENTS` on, inherited trials do not count as completed,
        // because this search may run corrected code.
        let counts_inherited_trials = self.feature_level < feature::replay::EXPERIMENTS;
        let completed_trials = search.trials.iter().filter(|(task, trial)| {
            trial.status == TrialStatus::Completed
                && (counts_inherited_trials || job.tasks.range().contains(**task))
        });
        let lacks_metric = search.trials.iter().all(|(_, trial)| trial.last_observation.is_none())
            && completed_trials.count() >= TRIALS_WITHOUT_METRIC_MAX as usize;
        lacks_metric.then_some(AbortReason::NoMetric)
    }
}
