//! A job's alternative shapes, and how long its attempts occupy their nodes.

use super::{JobPlan, Shape};
use crate::encoding::hash_on;
use crate::limits::TRANSFER_ALLOWANCE_MS;
use yard_common::gpu::GpuCount;

impl Shape {
    /// Whether some group requests GPUs.
    #[must_use]
    pub fn uses_gpus(&self) -> bool {
        self.groups.iter().any(|group| group.gpus.count != GpuCount::None)
    }
}

impl JobPlan {
    /// All shapes of the job, including the current one, in order of preference.
    pub fn alternatives(&self) -> impl Iterator<Item = &Shape> {
        let current_index = usize::from(self.chosen.unwrap_or(0)).min(self.any_of.len());
        let (more_preferred, less_preferred) = self.any_of.split_at(current_index);
        more_preferred.iter().chain([&self.shape]).chain(less_preferred)
    }

    /// A hash that is equal for jobs with the same other shapes and the same current choice; 0 for
    /// a job with only one shape.
    #[must_use]
    pub fn alternatives_hash(&self) -> u64 {
        if self.any_of.is_empty() { 0 } else { hash_on(0, &(&self.any_of, self.chosen)) }
    }

    /// A copy of the job whose shape is the alternative at `shape_index`; `None` if there is no
    /// such alternative.
    pub(crate) fn with_alternative(&self, shape_index: u8) -> Option<JobPlan> {
        let mut shapes: Vec<Shape> = self.alternatives().cloned().collect();
        if usize::from(shape_index) >= shapes.len() {
            return None;
        }
        let shape = shapes.remove(shape_index.into());
        Some(JobPlan { shape, any_of: shapes, chosen: Some(shape_index), ..self.clone() })
    }

    /// The expected time from the stop of an attempt until its resources are free, in milliseconds.
    #[must_use]
    pub fn stop_ms(&self) -> u64 {
        let checkpoint_wait_ms = self.checkpoint.map_or(0, |checkpoint| checkpoint.notice_ms);
        let saving_ms = if self.saves() { TRANSFER_ALLOWANCE_MS } else { 0 };
        self.grace_ms.saturating_add(checkpoint_wait_ms).saturating_add(saving_ms)
    }

    /// How long an attempt that reaches its time limit occupies its nodes, in milliseconds; `None`
    /// for a job without a time limit.
    #[must_use]
    pub fn span_ms(&self) -> Option<u64> {
        let staging_ms = if self.locality.is_some() { TRANSFER_ALLOWANCE_MS } else { 0 };
        Some(self.time_limit_ms?.saturating_add(staging_ms).saturating_add(self.stop_ms()))
    }
}
