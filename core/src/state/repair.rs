//! Repairs of gangs, and spare nodes (docs/adr/0048).
//!
//! A **repair** is the time between an attempt that lost nodes and the next one: the task is served
//! before the queues, and the nodes that are left are kept for it. It holds nothing in the books. A
//! **spare** does: it is a share of an allocation of which its node is told nothing.

use super::{Allocation, Node, State};
use crate::fit;
use crate::limits::{REPAIR_GRACE_MS, REPAIR_HOLD_MS, REPAIR_REAP_MS};
use minicbor::{Decode, Encode};
use yard_common::cause::Fault;
use yard_common::gpu::GpuGrant;
use yard_common::id::{AllocationId, JobId, NodeId, TaskId, TaskIndex};
use yard_common::{Amounts, ExitCause};

/// What is left of a gang, while its task waits for the next attempt.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Repair {
    /// The allocation of the attempt that ended.
    #[n(0)]
    pub allocation: AllocationId,
    /// Why it did.
    #[n(1)]
    pub cause: ExitCause,
    /// Group and node of its shares, in the order of the gang; no node: it was lost.
    #[n(2)]
    pub shares: Vec<(u8, Option<NodeId>)>,
    /// Its spares.
    #[n(3)]
    pub spares: Vec<NodeId>,
    /// On how many nodes the group whose size may change is to run.
    #[n(4)]
    pub size: u32,
    /// From when on the task may start, in `cluster_ms`.
    #[n(5)]
    pub since_ms: u64,
    /// From when on an elastic gang does with fewer nodes, in `cluster_ms`.
    #[n(6)]
    pub smaller_ms: u64,
}

impl Repair {
    /// Until when it waits for its own nodes to be rid of the last attempt, though others are free.
    #[must_use]
    pub fn reaped_ms(&self) -> u64 {
        self.since_ms.saturating_add(REPAIR_REAP_MS)
    }

    /// When it ends, and the task waits in its queue as any other.
    #[must_use]
    pub fn until_ms(&self) -> u64 {
        self.smaller_ms.saturating_add(REPAIR_HOLD_MS)
    }

    /// The times at which the scheduler may decide otherwise, though nothing else has changed.
    pub(crate) fn times_ms(&self) -> [u64; 3] {
        [self.reaped_ms(), self.smaller_ms, self.until_ms()]
    }

    /// The nodes that are left, each with its group: those that ran ranks, then the spares.
    pub fn nodes(&self, spare_group: u8) -> impl Iterator<Item = (NodeId, u8)> {
        let ran = self.shares.iter().filter_map(|(group, node)| Some(((*node)?, *group)));
        ran.chain(self.spares.iter().map(move |node| (*node, spare_group)))
    }
}

/// How an attempt came out of a repair.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Repaired {
    /// The nodes that an elastic gang grew by.
    #[n(0)]
    pub grown_onto: Vec<NodeId>,
}

/// What an allocation holds of a node that runs nothing for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Spare {
    /// The node.
    #[n(0)]
    pub node: NodeId,
    /// CPU, memory and disk held.
    #[n(1)]
    pub amounts: Amounts,
    /// GPUs held.
    #[n(2)]
    pub gpus: GpuGrant,
    /// Since when, in `cluster_ms`.
    #[n(3)]
    pub since_ms: u64,
}

impl Allocation {
    /// Its spares.
    #[must_use]
    pub fn spares(&self) -> &[Spare] {
        self.spares.as_deref().unwrap_or_default()
    }

    /// The nodes of its shares and spares.
    pub fn nodes(&self) -> impl Iterator<Item = NodeId> {
        self.shares.iter().map(|share| share.node).chain(self.spares().iter().map(|one| one.node))
    }

    /// How much of the grace of its job it gets. Ranks whose peer is gone hang in a collective,
    /// where they neither save nor heed a signal, and the next attempt must not start beside them.
    #[must_use]
    pub fn grace_ms(&self, of_job_ms: u64) -> u64 {
        let has_failed = self.cause.is_some_and(|cause| cause.fault() == Fault::Infra);
        if has_failed && self.lost.is_some() { of_job_ms.min(REPAIR_GRACE_MS) } else { of_job_ms }
    }

    /// On how many nodes ranks of a group run.
    #[must_use]
    pub fn size_of(&self, group: u8) -> u32 {
        let shares = self.shares.iter().filter(|share| share.group == group);
        u32::try_from(shares.count()).unwrap_or(u32::MAX)
    }
}

impl Node {
    /// The allocations of which it is a spare.
    #[must_use]
    pub fn spare_of(&self) -> &[AllocationId] {
        self.spare_of.as_deref().unwrap_or_default()
    }
}

impl State {
    /// The tasks of a job that are being repaired, in order.
    pub fn repairs_of(&self, job: JobId) -> impl Iterator<Item = (TaskIndex, &Repair)> {
        let range = TaskId { job, index: 0 }..=TaskId { job, index: TaskIndex::MAX };
        self.repairs.range(range).map(|(task, repair)| (task.index, repair))
    }

    /// What a node holds as a spare, by allocation.
    pub fn spares_on(&self, id: NodeId) -> impl Iterator<Item = (AllocationId, &Spare)> {
        let of = self.nodes.get(id).map_or(&[][..], Node::spare_of);
        of.iter().filter_map(move |of| {
            let spares = self.allocations.get(*of)?.spares();
            Some((*of, spares.iter().find(|spare| spare.node == id)?))
        })
    }

    /// How many more nodes an attempt takes at a time: the spares that it lacks and, right after a
    /// checkpoint, what it could grow by.
    #[must_use]
    pub fn nodes_wanted(&self, allocation: &Allocation, now_ms: u64) -> u32 {
        let job = &self.jobs[allocation.job];
        let may_start = !job.waits.any() && self.queues[job.queue].set.starts;
        if allocation.cause.is_some() || allocation.keep == 0 || !may_start {
            return 0;
        }
        let sizing = job.plan.sizing();
        let most = *job.plan.running_nodes(sizing.group.into()).end();
        let may_grow = allocation.grow_until_ms.is_some_and(|until_ms| now_ms < until_ms);
        let growth = if may_grow { most - allocation.size_of(sizing.group) } else { 0 };
        let held = u32::try_from(allocation.spares().len()).unwrap_or(u32::MAX);
        (sizing.spares + growth).saturating_sub(held)
    }

    /// Whether the scheduler has anything to look for.
    #[must_use]
    pub fn wants_nodes(&self, now_ms: u64) -> bool {
        let wants = |id: &AllocationId| self.nodes_wanted(&self.allocations[*id], now_ms) > 0;
        !self.pending.is_empty() || self.flexible.iter().any(|(id, ())| wants(id))
    }

    /// Whether a node with these GPUs could be one of the gang of an attempt, and is none yet: a
    /// gang lies in one pool and one domain, and has GPUs of one model.
    #[must_use]
    pub fn suits_gang(&self, allocation: &Allocation, id: NodeId, gpus: &GpuGrant) -> bool {
        let plan = &self.jobs[allocation.job].plan;
        let (Some(node), Some(first)) = (self.nodes.get(id), allocation.shares.first()) else {
            return false;
        };
        let (first, group) = (&self.nodes[first.node], plan.sizing().group);
        let within = plan.shape.place.within.as_deref();
        let mut models = allocation.shares.iter().filter_map(|share| {
            self.nodes.get(share.node).and_then(|node| fit::model_of(node, &share.gpus))
        });
        node.pool == first.pool
            && within.is_none_or(|level| fit::label_of(node, level) == fit::label_of(first, level))
            && fit::model_of(node, gpus).zip(models.next()).is_none_or(|(its, ours)| its == ours)
            && allocation.share_of(id, group).is_none()
            && allocation.spares().iter().all(|spare| spare.node != id)
    }
}
