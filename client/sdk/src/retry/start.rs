//! Where a retry or a clone can start: at a checkpoint, or at the beginning.

use crate::cluster::Cluster;
use crate::error::Error;
use serde_json::{Map, Value};
use yard_common::spec::JobSpec;
use yard_common::spec::policy::{Checkpoint, CheckpointMode};
use yard_common::spec::producer::Producer;
use yard_present::text;
use yard_present::view::checkpoint_status::step_noun;
use yard_proto::v1;
use yard_runtime::digest::hex;

/// The name of the choice that uses no checkpoint.
const START_OVER: &str = "over";
/// The number of bytes of a request id that name a new checkpoint directory.
const DIRECTORY_ID_BYTES: usize = 4;

/// A point at which a new job can start.
#[derive(Clone, Debug, Default)]
pub struct StartChoice {
    /// `continue` for the original's newest checkpoint, `source` for the checkpoint that the
    /// original started from, or `over`.
    pub name: &'static str,
    /// Completes "the new job will", such as `continue from step 80 of job 38`.
    pub description: String,
    from: Option<String>,
    from_step: Option<u32>,
    /// The shared directory in which the new job gets an empty subdirectory.
    parent_directory: Option<String>,
}

impl StartChoice {
    /// The fields to set in a `checkpoint` that has neither `from` nor `from_step`. The result is
    /// the same for the same `request_id`, so that a submission can be repeated.
    #[must_use]
    pub fn checkpoint_fields(&self, request_id: Option<&str>) -> Map<String, Value> {
        let new_directory = self.parent_directory.as_ref().map(|parent| {
            // A generated id begins with the time, so only its end is unique.
            let id = super::derive_request_id(request_id, 0, parent);
            let suffix = hex(&id[id.len() - DIRECTORY_ID_BYTES..]);
            format!("{}/run-{suffix}", parent.trim_end_matches('/'))
        });
        let fields: [(&str, Value); 3] = [
            ("from", self.from.clone().into()),
            ("from_step", self.from_step.into()),
            ("dir", new_directory.into()),
        ];
        let set_fields = fields.into_iter().filter(|(_, value)| !value.is_null());
        set_fields.map(|(key, value)| (key.into(), value)).collect()
    }

    pub(super) fn apply(&self, spec: &str, request_id: Option<&str>) -> String {
        let mut fields: Value = serde_json::from_str(spec).unwrap_or_default();
        if let Some(checkpoint) = fields.get_mut("checkpoint").and_then(Value::as_object_mut) {
            checkpoint.retain(|key, _| key != "from" && key != "from_step");
            checkpoint.extend(self.checkpoint_fields(request_id));
        }
        fields.to_string()
    }

    fn new(name: &'static str, description: impl Into<String>) -> StartChoice {
        StartChoice { name, description: description.into(), ..StartChoice::default() }
    }
}

/// The points at which a copy of a job, or of one of its tasks, can start. The first one is what
/// `yard retry` does. Empty for a job without checkpoints.
pub async fn start_choices(
    cluster: &Cluster,
    original: &v1::GetJobResponse,
    task: Option<u32>,
) -> Vec<StartChoice> {
    let (Some(job), Ok(spec)) = (&original.job, JobSpec::from_json(&original.spec)) else {
        return Vec::new();
    };
    let Some(checkpoint) = &spec.checkpoint else { return Vec::new() };
    let newest = describe_newest(cluster, original, task).await;
    if !checkpoint.is_managed() {
        return choices_in_shared_directory(checkpoint, spec.search.is_some(), newest);
    }
    let mut choices = Vec::new();
    if let Some(source) = &checkpoint.from {
        let from_step = checkpoint.from_step.map(|step| step.get());
        choices.extend(source_choice(cluster, job.id, source, from_step).await);
    }
    choices.push(StartChoice::new(START_OVER, "start over"));
    // The trials of a new search have other numbers.
    if let Some(newest) = newest.filter(|_| spec.search.is_none()) {
        let description = match job.ended {
            Some(_) if task.is_none() && is_partly_done(job) => {
                format!("continue from {newest}; tasks that had succeeded are inherited or restart")
            }
            Some(_) => format!("continue from {newest}"),
            None => format!("wait for job {}, and continue from its end (now {newest})", job.id),
        };
        let from = Some(text::job_selector(job.id, task.filter(|_| job.is_array)));
        let is_default = job.ended.is_some() && job.state() != v1::JobState::Succeeded;
        let position = if is_default { 0 } else { choices.len() };
        choices.insert(position, StartChoice { from, ..StartChoice::new("continue", description) });
    }
    choices
}

/// Whether some tasks of an array have succeeded, but the array has not.
fn is_partly_done(job: &v1::Job) -> bool {
    job.state() != v1::JobState::Succeeded && job.counts.is_some_and(|it| it.succeeded > 0)
}

/// The choice with this name. Every job can start over.
///
/// # Errors
/// If there is no such choice, for example because its checkpoint has expired.
pub fn find_start_choice(choices: Vec<StartChoice>, name: &str) -> Result<StartChoice, Error> {
    let fallback = StartChoice::new(START_OVER, "start over");
    choices.into_iter().chain([fallback]).find(|choice| choice.name == name).ok_or_else(|| {
        let error = Error::invalid("start: the job has no such checkpoint", "choose another start");
        Error { field: "start".into(), ..error }
    })
}

fn choices_in_shared_directory(
    checkpoint: &Checkpoint,
    is_search: bool,
    newest: Option<String>,
) -> Vec<StartChoice> {
    let directory = &checkpoint.dir;
    if checkpoint.mode == CheckpointMode::Published
        || is_search && checkpoint.per_task != Some(false)
    {
        let description =
            format!("start over, because each job has its own checkpoints in `{directory}`");
        return vec![StartChoice::new(START_OVER, description)];
    }
    let continuation = match (newest, &checkpoint.format) {
        (Some(newest), Some(_)) => {
            format!("continue from {newest} or a later one, if its nodes have `{directory}`")
        }
        (None, Some(_)) => format!("continue from the newest checkpoint in `{directory}`, if any"),
        (newest, None) => format!(
            "continue in `{directory}`, if the program loads {} itself",
            newest.as_deref().unwrap_or("a checkpoint")
        ),
    };
    let description = format!("start over, in a new subdirectory of `{directory}`");
    let parent_directory = Some(directory.to_string());
    vec![
        StartChoice::new("continue", continuation),
        StartChoice { parent_directory, ..StartChoice::new(START_OVER, description) },
    ]
}

/// `None` if the job from which the original started is gone.
async fn source_choice(
    cluster: &Cluster,
    original_id: u64,
    source: &Producer,
    from_step: Option<u32>,
) -> Option<StartChoice> {
    let details = cluster.client.job(v1::GetJobRequest { job_id: source.id()?.0 }).await.ok()?;
    let noun = step_noun(details.managed_checkpoints.as_ref()?.has_snapshots);
    let checkpoint = match from_step {
        Some(step) => Some(format!("{noun} {step} of job {source}")),
        None if source.is_best => None,
        None => describe_newest(cluster, &details, source.task).await,
    };
    let checkpoint = checkpoint.unwrap_or_else(|| format!("the checkpoint of job {source}"));
    let description = format!("start from {checkpoint}, like job {original_id}");
    let from = Some(source.to_string());
    Some(StartChoice { from, from_step, ..StartChoice::new("source", description) })
}

/// Names the newest checkpoint of a job or a task, such as `step 80 of job 38`.
async fn describe_newest(
    cluster: &Cluster,
    details: &v1::GetJobResponse,
    task: Option<u32>,
) -> Option<String> {
    let job = details.job.as_ref().filter(|job| !job.archived)?;
    let task = task.filter(|_| job.is_array);
    let (status, report) = if task.is_some() {
        let request = v1::ExplainRequest { job_id: job.id, task_index: task };
        let explanation = cluster.client.explain(request).await.ok()?.explanation?;
        (explanation.managed_checkpoints, explanation.checkpoint)
    } else {
        (details.managed_checkpoints.clone(), job.checkpoint.clone())
    };
    let is_whole_array = job.is_array && task.is_none();
    let stored =
        status.as_ref().and_then(|it| Some((it.task_index, it.has_snapshots, it.resume_step?)));
    // A managed checkpoint may have expired since its report. But the status of an array covers
    // only one of its tasks.
    let report = report.filter(|_| status.is_none() || is_whole_array);
    let reported = report.map(|it| (it.task_index, it.is_snapshot, it.step));
    let (task_index, is_snapshot, step) = stored.or(reported)?;
    let selector = text::job_selector(job.id, job.is_array.then_some(task_index));
    let name = format!("{} {step} of job {selector}", step_noun(is_snapshot));
    Some(if is_whole_array { format!("each task's checkpoint (such as {name})") } else { name })
}
