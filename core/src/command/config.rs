//! Commands that configure workspaces, pools, queues, quotas, settings and volumes.

use super::PoolSetupScript;
use crate::job::IsolationClass;
use crate::provision::CapacityOrder;
use crate::sharing::{QueuePolicy, QueueRules};
use crate::state::DataTree;
use minicbor::{Decode, Encode};
use yard_common::Amounts;
use yard_common::id::{PoolId, PrincipalId, QueueId, VolumeId, WorkspaceId};

/// A change to a workspace, pool, queue, quota, cluster setting, volume or named data.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum ConfigCommand {
    /// Creates a workspace with this name.
    #[n(0)]
    AddWorkspace(#[n(0)] String),
    /// Removes an empty workspace.
    #[n(1)]
    RemoveWorkspace(#[n(0)] WorkspaceId),
    /// Creates a pool with this name.
    #[n(2)]
    AddPool(#[n(0)] String, #[n(1)] PoolConfig),
    /// Changes a pool.
    #[n(3)]
    SetPool(#[n(0)] PoolId, #[n(1)] PoolConfig),
    /// Removes a pool that has no nodes and that no queue refers to.
    #[n(4)]
    RemovePool(#[n(0)] PoolId),
    /// Creates a queue with this name.
    #[n(5)]
    AddQueue(#[n(0)] String, #[n(1)] QueueConfig),
    /// Changes a queue.
    #[n(6)]
    SetQueue(#[n(0)] QueueId, #[n(1)] QueueConfig),
    /// Removes a queue without jobs.
    #[n(7)]
    RemoveQueue(#[n(0)] QueueId),
    /// Sets the quota of a scope; `None` removes it.
    #[n(8)]
    SetQuota(#[n(0)] QuotaScope, #[n(1)] Option<QuotaLimits>),
    /// Sets the cluster-wide setting with this name; `None` removes it.
    #[n(9)]
    SetClusterSetting(#[n(0)] String, #[n(1)] Option<String>),
    /// Defines a volume in a workspace. The API has already validated the definition, which
    /// contains no secret.
    #[n(10)]
    AddVolume {
        /// The volume's workspace.
        #[n(0)]
        workspace: WorkspaceId,
        /// Name within the workspace.
        #[n(1)]
        name: String,
        /// The definition, as canonical text.
        #[n(2)]
        definition: String,
    },
    /// Changes the definition of a volume.
    #[n(11)]
    SetVolume(#[n(0)] VolumeId, #[n(1)] String),
    /// Removes a volume.
    #[n(12)]
    RemoveVolume(#[n(0)] VolumeId),
    /// Sets the script that a pool's nodes run before they accept jobs; `None` removes it.
    #[n(13)]
    SetPoolSetup(#[n(0)] PoolId, #[n(1)] Option<PoolSetupScript>),
    /// Adds a version of named data, unless the newest version has the same owner and files. The
    /// reply is the version's number. Only an operator of the workspace may name another owner.
    #[n(14)]
    AddData {
        /// The workspace.
        #[n(0)]
        workspace: WorkspaceId,
        /// The name within the workspace.
        #[n(1)]
        name: String,
        /// The files, which the coordinators have stored.
        #[n(2)]
        tree: DataTree,
    },
    /// Removes versions of named data that no unfinished job reads. The actor must own them all, or
    /// be an operator of the workspace.
    #[n(15)]
    RemoveData {
        /// The workspace.
        #[n(0)]
        workspace: WorkspaceId,
        /// The name within the workspace.
        #[n(1)]
        name: String,
        /// The version; `None` for all.
        #[n(2)]
        number: Option<u32>,
    },
}

/// The settings of a pool, both in the state and in a command that replaces them. Older clients do
/// not know the optional fields, so in a command, `None` keeps the stored value of such a field.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct PoolConfig {
    /// A human-readable description.
    #[n(0)]
    pub description: String,
    /// The lease duration of the pool's nodes in milliseconds; 0 for the cluster's default.
    #[n(1)]
    pub lease_ms: u64,
    /// The paths that must be mount points on the pool's nodes, sorted; `None` if there are none.
    /// In a command, an empty list removes them.
    #[n(2)]
    pub required_mounts: Option<Vec<String>>,
    /// The volumes that are mounted for every job, sorted by path; `None` if there are none. In a
    /// command, an empty list removes them.
    #[n(3)]
    pub volumes: Option<Vec<PoolMount>>,
    /// How long `fenced` ranks outlive their node's last lease renewal, in milliseconds; `None` for
    /// the cluster's default. In a command, 0 restores the default.
    #[n(4)]
    pub fence_ms: Option<u64>,
    /// The default isolation class of jobs. In the state, `None` means `fenced`. In a command, it
    /// keeps the stored class.
    #[n(5)]
    pub isolation: Option<IsolationClass>,
    /// The default image of jobs. In a command, an empty string removes it.
    #[n(6)]
    pub image: Option<String>,
    /// The images that the pool's nodes pull in advance; `None` if there are none. In a command, an
    /// empty list removes them.
    #[n(7)]
    pub preload_images: Option<Vec<String>>,
    /// The networks that the pool's jobs may reach.
    #[n(8)]
    pub networks: Option<Box<yard_common::egress::Policy>>,
}

/// The mount of a volume in every job of a pool.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct PoolMount {
    /// The workspace of the volume and its credentials.
    #[n(0)]
    pub workspace: WorkspaceId,
    /// The volume's name within the workspace.
    #[n(1)]
    pub name: String,
    /// The mount point.
    #[n(2)]
    pub path: String,
}

/// The settings of a queue, both in the state and in a command that replaces them. A command
/// replaces all fields, except where a field's comment says otherwise.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct QueueConfig {
    /// Queues of higher priority are scheduled first.
    #[n(0)]
    pub priority: i32,
    /// The pools that the queue's tasks may use; empty for any pool.
    #[n(1)]
    pub pools: Vec<PoolId>,
    /// Whether the queue accepts new jobs.
    #[n(2)]
    pub accepts_jobs: bool,
    /// Whether the queue starts tasks.
    #[n(3)]
    pub starts_tasks: bool,
    /// The highest priority that a job may have.
    #[n(4)]
    pub job_priority_max: i32,
    /// The default time limit of an attempt, in milliseconds.
    #[n(5)]
    pub time_limit_default_ms: Option<u64>,
    /// The maximum time limit of an attempt, in milliseconds. If set, jobs without a time limit are
    /// rejected.
    #[n(6)]
    pub time_limit_max_ms: Option<u64>,
    /// Whether jobs are preemptible by default.
    #[n(7)]
    pub preemptible: bool,
    /// Whether spot or dedicated capacity is tried first among the queue's pools; `None` for the
    /// default. In a command, `None` keeps the stored value.
    #[n(8)]
    pub capacity_order: Option<CapacityOrder>,
    /// The scheduling settings; `None` for the defaults. In a command, `None` keeps the stored
    /// value.
    #[n(9)]
    pub policy: Option<QueuePolicy>,
    /// What the queue's users may request and do; `None` for no restrictions. In a command, `None`
    /// keeps the stored value, and gives a new queue the cluster's default.
    #[n(10)]
    pub rules: Option<Box<QueueRules>>,
}

impl Default for QueueConfig {
    /// An open queue without limits.
    fn default() -> Self {
        QueueConfig {
            priority: 0,
            pools: Vec::new(),
            accepts_jobs: true,
            starts_tasks: true,
            job_priority_max: yard_common::limits::PRIORITY_ABS_MAX,
            time_limit_default_ms: None,
            time_limit_max_ms: None,
            preemptible: false,
            capacity_order: None,
            policy: None,
            rules: None,
        }
    }
}

/// The jobs to which a quota applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub enum QuotaScope {
    /// All jobs of a queue together.
    #[n(0)]
    Queue(#[n(0)] QueueId),
    /// All jobs of a workspace together.
    #[n(1)]
    Workspace(#[n(0)] WorkspaceId),
    /// All jobs of one owner together, in all queues.
    #[n(2)]
    Owner(#[n(0)] PrincipalId),
    /// The jobs of one owner in this queue. The same quota applies to each owner separately.
    #[n(3)]
    EachOwnerInQueue(#[n(0)] QueueId),
}

/// The limits of a quota. A field that is `None` is unlimited, except that an owner's `jobs` and
/// `job_bytes` then have the per-user defaults.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct QuotaLimits {
    /// CPU, memory and disk that running tasks hold; a component that is 0 is unlimited.
    #[n(0)]
    pub amounts: Amounts,
    /// GPUs that running tasks hold, in ten-thousandths of a GPU.
    #[n(1)]
    pub gpu_parts: Option<u64>,
    /// The number of tasks that hold resources.
    #[n(2)]
    pub tasks: Option<u64>,
    /// The number of unfinished jobs.
    #[n(3)]
    pub jobs: Option<u64>,
    /// The memory that unfinished jobs occupy on each coordinator, in bytes.
    #[n(4)]
    pub job_bytes: Option<u64>,
}
