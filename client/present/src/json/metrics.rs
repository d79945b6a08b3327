//! Metrics, the trials of a search, and samples of resource use.
//!
//! The JSON keys cannot change. In them, `granted` means allocated, `silent` means inactive, and
//! `progress` is a task's training step.

use super::parameters::parameter_value;
use crate::view;
use schemars::JsonSchema;
use serde::Serialize;
use std::collections::BTreeMap;
use yard_common::spec::parameter::ParamValue;
use yard_proto::v1;

/// The value of a metric.
#[derive(Clone, Debug, Serialize, JsonSchema)]
#[serde(untagged)]
pub enum MetricValue {
    /// A finite number.
    Finite(f64),
    /// `NaN`, `Infinity` or `-Infinity`, for which JSON has no numbers.
    NotFinite(String),
}

impl From<f64> for MetricValue {
    fn from(value: f64) -> Self {
        if value.is_finite() {
            Self::Finite(value)
        } else {
            Self::NotFinite(view::metrics::format_exact(value))
        }
    }
}

/// One stored value of a metric.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct MetricPoint {
    /// The task's index.
    pub task: u32,
    /// The attempt's number, from 1.
    pub attempt: u32,
    /// The rank that reported it.
    pub rank: u32,
    /// The metric's name.
    pub name: String,
    /// The training step.
    pub step: u64,
    /// When it was reported.
    pub wall_ms: u64,
    /// The reported value.
    pub value: MetricValue,
}

impl MetricPoint {
    /// Converts one point of `series`.
    pub fn new(series: &v1::MetricSeries, point: &v1::MetricPoint) -> Self {
        Self {
            task: series.task,
            attempt: series.attempt,
            rank: series.rank,
            name: series.name.clone(),
            step: point.step,
            wall_ms: point.wall_ms,
            value: point.value.into(),
        }
    }
}

/// The latest metrics of a task.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct LatestMetrics {
    /// The latest value of each metric, by name.
    pub metrics: BTreeMap<String, MetricValue>,
    /// Null until the task has reported a metric.
    pub progress: Option<TrainingProgress>,
}

impl From<Option<&v1::TaskMetrics>> for LatestMetrics {
    fn from(task_metrics: Option<&v1::TaskMetrics>) -> Self {
        let values = task_metrics.iter().flat_map(|task_metrics| &task_metrics.values);
        Self {
            metrics: values.map(|metric| (metric.name.clone(), metric.value.into())).collect(),
            progress: task_metrics
                .filter(|task_metrics| !task_metrics.values.is_empty())
                .map(TrainingProgress::from),
        }
    }
}

/// The key that `yard ls` adds to a running job.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct JobTraining {
    /// Null unless the job shows a step or a loss.
    pub training: Option<TrainingStatus>,
}

/// The step and the loss of a running job, from its metrics and its logs.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct TrainingStatus {
    /// The epoch, if `step` counts within it or is unknown.
    pub epoch: Option<u64>,
    /// The last step.
    pub step: Option<u64>,
    /// The number up to which `step` counts.
    pub total_steps: Option<u64>,
    /// The time since the last step.
    pub age_ms: Option<u64>,
    /// The last training loss.
    pub loss: Option<MetricValue>,
}

impl From<&v1::TrainingStatus> for TrainingStatus {
    fn from(status: &v1::TrainingStatus) -> Self {
        let v1::TrainingStatus { epoch, step, total_steps, age_ms, loss, .. } = *status;
        Self { epoch, step, total_steps, age_ms, loss: loss.map(Into::into) }
    }
}

/// How far a task's training is.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct TrainingProgress {
    /// The latest reported step.
    pub step: u64,
    /// The planned number of steps, if the task reported it.
    pub total_steps: Option<u64>,
}

impl From<&v1::TaskMetrics> for TrainingProgress {
    fn from(task_metrics: &v1::TaskMetrics) -> Self {
        Self { step: task_metrics.step, total_steps: task_metrics.total_steps }
    }
}

/// The result of a hyperparameter search so far.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct SearchSummary {
    /// The metric by which trials are ranked.
    pub metric: String,
    /// The best trial.
    pub best: Option<Trial>,
    /// The GPU-hours of all trials.
    pub gpu_hours: f64,
}

impl From<&v1::SearchStatus> for SearchSummary {
    fn from(search: &v1::SearchStatus) -> Self {
        Self {
            metric: search.metric.clone(),
            best: view::search::best_trial(search).map(|trial| Trial::new(search, trial)),
            gpu_hours: search.gpu_hours,
        }
    }
}

/// A trial of a hyperparameter search.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct Trial {
    /// The job's id.
    pub job: u64,
    /// The task's index.
    pub task: u32,
    /// The trial's state, such as `Running`.
    pub state: String,
    /// The value of the metric by which trials are ranked.
    pub value: Option<MetricValue>,
    /// The step of that value.
    pub step: Option<u64>,
    /// The number of early-stopping comparisons that the trial has passed.
    pub rungs_passed: u32,
    /// The parameters, by name.
    pub parameters: BTreeMap<String, String>,
    /// The parameters with their types: numbers, Booleans, null, strings, lists and objects.
    pub typed_parameters: BTreeMap<String, serde_json::Value>,
}

impl Trial {
    /// Converts one trial of `search`.
    pub fn new(search: &v1::SearchStatus, trial: &v1::Trial) -> Self {
        let parameter_names = search.parameters.iter().cloned();
        let parameter_values = trial.values.iter().cloned();
        let typed_values = trial.values.iter().enumerate().map(|(index, text)| {
            let typed_value =
                trial.json_values.get(index).and_then(|json| ParamValue::from_json(json));
            parameter_value(&typed_value.unwrap_or_else(|| ParamValue::infer(text)))
        });
        Self {
            job: trial.job_id,
            task: trial.task,
            state: view::search::state_name(trial),
            value: trial.value.map(MetricValue::from),
            step: trial.value.map(|_| trial.step),
            rungs_passed: trial.rungs_passed,
            typed_parameters: parameter_names.clone().zip(typed_values).collect(),
            parameters: parameter_names.zip(parameter_values).collect(),
        }
    }
}

/// A trial with its latest metrics.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct TrialWithMetrics {
    /// The trial's parameters and result.
    #[serde(flatten)]
    pub trial: Trial,
    /// Its latest metrics.
    #[serde(flatten)]
    pub latest: LatestMetrics,
}

/// The current resource use of a task, on one node or summed over its nodes. A value that was not
/// measured is null.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct Sample {
    /// The job's id.
    pub job: u64,
    /// The task's index.
    pub task: u32,
    /// The attempt's number, from 1.
    pub attempt: u32,
    /// The job's name.
    pub name: String,
    /// The user who submitted the job.
    pub owner: String,
    /// The names of the nodes.
    pub nodes: Vec<String>,
    /// The number of ranks.
    pub ranks: u32,
    /// CPU use, in thousandths of a CPU.
    pub cpu_milli: Option<u64>,
    /// The allocated CPUs, in thousandths.
    pub granted_cpu_milli: u64,
    /// Current memory use.
    pub memory_bytes: Option<u64>,
    /// Peak memory use.
    pub memory_peak_bytes: Option<u64>,
    /// The allocated memory.
    pub granted_memory_bytes: u64,
    /// Read throughput.
    pub read_bytes_per_s: Option<u64>,
    /// Write throughput.
    pub write_bytes_per_s: Option<u64>,
    /// Network throughput.
    pub net_bytes_per_s: Option<u64>,
    /// The number of GPUs.
    pub gpus: u32,
    /// Their mean utilization.
    pub gpu_busy_percent: Option<u64>,
    /// GPU memory use.
    pub gpu_memory_bytes: Option<u64>,
    /// The rate of stdout and stderr.
    pub log_bytes_per_s: Option<u64>,
    /// The number of processes.
    pub processes: u32,
    /// How long the ranks have been inactive.
    pub silent_ms: u64,
    /// The age of the measurement.
    pub age_ms: u64,
}
