//! Lists the metrics of a trial that has not reported the metric of its search. Libraries often
//! report a metric under another name than the user expects.

use crate::api::Api;
use std::collections::BTreeSet;
use yard_common::id::{JobId, TaskIndex};
use yard_coordinator_history::metrics::TaskKey;
use yard_core::search::TrialStatus;
use yard_core::state::Job;

/// The maximum number of names in the note.
const LISTED_NAMES_MAX: usize = 20;

impl Api {
    /// A note about the first trial that has succeeded without reporting the search's metric. If
    /// `named_task` is set, only that trial is considered. `None` if there is no such trial, or if
    /// the history cannot be read.
    pub(super) async fn reported_metrics_note(
        &self,
        (id, job): (JobId, &Job),
        named_task: Option<TaskIndex>,
    ) -> Option<String> {
        let (policy, search) = job.as_search()?;
        let (&task, _) = search.trials.iter().find(|(task, trial)| {
            trial.job == id
                && named_task.is_none_or(|named_task| named_task == **task)
                && trial.status == TrialStatus::Completed
                && trial.last_observation.is_none()
        })?;
        let key = TaskKey { job: id.0, task };
        let tasks_max = 1;
        let read_future =
            self.history.read(move |db| db.read_latest(&BTreeSet::from([key.job]), key, tasks_max));
        let (latest, _) = read_future.await.ok()?;
        let trial_metrics = latest.tasks.iter().filter(|metrics| metrics.task == task);
        let values = trial_metrics.flat_map(|metrics| &metrics.values);
        let names: Vec<&str> = values.map(|value| value.name.as_str()).collect();
        Some(format!("trial {}[{task}] {}", id.0, describe(&policy.objective.metric, names)))
    }
}

/// Says which metrics were reported instead of `metric`, and what to do.
fn describe(metric: &str, mut names: Vec<&str>) -> String {
    if names.is_empty() {
        return format!(
            "reported no metrics; run `yard report {metric}=VALUE`, or set the job's `metrics` to \
             read them from logs or files"
        );
    }
    if names.contains(&metric) {
        return format!("reported {metric} only from another rank; set metrics.rank to that rank");
    }
    // Sort the names that contain the metric's name first, so that truncation keeps them.
    names.sort_by_key(|name| !name.to_lowercase().contains(&metric.to_lowercase()));
    let omitted = match names.len().saturating_sub(LISTED_NAMES_MAX) {
        0 => String::new(),
        omitted_count => format!(" and {omitted_count} more"),
    };
    names.truncate(LISTED_NAMES_MAX);
    format!(
        "reported these metrics: {}{omitted}; set search.metric to one of them",
        names.join(", ")
    )
}
