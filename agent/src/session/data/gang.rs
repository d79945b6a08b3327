//! A link of a gang that a member carries, as the other agent does not reach this one.

use super::{Answers, Cut, DataError, Gone};
use crate::peers;
use crate::session::Shared;
use bytes::Bytes;
use std::sync::Arc;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tonic::Streaming;
use yard_common::id::AllocationId;
use yard_common::limits::EXEC_CHUNK_BYTES_MAX;
use yard_core::agent::AssignmentId;
use yard_proto::internal::agent_data::What as Said;
use yard_proto::internal::member_data::What as Want;
use yard_proto::internal::{GangWant, MemberData};

/// Connects the shim of an assignment with that of another node, until either ends. Who that is was
/// looked at by the member.
pub(super) async fn answer(
    shared: &Arc<Shared>,
    want: GangWant,
    answers: &Answers,
    wants: &mut Streaming<MemberData>,
) -> Result<(), Cut> {
    let nothing = || DataError::not_found("the gang is not running on this node");
    let group = u8::try_from(want.group).map_err(|_| nothing())?;
    let id = AssignmentId { allocation: AllocationId(want.allocation_id), group };
    let shim = peers::carried(&shared.paths, id, want.node_rank).await.ok_or_else(nothing)?;
    let (mut from, mut to) = shim.into_split();
    let say = |data| answers.send(Said::GangPiece(data));
    // The shim is there.
    say(Bytes::new()).await?;
    let out = async {
        let mut buffer = vec![0; EXEC_CHUNK_BYTES_MAX];
        while let Ok(count @ 1..) = from.read(&mut buffer).await {
            say(Bytes::copy_from_slice(&buffer[..count])).await?;
        }
        Ok::<(), Gone>(())
    };
    let back = async {
        while let Ok(Some(MemberData { what: Some(Want::GangPiece(data)) })) = wants.message().await
        {
            if to.write_all(&data).await.is_err() {
                break;
            }
        }
    };
    tokio::select! {
        carried = out => Ok(carried?),
        () = back => Ok(()),
    }
}
