//! Scheduled backups, and the size of the bucket.

use schemars::JsonSchema;
use serde::Serialize;
use yard_proto::v1;

/// The state of scheduled backups.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct BackupStatus {
    /// The time between two backups; 0 if the cluster has no schedule.
    pub interval_ms: u64,
    /// The age public key that backups are encrypted to.
    pub public_key: String,
    /// The last backup since the cluster was created or restored.
    pub last: Option<LastBackup>,
    /// Whether the first backup with the current settings has yet to be found or made.
    pub pending: bool,
    /// Why the last try failed, or what the last backup lacks; empty if nothing is wrong.
    pub problem: String,
    /// The size of the bucket; null without one, or until it is measured.
    pub bucket: Option<BucketUsage>,
}

/// A scheduled backup.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct LastBackup {
    /// When it was made.
    pub made_wall_ms: u64,
    /// The size of the file.
    pub size_bytes: u64,
    /// Its URL in the bucket, or its path on the node.
    pub location: String,
    /// The node that stores it; null if it is in the bucket.
    pub node: Option<String>,
}

/// The space that the cluster uses in its bucket.
#[derive(Clone, Debug, Serialize, JsonSchema)]
pub struct BucketUsage {
    /// All checkpoints, outputs, logs and scheduled backups.
    pub total_bytes: u64,
    /// The part that is kept only because backups refer to it.
    pub pinned_bytes: u64,
    /// The part that the scheduled backups themselves take.
    pub backup_bytes: u64,
    /// The size that `bucket.size_mib` allows for all coordinators together.
    pub limit_bytes: u64,
}

impl From<&v1::BackupStatus> for BackupStatus {
    fn from(status: &v1::BackupStatus) -> Self {
        Self {
            interval_ms: status.interval_ms,
            public_key: status.public_key.clone(),
            last: status.last.as_ref().map(|last| LastBackup {
                made_wall_ms: last.made_wall_ms,
                size_bytes: last.size_bytes,
                location: last.location.clone(),
                node: Some(last.node.clone()).filter(|node| !node.is_empty()),
            }),
            pending: status.is_pending,
            problem: status.problem.clone(),
            bucket: status.bucket_usage.map(|usage| BucketUsage {
                total_bytes: usage.total_bytes,
                pinned_bytes: usage.pinned_bytes,
                backup_bytes: usage.backup_bytes,
                limit_bytes: usage.limit_bytes,
            }),
        }
    }
}
