//! Named data, and the space that a user's files take.

use super::{convert_all, none_if_empty};
use crate::text::shell_quote;
use schemars::JsonSchema;
use serde::Serialize;
use yard_proto::v1;

/// A version of named data.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct DataVersion {
    /// The workspace that shares the data.
    pub workspace: String,
    /// The data's name.
    pub name: String,
    /// The version's number, from 1.
    pub version: u32,
    /// The user whose quota the files count toward.
    pub owner: String,
    /// The total size of the files.
    pub size_bytes: u64,
    /// The number of files and symlinks.
    pub files: u32,
    /// When the version was stored.
    pub created_wall_ms: u64,
    /// The output that the version was made from, such as `812:model`; null for an upload.
    pub origin: Option<String>,
}

impl From<&v1::DataVersion> for DataVersion {
    fn from(version: &v1::DataVersion) -> Self {
        Self {
            workspace: version.workspace.clone(),
            name: version.name.clone(),
            version: version.version,
            owner: version.owner.clone(),
            size_bytes: version.size_bytes,
            files: version.files,
            created_wall_ms: version.created_wall_ms,
            origin: none_if_empty(&version.origin),
        }
    }
}

/// The result of `yard data put`.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct DataUpload {
    /// The version that has the files.
    #[serde(flatten)]
    pub version: DataVersion,
    /// The size of the file data that was sent.
    pub sent_bytes: u64,
}

/// The result of `yard data get`.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct DataDownload {
    /// The version that was read.
    #[serde(flatten)]
    pub version: DataVersion,
    /// The local file or directory.
    pub path: String,
}

/// The files that a user stores in the cluster.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct StorageUsage {
    /// The space on the coordinator where the files take the most. Shared data counts once.
    pub used_bytes: u64,
    /// The limit of `used_bytes`.
    pub quota_bytes: u64,
    /// The space in the cluster's bucket.
    pub bucket_used_bytes: u64,
    /// The limit of `bucket_used_bytes`; 0 without a bucket.
    pub bucket_quota_bytes: u64,
    /// The largest jobs and versions, largest first.
    pub items: Vec<StoredItem>,
    /// The number of further items.
    pub omitted_item_count: u32,
}

impl From<&v1::StorageUsage> for StorageUsage {
    fn from(usage: &v1::StorageUsage) -> Self {
        Self {
            used_bytes: usage.used_bytes,
            quota_bytes: usage.quota_bytes,
            bucket_used_bytes: usage.bucket_used_bytes,
            bucket_quota_bytes: usage.bucket_quota_bytes,
            items: convert_all(&usage.items),
            omitted_item_count: usage.omitted_item_count,
        }
    }
}

/// The files of one job, or of one version of named data.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct StoredItem {
    /// The job's id; null for named data.
    pub job_id: Option<u64>,
    /// The job's name, or `NAME@VERSION`.
    pub name: String,
    /// The workspace of the job or the data.
    pub workspace: String,
    /// The total size of the files.
    pub size_bytes: u64,
    /// When the files were stored.
    pub stored_wall_ms: u64,
    /// The command that deletes the files.
    pub remove_command: String,
}

impl From<&v1::StoredItem> for StoredItem {
    fn from(item: &v1::StoredItem) -> Self {
        let (name, workspace) = (shell_quote(&item.name), shell_quote(&item.workspace));
        Self {
            job_id: item.job_id,
            name: item.name.clone(),
            workspace: item.workspace.clone(),
            size_bytes: item.size_bytes,
            stored_wall_ms: item.stored_wall_ms,
            remove_command: match item.job_id {
                Some(id) => format!("yard rm {id}"),
                None => format!("yard data rm {name} --workspace {workspace}"),
            },
        }
    }
}
