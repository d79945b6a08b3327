//! Serves an operator's requests to list, pull and remove the container images of this node.

use super::{DataError, ReplySender, ServeError};
use crate::node_images;
use crate::session::SessionState;
use std::sync::Arc;
use yard_agent_images::{ImageFailure, ImageInfo, list_images, remove_image};
use yard_proto::internal::agent_data_message::Payload as Reply;
use yard_proto::internal::node_images_request::Payload as ImageRequest;
use yard_proto::internal::{AgentDataMessage, NodeImagesRequest};
use yard_proto::v1;

pub(super) async fn handle_request(
    session: &Arc<SessionState>,
    request: NodeImagesRequest,
    replies: &ReplySender,
) -> Result<(), ServeError> {
    let to_data_error = |subject: &str, failure: ImageFailure| {
        let ImageFailure { blame, message: reason } = failure;
        // After a refusal, the image is unavailable to the caller: it is missing or invalid, or its
        // registry denies access. `not_allowed` is for invalid requests.
        let build_error = if blame.is_refusal() { DataError::not_found } else { DataError::io };
        build_error(format!("{subject}: {reason}"))
    };
    let reply = match request.payload {
        Some(ImageRequest::List(_)) => {
            let list_result = list_images(session.images.clone(), session.cache.clone()).await;
            let cached_images = list_result.map_err(|failure| to_data_error("images", failure))?;
            let images = cached_images.into_iter().map(image_to_proto).collect();
            Reply::Images(v1::ListImagesResponse { images })
        }
        Some(ImageRequest::Pull(v1::PullImageRequest { reference, .. })) => {
            let report_progress = |done_bytes, total_bytes| {
                let progress =
                    v1::PullImageResponse { done_bytes, total_bytes, digest: String::new() };
                // Without a digest, `ImagePulled` only reports progress. If the queue is full, this
                // update is dropped; a later one supersedes it.
                let _ = replies
                    .queue
                    .try_send(AgentDataMessage { payload: Some(Reply::ImagePulled(progress)) });
            };
            let digest = node_images::pull_shared_image(
                &session.images,
                &session.cluster,
                &reference,
                report_progress,
            )
            .await;
            let digest = digest.map_err(|failure| to_data_error(&reference, failure))?.to_string();
            Reply::ImagePulled(v1::PullImageResponse { digest, ..Default::default() })
        }
        Some(ImageRequest::Remove(v1::RemoveImageRequest { reference, .. })) => {
            let image_manager = session.images.clone();
            let cache = session.cache.clone();
            let remove_result =
                remove_image(image_manager, cache, session.node_name.clone(), reference.clone())
                    .await;
            let freed_bytes =
                remove_result.map_err(|failure| to_data_error(&reference, failure))?;
            Reply::ImageRemoved(v1::RemoveImageResponse { freed_bytes })
        }
        None => return Err(DataError::not_allowed("invalid image request").into()),
    };
    Ok(replies.send(reply).await?)
}

fn image_to_proto(image: ImageInfo) -> v1::NodeImage {
    v1::NodeImage {
        reference: image.reference,
        digest: image.digest,
        layers: image.layer_count,
        size_bytes: image.size_bytes,
        used_wall_ms: image.last_used_wall_ms,
        in_use: image.is_in_use,
        preloaded: image.is_preloaded,
    }
}
