//! Events, audit records, usage and experiments.

use super::{Stamp, UsageGoodput, none_if_empty};
use schemars::JsonSchema;
use serde::Serialize;
use std::collections::BTreeMap;
use yard_proto::v1;

/// A change of the cluster's state.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct Event {
    /// The index of its log entry.
    pub index: u64,
    /// Its position among the events of that entry.
    pub position: u32,
    /// When it happened.
    pub at: Option<Stamp>,
    /// The kind of event, such as `job`, `node`, `changed`, `granted` or `freed`.
    pub event: &'static str,
    /// A description for people.
    pub text: String,
    /// The job that the event names.
    pub job_id: Option<u64>,
    /// The job for which the attempt was preempted.
    pub preempted_for_job_id: Option<u64>,
    /// The reservation for which the attempt was preempted.
    pub preempted_for_reservation: Option<String>,
}

/// An action of a user.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct AuditRecord {
    /// When it happened.
    pub wall_ms: u64,
    /// The user's name.
    pub user: String,
    /// What the user did.
    pub action: String,
    /// The object of the action.
    pub object: String,
    /// Further information, such as a reason or the granted roles.
    pub detail: String,
    /// Why it was rejected.
    pub error: Option<String>,
}

impl From<&v1::AuditRecord> for AuditRecord {
    fn from(record: &v1::AuditRecord) -> Self {
        Self {
            wall_ms: record.wall_ms,
            user: record.user.clone(),
            action: record.action.clone(),
            object: record.object.clone(),
            detail: record.detail.clone(),
            error: none_if_empty(&record.error),
        }
    }
}

/// The resources that a group of jobs used, on one GPU model.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct Usage {
    /// The group, such as a user or a workspace. With several keys, their values are joined by `/`.
    pub name: String,
    /// The name or date for each key by which the report is grouped, such as `owner` or `day`.
    pub keys: BTreeMap<String, String>,
    /// The start of the period that was summed.
    pub since_wall_ms: u64,
    /// The end of that period, which is not included.
    pub until_wall_ms: u64,
    /// The time zone of the days, and of requested times without an offset.
    pub time_zone: String,
    /// Whether the period's start and end were rounded to the nearest midnight in UTC. This applies
    /// only to usage that a version before 0.17.0 recorded.
    pub is_rounded: bool,
    /// The GPU model; empty for jobs without GPUs.
    pub gpu_model: String,
    /// The allocated GPU-hours.
    pub gpu_hours: f64,
    /// The allocated CPU-hours.
    pub cpu_hours: f64,
    /// The GPU-hours of lost work, which no checkpoint had saved.
    pub lost_gpu_hours: f64,
    /// The CPU-hours of lost work, which no checkpoint had saved.
    pub lost_cpu_hours: f64,
    /// The GPU-hours in which the GPUs were idle.
    pub idle_gpu_hours: f64,
    /// The cost of the usage on VMs whose price is known.
    pub cost: Option<f64>,
    /// The CPU-hours on VMs whose price is known.
    pub priced_cpu_hours: f64,
    /// The number of attempts that got their resources in the period.
    pub wait_count: u64,
    /// How long those attempts waited in total, since the submission or their previous attempt.
    pub wait_total_ms: u64,
    /// The longest of those waits; null if there is none.
    pub wait_max_ms: Option<u64>,
    /// Only if some of the jobs have a progress signal.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub goodput: Option<UsageGoodput>,
}

/// The result has empty `keys` and the time zone UTC, because a row contains neither. The actual
/// values are in the report and its request.
impl From<&v1::UsageReportRow> for Usage {
    fn from(row: &v1::UsageReportRow) -> Self {
        let amounts = row.amounts.unwrap_or_default();
        Self {
            name: row.name.clone(),
            keys: BTreeMap::new(),
            since_wall_ms: row.since_wall_ms,
            until_wall_ms: row.until_wall_ms,
            time_zone: "UTC".into(),
            is_rounded: row.is_rounded,
            wait_count: row.waits.map_or(0, |waits| waits.count),
            wait_total_ms: row.waits.map_or(0, |waits| waits.total_ms),
            wait_max_ms: row.waits.map(|waits| waits.max_ms),
            gpu_model: row.gpu_model.clone(),
            gpu_hours: amounts.gpu_hours,
            cpu_hours: amounts.cpu_hours,
            lost_gpu_hours: amounts.lost_gpu_hours,
            lost_cpu_hours: amounts.lost_cpu_hours,
            idle_gpu_hours: amounts.idle_gpu_hours,
            cost: (amounts.priced_cpu_hours > 0.0).then_some(amounts.cost),
            priced_cpu_hours: amounts.priced_cpu_hours,
            goodput: row.phase_times.as_ref().map(Into::into),
        }
    }
}

/// A group of related jobs.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct Experiment {
    /// The experiment's name.
    pub name: String,
    /// The workspace's name.
    pub workspace: String,
    /// The number of jobs.
    pub jobs: u64,
    /// The number of unfinished jobs.
    pub unfinished_jobs: u64,
    /// The number of failed jobs.
    pub failed_jobs: u64,
    /// The id of the latest job.
    pub last_job: u64,
}

impl From<&v1::ExperimentSummary> for Experiment {
    fn from(experiment: &v1::ExperimentSummary) -> Self {
        Self {
            name: experiment.name.clone(),
            workspace: experiment.workspace.clone(),
            jobs: experiment.jobs,
            unfinished_jobs: experiment.unfinished_jobs,
            failed_jobs: experiment.failed_jobs,
            last_job: experiment.last_job_id,
        }
    }
}

/// A job of an experiment, or one task of such a job.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct Run {
    /// The job's id.
    pub job: u64,
    /// The task's index, in an array.
    pub task: Option<u32>,
    /// The job's name.
    pub name: String,
    /// The user who submitted the job.
    pub owner: String,
    /// Such as `Running` or `Succeeded`.
    pub state: String,
    /// When the job was submitted.
    pub submitted: Stamp,
    /// The parameters, by name.
    pub parameters: BTreeMap<String, String>,
}
