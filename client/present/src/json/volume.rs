//! The JSON output for volumes and file servers.
//!
//! The key `can` lists the file operations that a volume supports. The state `Away` means that a
//! file server is unavailable. Both are released names, and cannot change.

use crate::view;
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::Value;
use std::collections::BTreeMap;
use yard_proto::v1;

/// A volume.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct Volume {
    /// The stored definition, with keys such as `kind`, `source` and `options`.
    #[serde(flatten)]
    pub definition: BTreeMap<String, Value>,
    /// The volume's name.
    pub name: String,
}

impl From<&v1::Volume> for Volume {
    fn from(volume: &v1::Volume) -> Self {
        Self {
            definition: serde_json::from_str(&volume.definition).unwrap_or_default(),
            name: volume.name.clone(),
        }
    }
}

/// A volume as `yard mount show` prints it.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct VolumeDetails {
    /// The volume's name and definition, as in `yard mount ls`.
    #[serde(flatten)]
    pub volume: Volume,
    /// The file operations that the volume supports; absent if they are unknown.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub can: Option<VolumeAbilities>,
    /// The number of running jobs that mount it.
    pub running_jobs: u32,
    /// The first few of those jobs.
    pub running_job_ids: Vec<u64>,
    /// The pools that mount it.
    pub pools: Vec<String>,
}

/// The file operations that a volume supports.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct VolumeAbilities {
    /// Whether a rename is atomic.
    pub rename_in_one_step: bool,
    /// Whether a file can be appended to.
    pub append: bool,
    /// Whether a part of a file can be overwritten.
    pub overwrite: bool,
    /// Whether file locks apply across nodes.
    pub lock_between_nodes: bool,
    /// The number of seconds until other nodes see a file after it is closed; null if changes never
    /// reach other nodes.
    pub seen_by_other_nodes_within_s: Option<u32>,
}

/// A directory that one node serves to the others.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct FileServer {
    /// The file server's name.
    pub name: String,
    /// The workspace's name.
    pub workspace: String,
    /// The node's name.
    pub node: String,
    /// The directory on the node.
    pub path: String,
    /// Whether jobs can only read it.
    pub read_only: bool,
    /// `Serving`, `Starting` or `Away`.
    pub state: &'static str,
    /// Why it is not serving; otherwise empty.
    pub reason: String,
    /// The capacity of its file system.
    pub bytes: u64,
    /// The free space.
    pub free_bytes: u64,
    /// The first few jobs that mount it.
    pub job_ids: Vec<u64>,
    /// The number of jobs that mount it.
    pub jobs: u32,
    /// The pools that mount it.
    pub pools: Vec<String>,
}

impl From<&v1::FileServer> for FileServer {
    fn from(server: &v1::FileServer) -> Self {
        let (state, _tone) = view::file_servers::state_name_and_tone(server);
        Self {
            name: server.name.clone(),
            workspace: server.workspace.clone(),
            node: server.node.clone(),
            path: server.directory.clone(),
            read_only: server.read_only,
            state,
            reason: server.problem.clone(),
            bytes: server.bytes,
            free_bytes: server.free_bytes,
            job_ids: server.job_ids.clone(),
            jobs: server.jobs,
            pools: server.pools.clone(),
        }
    }
}
