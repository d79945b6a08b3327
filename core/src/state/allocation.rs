//! Allocations: the resources that attempts hold, and the state of those attempts.
//!
//! Every allocation has a chain, which usually consists of a single task. The cluster can *recall*
//! (take back) tasks that have not started. It asks their node, and the recall is complete once the
//! node has returned them. A *group* is a set of a gang's nodes with the same command and
//! resources: one of a job file's `roles`, or else the whole gang.

use super::checkpoint::{CheckpointWait, StopTimes};
use super::{QuotaUsage, RepairOutcome, Spare};
use crate::agent::{AssignmentId, Chain, ChainLink};
use crate::command::AssignmentChoice;
use crate::job::CompiledJob;
use crate::sharing::Charge;
use crate::watchdog::Hang;
use minicbor::{Decode, Encode};
use yard_common::gpu::GpuGrant;
use yard_common::id::{AllocationId, JobId, NodeId, TaskRange, TaskShapeId};
use yard_common::state::{AssignmentState, AttemptState};
use yard_common::{Amounts, ExitCause};

/// The resources held by one attempt, or by the attempts of a chain one after another. An
/// allocation exists as long as it holds these resources, or waits for copies of its outputs.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Allocation {
    /// The job.
    #[n(0)]
    pub job: JobId,
    /// The id of the task's interned resource request (`TaskShape`).
    #[n(1)]
    pub task_shape_id: TaskShapeId,
    /// The attempts in the order in which they run.
    #[n(2)]
    pub chain: Chain,
    /// The length of the chain, without the tasks that the node has returned after a recall.
    #[n(14)]
    pub unrecalled_chain_len: u32,
    /// How many tasks of the chain are known to have started.
    #[n(3)]
    pub started_task_count: u32,
    /// How many tasks of the chain are known to have ended.
    #[n(4)]
    pub ended_task_count: u32,
    /// How many tasks of the chain the node may start, including those that it has started. The
    /// remaining tasks up to `unrecalled_chain_len` are recalled, but not returned yet.
    #[n(5)]
    pub startable_task_count: u32,
    /// One assignment per node and group, in gang order.
    #[n(6)]
    #[cbor(decode_with = "crate::encoding::decode_list_with_exact_capacity")]
    pub assignments: Vec<Assignment>,
    /// The state of the attempt.
    #[n(7)]
    pub state: AttemptState,
    /// Why the attempt is being stopped; `None` if no stop has begun.
    #[n(8)]
    pub stop_cause: Option<ExitCause>,
    /// The tasks of the chain that end as cancelled, regardless of how they exit.
    #[n(11)]
    pub cancelled_tasks: Vec<TaskRange>,
    /// Whether the outcome of the attempt depends only on the exit of the first assignment, which
    /// runs rank 0.
    #[n(12)]
    pub first_rank_decides_outcome: bool,
    /// Whether the attempt ends only once its processes are reaped, and not when its ranks exit.
    /// Set if none of its processes may overlap with the next attempt, or if the files that it
    /// wrote must be saved first.
    #[n(15)]
    pub ends_when_reaped: bool,
    /// When the resources were granted, in cluster time.
    #[n(9)]
    pub granted_at_ms: u64,
    /// When the attempt times out, in cluster time. Before the start, this is the deadline for
    /// becoming ready. After it, this is the end of the time limit.
    #[n(10)]
    pub deadline_at_ms: Option<u64>,
    /// When the attempt will be stopped for being stalled, in cluster time.
    #[n(16)]
    pub stall_stop_at_ms: Option<u64>,
    /// When the first unfinished task reached the front of the chain, in cluster time. Only for
    /// arrays.
    #[n(17)]
    pub at_chain_front_since_ms: Option<u64>,
    /// When the current task started, in cluster time. Its time limit counts from this time.
    #[n(18)]
    pub task_started_at_ms: Option<u64>,
    /// Whether the files that the job wrote are saved before the attempt ends; `None` if the job's
    /// spec determines that. The spec is not always enough, because a job can write to its pool's
    /// volumes without requesting them.
    #[n(19)]
    pub saves_results: Option<bool>,
    /// The timing of the stop, if it waits for a checkpoint or has a deadline.
    #[n(20)]
    pub stop_times: Option<Box<StopTimes>>,
    /// `Some(true)` once the attempt has reported a checkpoint, whether complete or still being
    /// written. Never `Some(false)`.
    #[n(21)]
    pub checkpoint_report_marker: Option<bool>,
    /// The resources held on spare nodes; `None` if there are no spares.
    #[n(22)]
    pub spares: Option<Vec<Spare>>,
    /// The nodes of the gang that have failed; `None` if none has.
    #[n(23)]
    pub lost_nodes: Option<Vec<NodeId>>,
    /// The cluster time until which an elastic attempt may be stopped to restart on more nodes.
    /// After that, its last checkpoint is too old. An attempt is *elastic* if its number of nodes
    /// may vary.
    #[n(24)]
    pub may_grow_until_ms: Option<u64>,
    /// When the attempt last reported a complete checkpoint, in cluster time. Always `None` below
    /// the feature level `SHARING`.
    #[n(25)]
    pub checkpoint_at_ms: Option<u64>,
    /// Since when the GPUs have been idle, in cluster time. Set once they have been idle for long
    /// enough that the queue's policy warns about it.
    #[n(26)]
    pub gpus_idle_since_ms: Option<u64>,
    /// The outcome of the repair that preceded the attempt, if there was one. Always `None` below
    /// the feature level `SHARING`.
    #[n(27)]
    pub repair_outcome: Option<Box<RepairOutcome>>,
    /// The current task's hang, while the leader's watchdog reports one. It remains while the hung
    /// attempt is being stopped.
    #[n(28)]
    pub hang: Option<Box<Hang>>,
    /// When the ranks of a stopping attempt are killed at the latest, in cluster time. Always
    /// `None` below the feature level `GUARANTEES`.
    #[n(29)]
    pub kill_deadline_at_ms: Option<u64>,
    /// See [`Allocation::charge`]; `None` for the default.
    #[n(30)]
    pub charge: Option<Box<Charge>>,
    /// `Some(true)` once a node could not save what the ranks wrote. Never `Some(false)`.
    #[n(31)]
    pub has_lost_writes: Option<bool>,
    /// Set if the attempt may write to shared storage, and has lost a node: the cluster time by
    /// which the ranks there are frozen. The attempt does not end earlier.
    #[n(32)]
    pub frozen_by_ms: Option<u64>,
    /// Set once the ranks have succeeded, and the attempt waits only for second copies of its
    /// outputs. Its assignments then hold no resources.
    #[n(33)]
    pub copy_wait: Option<Box<CopyWait>>,
    /// `Some(true)` once a node has found that an output can never be copied. Never `Some(false)`.
    #[n(34)]
    pub copy_failure_marker: Option<bool>,
    /// Present for a chain that saves outputs: the last of the tasks that count as ended, in their
    /// order. Their attempts end only once the node has saved their outputs.
    #[n(35)]
    pub unsaved_exits: Option<Vec<UnsavedExit>>,
}

/// The exit of successive tasks of a chain, whose outputs are not saved yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct UnsavedExit {
    /// The tasks, with their attempt number.
    #[n(0)]
    pub link: ChainLink,
    /// The cause with which their attempts end if the outputs are saved.
    #[n(1)]
    pub cause: ExitCause,
}

/// The resources that an attempt has released while it waits for copies, for its usage record.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct CopyWait {
    /// When the resources were released, in cluster time.
    #[n(0)]
    pub since_ms: u64,
    /// The assignments as they were until then.
    #[n(1)]
    pub assignments: Vec<Assignment>,
}

/// The part of an allocation for one group on one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Assignment {
    /// The node.
    #[n(0)]
    pub node: NodeId,
    /// The index of the group in the job's resource request.
    #[n(1)]
    pub group_index: u8,
    /// The CPU, memory and disk that the assignment holds.
    #[n(2)]
    pub amounts: Amounts,
    /// The GPUs that the assignment holds.
    #[n(3)]
    pub gpus: GpuGrant,
    /// The state of the assignment, as the node reported it.
    #[n(4)]
    pub state: AssignmentState,
    /// How the ranks exited, as the node reported it.
    #[n(5)]
    pub exit_cause: Option<ExitCause>,
    /// Since when the ranks have been stalled, in cluster time, if the node has reported a stall.
    #[n(6)]
    pub stalled_since_ms: Option<u64>,
    /// `Some(true)` once the node has reported that only the copies of the outputs are missing.
    /// Never `Some(false)`.
    #[n(7)]
    pub copy_wait_marker: Option<bool>,
}

impl Assignment {
    /// A new assignment with the resources that the scheduler chose.
    pub(crate) fn preparing(choice: &AssignmentChoice, amounts: Amounts) -> Assignment {
        Assignment {
            node: choice.node,
            group_index: choice.group_index,
            amounts,
            gpus: choice.gpus,
            state: AssignmentState::Preparing,
            exit_cause: None,
            stalled_since_ms: None,
            copy_wait_marker: None,
        }
    }

    /// Whether no process remains, and the node waits for second copies of the outputs.
    #[must_use]
    pub fn awaits_copy(&self) -> bool {
        self.copy_wait_marker.is_some() && self.state != AssignmentState::Reaped
    }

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
    /// The resources that the allocation counts toward quotas, including its spares.
    ///
    /// # Panics
    /// Never: the sum cannot overflow, because each assignment fits its node.
    #[must_use]
    pub fn quota_usage(&self) -> QuotaUsage {
        let assignments =
            self.assignments.iter().map(|assignment| (&assignment.amounts, &assignment.gpus));
        let spares = self.spares().iter().map(|spare| (&spare.amounts, &spare.gpus));
        let task_count = self.holds_resources().into();
        let mut total = QuotaUsage { task_count, ..QuotaUsage::default() };
        for (amounts, gpus) in assignments.chain(spares) {
            total.amounts =
                total.amounts.checked_add(amounts).expect("assignments fit their nodes");
            total.gpu_parts += gpus.total_parts();
        }
        self.charge().applied_to(total)
    }

    /// Whether the allocation holds its resources, and does not just wait for copies of outputs.
    #[must_use]
    pub fn holds_resources(&self) -> bool {
        self.copy_wait.is_none()
    }

    /// How the allocation counts toward guarantees, fair share and quotas on GPU models.
    #[must_use]
    pub fn charge(&self) -> Charge {
        self.charge.as_deref().copied().unwrap_or_default()
    }

    /// When the current attempt will have released its resources at the latest, in cluster time;
    /// `u64::MAX` if it has no time limit. A stopping attempt has no known deadline if it has
    /// neither a recorded kill deadline nor a wait for a checkpoint. The result is then 0, so that
    /// its release counts as already due.
    #[must_use]
    pub fn release_at_ms(&self, compiled: &CompiledJob) -> u64 {
        if !self.holds_resources() {
            return 0;
        }
        if let Some(kill_deadline_at_ms) = self.kill_deadline_at_ms {
            return kill_deadline_at_ms.saturating_add(compiled.saving_duration_ms());
        }
        if self.stop_cause.is_some() {
            let signal_at_ms = self.checkpoint_wait().map(|wait| wait.latest_expiry_at_ms);
            return signal_at_ms.map_or(0, |at_ms| at_ms.saturating_add(compiled.grace_ms));
        }
        match self.task_started_at_ms.zip(compiled.time_limit_ms) {
            Some((started_at_ms, time_limit_ms)) => started_at_ms
                .saturating_add(time_limit_ms)
                .saturating_add(compiled.stop_duration_ms()),
            None => {
                self.granted_at_ms.saturating_add(compiled.occupancy_ms_max().unwrap_or(u64::MAX))
            }
        }
    }

    /// Whether the ranks of all assignments have exited or were lost with their node. With
    /// `ends_when_reaped`, ranks that have exited must also have been reaped.
    #[must_use]
    pub fn is_over(&self) -> bool {
        let is_reaped_or_gone = |assignment: &Assignment| {
            matches!(assignment.state, AssignmentState::Gone | AssignmentState::Reaped)
        };
        self.assignments.iter().all(|assignment| {
            if self.ends_when_reaped { is_reaped_or_gone(assignment) } else { assignment.is_over() }
        })
    }

    /// Since when all ranks have been stalled, in cluster time. `None` if any unfinished assignment
    /// has reported no stall.
    #[must_use]
    pub fn stalled_since_ms(&self) -> Option<u64> {
        let unfinished_assignments =
            self.assignments.iter().filter(|assignment| !assignment.is_over());
        let mut latest_since_ms = None;
        for assignment in unfinished_assignments {
            latest_since_ms = latest_since_ms.max(Some(assignment.stalled_since_ms?));
        }
        latest_since_ms
    }

    /// The timing of the stop, if it waits for a checkpoint or has a deadline.
    #[must_use]
    pub fn stop_times(&self) -> Option<StopTimes> {
        self.stop_times.as_deref().copied()
    }

    /// How long the stop waits for a checkpoint; `None` if it does not wait.
    #[must_use]
    pub fn checkpoint_wait(&self) -> Option<CheckpointWait> {
        self.stop_times()?.checkpoint_wait
    }

    /// Whether the chain advances as soon as the node reports a task's exit. Otherwise the exit of
    /// each assignment is stored until the whole allocation is over.
    #[must_use]
    pub fn ends_tasks_one_by_one(&self) -> bool {
        self.assignments.len() == 1 && (!self.ends_when_reaped || self.unsaved_exits.is_some())
    }

    /// The index in `assignments` of a group's assignment on a node.
    #[must_use]
    pub fn assignment_index(&self, node: NodeId, group_index: u8) -> Option<usize> {
        self.assignments
            .iter()
            .position(|assignment| assignment.node == node && assignment.group_index == group_index)
    }

    /// The id by which the node's agent identifies `assignment`.
    #[must_use]
    pub fn assignment_id(allocation_id: AllocationId, assignment: &Assignment) -> AssignmentId {
        AssignmentId { allocation: allocation_id, group_index: assignment.group_index }
    }

    /// Whether further tasks wait behind the current one, and may still start.
    #[must_use]
    pub fn has_waiting_tasks(&self) -> bool {
        self.startable_task_count > self.started_task_count.max(self.ended_task_count + 1)
    }

    /// Whether `links`, which are task ranges with their attempt numbers, match the chain from
    /// `start_position` on, and none of their tasks was recalled. A recalled task may already run
    /// elsewhere, so this node's reports about it must be ignored.
    #[must_use]
    pub fn chain_continues_with(&self, start_position: u32, links: &[ChainLink]) -> bool {
        let end_position =
            links.iter().fold(start_position, |end, link| end.saturating_add(link.tasks.len));
        end_position <= self.unrecalled_chain_len && self.chain.has_links_at(start_position, links)
    }

    /// The part of the chain that has neither ended nor been recalled.
    #[must_use]
    pub fn remaining_chain(&self) -> Chain {
        self.chain.slice(self.ended_task_count, self.unrecalled_chain_len)
    }
}
