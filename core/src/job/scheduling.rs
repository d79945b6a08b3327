//! A job's alternative task shapes (`any_of` in a job file), and how long its attempts occupy their
//! nodes. A task shape describes the nodes and resources that one task requests.

use super::{CompiledJob, TaskShape};
use crate::encoding::chained_hash;
use crate::limits::TRANSFER_ALLOWANCE_MS;
use yard_common::gpu::GpuQuantity;

impl TaskShape {
    /// Whether any node group of the task requests GPUs.
    #[must_use]
    pub fn uses_gpus(&self) -> bool {
        self.groups.iter().any(|group| group.gpus.count != GpuQuantity::None)
    }
}

impl CompiledJob {
    /// All shapes of the job, including the current one, in order of preference.
    pub fn alternatives(&self) -> impl Iterator<Item = &TaskShape> {
        let current_index = usize::from(self.shape_index.unwrap_or(0)).min(self.other_shapes.len());
        let (more_preferred, less_preferred) = self.other_shapes.split_at(current_index);
        more_preferred.iter().chain([&self.shape]).chain(less_preferred)
    }

    /// A hash of `other_shapes` and `shape_index`, to compare the alternatives of two jobs; 0 for a
    /// job with only one shape.
    #[must_use]
    pub fn alternatives_hash(&self) -> u64 {
        if self.other_shapes.is_empty() {
            0
        } else {
            chained_hash(0, &(&self.other_shapes, self.shape_index))
        }
    }

    /// A copy of the job whose shape is the alternative at `shape_index`; `None` if there is no
    /// such alternative.
    pub(crate) fn with_alternative(&self, shape_index: u8) -> Option<CompiledJob> {
        let mut shapes: Vec<TaskShape> = self.alternatives().cloned().collect();
        if usize::from(shape_index) >= shapes.len() {
            return None;
        }
        let shape = shapes.remove(shape_index.into());
        Some(CompiledJob {
            shape,
            other_shapes: shapes,
            shape_index: Some(shape_index),
            ..self.clone()
        })
    }

    /// The expected time from the stop of an attempt until its resources are free, in milliseconds.
    #[must_use]
    pub fn stop_duration_ms(&self) -> u64 {
        let checkpoint_wait_ms = self.checkpoint.map_or(0, |checkpoint| checkpoint.wait_ms);
        let saving_ms = if self.saves_results() { TRANSFER_ALLOWANCE_MS } else { 0 };
        self.grace_ms.saturating_add(checkpoint_wait_ms).saturating_add(saving_ms)
    }

    /// How long an attempt that reaches its time limit occupies its nodes, in milliseconds; `None`
    /// for a job without a time limit.
    #[must_use]
    pub fn occupancy_ms_max(&self) -> Option<u64> {
        let has_data_to_stage = self.locality.is_some();
        let staging_ms = if has_data_to_stage { TRANSFER_ALLOWANCE_MS } else { 0 };
        Some(self.time_limit_ms?.saturating_add(staging_ms).saturating_add(self.stop_duration_ms()))
    }
}
