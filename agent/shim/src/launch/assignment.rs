//! Details of an assignment, which the coordinator sends along with the desired set.

use crate::gang_tree::parent;
use minicbor::{Decode, Encode};
use yard_agent_base::cgroup::GrantedGpu;
use yard_agent_base::prepare_error::PrepareError;
use yard_common::egress::Policy;
use yard_common::id::{FeatureLevel, JobId, NodeId, TaskIndex, TaskRange};
use yard_common::{Amounts, ExitCause};
use yard_core::launch::{LaunchSpec, Starts};

/// The details of one assignment that the desired set does not contain.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Assignment {
    /// The job.
    #[n(0)]
    pub job: JobId,
    /// The job's name.
    #[n(1)]
    pub job_name: String,
    /// The job's workspace.
    #[n(2)]
    pub workspace: String,
    /// The job's experiment.
    #[n(3)]
    pub experiment: Option<String>,
    /// The name of the job's owner.
    #[n(4)]
    pub owner: String,
    /// The owner's Unix account; `None` for the agent's own account, if the agent is not root.
    #[n(5)]
    pub login: Option<String>,
    /// The job file in canonical form, for agents that predate launch specs.
    #[n(6)]
    pub spec: String,
    /// The number of tasks in the job.
    #[n(7)]
    pub task_count: u32,
    /// The job's node group that this node belongs to.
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
    /// The resources that are granted on this node.
    #[n(13)]
    pub amounts: Amounts,
    /// The parameters of the chain's tasks.
    #[n(14)]
    pub params: Vec<TaskParams>,
    /// Always empty. Older agents require the field.
    #[n(15)]
    pub inherited: Vec<(String, String)>,
    /// Always empty: see [`LaunchSpec::code`].
    #[n(16)]
    pub code_dir: Option<String>,
    /// The directory from which the job was submitted.
    #[n(17)]
    pub submit_dir: Option<String>,
    /// How the task's last attempt ended.
    #[n(18)]
    pub last_cause: Option<ExitCause>,
    /// Tasks of the chain whose user-visible index differs from their position within the job.
    #[n(19)]
    #[cbor(default)]
    pub display_indexes: Vec<TaskIndexRun>,
    /// The attempt's time limit, from the job or its queue; `None` if unlimited.
    #[n(20)]
    pub time_limit_ms: Option<u64>,
    /// The share of each granted GPU, in ten-thousandths.
    #[n(21)]
    #[cbor(default)]
    pub gpu_parts: u16,
    /// The cluster's feature level. Until it rises, the agent may be rolled back, and the older
    /// agent must be able to read the exit cause.
    #[n(22)]
    #[cbor(default)]
    pub level: FeatureLevel,
    /// The launch spec; `None` from an older coordinator, which sends only [`Assignment::spec`].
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
    /// The job's node group that it belongs to.
    #[n(0)]
    pub group: u8,
    /// The node's name.
    #[n(1)]
    pub name: String,
    /// The address at which other ranks reach it.
    #[n(2)]
    pub address: String,
    /// The number of ranks on the node.
    #[n(3)]
    pub ranks: u32,
    /// The node's id; `None` if an older agent wrote this record.
    #[n(4)]
    #[cbor(default)]
    pub node: Option<NodeId>,
    /// The port on which its agent listens for other agents; 0 if it does not listen.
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

/// A run of tasks with consecutive indexes, in an array whose indexes have gaps.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct TaskIndexRun {
    /// Their positions within the job.
    #[n(0)]
    pub tasks: TaskRange,
    /// The user-visible index of the first task.
    #[n(1)]
    pub first: TaskIndex,
}

impl Assignment {
    /// The user-visible index of a task: `array: 5,10` has the tasks 5 and 10, at positions 0 and
    /// 1.
    #[must_use]
    pub fn display_index(&self, task: TaskIndex) -> TaskIndex {
        let shown = self.display_indexes.iter().find(|shown| shown.tasks.contains(task));
        shown.map_or(task, |shown| shown.first.saturating_add(task - shown.tasks.first))
    }

    /// This node.
    #[must_use]
    pub fn node(&self) -> Option<&GangNode> {
        self.nodes.get(self.node_rank as usize).filter(|node| node.group == self.group)
    }

    /// Whether this shim communicates with the shims of the other nodes. `is_local` means that all
    /// nodes run on this machine.
    pub fn needs_gang_link(&self, is_local: bool) -> bool {
        let needs_link = |launch: LaunchSpec| match launch.starts {
            Starts::Program(_) => true,
            // The first rank may have its own way to reach the other nodes, so the job also runs if
            // the agents cannot be linked.
            Starts::FirstRank => {
                launch.preflight || is_local || self.nodes.iter().all(|node| node.port > 0)
            }
            Starts::Ranks => launch.preflight,
        };
        self.nodes.len() > 1 && self.launch_spec().is_ok_and(needs_link)
    }

    /// A node that other nodes must connect to, but whose agent does not listen.
    pub(super) fn unreachable_node(&self) -> Option<&GangNode> {
        let last = (self.nodes.len() as u32).checked_sub(1)?;
        // In the gang's tree, the nodes up to the last node's parent have children.
        let last_parent = parent(last).filter(|_| self.needs_gang_link(false))?;
        self.nodes.iter().take(last_parent as usize + 1).find(|node| node.port == 0)
    }

    /// The error for an assignment whose node or gang is inconsistent with the job.
    pub(super) fn shape_error(&self) -> PrepareError {
        let node = self.node_rank;
        let nodes = self.nodes.len();
        let group = self.group;
        PrepareError::Shape { node, nodes, group }
    }

    /// The first rank on this node.
    #[must_use]
    pub fn first_rank(&self) -> u32 {
        let before = self.nodes.iter().take(self.node_rank as usize);
        before.fold(0, |sum: u32, node| sum.saturating_add(node.ranks))
    }

    /// The first rank on this node, counted within the node's group.
    #[must_use]
    pub fn first_role_rank(&self) -> u32 {
        let before = self.nodes.iter().take(self.node_rank as usize);
        let of_group = before.filter(|node| node.group == self.group);
        of_group.fold(0, |sum: u32, node| sum.saturating_add(node.ranks))
    }

    /// The number of ranks in the whole gang.
    #[must_use]
    pub fn world_size(&self) -> u32 {
        self.nodes.iter().fold(0, |sum: u32, node| sum.saturating_add(node.ranks))
    }
}
