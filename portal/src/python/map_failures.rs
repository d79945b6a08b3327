//! Counts the items that have raised an exception in a map with `return_exceptions=True`, whose
//! tasks succeed nevertheless.

use super::FunctionJob;
use crate::error::Result;
use crate::outcomes::Outcomes;
use std::collections::BTreeMap;
use yard_proto::v1;
use yard_sdk::{Cluster, inspect, metrics};

/// The metric with the number of a task's failed items. `python/src/yardwork/_map/_worker.py`
/// reports it at the end of a task that has some.
pub(crate) const METRIC: &str = "yard_map/failed_items";

#[derive(Default)]
pub(crate) struct MapFailures {
    /// The tasks that have failed items, each with their number.
    pub(crate) counts_by_task: BTreeMap<u32, u64>,
    /// The outcomes of the job's items; `None` unless some have failed.
    pub(crate) outcomes: Option<Outcomes>,
}

/// Makes no call for any other kind of job.
pub(crate) async fn load(cluster: &Cluster, details: &v1::GetJobResponse) -> Result<MapFailures> {
    let (Some(map @ FunctionJob::Map { returns_exceptions: true, .. }), Some(job)) =
        (FunctionJob::of(&details.spec), &details.job)
    else {
        return Ok(MapFailures::default());
    };
    let count_of = |task: &v1::TaskMetrics| {
        let metric = task.values.iter().find(|metric| metric.name == METRIC)?;
        Some((task.task, u64::from(metric.value as u32)))
    };
    let latest = metrics::latest_values(cluster, &[job.id]).await?.tasks;
    let counts_by_task: BTreeMap<_, _> = latest.iter().filter_map(count_of).collect();
    if counts_by_task.is_empty() {
        return Ok(MapFailures::default());
    }
    let (mut total, mut succeeded) = (0, 0);
    let any_state = &[];
    for same_state in inspect::list_task_ranges(cluster, job.id, any_state).await? {
        let v1::TaskRange { first, len } = same_state.tasks.unwrap_or_default();
        for task in first..first.saturating_add(len) {
            let item_count = map.items_of(task).map_or(0, |items| items.end - items.start);
            total += item_count;
            if same_state.state() == v1::TaskState::Succeeded {
                succeeded += item_count.saturating_sub(*counts_by_task.get(&task).unwrap_or(&0));
            }
        }
    }
    let outcomes = Outcomes::of_items(succeeded, counts_by_task.values().sum(), total);
    Ok(MapFailures { counts_by_task, outcomes })
}
