//! Describes the last checkpoint of a task.

use crate::text;
use yard_proto::v1;

/// Describes a checkpoint in one line: its step, age, attempt and URI, and optionally its task
/// index.
pub(crate) fn describe(
    checkpoint: &v1::Checkpoint,
    should_show_task: bool,
    now: &v1::Stamp,
) -> String {
    let reported_at_ms = checkpoint.reported.map_or(now.cluster_ms, |stamp| stamp.cluster_ms);
    let age = text::duration(now.cluster_ms.saturating_sub(reported_at_ms));
    let task_prefix =
        if should_show_task { format!("task {}, ", checkpoint.task_index) } else { String::new() };
    let step = checkpoint.step;
    let attempt = checkpoint.attempt;
    let uri = text::sanitize(&checkpoint.uri);
    let noun = super::checkpoint_status::step_noun(checkpoint.is_snapshot);
    format!("{noun} {step}, {age} ago ({task_prefix}attempt {attempt}): {uri}")
}
