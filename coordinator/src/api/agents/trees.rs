//! Serves a job's code and inputs to its nodes as *trees*: archives that are read by range
//! (docs/adr/outputs.md).
//!
//! **Invariant.** An agent names a tree by a job that is assigned to its node, and each call is
//! authorized again. A hash in a request only selects the version.

use crate::api::Api;
use crate::api::jobs::files::checkpoint::CheckpointFiles;
use crate::api::shared::refusal::Refusal;
use crate::api::shared::stored_files::{StoredPath, StoredTreeReader};
use crate::bundles::{ContentReader, RequestingNode};
use crate::sessions::ResponseStream;
use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use std::sync::Arc;
use tonic::{Code, Status};
use yard_common::id::{JobId, NodeId};
use yard_common::limits::CODE_MANIFEST_BYTES_MAX;
use yard_common::state::NodeState;
use yard_proto::internal::{
    ContentSource, FindTreePeerRequest, InputLocation, LocateTreeResponse, ReadTreeRequest,
    TreePiece,
};
use yard_runtime::archive::{Manifest, manifest_byte_range};
use yard_runtime::digest::Hash;

/// A tree that a node may read.
enum JobTree {
    Code(Hash, Arc<ContentReader>),
    Checkpoint(CheckpointFiles),
    /// An output or named data. No coordinator may have it.
    Stored(StoredPath),
}

impl Api {
    /// Identifies a tree. The response is empty if the files are not stored as one.
    pub(super) async fn locate_job_tree(
        &self,
        node: NodeId,
        location: &InputLocation,
    ) -> Result<LocateTreeResponse, Refusal> {
        let Some((tree, scope)) = self.resolve_tree(node, location).await? else {
            return Ok(LocateTreeResponse::default());
        };
        let (hash, manifest_end, size_bytes) = match tree {
            JobTree::Code(hash, reader) => {
                let header = reader.read_piece(&*self.env, 0).await.unwrap_or_default();
                let range = manifest_byte_range(&header, CODE_MANIFEST_BYTES_MAX).ok().flatten();
                let range = range.ok_or_else(|| Refusal::unavailable("cannot read the code"))?;
                (hash, range.end as u64, reader.len())
            }
            JobTree::Checkpoint(CheckpointFiles { tree, .. }) => {
                (tree.list.hash(), tree.list.data_offset(), tree.len)
            }
            JobTree::Stored(path) => {
                let Some(list) = StoredTreeReader::of(self, &path).file_list().await else {
                    return Ok(LocateTreeResponse::default());
                };
                let size_bytes =
                    list.manifest.total_file_bytes().saturating_add(list.data_offset());
                (list.hash(), list.data_offset(), size_bytes)
            }
        };
        let (manifest_hash, manifest_start) = (hash.to_vec().into(), manifest_start());
        Ok(LocateTreeResponse { manifest_hash, manifest_start, manifest_end, size_bytes, scope })
    }

    /// Streams a range of a tree's archive.
    pub(super) async fn read_job_tree(
        &self,
        node: NodeId,
        request: ReadTreeRequest,
    ) -> Result<ResponseStream<TreePiece>, Refusal> {
        let tree = self.resolve_tree(node, &request.location.clone().unwrap_or_default()).await?;
        let to_piece = |data| TreePiece { data, ..TreePiece::default() };
        let pieces: ResponseStream<TreePiece> = match tree {
            Some((JobTree::Code(_, reader), _)) => {
                if request.start == manifest_start() {
                    self.counters.count_job_code_request("coordinator");
                }
                Box::pin(self.read_code(reader, request.start).map_ok(to_piece))
            }
            Some((JobTree::Checkpoint(files), _))
                if files.tree.list.hash() == *request.manifest_hash =>
            {
                files.read_archive(&request).await?
            }
            Some((JobTree::Stored(path), _)) => {
                let copy = (path.label(), &request.manifest_hash[..]);
                let range = request.start..request.end;
                if let Some(piece) = self.refer_to_bucket(&request, copy, range).await? {
                    return Ok(Box::pin(stream::iter([Ok(piece)])));
                }
                let reader = StoredTreeReader::of(self, &path);
                Box::pin(read_stored(reader, request.manifest_hash, request.start).map_ok(to_piece))
            }
            Some((JobTree::Checkpoint(..), _)) | None => {
                return Err(Refusal::without_error_code(Code::NotFound, "the tree was replaced"));
            }
        };
        Ok(take_bytes(pieces, request.end.saturating_sub(request.start)))
    }

    /// Chooses the node from which `node` downloads a tree.
    pub(super) async fn choose_tree_peer(
        &self,
        node: NodeId,
        request: FindTreePeerRequest,
    ) -> Result<Option<ContentSource>, Refusal> {
        let location = request.location.unwrap_or_default();
        let root = InputLocation { path: String::new(), ..location.clone() };
        let tree = self.locate_job_tree(node, &root).await?;
        let (_, state) = self.raft.state();
        let record = state.nodes.get(node).ok_or_else(|| Refusal::not_found("node", node))?;
        if tree.manifest_hash.is_empty() {
            return Err(Refusal::not_found("stored tree of the input", &location.input));
        }
        let port = record.inventory.peer_port().filter(|port| *port > 0);
        let requester = RequestingNode {
            node,
            address: port.map(|port| ContentSource {
                node_id: node.0,
                address: record.inventory.address.clone(),
                port: port.into(),
                serving_name: request.serving_name,
            }),
            failed_peer: request.failed_node_id.map(NodeId),
        };
        let is_up = |id| state.nodes.get(id).is_some_and(|node| node.state == NodeState::Up);
        let key = (tree.manifest_hash, tree.scope, location.path, record.pool);
        let peer =
            self.code_bundles.download_sources.choose(key, tree.size_bytes, requester, is_up);
        if peer.is_some() && location.input.is_empty() {
            self.counters.count_job_code_request("node");
        }
        Ok(peer)
    }

    /// Authorizes access to a tree. Also returns the scope in which nodes cache its segments.
    async fn resolve_tree(
        &self,
        node: NodeId,
        location: &InputLocation,
    ) -> Result<Option<(JobTree, String)>, Refusal> {
        if location.input.is_empty() {
            let ((owner, hash), reader) = self.open_job_code(node, JobId(location.job_id)).await?;
            return Ok(Some((JobTree::Code(hash, reader), format!("user {}", owner.0))));
        }
        let (view, place) = self.resolve_input(node, location)?;
        let tree = match self.checkpoint_files_at(&view, &place).await? {
            Some(files) => Some(JobTree::Checkpoint(files)),
            None => self.stored_tree_at(&view, &place).await?.map(JobTree::Stored),
        };
        let scope = if place.data.is_empty() {
            format!("user {}", view.job(place.job_id)?.1.owner.0)
        } else {
            format!("workspace {}", view.workspace(&place.workspace)?.0)
        };
        Ok(tree.zip(Some(scope)))
    }
}

/// The offset of the manifest in every archive.
fn manifest_start() -> u64 {
    Manifest::stream_prefix(&[]).len() as u64
}

/// Streams a stored archive from `offset` on. Fails at its end.
fn read_stored(reader: StoredTreeReader, hash: Bytes, offset: u64) -> ResponseStream<Bytes> {
    let read_piece = |(mut reader, hash, offset): (StoredTreeReader, Bytes, u64)| async move {
        let chunk = reader.read_chunk(offset).await;
        if chunk.data.is_empty() || chunk.manifest_hash != hash {
            return Err(Status::not_found("no coordinator can read an intact copy"));
        }
        let next_offset = offset + chunk.data.len() as u64;
        Ok(Some((chunk.data, (reader, hash, next_offset))))
    };
    Box::pin(stream::try_unfold((reader, hash, offset), read_piece))
}

/// Ends a stream after `len` bytes, without reading further.
fn take_bytes(pieces: ResponseStream<TreePiece>, len: u64) -> ResponseStream<TreePiece> {
    let next_piece = |(mut pieces, len): (ResponseStream<TreePiece>, u64)| async move {
        let piece = if len > 0 { pieces.next().await.transpose()? } else { None };
        Ok::<_, Status>(piece.map(|mut piece| {
            piece.data.truncate(len as usize);
            let remaining_len = len - piece.data.len() as u64;
            (piece, (pieces, remaining_len))
        }))
    };
    Box::pin(stream::try_unfold((pieces, len), next_piece))
}
