//! Serves `py-spy` and `uv`, which are installed next to this coordinator's executable. The
//! machines of managed pools get only `yard` when they are created.

use crate::env::run_blocking;
use crate::executable::Executable;
use crate::member::LocalCoordinator;
use crate::sessions::ResponseStream;
use futures_util::stream;
use std::sync::Arc;
use tonic::Status;
use yard_proto::internal::{ContentPiece, FetchProgramRequest};

/// Streams the program. Fails with `NotFound` if this coordinator has none for the node's CPU.
pub(super) async fn serve(
    coordinator: Arc<LocalCoordinator>,
    name: &'static str,
    request: &FetchProgramRequest,
) -> Result<ResponseStream<ContentPiece>, Status> {
    let architecture = std::env::consts::ARCH;
    if request.architecture != architecture {
        return Err(Status::not_found(format!(
            "the coordinator's programs are for {architecture}"
        )));
    }
    let open = move || Executable::open(&std::env::current_exe()?.with_file_name(name));
    let program = run_blocking(&*coordinator.env, open).await.map_err(|error| {
        Status::not_found(format!("cannot open {name} next to the coordinator's yard: {error}"))
    })?;
    let next_piece = move |offset: u64| {
        let coordinator = Arc::clone(&coordinator);
        let program = program.clone();
        async move {
            let size_bytes = program.size_bytes;
            if offset == size_bytes {
                return Ok(None);
            }
            let chunk = run_blocking(&*coordinator.env, move || program.read_chunk(offset)).await;
            let data =
                chunk.map_err(|error| Status::internal(format!("cannot read {name}: {error}")))?;
            let next_offset = offset + data.len() as u64;
            Ok::<_, Status>(Some((ContentPiece { data, size_bytes }, next_offset)))
        }
    };
    Ok(Box::pin(stream::try_unfold(0, next_piece)))
}
