//! The last checkpoint of a task.

use crate::text;
use yard_proto::v1;

/// For people: how far, how old, and where.
pub(crate) fn line(last: &v1::Checkpoint, names_task: bool, now: &v1::Stamp) -> String {
    let at_ms = last.reported.map_or(now.cluster_ms, |at| at.cluster_ms);
    let age = text::duration(now.cluster_ms.saturating_sub(at_ms));
    let task = if names_task { format!("task {}, ", last.task_index) } else { String::new() };
    let step = last.step;
    let attempt = last.attempt;
    let uri = text::harmless(&last.uri);
    format!("step {step}, {age} ago ({task}attempt {attempt}): {uri}")
}
