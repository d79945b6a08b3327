//! The input file in a shim's directory: the shim's assignment, and the node's settings.

use super::assignment::AssignmentDetails;
use minicbor::{Decode, Encode};
use std::path::PathBuf;
use yard_agent_base::account::{self, Account, AccountPolicyRef};
use yard_agent_base::cgroup::{CgroupSupport, GpuDeviceFiles};
use yard_agent_base::checksummed;
use yard_agent_base::prepare_error::PrepareError;
use yard_agent_data::packages;
use yard_common::id::BootId;
use yard_core::agent::{AssignmentId, Chain, Isolation};

/// The input that a shim receives from the agent.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct ShimInput {
    /// The assignment's id.
    #[n(0)]
    pub id: AssignmentId,
    /// The tasks to run.
    #[n(1)]
    pub chain: Chain,
    /// The isolation class, which selects the lease deadline that the shim enforces.
    #[n(2)]
    pub isolation: Isolation,
    /// The assignment's details.
    #[n(3)]
    pub assignment: AssignmentDetails,
    /// The node's settings.
    #[n(4)]
    pub settings: NodeSettings,
    /// How much longer this assignment's lease is than the node's, in milliseconds. It is added to
    /// the node's lease deadline.
    #[n(5)]
    #[cbor(default)]
    pub lease_excess_ms: u64,
}

/// Settings that are the same for all assignments of a node.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct NodeSettings {
    /// The node's name.
    #[n(0)]
    pub node_name: String,
    /// The agent's data directory.
    #[n(1)]
    pub data_directory: String,
    /// The node's boot id at the time when these settings were written.
    #[n(2)]
    pub boot_id: BootId,
    /// The default `PATH` of jobs.
    #[n(3)]
    pub job_search_path: String,
    /// The path of the `yard` executable.
    #[n(4)]
    pub yard_executable: String,
    /// If all nodes run on one host, the directory through which a gang's shims communicate.
    #[n(5)]
    pub gang_dir: Option<String>,
    /// The parent directory of the jobs' v2 cgroups.
    #[n(6)]
    pub cgroup_v2_root: Option<String>,
    /// The controllers that are available in that directory.
    #[n(7)]
    pub cgroup_v2_controllers: Vec<String>,
    /// The parent directories of the jobs' v1 cgroups, by controller.
    #[n(8)]
    pub cgroup_v1_roots: Vec<(String, String)>,
    /// Whether jobs whose owner has no Unix account run as the agent's own account, even if that is
    /// root.
    #[n(9)]
    pub runs_jobs_as_agent: bool,
    /// Whether BPF programs can be attached to v2 cgroups.
    #[n(10)]
    #[cbor(default)]
    pub has_device_bpf: bool,
    /// Whether a job's CPUs are a hard quota, not only a weight.
    #[n(11)]
    #[cbor(default)]
    pub enforces_cpu_limits: bool,
    /// The login names of the root-equivalent accounts that jobs may run as.
    #[n(12)]
    #[cbor(default)]
    pub root_logins: Vec<String>,
    /// Where to find the mapping from GPUs to their device files.
    #[n(13)]
    #[cbor(default)]
    pub gpu_device_files: GpuDeviceFiles,
    /// Whether the data directory's file system lacks support for punching holes in files.
    #[n(14)]
    #[cbor(default)]
    pub lacks_hole_punching: bool,
    /// The name and the path of each program that mounts volumes of the kind `custom`.
    #[n(15)]
    #[cbor(default)]
    pub volume_programs: Vec<(String, String)>,
    /// The settings for installing Python packages.
    #[n(16)]
    #[cbor(default)]
    pub packages: packages::PackageSettings,
    /// The size limit of the package and input cache; `None` for a default fraction of the disk.
    #[n(17)]
    pub cache_bytes: Option<u64>,
    /// Names or GIDs of the Unix groups that jobs run without, even if their user is a member.
    #[n(18)]
    #[cbor(default)]
    pub dropped_groups: Vec<String>,
    /// Whether the node belongs to a managed pool.
    #[n(19)]
    #[cbor(default)]
    pub is_managed: bool,
    /// Whether jobs are kept from connecting to each other's loopback servers.
    #[n(20)]
    #[cbor(default)]
    pub isolates_loopback: bool,
}

impl NodeSettings {
    /// Stores the node's cgroup support in the settings.
    #[must_use]
    pub fn with_cgroups(mut self, support: &CgroupSupport) -> NodeSettings {
        let to_text = |path: &PathBuf| path.to_string_lossy().into_owned();
        self.cgroup_v2_root = support.v2_root.as_ref().map(to_text);
        self.cgroup_v2_controllers = support.v2_controllers.clone();
        self.cgroup_v1_roots = support
            .v1_roots
            .iter()
            .map(|(controller, path)| (controller.clone(), to_text(path)))
            .collect();
        self.has_device_bpf = support.has_device_bpf;
        self.isolates_loopback = support.isolates_loopback;
        self
    }

    /// The node's cgroup support.
    #[must_use]
    pub fn cgroups(&self) -> CgroupSupport {
        CgroupSupport {
            v2_root: self.cgroup_v2_root.as_ref().map(PathBuf::from),
            v2_controllers: self.cgroup_v2_controllers.clone(),
            v1_roots: self
                .cgroup_v1_roots
                .iter()
                .map(|(controller, path)| (controller.clone(), path.into()))
                .collect(),
            has_device_bpf: self.has_device_bpf,
            isolates_loopback: self.isolates_loopback,
            // Not stored in the settings: the agent, not the shim, blocks the addresses that jobs
            // must not reach.
            enforces_blocklist: false,
        }
    }
}

impl ShimInput {
    /// The Unix account that the ranks run as.
    ///
    /// # Errors
    /// If the account does not exist, or the node does not let jobs run as it.
    pub fn resolve_account(&self) -> Result<Account, PrepareError> {
        let policy = AccountPolicyRef {
            node: &self.settings.node_name,
            allows_agent_account: self.settings.runs_jobs_as_agent,
            root_logins: &self.settings.root_logins,
            dropped_groups: &self.settings.dropped_groups,
        };
        account::resolve_with_policy_ref(self.assignment.login.as_deref(), &policy)
    }

    /// Encodes the input file: a CRC-32, then CBOR.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        checksummed::encode(self)
    }

    /// Decodes the input file.
    ///
    /// # Errors
    /// If the file is corrupt, or from an incompatible release.
    pub fn from_bytes(bytes: &[u8]) -> Result<ShimInput, PrepareError> {
        checksummed::decode(bytes)
            .map_err(|error| PrepareError::UnreadableShimInput(error.to_string()))
    }
}
