//! Details of an assignment, which the coordinator sends beside the desired set.

use crate::gang_tree::parent;
use minicbor::{Decode, Encode};
use yard_agent_base::cgroup::GrantedGpu;
use yard_agent_base::prepare_error::PrepareError;
use yard_common::egress::Policy;
use yard_common::id::{FeatureLevel, JobId, NodeId, TaskIndex, TaskRange};
use yard_common::{Amounts, ExitCause};
use yard_core::launch::{LaunchSpec, Starts};

/// Everything about one assignment that the desired set does not say.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Assignment {
    /// The job.
    #[n(0)]
    pub job: JobId,
    /// Its name.
    #[n(1)]
    pub job_name: String,
    /// Its workspace.
    #[n(2)]
    pub workspace: String,
    /// Its experiment.
    #[n(3)]
    pub experiment: Option<String>,
    /// Its owner's name.
    #[n(4)]
    pub owner: String,
    /// Its owner's unix account; none: the agent's own, if the agent is not root.
    #[n(5)]
    pub login: Option<String>,
    /// The job file in its canonical form, for agents of the version before.
    #[n(6)]
    pub spec: String,
    /// Tasks of the job.
    #[n(7)]
    pub task_count: u32,
    /// The group that runs here.
    #[n(8)]
    pub group: u8,
    /// The group's name.
    #[n(9)]
    pub group_name: String,
    /// Position of this node in `nodes`.
    #[n(10)]
    pub node_rank: u32,
    /// Every node of the gang in the order of its ranks.
    #[n(11)]
    pub nodes: Vec<GangNode>,
    /// GPUs that are granted here, in the order of the node's inventory.
    #[n(12)]
    pub gpus: Vec<GrantedGpu>,
    /// What is granted here.
    #[n(13)]
    pub amounts: Amounts,
    /// Parameters of tasks of the chain.
    #[n(14)]
    pub params: Vec<TaskParams>,
    /// Always empty: agents of the version before want it to be there.
    #[n(15)]
    pub inherited: Vec<(String, String)>,
    /// Always empty: see [`LaunchSpec::code`].
    #[n(16)]
    pub code_dir: Option<String>,
    /// The directory of submission.
    #[n(17)]
    pub submit_dir: Option<String>,
    /// How the task's last attempt ended.
    #[n(18)]
    pub last_cause: Option<ExitCause>,
    /// Tasks of the chain whose index, as people see it, is not their position within the job.
    #[n(19)]
    #[cbor(default)]
    pub shown: Vec<ShownTasks>,
    /// How long an attempt may run, by the job or its queue; none: as long as it likes.
    #[n(20)]
    pub time_limit_ms: Option<u64>,
    /// Ten-thousandths that it may use of each of its GPUs.
    #[n(21)]
    #[cbor(default)]
    pub gpu_parts: u16,
    /// The feature level of the cluster that sent it. Until it rises, an earlier agent may come
    /// back, and must be able to read how it ended.
    #[n(22)]
    #[cbor(default)]
    pub level: FeatureLevel,
    /// What to carry out; none: the coordinator is of the version before, see [`Assignment::spec`].
    #[n(23)]
    #[cbor(default)]
    pub launch: Option<LaunchSpec>,
    /// The pool's network restrictions, and the gang's IP addresses, which are exempt.
    #[n(24)]
    pub egress: Option<(Policy, Vec<String>)>,
}

/// One node of a gang.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct GangNode {
    /// Its group.
    #[n(0)]
    pub group: u8,
    /// Its name.
    #[n(1)]
    pub name: String,
    /// Where the others reach it.
    #[n(2)]
    pub address: String,
    /// Ranks on it.
    #[n(3)]
    pub ranks: u32,
    /// Its number; none: an agent of the version before wrote this.
    #[n(4)]
    #[cbor(default)]
    pub node: Option<NodeId>,
    /// Where its agent listens for those of the other nodes; 0: nowhere.
    #[n(5)]
    #[cbor(default)]
    pub port: u16,
    /// The address of its agent, which may be on another network than its ranks.
    #[n(6)]
    #[cbor(default)]
    pub agent_address: String,
}

/// Parameters of one task.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct TaskParams {
    /// The task.
    #[n(0)]
    pub task: TaskIndex,
    /// Name and value.
    #[n(1)]
    pub params: Vec<(String, String)>,
}

/// Neighbouring tasks of an array with gaps.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ShownTasks {
    /// Their positions within the job.
    #[n(0)]
    pub tasks: TaskRange,
    /// The index of the first as people see it; the others follow on.
    #[n(1)]
    pub first: TaskIndex,
}

impl Assignment {
    /// The index of a task as people see it: `array: 5,10` has the tasks 5 and 10, at the
    /// positions 0 and 1.
    #[must_use]
    pub fn shown(&self, task: TaskIndex) -> TaskIndex {
        let shown = self.shown.iter().find(|shown| shown.tasks.contains(task));
        shown.map_or(task, |shown| shown.first.saturating_add(task - shown.tasks.first))
    }

    /// This node.
    #[must_use]
    pub fn node(&self) -> Option<&GangNode> {
        self.nodes.get(self.node_rank as usize).filter(|node| node.group == self.group)
    }

    /// Whether its shim speaks to those of the other nodes. `is_local`: all of them are on this
    /// machine.
    pub fn is_linked(&self, is_local: bool) -> bool {
        let links = |launch: LaunchSpec| match launch.starts {
            Starts::Program(_) => true,
            // It may reach the others in a way of its own, and runs where there is no other.
            Starts::FirstRank => {
                launch.preflight || is_local || self.nodes.iter().all(|node| node.port > 0)
            }
            Starts::Ranks => launch.preflight,
        };
        self.nodes.len() > 1 && self.launch().is_ok_and(links)
    }

    /// A node that others would have to reach and cannot, as its agent does not listen.
    pub(super) fn unlinked(&self) -> Option<&GangNode> {
        let last = (self.nodes.len() as u32).checked_sub(1)?;
        // Those up to the parent of the last one have children.
        let calls = parent(last).filter(|_| self.is_linked(false))?;
        self.nodes.iter().take(calls as usize + 1).find(|node| node.port == 0)
    }

    /// What to tell if node and gang do not fit the job.
    pub(super) fn misfit(&self) -> PrepareError {
        let (node, nodes, group) = (self.node_rank, self.nodes.len(), self.group);
        PrepareError::Shape { node, nodes, group }
    }

    /// The first rank on this node.
    #[must_use]
    pub fn first_rank(&self) -> u32 {
        let before = self.nodes.iter().take(self.node_rank as usize);
        before.fold(0, |sum: u32, node| sum.saturating_add(node.ranks))
    }

    /// The same, counted within its group.
    #[must_use]
    pub fn first_role_rank(&self) -> u32 {
        let before = self.nodes.iter().take(self.node_rank as usize);
        let of_group = before.filter(|node| node.group == self.group);
        of_group.fold(0, |sum: u32, node| sum.saturating_add(node.ranks))
    }

    /// Ranks of the whole gang.
    #[must_use]
    pub fn world_size(&self) -> u32 {
        self.nodes.iter().fold(0, |sum: u32, node| sum.saturating_add(node.ranks))
    }
}
