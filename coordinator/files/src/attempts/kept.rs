//! The record of one allocation.

use minicbor::{Decode, Encode};
use std::collections::BTreeMap;
use yard_common::ExitCause;
use yard_common::id::{AllocationId, AttemptNumber, JobId, NodeId, TaskIndex, TaskRange};
use yard_common::limits::CHAIN_TASKS_MAX;
use yard_core::agent::ChainLink;
use yard_core::command::Stamp;
use yard_core::state::State;

/// One allocation, with the attempts that ran on it in turn.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Kept {
    /// The job.
    #[n(0)]
    pub job: JobId,
    /// The attempts.
    #[n(1)]
    pub links: Vec<ChainLink>,
    /// Node and group of each share, in the order of the gang.
    #[n(2)]
    pub shares: Vec<(NodeId, u8)>,
    /// When it was granted.
    #[n(3)]
    pub granted: Stamp,
    /// When ranks of attempts were first told to run, in order. A member that came later does not
    /// know it of what ran then.
    #[n(4)]
    pub starts: Vec<Start>,
    /// How attempts ended, in order.
    #[n(5)]
    pub ends: Vec<End>,
    /// What nodes reported of ends that were no success, in order; each share once an attempt.
    #[n(6)]
    pub faults: Vec<Fault>,
    /// Whether its job saves files, which can be downloaded only while this is remembered.
    #[n(7)]
    #[cbor(default)]
    pub saves: bool,
    /// The names of its nodes.
    #[n(8)]
    #[cbor(default)]
    pub names: NodeNames,
    /// The network of a multi-node job, as `yard show` prints it.
    #[n(9)]
    pub network: Option<String>,
}

/// The names of nodes, which the state forgets when they are removed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
#[cbor(transparent)]
pub struct NodeNames(#[n(0)] BTreeMap<NodeId, String>);

impl NodeNames {
    /// Adds the nodes of these shares.
    pub(super) fn learn(&mut self, state: &State, shares: &[(NodeId, u8)]) {
        for (id, _) in shares {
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
    pub fn of(&self, state: &State, node: NodeId) -> String {
        let removed = self.0.get(&node).filter(|_| state.nodes.get(node).is_none());
        removed.cloned().unwrap_or_else(|| yard_convert::node_name(state, node))
    }
}

/// An allocation, and what is remembered of it.
pub type Noted = (AllocationId, Kept);

/// The start of attempts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Start {
    /// Which tasks, and their attempt.
    #[n(0)]
    pub link: ChainLink,
    /// When.
    #[n(1)]
    pub at: Stamp,
}

/// The end of attempts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct End {
    /// Which tasks.
    #[n(0)]
    pub tasks: TaskRange,
    /// Their attempt.
    #[n(1)]
    pub attempt: AttemptNumber,
    /// Why.
    #[n(2)]
    pub cause: ExitCause,
    /// When.
    #[n(3)]
    pub at: Stamp,
}

/// An end that was no success, as its node told it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Fault {
    /// Which tasks, and their attempt.
    #[n(0)]
    pub link: ChainLink,
    /// The node.
    #[n(1)]
    pub node: NodeId,
    /// The group of the share.
    #[n(2)]
    pub group: u8,
    /// The rank on that node, if one is to blame.
    #[n(3)]
    pub rank: Option<u32>,
    /// How the ranks there ended.
    #[n(4)]
    pub cause: ExitCause,
}

impl End {
    pub(super) fn is_of(&self, other: &End) -> bool {
        (self.tasks, self.attempt) == (other.tasks, other.attempt)
    }
}

impl Fault {
    pub(super) fn is_of(&self, other: &Fault) -> bool {
        (self.link, self.node, self.group) == (other.link, other.node, other.group)
    }
}

impl Kept {
    /// The rank of the attempt that a node blamed. One that the share has not got was made up.
    pub fn rank_of(&self, state: &State, fault: &Fault) -> Option<u32> {
        let groups = &state.jobs.get(self.job)?.plan.shape.groups;
        let ranks = groups.get(usize::from(fault.group))?.ranks_per_node;
        let local = fault.rank.filter(|local| *local < ranks)?;
        self.first_rank(state, fault.node, fault.group)?.checked_add(local)
    }

    /// The first rank of a share within its attempt, as far as the job is still known.
    pub fn first_rank(&self, state: &State, node: NodeId, group: u8) -> Option<u32> {
        let shape = &state.jobs.get(self.job)?.plan.shape;
        let mut first = 0u32;
        for share in &self.shares {
            if *share == (node, group) {
                return Some(first);
            }
            let ranks = shape.groups.get(usize::from(share.1))?.ranks_per_node;
            first = first.saturating_add(ranks);
        }
        None
    }

    /// Whether it has an attempt of a task; 0: any.
    pub fn has(&self, task: TaskIndex, attempt: AttemptNumber) -> bool {
        let is = |link: &ChainLink| {
            link.tasks.contains(task) && (attempt.0 == 0 || link.attempt == attempt)
        };
        self.links.iter().any(is)
    }

    /// The number of the attempt of a task.
    pub fn attempt_of(&self, task: TaskIndex) -> Option<AttemptNumber> {
        let link = self.links.iter().find(|link| link.tasks.contains(task));
        link.map(|link| link.attempt)
    }

    /// When ranks of a task's attempt had started.
    pub fn start_of(&self, task: TaskIndex) -> Option<Stamp> {
        let start = self.starts.iter().find(|start| start.link.tasks.contains(task));
        start.map(|start| start.at)
    }

    /// Takes the first word on each task: a gang has one from each of its nodes, and what was told
    /// is told again after a connection broke.
    pub(super) fn started(&mut self, link: ChainLink, at: Stamp) {
        let known = self
            .links
            .iter()
            .any(|known| known.attempt == link.attempt && known.tasks.contains(link.tasks.first));
        if !known || self.start_of(link.tasks.first).is_some() {
            return;
        }
        let full = self.starts.len() >= CHAIN_TASKS_MAX as usize;
        match self.starts.last_mut() {
            Some(last) if last.at == at && follows(&last.link, &link) => {
                last.link.tasks.len += link.tasks.len;
            }
            _ if full => {}
            _ => self.starts.push(Start { link, at }),
        }
    }

    /// The same allocation as another member knows it. What that one has not heard yet came later.
    pub(super) fn merge(self, mut theirs: Kept) -> Kept {
        let Kept { links, starts, ends, faults, saves, names, network, .. } = self;
        theirs.names.0.extend(names.0);
        theirs.saves |= saves;
        theirs.network = theirs.network.or(network);
        let is_known = |known: &[Start], new: &Start| {
            known.iter().any(|known| known.link.tasks.contains(new.link.tasks.first))
        };
        let starts = starts.into_iter().filter(|new| !is_known(&theirs.starts, new));
        theirs.starts.extend(starts.collect::<Vec<Start>>());
        add(&mut theirs.links, links, |known, new| known == new);
        add(&mut theirs.ends, ends, End::is_of);
        add(&mut theirs.faults, faults, Fault::is_of);
        theirs
    }

    /// The shares of a node are over without a word from it.
    pub(super) fn lost(&mut self, node: NodeId) {
        let groups = self.shares.iter().filter(|share| share.0 == node).map(|share| share.1);
        for group in groups {
            for link in &self.links {
                let fault =
                    Fault { link: *link, node, group, rank: None, cause: ExitCause::NodeLost };
                // Bounded: a gang has one link, and a chain one share.
                if !self.faults.contains(&fault) {
                    self.faults.push(fault);
                }
            }
        }
    }

    /// How the attempt of a task ended.
    pub fn end_of(&self, task: TaskIndex) -> Option<&End> {
        self.ends.iter().find(|end| end.tasks.contains(task))
    }

    /// How the share of a node ended, of tasks that ended together; nothing where nobody told.
    pub fn exit_of(&self, share: (NodeId, u8), end: &End) -> Option<ExitCause> {
        let is = |fault: &&Fault| {
            let of = fault.link.tasks.contains(end.tasks.first);
            // That the node was lost is no word of how its ranks ended.
            of && (fault.node, fault.group) == share && fault.cause != ExitCause::NodeLost
        };
        let told = self.faults.iter().find(is).map(|fault| fault.cause);
        told.or(end.cause.is_success().then_some(end.cause))
    }

    /// Who failed first in the attempt of a task, and for whom it ended. Ranks that were stopped
    /// since, for a lost node or a time limit, are not to blame.
    pub fn fault_of(&self, task: TaskIndex) -> Option<&Fault> {
        let cause = self.end_of(task).map(|end| end.cause);
        let mut told = self.faults.iter().filter(|fault| fault.link.tasks.contains(task));
        told.find(|fault| cause.is_none_or(|cause| fault.cause == cause))
    }

    /// Whose last words tell most of an attempt of a task: who is to blame, else whoever ended
    /// first.
    pub fn telling_of(&self, task: TaskIndex) -> Option<&Fault> {
        let first = self.faults.iter().find(|fault| fault.link.tasks.contains(task));
        self.fault_of(task).or(first)
    }
}

/// Adds what is not there yet.
fn add<T>(known: &mut Vec<T>, new: Vec<T>, is_same: impl Fn(&T, &T) -> bool) {
    for one in new {
        if !known.iter().any(|known| is_same(known, &one)) {
            known.push(one);
        }
    }
}

/// Whether a link goes on where another one ends.
fn follows(before: &ChainLink, link: &ChainLink) -> bool {
    before.attempt == link.attempt && before.tasks.end() == link.tasks.first
}
