//! A connection between two shims of a gang, which a coordinator relays because the other agent
//! cannot reach this one.

use super::{DataError, Disconnected, ReplySender, ServeError};
use crate::peers;
use crate::session::Shared;
use bytes::Bytes;
use std::sync::Arc;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tonic::Streaming;
use yard_common::id::AllocationId;
use yard_common::limits::EXEC_CHUNK_BYTES_MAX;
use yard_core::agent::AssignmentId;
use yard_proto::internal::agent_data::What as Reply;
use yard_proto::internal::member_data::What as Request;
use yard_proto::internal::{GangWant, MemberData};

/// Relays data between an assignment's shim and that of another node, until either disconnects. The
/// coordinator has authenticated the other node.
pub(super) async fn answer(
    shared: &Arc<Shared>,
    request: GangWant,
    replies: &ReplySender,
    inbound: &mut Streaming<MemberData>,
) -> Result<(), ServeError> {
    let not_running = || DataError::not_found("the gang is not running on this node");
    let group = u8::try_from(request.group).map_err(|_| not_running())?;
    let id = AssignmentId { allocation: AllocationId(request.allocation_id), group };
    let shim = peers::connect_relayed_link(&shared.paths, id, request.node_rank)
        .await
        .ok_or_else(not_running)?;
    let (mut from, mut to) = shim.into_split();
    let send_reply = |data| replies.send(Reply::GangPiece(data));
    // An empty message confirms that the shim is connected.
    send_reply(Bytes::new()).await?;
    let from_shim = async {
        let mut buffer = vec![0; EXEC_CHUNK_BYTES_MAX];
        while let Ok(count @ 1..) = from.read(&mut buffer).await {
            send_reply(Bytes::copy_from_slice(&buffer[..count])).await?;
        }
        Ok::<(), Disconnected>(())
    };
    let to_shim = async {
        while let Ok(Some(MemberData { what: Some(Request::GangPiece(data)) })) =
            inbound.message().await
        {
            if to.write_all(&data).await.is_err() {
                break;
            }
        }
    };
    tokio::select! {
        result = from_shim => Ok(result?),
        () = to_shim => Ok(()),
    }
}
