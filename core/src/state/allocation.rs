//! Allocations: the resources that attempts hold, and the progress of those attempts.

use super::checkpoint::{CheckpointWait, StopTimes};
use super::{Repaired, Spare};
use crate::agent::{AssignmentId, Chain, ChainLink};
use minicbor::{Decode, Encode};
use yard_common::gpu::GpuGrant;
use yard_common::id::{AllocationId, JobId, NodeId, ShapeId, TaskRange};
use yard_common::state::{AssignmentState, AttemptState};
use yard_common::{Amounts, ExitCause};

/// The resources held by one attempt, or by the attempts of a chain in turn. An allocation exists
/// exactly as long as it holds all of them.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Allocation {
    /// The job.
    #[n(0)]
    pub job: JobId,
    /// The shape that was placed.
    #[n(1)]
    pub shape: ShapeId,
    /// The attempts in the order in which they run.
    #[n(2)]
    pub chain: Chain,
    /// The length of the chain, without the tasks that were recalled.
    #[n(14)]
    pub len: u32,
    /// How many tasks of the chain are known to have started.
    #[n(3)]
    pub started: u32,
    /// How many tasks of the chain are known to have ended.
    #[n(4)]
    pub ended: u32,
    /// How many tasks of the chain the node may start, or has started. The rest are being recalled.
    #[n(5)]
    pub keep: u32,
    /// One share per node and group, in the order of the gang.
    #[n(6)]
    #[cbor(decode_with = "crate::encoding::exact_list")]
    pub shares: Vec<Share>,
    /// The state of the attempt.
    #[n(7)]
    pub state: AttemptState,
    /// Why the attempt is stopping; `None` until it is.
    #[n(8)]
    pub cause: Option<ExitCause>,
    /// The tasks of the chain that end as cancelled, regardless of how they exit.
    #[n(11)]
    pub cancelled: Vec<TaskRange>,
    /// Whether the exit of the first share alone decides the outcome.
    #[n(12)]
    pub first_rank_decides: bool,
    /// Whether the attempt ends only once it is reaped, and not when its ranks exit. Set if none of
    /// its processes may overlap with the next attempt, or if its results are saved first.
    #[n(15)]
    pub strict: bool,
    /// When the resources were granted, in `cluster_ms`.
    #[n(9)]
    pub granted_ms: u64,
    /// The deadline for becoming ready, or later the time limit, in `cluster_ms`.
    #[n(10)]
    pub deadline_ms: Option<u64>,
    /// When the attempt will be stopped for being stalled, in `cluster_ms`.
    #[n(16)]
    pub stall_ms: Option<u64>,
    /// When the first unfinished task reached the front of the chain, in `cluster_ms`. Only for
    /// arrays.
    #[n(17)]
    pub turn_ms: Option<u64>,
    /// When the current task started, in `cluster_ms`. Its time limit counts from here.
    #[n(18)]
    pub limit_from_ms: Option<u64>,
    /// Whether results are saved before the exit is reported; `None` leaves that to the job. Needed
    /// because a job can write to its pool's volumes without requesting them.
    #[n(19)]
    pub saves: Option<bool>,
    /// The timing of the stop, if it waits for a checkpoint or has a deadline.
    #[n(20)]
    pub stop: Option<Box<StopTimes>>,
    /// Present once the job has reported a checkpoint, or progress on one.
    #[n(21)]
    pub reports: Option<bool>,
    /// The resources held on spare nodes; `None` if there are no spares.
    #[n(22)]
    pub spares: Option<Vec<Spare>>,
    /// The nodes of the gang that have failed; `None` if none has.
    #[n(23)]
    pub lost: Option<Vec<NodeId>>,
    /// Until when the last checkpoint is recent enough to stop the attempt for growth, in
    /// `cluster_ms`.
    #[n(24)]
    pub grow_until_ms: Option<u64>,
    /// When the attempt last reported a checkpoint, in `cluster_ms`; `None` below feature level 16.
    #[n(25)]
    pub checkpoint_ms: Option<u64>,
    /// Since when the GPUs have been idle, in `cluster_ms`. Set once the queue warns about that.
    #[n(26)]
    pub idle_since_ms: Option<u64>,
    /// Present if the attempt follows a repair; `None` below feature level 16.
    #[n(27)]
    pub repaired: Option<Box<Repaired>>,
}

/// The part of an allocation for one group on one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Share {
    /// The node.
    #[n(0)]
    pub node: NodeId,
    /// Position of the group in the shape.
    #[n(1)]
    pub group: u8,
    /// CPU, memory and disk held.
    #[n(2)]
    pub amounts: Amounts,
    /// GPUs held.
    #[n(3)]
    pub gpus: GpuGrant,
    /// The state of the assignment, as the node reported it.
    #[n(4)]
    pub state: AssignmentState,
    /// How the ranks exited, as the node reported it.
    #[n(5)]
    pub exit: Option<ExitCause>,
    /// Since when the ranks have been stalled, in `cluster_ms`, if the node has reported a stall.
    #[n(6)]
    pub silent_ms: Option<u64>,
}

impl Share {
    /// Whether the ranks have exited, or their node was marked `Lost`.
    #[must_use]
    pub fn is_over(&self) -> bool {
        match self.state {
            AssignmentState::Preparing | AssignmentState::Ready | AssignmentState::Running => false,
            AssignmentState::Exited | AssignmentState::Gone | AssignmentState::Reaped => true,
        }
    }
}

impl Allocation {
    /// Whether all shares are over. In a strict allocation, an exited share must also be reaped.
    #[must_use]
    pub fn is_over(&self) -> bool {
        let reaped =
            |share: &Share| matches!(share.state, AssignmentState::Gone | AssignmentState::Reaped);
        self.shares.iter().all(|share| if self.strict { reaped(share) } else { share.is_over() })
    }

    /// Since when all ranks have been stalled, in `cluster_ms`. `None` while any rank is active,
    /// preparing or stopping.
    #[must_use]
    pub fn silent_since_ms(&self) -> Option<u64> {
        let running = self.shares.iter().filter(|share| !share.is_over());
        let mut last_ms = None;
        for share in running {
            last_ms = last_ms.max(Some(share.silent_ms?));
        }
        last_ms
    }

    /// The timing of the stop, if more than the job's grace period applies.
    #[must_use]
    pub fn stop_times(&self) -> Option<StopTimes> {
        self.stop.as_deref().copied()
    }

    /// How long the stop waits for a checkpoint; `None` if it does not wait.
    #[must_use]
    pub fn checkpoint_wait(&self) -> Option<CheckpointWait> {
        self.stop_times()?.wait
    }

    /// Whether tasks end one by one, as the node reports them. Otherwise the exit of each share is
    /// stored until all shares are over.
    #[must_use]
    pub fn ends_in_turn(&self) -> bool {
        self.shares.len() == 1 && !self.strict
    }

    /// The position in `shares` of a group's share on a node.
    #[must_use]
    pub fn share_of(&self, node: NodeId, group: u8) -> Option<usize> {
        self.shares.iter().position(|share| share.node == node && share.group == group)
    }

    /// The id under which the node knows a share.
    #[must_use]
    pub fn assignment(id: AllocationId, share: &Share) -> AssignmentId {
        AssignmentId { allocation: id, group: share.group }
    }

    /// Whether further tasks wait behind the current one, and may still start.
    #[must_use]
    pub fn has_tail(&self) -> bool {
        self.keep > self.started.max(self.ended + 1)
    }

    /// Whether `links` match the chain from position `from` on, and none of their tasks was
    /// recalled. A recalled task may already run elsewhere, so the node must not report on it.
    #[must_use]
    pub fn has(&self, from: u32, links: &[ChainLink]) -> bool {
        let links_end = links.iter().fold(from, |end, link| end.saturating_add(link.tasks.len));
        links_end <= self.len && self.chain.has(from, links)
    }

    /// The attempts that have neither ended nor been recalled.
    #[must_use]
    pub fn left(&self) -> Chain {
        self.chain.slice(self.ended, self.len)
    }
}
