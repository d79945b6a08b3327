//! A job's alternative task shapes (`any_of` in a job file), and how long its attempts occupy their
//! nodes. A task shape describes the nodes and resources that one task requests.

use super::{CompiledJob, TaskShape};
use crate::encoding::chained_hash;
use crate::limits::{READY_TIMEOUT_SLACK_MS, TRANSFER_ALLOWANCE_MS};
use crate::mutant;
use yard_common::gpu::GpuQuantity;
use yard_common::limits::CHECKPOINT_WAIT_MS_MAX;

impl TaskShape {
    /// Whether any node group of the task requests GPUs.
    #[must_use]
    pub fn uses_gpus(&self) -> bool {
        self.groups.iter().any(|group| group.gpus.count != GpuQuantity::None)
    }

    /// The task's GPUs when each group has its minimum number of nodes, in ten-thousandths of a
    /// GPU.
    #[must_use]
    pub fn gpu_parts_min(&self) -> u64 {
        self.groups.iter().map(|group| group.gpus.parts() * u64::from(group.nodes_min)).sum()
    }
}

impl CompiledJob {
    /// All shapes of the job, including the one in `shape`, in order of preference.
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

    /// The longest time that a stop waits for a checkpoint, in milliseconds.
    #[must_use]
    pub fn checkpoint_wait_ms_max(&self) -> u64 {
        let checkpoint = self.checkpoint.filter(|checkpoint| checkpoint.wait_ms > 0);
        checkpoint.map_or(0, |checkpoint| {
            checkpoint.wait_ms.max(checkpoint.total_wait_ms_max).min(CHECKPOINT_WAIT_MS_MAX)
        })
    }

    /// The time that is allowed for saving an attempt's results, in milliseconds.
    #[must_use]
    pub fn saving_duration_ms(&self) -> u64 {
        if self.saves_results() { TRANSFER_ALLOWANCE_MS } else { 0 }
    }

    /// The longest time from the stop of an attempt until its resources are free, in milliseconds.
    #[must_use]
    pub fn stop_duration_ms(&self) -> u64 {
        self.grace_ms.saturating_add(self.checkpoint_wait_ms_max() + self.saving_duration_ms())
    }

    /// The time that is allowed from an attempt's placement to its start, in milliseconds. A job
    /// that may prepare slowly, such as one with an image or a `prepare` command, gets its whole
    /// preparation timeout. A job that only has data to copy to its nodes gets time for that
    /// transfer. Any other job gets none.
    fn preparation_ms(&self) -> u64 {
        if self.slow_preparation_marker.is_some() && !mutant!("preparation_not_counted") {
            self.prepare_timeout_ms.saturating_add(READY_TIMEOUT_SLACK_MS)
        } else if self.locality.is_some() {
            TRANSFER_ALLOWANCE_MS
        } else {
            0
        }
    }

    /// How long an attempt that reaches its time limit occupies its nodes, in milliseconds; `None`
    /// for a job without a time limit.
    #[must_use]
    pub fn occupancy_ms_max(&self) -> Option<u64> {
        let overhead_ms = self.preparation_ms().saturating_add(self.stop_duration_ms());
        Some(self.time_limit_ms?.saturating_add(overhead_ms))
    }

    /// Like [`CompiledJob::occupancy_ms_max`], for clusters below the feature level `GUARANTEES`:
    /// the wait for a checkpoint counts as its `wait_ms`, even if `total_wait_ms_max` is longer.
    pub(crate) fn legacy_occupancy_ms_max(&self) -> Option<u64> {
        let first_wait_ms = self.checkpoint.map_or(0, |checkpoint| checkpoint.wait_ms);
        let without_wait_ms = self.occupancy_ms_max()? - self.checkpoint_wait_ms_max();
        Some(without_wait_ms.saturating_add(first_wait_ms))
    }
}
