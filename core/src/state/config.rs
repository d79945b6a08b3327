//! The objects that organize a cluster: workspaces, experiments, pools, queues and volumes.

use crate::command::{
    Inventory, MissingCapabilityReason, PathCheck, PathResult, PoolConfig, PoolSetupScript,
    QueueConfig, SetupId, SetupStage, capability,
};
use crate::job::{Group, NodeSize, SmallestNode};
use minicbor::{Decode, Encode};
use yard_common::Amounts;
use yard_common::id::WorkspaceId;

/// A workspace: the tenant that owns jobs, experiments, volumes and secrets.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Workspace {
    /// Unique name.
    #[n(0)]
    pub name: Box<str>,
    /// The number of the workspace's jobs in the state, including finished ones.
    #[n(1)]
    pub job_count: u64,
    /// The number of experiments, volumes and secrets in the workspace.
    #[n(2)]
    pub non_job_object_count: u64,
}

/// A named group of jobs.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Experiment {
    /// The workspace that owns the experiment.
    #[n(0)]
    pub workspace: WorkspaceId,
    /// The experiment's name within the workspace.
    #[n(1)]
    pub name: Box<str>,
    /// The number of the experiment's jobs in the state, including finished ones. The experiment is
    /// removed with its last job.
    #[n(2)]
    pub job_count: u64,
}

/// A named set of nodes.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Pool {
    /// Unique name.
    #[n(0)]
    pub name: Box<str>,
    /// The settings that operators have chosen.
    #[n(1)]
    pub settings: PoolConfig,
    /// The number of nodes.
    #[n(2)]
    pub node_count: u32,
    /// The size of the smallest node, counting the machine shapes of a managed pool too; `None` if
    /// the pool has neither nodes nor shapes.
    #[n(3)]
    pub smallest_node: Option<SmallestNode>,
    /// The setup script that the pool's nodes run before they accept jobs.
    #[n(4)]
    #[cbor(default)]
    pub setup: Option<PoolSetupScript>,
    /// The id of the latest change of `setup`, even if that change removed it.
    #[n(5)]
    #[cbor(default)]
    pub setup_id: SetupId,
    /// The sizes of the pool's nodes and shapes, sorted; `None` while the cluster's feature level
    /// is below `feature::replay::NODE_FAULTS`.
    #[n(6)]
    pub node_sizes: Option<Vec<NodeSize>>,
    /// The capabilities that nodes need for the pool's volumes, sorted; `None` if the pool has no
    /// volumes.
    #[n(7)]
    pub required_capabilities: Option<Vec<Box<str>>>,
}

impl Pool {
    /// The CPU, memory and disk that one of a job's node groups gets per node in this pool, with
    /// the `auto` amounts resolved. Does not apply to a job that takes whole nodes.
    #[must_use]
    pub fn per_node_amounts(&self, group: &Group) -> Amounts {
        match &self.node_sizes {
            Some(sizes) => group.auto_amounts(sizes),
            None => group.legacy_auto_amounts(&self.smallest_node.unwrap_or_default()),
        }
    }

    /// Whether a node with this inventory has yet to complete its setup. For a node of a managed
    /// pool (`is_managed`), setup includes the first connection of its agent. The agent may never
    /// connect, and a job that was placed on the node would then never start.
    #[must_use]
    pub fn is_setup_incomplete(&self, inventory: &Inventory, is_managed: bool) -> bool {
        let completion_report = inventory
            .setup
            .filter(|report| report.id == self.setup_id && report.stage == SetupStage::Done);
        // An agent reports its capabilities when it first connects.
        let has_agent_connected = inventory.capabilities.is_some();
        (self.setup.is_some() && completion_report.is_none())
            || (is_managed && !has_agent_connected)
    }

    /// The path checks for the file systems that the pool requires to be mounted on its nodes.
    pub fn path_checks(&self) -> impl Iterator<Item = PathCheck> {
        let required_mounts = self.settings.required_mounts.iter().flatten();
        required_mounts.map(|path| PathCheck {
            path: path.as_str().into(),
            login: None,
            must_be_mounted: true,
            sequence: 0,
        })
    }

    /// The required mounts that a node with this inventory lacks, each with the result of its
    /// check; the result is `None` if the node has not run the check yet.
    pub fn missing_mounts(
        &self,
        inventory: &Inventory,
    ) -> impl Iterator<Item = (PathCheck, Option<PathResult>)> {
        let with_result = |check: PathCheck| {
            let result =
                super::missing_path::find_result(inventory.path_results.as_ref(), &check).cloned();
            (check, result)
        };
        let is_present = |result: &Option<PathResult>| {
            result.as_ref().is_some_and(|result| result.absent_path.is_none())
        };
        self.path_checks().map(with_result).filter(move |(_, result)| !is_present(result))
    }

    /// The capabilities for the pool's volumes that a node with this inventory lacks, each with the
    /// reason.
    pub fn missing_capabilities(
        &self,
        inventory: &Inventory,
    ) -> impl Iterator<Item = (&str, MissingCapabilityReason)> {
        let required_capabilities = self.required_capabilities.iter().flatten();
        required_capabilities
            .filter_map(|name| Some((&**name, inventory.missing_capability_reason(name)?)))
    }

    /// Whether jobs write to the pool's volumes. An attempt in such a pool ends only once the
    /// written data is saved.
    #[must_use]
    pub fn has_writable_volumes(&self) -> bool {
        self.required_capabilities.iter().flatten().any(|name| **name == *capability::SAVE)
    }

    /// Whether a node with this inventory must get no new work, because it has a blocking health
    /// condition, or lacks a mount or capability that the pool requires. Setup is not considered.
    #[must_use]
    pub fn is_unhealthy(&self, inventory: &Inventory) -> bool {
        inventory.is_unhealthy()
            || self.missing_mounts(inventory).next().is_some()
            || self.missing_capabilities(inventory).next().is_some()
    }
}

/// A queue's name and settings. The jobs that wait in the queue are listed in
/// [`super::job::PendingIndex`].
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Queue {
    /// Unique name.
    #[n(0)]
    pub name: Box<str>,
    /// The settings that operators have chosen.
    #[n(1)]
    pub settings: QueueConfig,
    /// The number of the queue's jobs in the state, including finished ones.
    #[n(2)]
    pub job_count: u64,
}

/// A named volume of a workspace.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct VolumeRecord {
    /// The workspace that owns the volume.
    #[n(0)]
    pub workspace: WorkspaceId,
    /// The volume's name within the workspace.
    #[n(1)]
    pub name: Box<str>,
    /// The volume's definition, as canonical text. It contains no secret value.
    #[n(2)]
    pub definition: Box<str>,
}
