//! Converts resource amounts, task ranges and timestamps.

use super::ConvertError;
use crate::v1;
use yard_common::Amounts;
use yard_common::id::TaskRange;

impl From<&Amounts> for v1::ResourceAmounts {
    fn from(amounts: &Amounts) -> Self {
        let Amounts { cpu_milli, memory_bytes, disk_bytes } = *amounts;
        v1::ResourceAmounts { cpu_milli, memory_bytes, disk_bytes }
    }
}

impl From<&v1::ResourceAmounts> for Amounts {
    fn from(amounts: &v1::ResourceAmounts) -> Self {
        let v1::ResourceAmounts { cpu_milli, memory_bytes, disk_bytes } = *amounts;
        Amounts { cpu_milli, memory_bytes, disk_bytes }
    }
}

impl From<TaskRange> for v1::TaskRange {
    fn from(range: TaskRange) -> Self {
        v1::TaskRange { first: range.first, len: range.len }
    }
}

/// Validates and converts a range of tasks. An absent range, which means all tasks, gives `None`.
///
/// # Errors
/// If the range is empty, or its end overflows a task index.
pub fn task_range_from_proto(
    range: Option<&v1::TaskRange>,
) -> Result<Option<TaskRange>, ConvertError> {
    let Some(&v1::TaskRange { first, len }) = range else { return Ok(None) };
    if len == 0 || first.checked_add(len).is_none() {
        return Err(ConvertError::OutOfRange {
            field: "tasks.len",
            found: i128::from(len),
            wanted: "at least 1 task, and none past the last index",
        });
    }
    Ok(Some(TaskRange { first, len }))
}

/// Estimates the wall time that corresponds to `cluster_ms`, an instant on the cluster's own clock,
/// which never jumps back. `now` is the current time on both clocks, which are assumed to advance
/// at the same rate. Use the result only for display, never for decisions.
#[must_use]
pub fn estimate_wall_ms(cluster_ms: u64, now: &v1::Stamp) -> u64 {
    if cluster_ms >= now.cluster_ms {
        now.wall_ms.saturating_add(cluster_ms - now.cluster_ms)
    } else {
        now.wall_ms.saturating_sub(now.cluster_ms - cluster_ms)
    }
}
