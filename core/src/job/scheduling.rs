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
    /// All its shapes, in order of preference.
    pub fn alternatives(&self) -> impl Iterator<Item = &Shape> {
        let chosen = usize::from(self.chosen.unwrap_or(0)).min(self.any_of.len());
        let (before, after) = self.any_of.split_at(chosen);
        before.iter().chain([&self.shape]).chain(after)
    }

    /// A value that jobs with the same alternatives share; 0 without any.
    #[must_use]
    pub fn alternatives_hash(&self) -> u64 {
        if self.any_of.is_empty() { 0 } else { hash_on(0, &(&self.any_of, self.chosen)) }
    }

    /// The same job with one of its alternatives as its shape.
    pub(crate) fn with_alternative(&self, position: u8) -> Option<JobPlan> {
        let mut any_of: Vec<Shape> = self.alternatives().cloned().collect();
        any_of.get(usize::from(position))?;
        let shape = any_of.remove(position.into());
        Some(JobPlan { shape, any_of, chosen: Some(position), ..self.clone() })
    }

    /// The expected time from a stop until its resources are free, in milliseconds.
    #[must_use]
    pub fn stop_ms(&self) -> u64 {
        let notice_ms = self.checkpoint.map_or(0, |checkpoint| checkpoint.notice_ms);
        let saving_ms = if self.saves() { TRANSFER_ALLOWANCE_MS } else { 0 };
        self.grace_ms.saturating_add(notice_ms).saturating_add(saving_ms)
    }

    /// How long an attempt that reaches its time limit occupies its nodes, in milliseconds.
    #[must_use]
    pub fn span_ms(&self) -> Option<u64> {
        let staging_ms = if self.locality.is_some() { TRANSFER_ALLOWANCE_MS } else { 0 };
        Some(self.time_limit_ms?.saturating_add(staging_ms).saturating_add(self.stop_ms()))
    }
}
