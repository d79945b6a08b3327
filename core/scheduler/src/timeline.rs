//! When the resources of each node are expected to be released. Part of the cache.

use crate::free_nodes::NodeSlot;
use crate::node_map::NodeMap;
use std::cell::OnceCell;
use std::collections::BTreeSet;
use yard_common::Amounts;
use yard_common::gpu::GpuGrant;
use yard_common::id::{AllocationId, NodeId};
use yard_core::fit::Demand;
use yard_core::mutant;
use yard_core::state::{Allocation, Job, State};

/// The end of an attempt without a time limit.
pub(crate) const UNKNOWN_MS: u64 = u64::MAX - 1;
/// Thresholds per resource. Each is twice the previous one.
const STEPS: usize = 16;
const SMALLEST_GPU_PARTS: u64 = 625;
const SMALLEST_CPU_MILLI: u64 = 125;

/// An expected time. Unknown times are ordered oldest attempt first, so that starting a job never
/// makes its node seem to be free sooner, and holds do not move.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Moment {
    pub(crate) at_ms: u64,
    order: u64,
}

impl Moment {
    pub(crate) const NOW: Moment = Moment::at(0);
    /// For processes that are exiting.
    const SOON: Moment = Moment::at(1);
    pub(crate) const LAST: Moment = Moment { at_ms: UNKNOWN_MS, order: u64::MAX };

    pub(crate) const fn at(at_ms: u64) -> Moment {
        Moment { at_ms, order: 0 }
    }

    /// The end of an allocation, which may be unknown.
    pub(crate) fn end(at_ms: u64, id: AllocationId) -> Moment {
        let order = if mutant!("claim_wanders") { u64::MAX - id.0 } else { id.0 };
        if at_ms < UNKNOWN_MS { Moment::at(at_ms) } else { Moment { at_ms: UNKNOWN_MS, order } }
    }
}

/// Resources that return to a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Release {
    pub(crate) moment: Moment,
    pub(crate) allocation: AllocationId,
    pub(crate) is_stopping: bool,
    pub(crate) amounts: Amounts,
    pub(crate) gpus: GpuGrant,
}

/// When an attempt is expected to have released its resources, in `cluster_ms`.
pub(crate) fn expected_end_ms(job: &Job, allocation: &Allocation) -> u64 {
    let plan = &job.plan;
    match (allocation.cause, allocation.checkpoint_wait()) {
        (Some(_), Some(wait)) => wait.until_ms.saturating_add(plan.grace_ms),
        (Some(_), None) => Moment::SOON.at_ms,
        (None, _) => match allocation.limit_from_ms.zip(plan.time_limit_ms) {
            Some((from_ms, ms)) => from_ms.saturating_add(ms).saturating_add(plan.stop_ms()),
            None => allocation.granted_ms.saturating_add(plan.span_ms().unwrap_or(u64::MAX)),
        },
    }
}

/// All future releases on a node, in order.
pub(crate) fn releases_of(view: &State, id: NodeId) -> Vec<Release> {
    let node = &view.nodes[id];
    let release = |allocation: AllocationId, amounts, gpus| {
        let held = &view.allocations[allocation];
        let moment = Moment::end(expected_end_ms(&view.jobs[held.job], held), allocation);
        Release { moment, allocation, is_stopping: held.cause.is_some(), amounts, gpus }
    };
    let mut releases = Vec::with_capacity(node.allocations.len());
    for (allocation, ()) in node.allocations.iter() {
        let shares = view.allocations[*allocation].shares.iter().filter(|share| share.node == id);
        releases.extend(shares.map(|share| release(*allocation, share.amounts, share.gpus)));
    }
    releases
        .extend(view.spares_on(id).map(|(owner, spare)| release(owner, spare.amounts, spare.gpus)));
    releases.extend(node.leftovers.iter().map(|(assignment, leftover)| Release {
        moment: if leftover.in_doubt { Moment::LAST } else { Moment::SOON },
        allocation: assignment.allocation,
        is_stopping: !leftover.in_doubt,
        amounts: leftover.amounts,
        gpus: leftover.gpus,
    }));
    releases.sort_by_key(|release| release.moment);
    releases
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Timeline {
    slot: NodeSlot,
    releases: Vec<Release>,
}

/// A node's kind, the moment at which it reaches a threshold, and the node.
type Position = (usize, Moment, NodeId);

impl Timeline {
    fn position(&self, threshold: usize) -> Position {
        let mut free = self.slot.free;
        let mut moment = Moment::NOW;
        for release in &self.releases {
            let is_reached = match threshold {
                0 => true,
                1..STEPS => free.cpu_milli >= SMALLEST_CPU_MILLI << (threshold - 1),
                STEPS => false,
                _ => free.gpu_parts >= SMALLEST_GPU_PARTS << (threshold - STEPS - 1),
            };
            if is_reached {
                break;
            }
            free.gpu_parts += release.gpus.total_parts();
            free.cpu_milli += release.amounts.cpu_milli;
            moment = release.moment;
        }
        (self.slot.kind, moment, free.node)
    }
}

/// The largest threshold that a demand needs: 0 is nothing, then come CPUs, an empty node and GPUs.
fn threshold_of(demand: &Demand<'_>) -> usize {
    let step = |amount: u64| amount.checked_ilog2().map(|log| (log as usize + 1).min(STEPS - 1));
    match step(demand.gpus.parts() / SMALLEST_GPU_PARTS) {
        _ if demand.exclusive => STEPS,
        Some(step) => STEPS + step,
        None => step(demand.amounts.cpu_milli / SMALLEST_CPU_MILLI).unwrap_or(0),
    }
}

/// The timelines of all schedulable nodes.
#[derive(Clone, Debug, Default)]
pub(crate) struct Timelines {
    nodes: NodeMap<Timeline>,
    /// For each threshold, the nodes by when they reach it. Built on first use.
    orders: [OnceCell<BTreeSet<Position>>; 2 * STEPS],
    /// The nodes on which an attempt is stopping.
    pub(crate) stopping: BTreeSet<NodeId>,
    /// The nodes that run an attempt with an unknown end.
    pub(crate) unlimited: BTreeSet<NodeId>,
}

impl Timelines {
    /// Updates a node, or removes one that has no slot.
    pub(crate) fn update(&mut self, view: &State, id: NodeId, slot: Option<NodeSlot>) {
        let new = slot.map(|slot| Timeline { slot, releases: releases_of(view, id) });
        let old = self.nodes.get(id);
        if old == new.as_ref() {
            return;
        }
        for (threshold, order) in self.orders.iter_mut().enumerate() {
            let Some(order) = order.get_mut() else { continue };
            if let Some(old) = old {
                order.remove(&old.position(threshold));
            }
            order.extend(new.as_ref().map(|new| new.position(threshold)));
        }
        let releases = new.as_ref().map_or(&[][..], |new| &new.releases);
        let is_stopping = releases.iter().any(|release| release.is_stopping);
        let is_unlimited = releases.last().is_some_and(|last| last.moment.at_ms == UNKNOWN_MS);
        for (nodes, is_in) in
            [(&mut self.stopping, is_stopping), (&mut self.unlimited, is_unlimited)]
        {
            if is_in {
                nodes.insert(id);
            } else {
                nodes.remove(&id);
            }
        }
        self.nodes.set(id, new);
    }

    pub(crate) fn releases(&self, id: NodeId) -> &[Release] {
        self.nodes.get(id).map_or(&[], |timeline| &timeline.releases)
    }

    /// The nodes of a kind, sorted by a lower bound of when a demand fits them.
    pub(crate) fn soonest<'t>(
        &'t self,
        kind: usize,
        demand: &Demand<'_>,
    ) -> impl Iterator<Item = (Moment, NodeId)> + use<'t> {
        let threshold = threshold_of(demand);
        let order = self.orders[threshold]
            .get_or_init(|| self.nodes.values().map(|node| node.position(threshold)).collect());
        let first = |kind| (kind, Moment::NOW, NodeId(0));
        order.range(first(kind)..first(kind + 1)).map(|(_, moment, node)| (*moment, *node))
    }
}
