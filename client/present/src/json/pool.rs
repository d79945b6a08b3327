//! Pools, with their images and setup scripts.
//!
//! The JSON keys cannot be renamed. They use `needs` for required paths, `floor` for the per-node
//! minimum, and `due` for pending. A [`Finding`] describes a problem and how to fix it; a
//! [`PoolFinding`] is the result of a check, which may have passed.

use super::{Amounts, Finding, ManagedPool, convert_all};
use crate::text;
use schemars::JsonSchema;
use serde::Serialize;
use std::collections::BTreeMap;
use yard_proto::v1;

/// A pool of nodes.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct Pool {
    /// The pool's id.
    pub id: u32,
    /// The pool's name.
    pub name: String,
    /// A description for people.
    pub description: String,
    /// The duration of its nodes' leases; 0 for the cluster's default.
    pub lease_ms: u64,
    /// How long fenced ranks keep running after the last lease renewal; 0 for the cluster's
    /// default.
    pub fence_ms: Option<u64>,
    /// `lease_ms`, or else the default for the cluster's size. A coordinator grants no lease longer
    /// than its own setting `longest_lease_ms`.
    pub effective_lease_ms: Option<u64>,
    /// The fence time in effect: `fence_ms` or the default, but at least three times the longest
    /// lease of any pool.
    pub effective_fence_ms: Option<u64>,
    /// The default isolation class of its jobs.
    pub isolation: Option<String>,
    /// The paths that each node must have.
    pub needs: Vec<String>,
    /// The volumes that its jobs mount.
    pub mounts: Vec<PoolMount>,
    /// The networks that its jobs may connect to.
    pub allow_networks: Vec<String>,
    /// The networks that its jobs may not connect to.
    pub deny_networks: Vec<String>,
    /// The default container image.
    pub image: Option<String>,
    /// The images that each node pulls in advance.
    pub preload: Vec<String>,
    /// Whether the nodes can use these images.
    pub image_status: Vec<PoolImageStatus>,
    /// The number of nodes.
    pub nodes: u32,
    /// The resources that every node has at least.
    pub floor: Option<Amounts>,
    /// The lowest number of GPUs among the nodes that have any.
    pub floor_gpus: u32,
    /// The setup script and its progress.
    pub setup: Option<PoolSetup>,
    /// The autoscaling settings and status; null without a provider.
    pub managed: Option<ManagedPool>,
}

impl From<&v1::Pool> for Pool {
    fn from(pool: &v1::Pool) -> Self {
        let settings = pool.settings.clone().unwrap_or_default();
        let networks = settings.networks.unwrap_or_default();
        Self {
            id: pool.id,
            name: pool.name.clone(),
            description: settings.description.clone(),
            lease_ms: settings.lease_ms,
            fence_ms: settings.fence_ms,
            effective_lease_ms: pool.effective_lease_ms,
            effective_fence_ms: pool.effective_fence_ms,
            isolation: (settings.isolation != 0).then(|| text::isolation(settings.isolation)),
            needs: settings.needs.unwrap_or_default().paths,
            mounts: convert_all(&settings.mounts.unwrap_or_default().mounts),
            allow_networks: networks.allow,
            deny_networks: networks.deny,
            image: settings.image.clone(),
            preload: settings.preload.unwrap_or_default().references,
            image_status: convert_all(&pool.image_status),
            nodes: pool.nodes,
            floor: pool.floor.as_ref().map(Amounts::from),
            floor_gpus: pool.floor_gpus,
            setup: pool.setup.as_ref().map(PoolSetup::from),
            managed: pool.managed.as_ref().map(ManagedPool::from),
        }
    }
}

/// A volume that the jobs of a pool mount.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct PoolMount {
    /// The volume's workspace.
    pub workspace: String,
    /// The volume's name.
    pub name: String,
    /// The mount point.
    pub path: String,
}

impl From<&v1::PoolMount> for PoolMount {
    fn from(mount: &v1::PoolMount) -> Self {
        Self {
            workspace: mount.workspace.clone(),
            name: mount.name.clone(),
            path: mount.path.clone(),
        }
    }
}

/// Whether the nodes of a pool can use an image.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct PoolImageStatus {
    /// The image's reference.
    pub reference: String,
    /// The number of nodes that have checked it.
    pub checked_nodes: u32,
    /// The number of nodes that cannot use it.
    pub failed_nodes: u32,
    /// One of those nodes.
    pub node: Option<String>,
    /// That node's error.
    pub problem: Option<String>,
}

impl From<&v1::PoolImageStatus> for PoolImageStatus {
    fn from(status: &v1::PoolImageStatus) -> Self {
        let has_failed = status.failed_nodes > 0;
        Self {
            reference: status.reference.clone(),
            checked_nodes: status.checked_nodes,
            failed_nodes: status.failed_nodes,
            node: has_failed.then(|| status.node.clone()),
            problem: has_failed.then(|| status.problem.clone()),
        }
    }
}

/// A pool's setup script and its progress.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct PoolSetup {
    /// Increases when the script changes.
    pub revision: u32,
    /// The number of nodes on which it succeeded.
    pub nodes_done: u32,
    /// The number of nodes on which it failed.
    pub nodes_failed: u32,
    /// The number of nodes that still have to run it.
    pub nodes_due: u32,
    /// The script itself; absent if you may not read it.
    #[serde(flatten)]
    pub script: Option<SetupScript>,
}

impl From<&v1::PoolSetup> for PoolSetup {
    fn from(setup: &v1::PoolSetup) -> Self {
        Self {
            revision: setup.revision,
            nodes_done: setup.nodes_done,
            nodes_failed: setup.nodes_failed,
            nodes_due: setup.nodes_due,
            script: setup.setup.as_ref().map(SetupScript::from),
        }
    }
}

/// The script that prepares each node of a pool.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct SetupScript {
    /// The shell command.
    pub command: String,
    /// Its environment variables.
    pub variables: BTreeMap<String, String>,
    /// Its time limit.
    pub timeout_ms: u64,
}

impl From<&v1::Setup> for SetupScript {
    fn from(script: &v1::Setup) -> Self {
        let variables =
            script.variables.iter().map(|variable| (variable.name.clone(), variable.value.clone()));
        Self {
            command: script.command.clone(),
            variables: variables.collect(),
            timeout_ms: script.timeout_ms,
        }
    }
}

/// The result of `yard pool stop`.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct PoolStop {
    /// Whether it is confirmed that no VM remains.
    pub complete: bool,
    /// The pools that were stopped.
    pub pools: Vec<StoppedPool>,
    /// The VMs that still exist.
    pub vms: Vec<RemainingVm>,
    /// Why there may be further VMs.
    pub problems: Vec<Finding>,
}

/// A pool whose size was set to 0.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct StoppedPool {
    /// The pool's name.
    pub name: String,
    /// Its previous minimum size.
    pub previous_min: u32,
    /// Its previous maximum size.
    pub previous_max: u32,
    /// The command that restores this size.
    pub undo: Option<String>,
}

/// A VM that still exists after its pool was stopped.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct RemainingVm {
    /// The VM's name.
    pub name: String,
    /// The pool's name, if it is known.
    pub pool: Option<String>,
    /// The provider's name.
    pub provider: String,
    /// The VM's status.
    pub status: &'static str,
    /// The hourly price, in millionths of the currency.
    pub price_micros: Option<u64>,
    /// Why it still exists.
    #[serde(flatten)]
    pub why: Finding,
}

/// The result of one check of `yard pool check`.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct PoolFinding {
    /// What was checked.
    pub subject: String,
    /// `Ok`, `Warning` or `Failed`.
    pub outcome: &'static str,
    /// A description for people.
    pub message: String,
}
