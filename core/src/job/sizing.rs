//! Gangs that have spare nodes, or whose size may change.
//!
//! A gang has one *group* of nodes for each role of its job, and a group's node count includes its
//! spares. So placement, queueing and quotas treat such a gang like any other, and only
//! `State::apply` distinguishes spares from nodes that run ranks.

use super::CompiledJob;
use minicbor::{Decode, Encode};
use std::ops::RangeInclusive;

/// The spares of a gang, and when it may shrink or grow.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct GangSizing {
    /// The index of the group that has the spares, and whose size may change.
    #[n(0)]
    pub group_index: u8,
    /// The number of nodes in that group that run nothing until another node is lost.
    #[n(1)]
    pub spare_count: u32,
    /// The job file's `regrow_after`, in milliseconds. It has two uses: the gang waits this long
    /// for a replacement node before it continues with fewer nodes, and an attempt runs this long
    /// before it may be stopped to grow.
    #[n(2)]
    pub regrow_after_ms: u64,
}

impl CompiledJob {
    /// The job's sizing. A job without one gets the default, which has no spares.
    #[must_use]
    pub fn sizing(&self) -> GangSizing {
        self.sizing.unwrap_or_default()
    }

    /// Whether the job has code or an image, which its spares fetch in advance. Spares also fetch
    /// Python packages, but a job with packages always has code, which lists them.
    #[must_use]
    pub fn has_data_to_prefetch(&self) -> bool {
        self.code.is_some() || self.has_image()
    }

    /// The number of spare nodes in a group.
    #[must_use]
    pub fn spare_count_of(&self, group_index: usize) -> u32 {
        let sizing = self.sizing();
        if usize::from(sizing.group_index) == group_index { sizing.spare_count } else { 0 }
    }

    /// The minimum and maximum number of a group's nodes that run ranks, that is, without the
    /// spares.
    ///
    /// # Panics
    /// If there is no such group.
    #[must_use]
    pub fn running_node_range(&self, group_index: usize) -> RangeInclusive<u32> {
        let spares = self.spare_count_of(group_index);
        let group = &self.shape.groups[group_index];
        group.nodes_min.saturating_sub(spares)..=group.nodes_max.saturating_sub(spares)
    }

    /// The minimum number of nodes that run ranks, over all groups.
    #[must_use]
    pub fn running_nodes_min(&self) -> u32 {
        self.shape.nodes_min().saturating_sub(self.sizing().spare_count)
    }
}
