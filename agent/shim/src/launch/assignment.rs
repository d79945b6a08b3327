//! Details of an assignment, which the coordinator sends along with the desired set.

use crate::gang_tree::parent_node_rank;
use minicbor::{Decode, Encode};
use yard_agent_base::cgroup::GrantedGpu;
use yard_agent_base::prepare_error::PrepareError;
use yard_common::egress::Policy;
use yard_common::id::{FeatureLevel, JobId, NodeId, TaskIndex, TaskRange};
use yard_common::spec::parameter::{ParamValue, params_variable_value};
use yard_common::{Amounts, ExitCause};
use yard_core::launch::{LaunchSpec, StartMode};

/// The details of one assignment that the desired set does not contain.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct AssignmentDetails {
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
    /// The owner's Unix account. `None` selects the agent's own account. An agent that runs as root
    /// allows that only with the setting `jobs_as_agent`.
    #[n(5)]
    pub login: Option<String>,
    /// The job file in canonical form. It tells the job's own mounts from those of its pool.
    #[n(6)]
    pub job_file_json: String,
    /// The number of tasks in the job.
    #[n(7)]
    pub task_count: u32,
    /// The index of the job's node group that this node belongs to.
    #[n(8)]
    pub group_index: u8,
    /// The group's name.
    #[n(9)]
    pub group_name: String,
    /// Position of this node in `nodes`.
    #[n(10)]
    pub node_rank: u32,
    /// Every node of the gang, by node rank.
    #[n(11)]
    pub nodes: Vec<GangNode>,
    /// The GPUs that are granted on this node, in the order of the node's inventory.
    #[n(12)]
    pub gpus: Vec<GrantedGpu>,
    /// The resources that are granted on this node.
    #[n(13)]
    pub amounts: Amounts,
    /// The parameters of each task that this assignment runs.
    #[n(14)]
    pub params: Vec<TaskParams>,
    /// Always empty. After a rollback, 0.26.0 requires the field.
    #[n(15)]
    pub legacy_inherited_variables: Vec<(String, String)>,
    /// The directory from which the job was submitted.
    #[n(17)]
    pub submit_dir: Option<String>,
    /// How the task's previous attempt ended.
    #[n(18)]
    pub last_exit_cause: Option<ExitCause>,
    /// The user-visible indexes of the tasks that this assignment runs; see
    /// [`AssignmentDetails::array_index`]. A task is omitted if that index equals its position in
    /// the job.
    #[n(19)]
    #[cbor(default)]
    pub array_indexes: Vec<ArrayIndexRange>,
    /// The attempt's time limit, from the job or its queue; `None` if unlimited.
    #[n(20)]
    pub time_limit_ms: Option<u64>,
    /// The fraction of each granted GPU that the assignment gets, in parts per 10,000.
    #[n(21)]
    #[cbor(default)]
    pub gpu_parts: u16,
    /// The cluster's feature level when the assignment arrived. After a rollback, 0.26.0 reads it.
    #[n(22)]
    #[cbor(default)]
    pub feature_level: FeatureLevel,
    /// The launch spec; `None` if the coordinator could not compile one, or 0.1.0 wrote the file.
    #[n(23)]
    #[cbor(default)]
    pub launch: Option<LaunchSpec>,
    /// The pool's restrictions on outgoing connections, paired with the gang's IP addresses, which
    /// are exempt from them.
    #[n(24)]
    pub egress_policy_and_gang_addresses: Option<(Policy, Vec<String>)>,
}

/// One node of a gang.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct GangNode {
    /// The index of the job's node group that the node belongs to.
    #[n(0)]
    pub group_index: u8,
    /// The node's name.
    #[n(1)]
    pub name: String,
    /// The address at which other ranks reach it.
    #[n(2)]
    pub address: String,
    /// The number of ranks on the node.
    #[n(3)]
    pub rank_count: u32,
    /// The node's id; `None` if an older agent wrote this record.
    #[n(4)]
    #[cbor(default)]
    pub node_id: Option<NodeId>,
    /// The port on which its agent listens for other agents; 0 if it does not listen.
    #[n(5)]
    #[cbor(default)]
    pub agent_port: u16,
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
    /// The name and the value of each parameter.
    #[n(1)]
    pub params: Vec<(String, String)>,
    /// Each value as JSON; `None` if the types are inferred from the texts.
    #[n(2)]
    pub json_values: Option<Vec<String>>,
}

impl TaskParams {
    /// The value of `YARD_PARAMS`; `None` if it is too long.
    pub(super) fn to_json(&self) -> Option<String> {
        let mut json_values = self.json_values.iter().flatten();
        let to_typed = |(name, text): &(String, String)| {
            let typed_value = json_values.next().and_then(|json| ParamValue::from_json(json));
            (name.clone(), typed_value.unwrap_or_else(|| ParamValue::infer(text)))
        };
        params_variable_value(&Vec::from_iter(self.params.iter().map(to_typed)))
    }
}

/// A range of tasks with consecutive user-visible indexes, in an array whose indexes have gaps.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ArrayIndexRange {
    /// The tasks' positions within the job.
    #[n(0)]
    pub positions: TaskRange,
    /// The user-visible index of the first task.
    #[n(1)]
    pub first_array_index: TaskIndex,
}

impl AssignmentDetails {
    /// The launch spec.
    ///
    /// # Errors
    /// If the assignment has none.
    pub fn launch_spec(&self) -> Result<LaunchSpec, PrepareError> {
        self.launch.clone().ok_or(PrepareError::NoLaunchSpec)
    }

    /// The user-visible index of the task at a position: `array: 5,10` has the tasks 5 and 10, at
    /// positions 0 and 1.
    #[must_use]
    pub fn array_index(&self, position: TaskIndex) -> TaskIndex {
        let index_range =
            self.array_indexes.iter().find(|index_range| index_range.positions.contains(position));
        index_range.map_or(position, |index_range| {
            index_range.first_array_index.saturating_add(position - index_range.positions.first)
        })
    }

    /// This node's entry in `nodes`; `None` if that entry is missing, or belongs to another node
    /// group.
    #[must_use]
    pub fn this_node(&self) -> Option<&GangNode> {
        self.nodes.get(self.node_rank as usize).filter(|node| node.group_index == self.group_index)
    }

    /// Whether this shim uses a gang link, a connection to the shims of the other nodes.
    /// `is_single_host` means that all nodes run on this host, as in `yard dev`.
    pub fn uses_gang_link(&self, is_single_host: bool) -> bool {
        // The preflight check, in which the nodes test that they can reach each other, needs the
        // link.
        let uses_link = |launch: &LaunchSpec| match launch.start_mode {
            // A program such as `mpirun` starts the ranks of all nodes through the link.
            StartMode::Program(_) => true,
            // The first rank starts the others, and may reach their nodes without the link. So
            // without a preflight check the link is optional, and is used only if it can work: on a
            // single host, or if every agent listens for other agents.
            StartMode::FirstRank => {
                launch.has_preflight_check
                    || is_single_host
                    || self.nodes.iter().all(|node| node.agent_port > 0)
            }
            StartMode::Ranks => launch.has_preflight_check,
        };
        self.nodes.len() > 1 && self.launch.as_ref().is_some_and(uses_link)
    }

    /// Finds a node that would prevent a gang link: it is a parent in the gang's tree, but its
    /// agent does not listen for other agents.
    pub(super) fn non_listening_node(&self) -> Option<&GangNode> {
        let last_node_rank = (self.nodes.len() as u32).checked_sub(1)?;
        let is_single_host = false;
        // Nodes connect to their parents. The tree is filled in order of node rank, so every node
        // up to the last node's parent is a parent, and no later node is.
        let last_parent =
            parent_node_rank(last_node_rank).filter(|_| self.uses_gang_link(is_single_host))?;
        self.nodes.iter().take(last_parent as usize + 1).find(|node| node.agent_port == 0)
    }

    /// The error for an assignment whose node or gang is inconsistent with the job.
    pub(super) fn inconsistency_error(&self) -> PrepareError {
        PrepareError::AssignmentMismatch {
            node_rank: self.node_rank,
            node_count: self.nodes.len(),
            group: self.group_index,
        }
    }

    /// The global number of the first rank on this node.
    #[must_use]
    pub fn first_rank(&self) -> u32 {
        let preceding_nodes = self.nodes.iter().take(self.node_rank as usize);
        preceding_nodes.fold(0, |sum: u32, node| sum.saturating_add(node.rank_count))
    }

    /// The number of the first rank on this node, counted within the node's group.
    #[must_use]
    pub fn first_rank_in_group(&self) -> u32 {
        let preceding_nodes = self.nodes.iter().take(self.node_rank as usize);
        let preceding_in_group =
            preceding_nodes.filter(|node| node.group_index == self.group_index);
        preceding_in_group.fold(0, |sum: u32, node| sum.saturating_add(node.rank_count))
    }

    /// The number of ranks in the whole gang.
    #[must_use]
    pub fn world_size(&self) -> u32 {
        self.nodes.iter().fold(0, |sum: u32, node| sum.saturating_add(node.rank_count))
    }
}
