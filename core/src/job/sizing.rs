//! Gangs that have spare nodes, or whose size may change.
//!
//! The shape of such a job counts its spares among the nodes of their group. So it is placed, waits
//! and meets limits as any other gang, and only apply tells spares from nodes that run ranks.

use super::JobPlan;
use minicbor::{Decode, Encode};
use std::ops::RangeInclusive;

/// How a gang gets over the loss of nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Sizing {
    /// Position of the group that has the spares, and whose size may change.
    #[n(0)]
    pub group: u8,
    /// Nodes of that group that run nothing until another one is lost.
    #[n(1)]
    pub spares: u32,
    /// How long it waits for a replacement before it goes on smaller, and how long an attempt runs
    /// before it may end to grow, in milliseconds.
    #[n(2)]
    pub regrow_after_ms: u64,
}

impl JobPlan {
    /// How it gets over the loss of nodes.
    #[must_use]
    pub fn sizing(&self) -> Sizing {
        self.sizing.unwrap_or_default()
    }

    /// Spare nodes of a group.
    #[must_use]
    pub fn spares_of(&self, group: usize) -> u32 {
        let sizing = self.sizing();
        if usize::from(sizing.group) == group { sizing.spares } else { 0 }
    }

    /// On how many nodes ranks of a group run.
    ///
    /// # Panics
    /// If there is no such group.
    #[must_use]
    pub fn running_nodes(&self, group: usize) -> RangeInclusive<u32> {
        let (spares, group) = (self.spares_of(group), &self.shape.groups[group]);
        group.nodes_min.saturating_sub(spares)..=group.nodes_max.saturating_sub(spares)
    }

    /// On how many nodes ranks run at least, over all groups.
    #[must_use]
    pub fn running_nodes_min(&self) -> u32 {
        self.shape.nodes_min().saturating_sub(self.sizing().spares)
    }
}
