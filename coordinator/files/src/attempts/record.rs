//! The record of one allocation: where its attempts ran, and how they finished.

use super::{AttemptActivity, WatchdogFinding};
use minicbor::{Decode, Encode};
use std::collections::BTreeMap;
use yard_common::ExitCause;
use yard_common::id::{AllocationId, AttemptNumber, JobId, NodeId, TaskIndex, TaskRange};
use yard_common::limits::CHAIN_TASKS_MAX;
use yard_core::agent::ChainLink;
use yard_core::command::Stamp;
use yard_core::state::State;

/// The record of one allocation, and of the attempts that ran on it: one attempt of a gang, or one
/// attempt of each task of a chain.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct AllocationRecord {
    /// The job that the allocation belongs to.
    #[n(0)]
    pub job: JobId,
    /// The attempts that were granted on the allocation. Each *link* is a range of tasks with an
    /// attempt number. An allocation for a single task has one link; a chain may have several.
    #[n(1)]
    pub links: Vec<ChainLink>,
    /// The node of each assignment, with the index of its group (a set of a job's nodes with the
    /// same requirements), in rank order.
    #[n(2)]
    pub assignments: Vec<(NodeId, u8)>,
    /// When the allocation was granted.
    #[n(3)]
    pub granted_at: Stamp,
    /// When each attempt was first reported as started, oldest first. Starts from before this
    /// coordinator joined the cluster may be missing.
    #[n(4)]
    pub attempt_starts: Vec<AttemptStart>,
    /// How each attempt finished, oldest first.
    #[n(5)]
    pub attempt_ends: Vec<AttemptEnd>,
    /// The unsuccessful exits that nodes reported, and the losses of nodes, oldest first. Each
    /// concerns one assignment in one attempt.
    #[n(6)]
    pub failures: Vec<AssignmentFailure>,
    /// Whether the job saves files, such as outputs. They can be downloaded only while this record
    /// exists.
    #[n(7)]
    #[cbor(default)]
    pub saves_files: bool,
    /// The names of the allocation's nodes.
    #[n(8)]
    #[cbor(default)]
    pub node_names: NodeNames,
    /// The network of a multi-node job, as `yard show` prints it.
    #[n(9)]
    pub network: Option<String>,
    /// The watchdog's findings, by task. Read them with [`AllocationRecord::watchdog_finding_of`].
    #[n(10)]
    #[cbor(default)]
    pub findings: BTreeMap<TaskIndex, WatchdogFinding>,
    /// The checkpoints, hangs and first failure of the attempt. `None` if the attempt has had none
    /// of these, or if the allocation is a chain of several tasks.
    #[n(11)]
    pub activity: Option<Box<AttemptActivity>>,
}

/// The names of nodes, recorded because the state drops a node's name when the node is removed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
#[cbor(transparent)]
pub struct NodeNames(#[n(0)] BTreeMap<NodeId, String>);

impl NodeNames {
    /// Records the name of each assignment's node, if that node is still in the state.
    pub(super) fn record_from_state(&mut self, state: &State, assignments: &[(NodeId, u8)]) {
        for (id, _) in assignments {
            if let Some(node) = state.nodes.get(*id) {
                self.0.insert(*id, node.name.to_string());
            }
        }
    }

    pub(super) fn contains(&self, node: NodeId) -> bool {
        self.0.contains_key(&node)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The name of a node, even if it was removed.
    pub fn name_of(&self, state: &State, node: NodeId) -> String {
        let name_if_removed = self.0.get(&node).filter(|_| state.nodes.get(node).is_none());
        name_if_removed.cloned().unwrap_or_else(|| yard_convert::node_name(state, node))
    }
}

/// An allocation's id and its record.
pub type AllocationEntry = (AllocationId, AllocationRecord);

/// The start of one attempt of a range of tasks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct AttemptStart {
    /// The tasks, and their attempt number.
    #[n(0)]
    pub link: ChainLink,
    /// When the start was reported.
    #[n(1)]
    pub started_at: Stamp,
}

/// The end of one attempt of a range of tasks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct AttemptEnd {
    /// The tasks.
    #[n(0)]
    pub tasks: TaskRange,
    /// Their attempt number.
    #[n(1)]
    pub attempt: AttemptNumber,
    /// Why the attempt finished.
    #[n(2)]
    pub cause: ExitCause,
    /// When the attempt finished.
    #[n(3)]
    pub ended_at: Stamp,
}

/// An unsuccessful exit of one assignment, as its node reported it, or the loss of that node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct AssignmentFailure {
    /// The tasks, and their attempt number.
    #[n(0)]
    pub link: ChainLink,
    /// The assignment's node.
    #[n(1)]
    pub node: NodeId,
    /// The assignment's group index.
    #[n(2)]
    pub group_index: u8,
    /// The local rank on that node that caused the failure, if there is one.
    #[n(3)]
    pub local_rank: Option<u32>,
    /// How the assignment's ranks exited.
    #[n(4)]
    pub cause: ExitCause,
}

impl AttemptEnd {
    pub(super) fn is_same_attempt(&self, other: &AttemptEnd) -> bool {
        (self.tasks, self.attempt) == (other.tasks, other.attempt)
    }
}

impl AssignmentFailure {
    pub(super) fn is_same_assignment_and_attempt(&self, other: &AssignmentFailure) -> bool {
        (self.link, self.node, self.group_index) == (other.link, other.node, other.group_index)
    }
}

impl AllocationRecord {
    /// The global rank that caused a failure. `None` if the job has left the state, or if the node
    /// reported no rank or one that its assignment does not have.
    pub fn global_rank_of(&self, state: &State, failure: &AssignmentFailure) -> Option<u32> {
        let task_shape = &state.jobs.get(self.job)?.compiled.shape;
        let groups = &task_shape.groups;
        let ranks_per_node = groups.get(usize::from(failure.group_index))?.ranks_per_node;
        let local_rank = failure.local_rank.filter(|local_rank| *local_rank < ranks_per_node)?;
        self.first_global_rank(state, failure.node, failure.group_index)?.checked_add(local_rank)
    }

    /// The global rank of an assignment's first rank. `None` if the job has left the state, or the
    /// allocation has no such assignment.
    pub fn first_global_rank(&self, state: &State, node: NodeId, group_index: u8) -> Option<u32> {
        let task_shape = &state.jobs.get(self.job)?.compiled.shape;
        let mut first_global_rank = 0u32;
        for &(assignment_node, assignment_group_index) in &self.assignments {
            if (assignment_node, assignment_group_index) == (node, group_index) {
                return Some(first_global_rank);
            }
            let ranks_per_node =
                task_shape.groups.get(usize::from(assignment_group_index))?.ranks_per_node;
            first_global_rank = first_global_rank.saturating_add(ranks_per_node);
        }
        None
    }

    /// Whether this attempt of a task was granted on the allocation. Attempt number 0 matches any
    /// attempt.
    pub fn has_attempt(&self, task: TaskIndex, attempt: AttemptNumber) -> bool {
        let is_match = |link: &ChainLink| {
            link.tasks.contains(task) && (attempt.0 == 0 || link.attempt == attempt)
        };
        self.links.iter().any(is_match)
    }

    /// The number of the task's attempt on this allocation.
    pub fn attempt_of(&self, task: TaskIndex) -> Option<AttemptNumber> {
        let link = self.links.iter().find(|link| link.tasks.contains(task));
        link.map(|link| link.attempt)
    }

    /// When the task's attempt started.
    pub fn start_of(&self, task: TaskIndex) -> Option<Stamp> {
        let start = self.attempt_starts.iter().find(|start| start.link.tasks.contains(task));
        start.map(|start| start.started_at)
    }

    /// Records that a node could not save the data of the attempt.
    pub(super) fn record_lost_writes(&mut self, node: NodeId, group_index: u8) {
        let Some(&link) = self.links.last().filter(|_| self.failures.is_empty()) else { return };
        let cause = ExitCause::WritesLost;
        self.failures.push(AssignmentFailure { link, node, group_index, local_rank: None, cause });
    }

    /// Records the first start report for each task, and ignores later ones: each node of a gang
    /// reports the start, and reports are repeated after a reconnection.
    pub(super) fn record_start(&mut self, link: ChainLink, started_at: Stamp) {
        let is_granted = self.links.iter().any(|granted_link| {
            granted_link.attempt == link.attempt && granted_link.tasks.contains(link.tasks.first)
        });
        if !is_granted || self.start_of(link.tasks.first).is_some() {
            return;
        }
        let is_full = self.attempt_starts.len() >= CHAIN_TASKS_MAX as usize;
        match self.attempt_starts.last_mut() {
            Some(last_start)
                if last_start.started_at == started_at
                    && is_contiguous(&last_start.link, &link) =>
            {
                last_start.link.tasks.len += link.tasks.len;
            }
            _ if is_full => {}
            _ => self.attempt_starts.push(AttemptStart { link, started_at }),
        }
    }

    /// Merges this record into another coordinator's record of the same allocation. Events that
    /// only this record has are assumed to be later, so they are appended.
    pub(super) fn merge_into(self, mut their_record: AllocationRecord) -> AllocationRecord {
        let AllocationRecord {
            links,
            attempt_starts,
            attempt_ends,
            failures,
            saves_files,
            node_names,
            activity,
            network,
            findings,
            ..
        } = self;
        findings.into_iter().for_each(|(task, finding)| their_record.merge_finding(task, finding));
        their_record.node_names.0.extend(node_names.0);
        their_record.saves_files |= saves_files;
        if let Some(activity) = activity {
            their_record.activity.get_or_insert_default().merge(*activity);
        }
        their_record.network = their_record.network.or(network);
        let is_in_their_record = |start: &AttemptStart| {
            let first_task = start.link.tasks.first;
            their_record
                .attempt_starts
                .iter()
                .any(|their_start| their_start.link.tasks.contains(first_task))
        };
        let new_starts: Vec<AttemptStart> =
            attempt_starts.into_iter().filter(|start| !is_in_their_record(start)).collect();
        their_record.attempt_starts.extend(new_starts);
        extend_unique(&mut their_record.links, links, |their_link, link| their_link == link);
        extend_unique(&mut their_record.attempt_ends, attempt_ends, AttemptEnd::is_same_attempt);
        extend_unique(
            &mut their_record.failures,
            failures,
            AssignmentFailure::is_same_assignment_and_attempt,
        );
        their_record
    }

    /// Records a `NodeLost` failure for each assignment on a lost node, which cannot report an
    /// exit.
    pub(super) fn record_node_loss(&mut self, node: NodeId) {
        let assignments_on_node =
            self.assignments.iter().filter(|(assignment_node, _)| *assignment_node == node);
        for &(_, group_index) in assignments_on_node {
            for link in &self.links {
                let failure = AssignmentFailure {
                    link: *link,
                    node,
                    group_index,
                    local_rank: None,
                    cause: ExitCause::NodeLost,
                };
                // A linear search is enough, since `failures` stays short. It grows with the number
                // of assignments times the number of links, and one of those is always 1: a
                // multi-node gang has one link, and a chain has one assignment.
                if !self.failures.contains(&failure) {
                    self.failures.push(failure);
                }
            }
        }
    }

    /// How the task's attempt finished.
    pub fn end_of(&self, task: TaskIndex) -> Option<&AttemptEnd> {
        self.attempt_ends.iter().find(|end| end.tasks.contains(task))
    }

    /// How one assignment, given as node and group index, exited in the attempt that `end`
    /// describes. `None` if the attempt failed and the node reported no exit of its own.
    pub fn exit_cause_of(&self, assignment: (NodeId, u8), end: &AttemptEnd) -> Option<ExitCause> {
        let is_reported_exit = |failure: &&AssignmentFailure| {
            let is_same_task = failure.link.tasks.contains(end.tasks.first);
            // The loss of a node does not show how its ranks exited.
            is_same_task
                && (failure.node, failure.group_index) == assignment
                && failure.cause != ExitCause::NodeLost
        };
        let Some(failure) = self.failures.iter().find(is_reported_exit) else {
            return end.cause.is_success().then_some(end.cause);
        };
        // When a rank fails, the other assignments of its gang are stopped, and they report that
        // rank's cause as their own. So an assignment that repeats the cause of the root failure
        // was only stopped.
        let is_failure_of_one_rank = matches!(
            failure.cause,
            ExitCause::Exited(_)
                | ExitCause::Signaled(_)
                | ExitCause::OutOfMemory
                | ExitCause::StartFailed(_)
                | ExitCause::GpuFault(_)
        );
        let repeats_root_failure = self
            .root_failure_of(end.tasks.first)
            .is_some_and(|root| root != failure && root.cause == failure.cause);
        let was_stopped = is_failure_of_one_rank && repeats_root_failure;
        Some(if was_stopped { ExitCause::StoppedWithGang } else { failure.cause })
    }

    /// The *root failure*, which ended the task's attempt: the first failure whose cause is the
    /// attempt's exit cause. This skips ranks that were only stopped as a consequence, such as
    /// after a node loss or a time limit. If the attempt has not ended, returns its first failure.
    pub fn root_failure_of(&self, task: TaskIndex) -> Option<&AssignmentFailure> {
        let attempt_cause = self.end_of(task).map(|end| end.cause);
        let mut failures = self.failures.iter().filter(|failure| failure.link.tasks.contains(task));
        failures.find(|failure| {
            attempt_cause.is_none_or(|attempt_cause| failure.cause == attempt_cause)
        })
    }

    /// The failure whose logs best explain the task's attempt: the root failure, or else the first
    /// one.
    pub fn most_relevant_failure_of(&self, task: TaskIndex) -> Option<&AssignmentFailure> {
        let first_failure = self.failures.iter().find(|failure| failure.link.tasks.contains(task));
        self.root_failure_of(task).or(first_failure)
    }
}

/// Appends those of `new_items` that `items` does not have yet.
fn extend_unique<T>(items: &mut Vec<T>, new_items: Vec<T>, is_same: impl Fn(&T, &T) -> bool) {
    for new_item in new_items {
        if !items.iter().any(|item| is_same(item, &new_item)) {
            items.push(new_item);
        }
    }
}

/// Whether `link` has the same attempt number as `previous`, and its tasks come right after those
/// of `previous`.
fn is_contiguous(previous: &ChainLink, link: &ChainLink) -> bool {
    previous.attempt == link.attempt && previous.tasks.end() == link.tasks.first
}
