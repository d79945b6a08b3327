//! Repairs of gangs, and spare nodes (docs/adr/0048).
//!
//! A **repair** is the time between an attempt that lost nodes and the next one. The task is
//! scheduled ahead of the queues, and its surviving nodes are reserved for it. A repair holds no
//! resources in the state's accounting. A **spare** does: it is a share of an allocation that is
//! not sent to its node.

use super::{Allocation, Node, State};
use crate::fit;
use crate::limits::{REPAIR_GRACE_MS, REPAIR_HOLD_MS, REPAIR_REAP_MS};
use minicbor::{Decode, Encode};
use yard_common::cause::Fault;
use yard_common::gpu::GpuGrant;
use yard_common::id::{AllocationId, JobId, NodeId, TaskId, TaskIndex};
use yard_common::{Amounts, ExitCause};

/// The surviving nodes of a gang, while its task waits for the next attempt.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Repair {
    /// The allocation of the attempt that ended.
    #[n(0)]
    pub allocation: AllocationId,
    /// Why that attempt ended.
    #[n(1)]
    pub cause: ExitCause,
    /// The group and node of each share, in the order of the gang. The node is `None` if it was
    /// lost.
    #[n(2)]
    pub shares: Vec<(u8, Option<NodeId>)>,
    /// The spare nodes of that attempt.
    #[n(3)]
    pub spares: Vec<NodeId>,
    /// The target number of nodes for the group whose size may change.
    #[n(4)]
    pub size: u32,
    /// The earliest start of the next attempt, in `cluster_ms`.
    #[n(5)]
    pub since_ms: u64,
    /// The time from which an elastic gang may start with fewer nodes, in `cluster_ms`.
    #[n(6)]
    pub smaller_ms: u64,
}

impl Repair {
    /// Until when the task waits for its own nodes to reap the last attempt, even if other nodes
    /// are free.
    #[must_use]
    pub fn reaped_ms(&self) -> u64 {
        self.since_ms.saturating_add(REPAIR_REAP_MS)
    }

    /// When the repair expires, and the task returns to its queue.
    #[must_use]
    pub fn until_ms(&self) -> u64 {
        self.smaller_ms.saturating_add(REPAIR_HOLD_MS)
    }

    /// The times at which the scheduler's decision may change, even if nothing else has.
    pub(crate) fn times_ms(&self) -> [u64; 3] {
        [self.reaped_ms(), self.smaller_ms, self.until_ms()]
    }

    /// The surviving nodes with their groups: first those that ran ranks, then the spares.
    pub fn nodes(&self, spare_group: u8) -> impl Iterator<Item = (NodeId, u8)> {
        let ran = self.shares.iter().filter_map(|(group, node)| Some(((*node)?, *group)));
        ran.chain(self.spares.iter().map(move |node| (*node, spare_group)))
    }
}

/// The outcome of the repair that preceded an attempt.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Repaired {
    /// The nodes that an elastic gang grew by.
    #[n(0)]
    pub grown_onto: Vec<NodeId>,
}

/// The resources that an allocation holds on a node that runs none of its ranks.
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
    /// When the node became a spare, in `cluster_ms`.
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
        self.shares
            .iter()
            .map(|share| share.node)
            .chain(self.spares().iter().map(|spare| spare.node))
    }

    /// The grace period of the attempt: the job's, shortened if a node has failed. Ranks whose peer
    /// is gone hang in a collective, where they neither save nor handle a signal, and the next
    /// attempt must not start while they run.
    #[must_use]
    pub fn grace_ms(&self, job_grace_ms: u64) -> u64 {
        let has_failed = self.cause.is_some_and(|cause| cause.fault() == Fault::Infra);
        if has_failed && self.lost.is_some() {
            job_grace_ms.min(REPAIR_GRACE_MS)
        } else {
            job_grace_ms
        }
    }

    /// The number of nodes that run ranks of a group.
    #[must_use]
    pub fn size_of(&self, group: u8) -> u32 {
        let shares = self.shares.iter().filter(|share| share.group == group);
        u32::try_from(shares.count()).unwrap_or(u32::MAX)
    }
}

impl Node {
    /// The allocations for which the node is a spare.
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

    /// The resources that a node holds as a spare, by allocation.
    pub fn spares_on(&self, id: NodeId) -> impl Iterator<Item = (AllocationId, &Spare)> {
        let allocations = self.nodes.get(id).map_or(&[][..], Node::spare_of);
        allocations.iter().filter_map(move |allocation| {
            let spares = self.allocations.get(*allocation)?.spares();
            Some((*allocation, spares.iter().find(|spare| spare.node == id)?))
        })
    }

    /// How many more nodes an attempt can use at `now_ms`: its missing spares and, right after a
    /// checkpoint, the nodes by which it could grow.
    #[must_use]
    pub fn nodes_wanted(&self, allocation: &Allocation, now_ms: u64) -> u32 {
        let job = &self.jobs[allocation.job];
        let may_start = !job.waits.any() && self.queues[job.queue].set.starts;
        if allocation.cause.is_some() || allocation.keep == 0 || !may_start {
            return 0;
        }
        let sizing = job.plan.sizing();
        let size_max = *job.plan.running_nodes(sizing.group.into()).end();
        let may_grow = allocation.grow_until_ms.is_some_and(|until_ms| now_ms < until_ms);
        let growth = if may_grow { size_max - allocation.size_of(sizing.group) } else { 0 };
        let held = u32::try_from(allocation.spares().len()).unwrap_or(u32::MAX);
        (sizing.spares + growth).saturating_sub(held)
    }

    /// Whether the scheduler has work: a task is queued, or an attempt can use more nodes.
    #[must_use]
    pub fn wants_nodes(&self, now_ms: u64) -> bool {
        let wants = |id: &AllocationId| self.nodes_wanted(&self.allocations[*id], now_ms) > 0;
        !self.pending.is_empty() || self.flexible.iter().any(|(id, ())| wants(id))
    }

    /// Whether a node with these GPUs could join the gang of an attempt, and is not in it yet. A
    /// gang stays within one pool and one topology domain, and has GPUs of one model.
    #[must_use]
    pub fn suits_gang(&self, allocation: &Allocation, id: NodeId, gpus: &GpuGrant) -> bool {
        let plan = &self.jobs[allocation.job].plan;
        let (Some(node), Some(first)) = (self.nodes.get(id), allocation.shares.first()) else {
            return false;
        };
        let first = &self.nodes[first.node];
        let group = plan.sizing().group;
        let within = plan.shape.place.within.as_deref();
        let mut models = allocation.shares.iter().filter_map(|share| {
            self.nodes.get(share.node).and_then(|node| fit::model_of(node, &share.gpus))
        });
        node.pool == first.pool
            && within.is_none_or(|level| fit::label_of(node, level) == fit::label_of(first, level))
            && fit::model_of(node, gpus)
                .zip(models.next())
                .is_none_or(|(candidate, existing)| candidate == existing)
            && allocation.share_of(id, group).is_none()
            && allocation.spares().iter().all(|spare| spare.node != id)
    }
}
