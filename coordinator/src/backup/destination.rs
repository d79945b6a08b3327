//! The places where scheduled backups are stored: the bucket, or a directory on a node.

use super::{StoredBackup, scheduled_file_name, scheduled_file_time};
use crate::limits::{
    BACKUP_BUFFERED_CHUNKS_MAX, BACKUP_SPACE_PERCENT_MAX, NODE_BACKUP_ALWAYS_ALLOWED_BYTES,
    NODE_BACKUP_FREE_PERCENT_MIN,
};
use crate::member::LocalCoordinator;
use crate::sessions::{AgentResponseStream, agent_error_message, call_agent_streaming};
use bytes::Bytes;
use futures_util::StreamExt;
use std::path::Path;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use yard_coordinator_files::bucket::{BackupUpload, Bucket};
use yard_coordinator_files::limits::BUCKET_BACKUP_BYTES_MAX;
use yard_proto::internal::agent_data_message::Payload as Reply;
use yard_proto::internal::coordinator_data_message::Payload as Request;
use yard_proto::internal::{BackupFileList, BackupFilesRequest, CoordinatorDataMessage};
use yard_proto::v1;

/// How long a node may take to accept a piece, or to flush or list the files.
const NODE_TIMEOUT: Duration = Duration::from_secs(5 * 60);

/// One place for backups. The errors of its methods are messages for an operator.
#[derive(Clone, Copy)]
pub(super) enum Destination<'a> {
    Bucket(&'a Bucket),
    Node { name: &'a str, directory: &'a Path },
}

/// The backups at a destination, and the space that they may take.
pub(super) struct Contents {
    pub(super) backups: Vec<StoredBackup>,
    pub(super) total_bytes_max: u64,
    pub(super) next_backup_bytes_max: u64,
}

/// A backup that is being stored. It appears only after [`Upload::finish`].
pub(super) enum Upload<'a> {
    Bucket(BackupUpload<'a>),
    Node(Box<NodeCall<'a>>),
}

/// A request to the agent of a node.
pub(super) struct NodeCall<'a> {
    node_name: &'a str,
    piece_tx: mpsc::Sender<Bytes>,
    response: AgentResponseStream,
}

impl<'a> Destination<'a> {
    pub(super) async fn list(self, coordinator: &LocalCoordinator) -> Result<Contents, String> {
        match self {
            Destination::Bucket(bucket) => {
                let total_bytes_max = bucket.settings.bytes_max / 100 * BACKUP_SPACE_PERCENT_MAX;
                Ok(Contents {
                    backups: bucket.list_backups().await.map_err(|error| error.to_string())?,
                    total_bytes_max,
                    next_backup_bytes_max: BUCKET_BACKUP_BYTES_MAX,
                })
            }
            Destination::Node { name, directory } => {
                let request = node_request(directory);
                let list = NodeCall::start(coordinator, name, request).await?.reply().await?;
                Ok(node_contents(&coordinator.cluster.to_string(), &list))
            }
        }
    }

    pub(super) async fn upload(
        self,
        coordinator: &LocalCoordinator,
        backup: &StoredBackup,
    ) -> Result<Upload<'a>, String> {
        match self {
            Destination::Bucket(bucket) => Ok(Upload::Bucket(bucket.upload_backup(backup))),
            Destination::Node { name, directory } => {
                let store_name = file_name(coordinator, backup);
                let request = BackupFilesRequest { store_name, ..node_request(directory) };
                Ok(Upload::Node(Box::new(NodeCall::start(coordinator, name, request).await?)))
            }
        }
    }

    pub(super) async fn delete(
        self,
        coordinator: &LocalCoordinator,
        backup: &StoredBackup,
    ) -> Result<(), String> {
        match self {
            Destination::Bucket(bucket) => {
                bucket.delete_backup(backup).await.map_err(|error| error.to_string())
            }
            Destination::Node { name, directory } => {
                let delete_names = vec![file_name(coordinator, backup)];
                let request = BackupFilesRequest { delete_names, ..node_request(directory) };
                NodeCall::start(coordinator, name, request).await?.reply().await.map(drop)
            }
        }
    }

    pub(super) fn describe(
        self,
        coordinator: &LocalCoordinator,
        backup: &StoredBackup,
    ) -> v1::LastBackup {
        let (location, node) = match self {
            Destination::Bucket(bucket) => (bucket.backup_url(backup), String::new()),
            Destination::Node { name, directory } => {
                (directory.join(file_name(coordinator, backup)).display().to_string(), name.into())
            }
        };
        let StoredBackup { made_wall_ms, size_bytes, .. } = *backup;
        v1::LastBackup { made_wall_ms, size_bytes, location, node }
    }
}

impl Upload<'_> {
    /// Appends data, which must not be empty.
    pub(super) async fn write(&mut self, data: Bytes) -> Result<(), String> {
        match self {
            Upload::Bucket(upload) => upload.write(&data).await.map_err(|error| error.to_string()),
            Upload::Node(call) => call.send(data).await,
        }
    }

    pub(super) async fn finish(&mut self) -> Result<(), String> {
        match self {
            Upload::Bucket(upload) => upload.finish().await.map_err(|error| error.to_string()),
            Upload::Node(call) => {
                call.send(Bytes::new()).await?;
                call.reply().await.map(drop)
            }
        }
    }

    pub(super) async fn abort(mut self) {
        match &mut self {
            Upload::Bucket(upload) => upload.abort().await,
            // The agent discards the file when the stream closes.
            Upload::Node(_) => {}
        }
    }
}

impl<'a> NodeCall<'a> {
    async fn start(
        coordinator: &LocalCoordinator,
        node_name: &'a str,
        request: BackupFilesRequest,
    ) -> Result<NodeCall<'a>, String> {
        let (_, state) = coordinator.raft.state();
        let node = yard_convert::node_id(&state, node_name)
            .map_err(|_| format!("there is no node {node_name}; run `yard deploy` again"))?;
        let (piece_tx, piece_rx) = mpsc::channel(BACKUP_BUFFERED_CHUNKS_MAX);
        let to_message =
            |piece| Ok(CoordinatorDataMessage { payload: Some(Request::BackupPiece(piece)) });
        let pieces = Box::pin(ReceiverStream::new(piece_rx).map(to_message));
        let request = Request::BackupFiles(request);
        let response =
            call_agent_streaming(coordinator, node, /* user */ None, request, pieces);
        let response = response.await.map_err(|error| error.to_string())?;
        Ok(NodeCall { node_name, piece_tx, response })
    }

    async fn send(&mut self, piece: Bytes) -> Result<(), String> {
        let piece_tx = self.piece_tx.clone();
        tokio::select! {
            biased;
            // The agent replies before the end of the file only after an error.
            reply = self.reply() => reply.and(Err("the node has ended the upload".into())),
            Ok(()) = piece_tx.send(piece) => Ok(()),
        }
    }

    async fn reply(&mut self) -> Result<BackupFileList, String> {
        let cause = match timeout(NODE_TIMEOUT, self.response.next()).await {
            Ok(Ok(Some(Reply::BackupFiles(list)))) => return Ok(list),
            Ok(Ok(Some(Reply::Error(error)))) => agent_error_message(&error),
            Ok(Ok(_) | Err(_)) => "its agent has disconnected".into(),
            Err(_) => "its agent does not respond".into(),
        };
        Err(format!("node {}: {cause}", self.node_name))
    }
}

fn node_request(directory: &Path) -> BackupFilesRequest {
    BackupFilesRequest { directory: directory.display().to_string(), ..Default::default() }
}

fn file_name(coordinator: &LocalCoordinator, backup: &StoredBackup) -> String {
    scheduled_file_name(&coordinator.cluster.to_string(), backup.made_wall_ms)
}

fn node_contents(cluster: &str, list: &BackupFileList) -> Contents {
    let backups = list.files.iter().filter_map(|file| {
        let made_wall_ms = scheduled_file_time(cluster, &file.name)?;
        Some(StoredBackup { made_wall_ms, size_bytes: file.size_bytes, incarnation: None })
    });
    // A node with little free space accepts no jobs, so a large backup must stay clear of that.
    let reserve_bytes = list.disk_bytes / 100 * NODE_BACKUP_FREE_PERCENT_MIN;
    let usable_bytes = list.free_bytes.saturating_sub(reserve_bytes);
    Contents {
        backups: backups.collect(),
        total_bytes_max: list.disk_bytes / 100 * BACKUP_SPACE_PERCENT_MAX,
        next_backup_bytes_max: usable_bytes
            .max(NODE_BACKUP_ALWAYS_ALLOWED_BYTES.min(list.free_bytes / 2)),
    }
}
