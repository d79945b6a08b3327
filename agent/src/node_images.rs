//! Connects the image manager to the cluster: registry credentials, and blobs from other nodes.

use crate::cluster::{Cluster, link};
use crate::peers;
use futures_util::StreamExt;
use std::sync::Arc;
use yard_agent_images::{
    BlobPiece, BlobStream, ImageFailure, ImageManager, PeerSource, RegistryCredentials,
};
use yard_common::image::{Digest, Reference, RegistryImage};
use yard_core::agent::AssignmentId;
use yard_proto::internal::{ContentSource, FetchBlobRequest, RegistryLoginRequest};
use yard_runtime::tls::ClientTls;

/// Pulls an image that all workspaces may use. `report_progress` receives the number of bytes
/// pulled so far, and the total.
pub(crate) async fn pull_shared_image(
    image_manager: &Arc<ImageManager>,
    cluster: &Cluster,
    reference: &str,
    report_progress: impl Fn(u64, u64),
) -> Result<Digest, ImageFailure> {
    let Ok(Reference::Registry(registry_image)) = reference.parse() else {
        return Err(ImageFailure::job_error("not a registry image reference"));
    };
    let credentials = shared_credentials(image_manager, cluster, &registry_image).await?;
    yard_agent_images::pull_into_cache(image_manager, registry_image, credentials, report_progress)
        .await
}

/// The registry credentials for an image that all workspaces may use: those of the node's
/// credential helper, or else the cluster's. `None` if there are none.
pub(crate) async fn shared_credentials(
    image_manager: &ImageManager,
    cluster: &Cluster,
    image: &RegistryImage,
) -> Result<Option<RegistryCredentials>, ImageFailure> {
    let any_workspace = None;
    match image_manager.settings.helper_for(image, any_workspace) {
        Some(helper) => helper.fetch_credentials().await.map(Some),
        None => fetch_cluster_credentials(cluster, &image.host).await,
    }
}

/// Fetches from a coordinator the credentials that operators have set for a registry, if any. The
/// protocol calls them a login.
pub(crate) async fn fetch_cluster_credentials(
    cluster: &Cluster,
    host: &str,
) -> Result<Option<RegistryCredentials>, ImageFailure> {
    let request = RegistryLoginRequest { host: host.into() };
    let request_credentials = |mut client: link::Client| {
        let request = request.clone();
        async move { client.registry_login(request).await }
    };
    let response = link::call_any_coordinator(cluster, request_credentials)
        .await
        .map_err(ImageFailure::node_error)?;
    let credentials =
        response.login.map(|login| RegistryCredentials::parse(&login.data, host)).transpose();
    credentials.map_err(|reason| {
        ImageFailure::node_error(format!("the cluster's login for {host} {reason}"))
    })
}

/// Returns a function that reads image blobs from the node `source`, which pulls the same image for
/// `assignment`.
pub(crate) fn peer_blob_source(
    tls: Arc<ClientTls>,
    source: ContentSource,
    assignment: AssignmentId,
) -> PeerSource {
    let allocation_id = assignment.allocation.0;
    let group_index = u32::from(assignment.group_index);
    Box::new(move |blob_key, offset| {
        let request = FetchBlobRequest { allocation_id, group_index, key: blob_key, offset };
        Box::pin(open_blob_stream(tls.clone(), source.clone(), request))
    })
}

async fn open_blob_stream(
    tls: Arc<ClientTls>,
    source: ContentSource,
    request: FetchBlobRequest,
) -> Result<BlobStream, String> {
    let stream =
        peers::fetch_blob(&tls, &source, request).await.map_err(|error| error.to_string())?;
    let pieces = stream.map(|piece| match piece {
        Ok(piece) => Ok(BlobPiece { data: piece.data, total_bytes: piece.size_bytes }),
        Err(status) => Err(status.message().to_string()),
    });
    Ok(Box::pin(pieces))
}
