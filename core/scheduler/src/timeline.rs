//! When the resources of each node are expected to be released. The scheduler caches this between
//! rounds.
//!
//! To find the node that fits a demand soonest without scanning all nodes, nodes are sorted by when
//! their free resources reach a **threshold**. The threshold indexes are:
//!
//! - 0: reached by every node, even without free resources
//! - `1..THRESHOLDS_PER_RESOURCE`: an amount of free CPUs, doubling from `SMALLEST_CPU_MILLI`
//! - `THRESHOLDS_PER_RESOURCE`: reached when the node is empty
//! - higher indexes: an amount of free GPUs, doubling from `SMALLEST_GPU_PARTS`
//!
//! A node *kind* is a set of nodes with the same pool, zone and GPUs.

use crate::limits::{PROMPT_STOP_MS_MAX, STOP_OVERDUE_AFTER_MS};
use crate::node_index::IndexedNode;
use crate::node_map::NodeMap;
use std::cell::OnceCell;
use std::collections::BTreeSet;
use yard_common::Amounts;
use yard_common::gpu::GpuGrant;
use yard_common::id::{AllocationId, NodeId};
use yard_core::fit::Demand;
use yard_core::mutant;
use yard_core::state::{Allocation, Job, State};

/// The placeholder for the end time of an attempt without a time limit.
pub(crate) const UNKNOWN_TIME_MS: u64 = u64::MAX - 1;
/// The number of threshold indexes for CPUs, and for GPUs. The first index of each is not an
/// amount; see the module's documentation.
const THRESHOLDS_PER_RESOURCE: usize = 16;
/// The lowest GPU threshold: a sixteenth of a GPU.
const SMALLEST_GPU_PARTS: u64 = 625;
/// The lowest CPU threshold: an eighth of a CPU.
const SMALLEST_CPU_MILLI: u64 = 125;

/// An expected time, which may be unknown. Unknown times sort after known ones, and among
/// themselves by the age of their attempts, oldest first. So a newly started attempt is always
/// expected to end last, and does not attract the holds of waiting jobs to its node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Moment {
    /// In cluster time, or [`UNKNOWN_TIME_MS`].
    pub(crate) at_ms: u64,
    /// Orders unknown times; 0 for a known time.
    tie_breaker: u64,
}

impl Moment {
    /// Sorts before every real time.
    pub(crate) const NOW: Moment = Moment::at(0);
    /// The release time of processes that are exiting: after `NOW`, and before every real time.
    const SOON: Moment = Moment::at(1);
    /// Sorts after all other unknown times.
    pub(crate) const LAST: Moment = Moment { at_ms: UNKNOWN_TIME_MS, tie_breaker: u64::MAX };

    pub(crate) const fn at(at_ms: u64) -> Moment {
        Moment { at_ms, tie_breaker: 0 }
    }

    /// The moment at which an allocation ends. An `at_ms` of [`UNKNOWN_TIME_MS`] or more means that
    /// the end is unknown.
    pub(crate) fn of_allocation_end(at_ms: u64, allocation_id: AllocationId) -> Moment {
        // The mutant is a deliberate bug that expects the newest attempt to end first.
        let tie_breaker = if mutant!("hold_moves_each_round") {
            u64::MAX - allocation_id.0
        } else {
            allocation_id.0
        };
        if at_ms < UNKNOWN_TIME_MS {
            Moment::at(at_ms)
        } else {
            Moment { at_ms: UNKNOWN_TIME_MS, tie_breaker }
        }
    }
}

/// Resources that an allocation is expected to release on a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Release {
    pub(crate) moment: Moment,
    pub(crate) allocation: AllocationId,
    pub(crate) is_stopping: bool,
    pub(crate) amounts: Amounts,
    pub(crate) gpus: GpuGrant,
}

impl Release {
    /// Whether the allocation is stopping, is due within `PROMPT_STOP_MS_MAX`, and is not overdue.
    pub(crate) fn is_stopping_promptly(&self, now_ms: u64) -> bool {
        let at_ms = self.moment.at_ms;
        self.is_stopping && at_ms <= now_ms + PROMPT_STOP_MS_MAX && !is_overdue(at_ms, now_ms)
    }
}

/// The time from which a stopping attempt counts as overdue, given its expected release time.
/// `None` if the release is at [`Moment::NOW`] or [`Moment::SOON`]: processes that are already
/// exiting are never overdue.
pub(crate) fn overdue_at_ms(release_at_ms: u64) -> Option<u64> {
    (release_at_ms > Moment::SOON.at_ms)
        .then(|| release_at_ms.saturating_add(STOP_OVERDUE_AFTER_MS))
}

pub(crate) fn is_overdue(release_at_ms: u64, now_ms: u64) -> bool {
    overdue_at_ms(release_at_ms).is_some_and(|at_ms| at_ms <= now_ms)
}

/// When an attempt is expected to have released its resources, in cluster time.
pub(crate) fn expected_release_at_ms(job: &Job, allocation: &Allocation) -> u64 {
    allocation.release_at_ms(&job.compiled).max(Moment::SOON.at_ms)
}

/// All future releases on a node, in order.
pub(crate) fn releases_of(state: &State, node_id: NodeId) -> Vec<Release> {
    let node = &state.nodes[node_id];
    let to_release = |allocation_id: AllocationId, amounts, gpus| {
        let allocation = &state.allocations[allocation_id];
        let moment = Moment::of_allocation_end(
            expected_release_at_ms(&state.jobs[allocation.job], allocation),
            allocation_id,
        );
        Release {
            moment,
            allocation: allocation_id,
            is_stopping: allocation.stop_cause.is_some(),
            amounts,
            gpus,
        }
    };
    let mut releases = Vec::with_capacity(node.allocations.len());
    for allocation_id in state.resource_holders_on(node_id) {
        let assignments = state.allocations[allocation_id]
            .assignments
            .iter()
            .filter(|assignment| assignment.node == node_id);
        releases.extend(
            assignments
                .map(|assignment| to_release(allocation_id, assignment.amounts, assignment.gpus)),
        );
    }
    releases.extend(
        state
            .spares_on(node_id)
            .map(|(allocation_id, spare)| to_release(allocation_id, spare.amounts, spare.gpus)),
    );
    // Leftovers are the assignments of finished attempts that are not reaped yet. If the node was
    // marked `Lost`, a leftover may still be running, so its release time is unknown.
    releases.extend(node.leftover_assignments.iter().map(|(assignment_id, leftover)| Release {
        moment: if leftover.may_still_run {
            Moment::LAST
        } else {
            leftover.reap_expected_at_ms.map_or(Moment::SOON, Moment::at)
        },
        allocation: assignment_id.allocation,
        is_stopping: !leftover.may_still_run,
        amounts: leftover.amounts,
        gpus: leftover.gpus,
    }));
    releases.sort_by_key(|release| release.moment);
    releases
}

/// A node's current free resources and its expected releases.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Timeline {
    index_entry: IndexedNode,
    releases: Vec<Release>,
}

/// A node's kind index, the moment at which the node reaches a threshold, and its id.
type ThresholdKey = (usize, Moment, NodeId);

impl Timeline {
    /// The node's key in the list of nodes sorted by when they reach this threshold.
    fn threshold_key(&self, threshold_index: usize) -> ThresholdKey {
        let mut free_resources = self.index_entry.free_key;
        let mut moment = Moment::NOW;
        for release in &self.releases {
            let is_reached = match threshold_index {
                0 => true,
                1..THRESHOLDS_PER_RESOURCE => {
                    free_resources.cpu_milli >= SMALLEST_CPU_MILLI << (threshold_index - 1)
                }
                // The node is empty only after its last release.
                THRESHOLDS_PER_RESOURCE => false,
                _ => {
                    free_resources.gpu_parts
                        >= SMALLEST_GPU_PARTS << (threshold_index - THRESHOLDS_PER_RESOURCE - 1)
                }
            };
            if is_reached {
                break;
            }
            free_resources.gpu_parts += release.gpus.total_parts();
            free_resources.cpu_milli += release.amounts.cpu_milli;
            moment = release.moment;
        }
        (self.index_entry.kind_index, moment, self.index_entry.free_key.node)
    }
}

/// The index of the highest threshold that does not exceed a demand. A node must reach it before
/// the demand can fit.
fn threshold_index_of(demand: &Demand<'_>) -> usize {
    // `multiple` is the demand, in units of the resource's lowest threshold.
    let doubling_index_of = |multiple: u64| {
        multiple.checked_ilog2().map(|log| (log as usize + 1).min(THRESHOLDS_PER_RESOURCE - 1))
    };
    match doubling_index_of(demand.gpus.parts() / SMALLEST_GPU_PARTS) {
        _ if demand.is_exclusive => THRESHOLDS_PER_RESOURCE,
        Some(doubling_index) => THRESHOLDS_PER_RESOURCE + doubling_index,
        None => doubling_index_of(demand.amounts.cpu_milli / SMALLEST_CPU_MILLI).unwrap_or(0),
    }
}

/// The timelines of all schedulable nodes.
#[derive(Clone, Debug, Default)]
pub(crate) struct Timelines {
    timelines_by_node: NodeMap<Timeline>,
    /// For each threshold, the nodes by when they reach it. Built on first use.
    nodes_by_threshold: [OnceCell<BTreeSet<ThresholdKey>>; 2 * THRESHOLDS_PER_RESOURCE],
    /// The nodes on which an attempt is stopping.
    pub(crate) nodes_with_stopping_attempts: BTreeSet<NodeId>,
    /// The nodes that run an attempt with an unknown end.
    pub(crate) nodes_with_unknown_end: BTreeSet<NodeId>,
}

impl Timelines {
    /// Updates a node's timeline, or removes it if the node is not in the node index.
    pub(crate) fn update(
        &mut self,
        state: &State,
        node_id: NodeId,
        index_entry: Option<IndexedNode>,
    ) {
        let new_timeline = index_entry
            .map(|index_entry| Timeline { index_entry, releases: releases_of(state, node_id) });
        let old_timeline = self.timelines_by_node.get(node_id);
        if old_timeline == new_timeline.as_ref() {
            return;
        }
        for (threshold_index, sorted_nodes) in self.nodes_by_threshold.iter_mut().enumerate() {
            let Some(sorted_nodes) = sorted_nodes.get_mut() else { continue };
            if let Some(old_timeline) = old_timeline {
                sorted_nodes.remove(&old_timeline.threshold_key(threshold_index));
            }
            sorted_nodes.extend(
                new_timeline
                    .as_ref()
                    .map(|new_timeline| new_timeline.threshold_key(threshold_index)),
            );
        }
        let releases = new_timeline.as_ref().map_or(&[][..], |new_timeline| &new_timeline.releases);
        let has_stopping = releases.iter().any(|release| release.is_stopping);
        let has_unknown_end =
            releases.last().is_some_and(|last| last.moment.at_ms == UNKNOWN_TIME_MS);
        for (nodes, should_contain_node) in [
            (&mut self.nodes_with_stopping_attempts, has_stopping),
            (&mut self.nodes_with_unknown_end, has_unknown_end),
        ] {
            if should_contain_node {
                nodes.insert(node_id);
            } else {
                nodes.remove(&node_id);
            }
        }
        self.timelines_by_node.set(node_id, new_timeline);
    }

    pub(crate) fn releases(&self, node_id: NodeId) -> &[Release] {
        self.timelines_by_node.get(node_id).map_or(&[], |timeline| &timeline.releases)
    }

    /// The nodes of a kind, each with a lower bound of when a demand fits there, earliest first.
    pub(crate) fn nodes_by_earliest_fit<'t>(
        &'t self,
        kind_index: usize,
        demand: &Demand<'_>,
    ) -> impl Iterator<Item = (Moment, NodeId)> + use<'t> {
        let threshold_index = threshold_index_of(demand);
        let sorted_nodes = self.nodes_by_threshold[threshold_index].get_or_init(|| {
            self.timelines_by_node
                .values()
                .map(|timeline| timeline.threshold_key(threshold_index))
                .collect()
        });
        let first_key_of = |kind_index| (kind_index, Moment::NOW, NodeId(0));
        sorted_nodes
            .range(first_key_of(kind_index)..first_key_of(kind_index + 1))
            .map(|(_, moment, node_id)| (*moment, *node_id))
    }
}
