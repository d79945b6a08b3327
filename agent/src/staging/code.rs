//! The stage that fetches a job's code bundle, once per node, from any coordinator that has it. An
//! interrupted download resumes from another source.
//!
//! A coordinator serves only a few downloads at a time, each in a *download slot*. If none is free,
//! it may redirect the caller to another node that has the bundle or is downloading it.

use super::{Stage, StageContext, StageFuture, StagedAssignment};
use crate::cluster::link;
use crate::code_cache::partial::PartialBundle;
use crate::driver::StartFailure;
use crate::peers::{self, FetchError};
use bytes::Bytes;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use tonic::{Status, Streaming};
use yard_agent_base::shim_dir::CODE_BUNDLE_FILE;
use yard_common::cause::PrepareStep;
use yard_common::id::{JobId, MemberId};
use yard_core::launch::LaunchSpec;
use yard_proto::internal::{ContentPiece, ContentSource, FetchTreeRequest};
use yard_runtime::digest::Hash;

/// A download fails if no source has sent new data for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a coordinator may take to send a piece.
const COORDINATOR_PIECE_TIMEOUT: Duration = Duration::from_secs(20);
/// How long another node may take to send a piece; it sends a keepalive every second.
const NODE_PIECE_TIMEOUT: Duration = Duration::from_secs(10);
/// The delay after all coordinators have been tried.
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// Why a download failed.
enum DownloadFailure {
    /// No coordinator has the code, so a retry cannot help.
    BundleLost(String),
    Other(String),
}

impl From<String> for DownloadFailure {
    fn from(reason: String) -> DownloadFailure {
        DownloadFailure::Other(reason)
    }
}

pub(super) struct CodeStage;

impl Stage for CodeStage {
    fn name(&self) -> &'static str {
        "code"
    }

    fn applies_to(&self, launch: &LaunchSpec) -> bool {
        launch.code.is_some()
    }

    fn fetch<'a>(
        &'a self,
        staged: &'a StagedAssignment,
    ) -> StageFuture<'a, Result<(), StartFailure>> {
        Box::pin(async move {
            let Some(code) = &staged.launch.code else { return Ok(()) };
            let job = staged.shim_input.assignment.job;
            let destination = staged.shim_dir.join(CODE_BUNDLE_FILE);
            download_and_link(&staged.context, job, code.manifest_sha256, &destination)
                .await
                .map_err(|failure| {
                    let (failure_kind, reason) = match failure {
                        DownloadFailure::BundleLost(reason) => (PrepareStep::CodeLost, reason),
                        DownloadFailure::Other(reason) => (PrepareStep::Code, reason),
                    };
                    StartFailure {
                        step: failure_kind,
                        reason: format!("cannot download the job's code: {reason}"),
                    }
                })
        })
    }
}

/// Downloads a bundle unless the node has cached it, and links it to `destination`.
async fn download_and_link(
    context: &Arc<StageContext>,
    job: JobId,
    bundle_hash: Hash,
    destination: &Path,
) -> Result<(), DownloadFailure> {
    let _guard = context.code_cache.lock_download(bundle_hash).await;
    if !context.code_cache.bundle_path(bundle_hash).exists() {
        download_to_cache(context, job, bundle_hash).await?;
    }
    let context = Arc::clone(context);
    let destination = destination.to_path_buf();
    let create_link = move || context.code_cache.link_and_evict(bundle_hash, &destination);
    let link_result =
        tokio::task::spawn_blocking(create_link).await.map_err(|error| error.to_string())?;
    Ok(link_result.map_err(|error| error.to_string())?)
}

/// Downloads a bundle into the cache. Fails if no new data arrives for `STALL_TIMEOUT`.
async fn download_to_cache(
    context: &StageContext,
    job: JobId,
    bundle_hash: Hash,
) -> Result<(), DownloadFailure> {
    context.code_cache.create_directory().map_err(|error| error.to_string())?;
    // Removing the bundles of earlier boots can be slow, so it runs in the background.
    let code_cache = Arc::clone(&context.code_cache);
    tokio::task::spawn_blocking(move || code_cache.remove_caches_of_earlier_boots());
    let partial_bundle = PartialBundle::begin(&context.code_cache, bundle_hash)
        .map_err(|error| error.to_string())?;
    let may_use_peers = context.code_cache.may_use_peers();
    // If this node cannot reach other nodes, they presumably cannot reach it either, so it does not
    // offer its download to them.
    let secret_name = if may_use_peers {
        Bytes::copy_from_slice(&partial_bundle.secret_name())
    } else {
        Bytes::new()
    };
    let mut download = Download { context, job, partial_bundle, secret_name, may_use_peers };
    let mut furthest_offset = 0;
    let mut deadline = Instant::now() + STALL_TIMEOUT;
    // Many nodes start together; spread them over the coordinators.
    let mut coordinator_index = rand::random::<u32>() as usize;
    let mut last_error = "no coordinator is known".to_string();
    while Instant::now() < deadline {
        let coordinators = context.cluster.roster_store.subscribe().borrow().members.clone();
        for _ in 0..coordinators.len() {
            coordinator_index = coordinator_index.wrapping_add(1);
            let (coordinator, address) = &coordinators[coordinator_index % coordinators.len()];
            match download.download_via_coordinator(*coordinator, address).await {
                Ok(()) => {
                    return Ok(download
                        .partial_bundle
                        .finish()
                        .map_err(|error| error.to_string())?);
                }
                Err(DownloadFailure::Other(error)) => last_error = error,
                Err(failure @ DownloadFailure::BundleLost(_)) => return Err(failure),
            }
            if download.partial_bundle.received_bytes() > furthest_offset {
                furthest_offset = download.partial_bundle.received_bytes();
                deadline = Instant::now() + STALL_TIMEOUT;
            }
        }
        sleep(RETRY_DELAY).await;
    }
    Err(last_error.into())
}

/// A download in progress.
struct Download<'a> {
    context: &'a StageContext,
    job: JobId,
    partial_bundle: PartialBundle<'a>,
    /// The unguessable name with which other nodes can read this download; empty if it is not
    /// offered to them.
    secret_name: Bytes,
    /// Whether another node may be the source. True only until a coordinator accepts the first
    /// request: after that, other nodes may be reading from this one, and two nodes could end up
    /// waiting for each other.
    may_use_peers: bool,
}

impl Download<'_> {
    /// Downloads the rest of the bundle from a coordinator, or from the node that it names.
    async fn download_via_coordinator(
        &mut self,
        coordinator: MemberId,
        address: &str,
    ) -> Result<(), DownloadFailure> {
        let (mut piece, mut pieces) = self.open_stream(coordinator, address).await?;
        if let Some(source) = piece.source.take() {
            let Err(reason) = self.download_from_node(&source, &mut pieces).await else {
                return Ok(());
            };
            tracing::info!(
                node = source.node_id,
                at = &source.address,
                why = reason,
                "stopped downloading the job's code from a node; using a coordinator instead"
            );
            // Close the redirected request first. That frees any download slot that the coordinator
            // has given to it.
            drop(pieces);
            (piece, pieces) = self.open_stream(coordinator, address).await?;
        }
        let timeout_message = |_| format!("coordinator {address} does not respond");
        loop {
            self.partial_bundle.append(piece).await?;
            if self.partial_bundle.is_complete() {
                return Ok(());
            }
            piece = require_piece(
                timeout(COORDINATOR_PIECE_TIMEOUT, pieces.message())
                    .await
                    .map_err(timeout_message)?,
            )?;
        }
    }

    /// Requests the rest of the bundle from a coordinator. Returns the first piece and the stream.
    async fn open_stream(
        &mut self,
        coordinator: MemberId,
        address: &str,
    ) -> Result<(ContentPiece, Streaming<ContentPiece>), DownloadFailure> {
        let relay = self.context.cluster.relay_address_for(address);
        let client = link::client_for_member(
            relay.as_deref(),
            coordinator,
            address,
            &self.context.cluster.tls,
        );
        let mut client = client.map_err(|error| error.to_string())?;
        // The protocol calls a code bundle a "tree".
        let request = FetchTreeRequest {
            job_id: self.job.0,
            offset: self.partial_bundle.received_bytes(),
            accepts_redirect: self.may_use_peers,
            serving_name: self.secret_name.clone(),
        };
        let response = timeout(COORDINATOR_PIECE_TIMEOUT, client.fetch_tree(request)).await;
        let response = response.map_err(|_| format!("coordinator {address} does not respond"))?;
        let to_failure = |status: Status| match status.code() {
            tonic::Code::DataLoss => DownloadFailure::BundleLost(status.message().into()),
            _ => DownloadFailure::Other(link::describe_status(&status)),
        };
        let mut pieces = response.map_err(to_failure)?.into_inner();
        self.may_use_peers = false;
        // No timeout: the coordinator serves a few nodes at a time, and sends the first piece when
        // a slot is free. Keepalive pings detect a dead coordinator.
        Ok((require_piece(pieces.message().await)?, pieces))
    }

    /// Downloads the rest of the bundle from another node. Stops early, with an error, when the
    /// coordinator has a free download slot.
    async fn download_from_node(
        &mut self,
        source: &ContentSource,
        coordinator_stream: &mut Streaming<ContentPiece>,
    ) -> Result<(), String> {
        let response = peers::fetch_code(
            &self.context.cluster.tls,
            source,
            self.partial_bundle.received_bytes(),
        )
        .await;
        if let Err(FetchError::Unreachable) = response {
            self.context.code_cache.avoid_peers();
        }
        let mut pieces = response.map_err(|error| error.to_string())?;
        let mut deadline = Instant::now() + STALL_TIMEOUT;
        while !self.partial_bundle.is_complete() {
            let piece = tokio::select! {
                piece = timeout(NODE_PIECE_TIMEOUT, pieces.message()) => piece,
                () = wait_for_download_slot(coordinator_stream) => {
                    return Err("the coordinator has capacity again".into());
                }
            };
            let piece = require_piece(piece.map_err(|_| "the download stalled")?)?;
            let is_keepalive = piece.data.is_empty();
            if !is_keepalive {
                self.partial_bundle.append(piece).await?;
                deadline = Instant::now() + STALL_TIMEOUT;
            } else if Instant::now() > deadline {
                return Err("the source node is not receiving any data".into());
            }
        }
        Ok(())
    }
}

/// Unwraps the next piece; the end of the stream is an error.
fn require_piece(piece: Result<Option<ContentPiece>, Status>) -> Result<ContentPiece, String> {
    piece
        .map_err(|status| link::describe_status(&status))?
        .ok_or_else(|| "the stream closed early".into())
}

/// Waits until the coordinator that redirected this node has a free slot. Never returns if its
/// stream fails.
async fn wait_for_download_slot(coordinator_stream: &mut Streaming<ContentPiece>) {
    if !matches!(coordinator_stream.message().await, Ok(Some(_))) {
        std::future::pending().await
    }
}
