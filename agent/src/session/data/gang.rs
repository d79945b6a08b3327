//! Serves a connection between two shims of a gang. A coordinator relays the connection, because
//! the other node's agent cannot reach this node directly.

use super::{DataError, Disconnected, ReplySender, ServeError};
use crate::peers;
use crate::session::SessionState;
use bytes::Bytes;
use std::sync::Arc;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tonic::Streaming;
use yard_common::id::AllocationId;
use yard_common::limits::EXEC_CHUNK_BYTES_MAX;
use yard_core::agent::AssignmentId;
use yard_proto::internal::agent_data_message::Payload as Reply;
use yard_proto::internal::coordinator_data_message::Payload as Request;
use yard_proto::internal::{CoordinatorDataMessage, GangLinkRequest};

/// Relays data between an assignment's shim and that of another node, until either disconnects. The
/// coordinator has authenticated the other node.
pub(super) async fn handle_request(
    session: &Arc<SessionState>,
    request: GangLinkRequest,
    replies: &ReplySender,
    coordinator_messages: &mut Streaming<CoordinatorDataMessage>,
) -> Result<(), ServeError> {
    let not_running_error = || DataError::not_found("the gang is not running on this node");
    let group_index = u8::try_from(request.group_index).map_err(|_| not_running_error())?;
    let assignment_id =
        AssignmentId { allocation: AllocationId(request.allocation_id), group_index };
    let shim_connection =
        peers::connect_relayed_link(&session.paths, assignment_id, request.node_rank)
            .await
            .ok_or_else(not_running_error)?;
    let (mut shim_reader, mut shim_writer) = shim_connection.into_split();
    let send_reply = |data| replies.send(Reply::GangPiece(data));
    // An empty message confirms that the shim is connected.
    send_reply(Bytes::new()).await?;
    let relay_from_shim = async {
        // A relayed gang link uses the same chunk size as an exec session.
        let mut buffer = vec![0; EXEC_CHUNK_BYTES_MAX];
        while let Ok(read_len @ 1..) = shim_reader.read(&mut buffer).await {
            send_reply(Bytes::copy_from_slice(&buffer[..read_len])).await?;
        }
        Ok::<(), Disconnected>(())
    };
    let relay_to_shim = async {
        while let Ok(Some(CoordinatorDataMessage { payload: Some(Request::GangPiece(data)) })) =
            coordinator_messages.message().await
        {
            if shim_writer.write_all(&data).await.is_err() {
                break;
            }
        }
    };
    tokio::select! {
        result = relay_from_shim => Ok(result?),
        () = relay_to_shim => Ok(()),
    }
}
