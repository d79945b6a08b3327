//! Serves this coordinator's executable (the `yard` program) at `/boot/MACHINE/TOKEN_ID/yard`, for
//! the first boot of machines.
//!
//! A new VM has no certificate and cannot verify the coordinator, so it sends no secret. It
//! presents only the id of its join token, which is public, and checks the executable against the
//! digest in its first-boot data.
//!
//! **Invariant.** Only a machine that has been ordered and has not yet joined gets the executable.
//! No other request causes the coordinator to read the file, or to extend the deadline of the
//! request's connection.

use crate::env::run_blocking;
use crate::executable::Executable;
use crate::limits::{PROGRAM_DOWNLOAD_TIMEOUT_MS, UNAUTHENTICATED_CONNECTION_TIMEOUT_MS};
use crate::member::LocalCoordinator;
use bytes::Bytes;
use futures_util::stream;
use http::{Response, StatusCode, header};
use http_body::Frame;
use http_body_util::StreamBody;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tonic::body::Body;
use yard_common::id::{MachineId, TokenId};
use yard_core::provision::MachinePhase;
use yard_runtime::digest::Hash;
use yard_runtime::tls::ConnectionInfo;

/// The prefix of all download URL paths.
pub(crate) const PATH_PREFIX: &str = "/boot/";
/// The retry delay that is suggested after a refusal, in seconds.
const RETRY_AFTER_S: u32 = 1;

/// A download in progress. It counts toward the limits on concurrent downloads until it is dropped.
struct Download {
    coordinator: Arc<LocalCoordinator>,
    machine: MachineId,
    caller: ConnectionInfo,
    executable: Executable,
    offset: u64,
    download_deadline: Instant,
}

/// A refused download: the HTTP status, and a message for the machine's console.
type DownloadRefusal = (StatusCode, &'static str);

/// Answers a `GET` whose path begins with [`PATH_PREFIX`].
pub(crate) async fn serve(
    coordinator: Arc<LocalCoordinator>,
    path: String,
    caller: ConnectionInfo,
) -> Response<Body> {
    let response = Response::builder();
    let response = match admit_download(coordinator, &path, caller).await {
        Ok(download) => response
            .header(header::CONTENT_TYPE, "application/octet-stream")
            .header(header::CONTENT_LENGTH, download.executable.size_bytes)
            .body(Body::new(StreamBody::new(stream::try_unfold(download, Download::next_frame)))),
        Err((status, text)) => response
            .status(status)
            .header(header::CONTENT_TYPE, "text/plain")
            .header(header::RETRY_AFTER, RETRY_AFTER_S)
            .body(Body::new(format!("{text}\n"))),
    };
    response.expect("the headers above are valid")
}

async fn admit_download(
    coordinator: Arc<LocalCoordinator>,
    path: &str,
    caller: ConnectionInfo,
) -> Result<Download, DownloadRefusal> {
    let unavailable = |text| (StatusCode::SERVICE_UNAVAILABLE, text);
    if caller.authenticated_peer.is_some() {
        // An authenticated connection has no time limit, so it could hold a download slot forever.
        return Err((StatusCode::FORBIDDEN, "download the program without a client certificate"));
    }
    if !coordinator.catch_up.is_done() {
        return Err(unavailable("this coordinator has not caught up yet"));
    }
    let (machine, expected_sha256) = find_booting_machine(&coordinator, path)
        .ok_or((StatusCode::NOT_FOUND, "no such machine is expected to boot"))?;
    let executable =
        coordinator.executable.open(&*coordinator.env).await.cloned().map_err(|error| {
            tracing::error!(%error, "cannot read this coordinator's program");
            unavailable("this coordinator cannot read its program")
        })?;
    if executable.sha256 != expected_sha256 {
        let text = "this coordinator runs another program than the one that the machine expects";
        return Err((StatusCode::CONFLICT, text));
    }
    if !coordinator.executable.try_begin_download(machine) {
        return Err(unavailable("too many downloads are in progress"));
    }
    coordinator.counters.provisioning.program_downloads.inc();
    let download_deadline = Instant::now() + Duration::from_millis(PROGRAM_DOWNLOAD_TIMEOUT_MS);
    Ok(Download { coordinator, machine, caller, executable, offset: 0, download_deadline })
}

/// The machine that a URL path identifies, and the SHA-256 digest that the machine expects the
/// executable to have. Returns `None` if there is no such machine, the token id is wrong, or the
/// machine has already joined.
fn find_booting_machine(coordinator: &LocalCoordinator, path: &str) -> Option<(MachineId, Hash)> {
    let (name, token_id) =
        path.strip_prefix(PATH_PREFIX)?.strip_suffix("/yard")?.split_once('/')?;
    let token_id = token_id.parse::<TokenId>().ok()?;
    let (_, state) = coordinator.raft.state();
    let (id, machine) = state.machine_named(name)?;
    let is_expected = machine.token_id == token_id && machine.phase <= MachinePhase::Booting;
    is_expected.then_some((id, machine.first_boot_inputs.program_sha256))
}

impl Download {
    async fn next_frame(mut self) -> io::Result<Option<(Frame<Bytes>, Download)>> {
        if self.offset == self.executable.size_bytes {
            return Ok(None);
        }
        if self.coordinator.stop.is_cancelled() {
            return Err(io::ErrorKind::ConnectionAborted.into());
        }
        // Each chunk extends the connection's deadline only briefly, so a stalled download soon
        // frees its slot.
        let stall_deadline =
            Instant::now() + Duration::from_millis(UNAUTHENTICATED_CONNECTION_TIMEOUT_MS);
        self.caller.extend_deadline(stall_deadline.min(self.download_deadline));
        let executable = self.executable.clone();
        let offset = self.offset;
        let chunk =
            run_blocking(&*self.coordinator.env, move || executable.read_chunk(offset)).await?;
        self.offset += chunk.len() as u64;
        Ok(Some((Frame::data(chunk), self)))
    }
}

impl Drop for Download {
    fn drop(&mut self) {
        self.coordinator.executable.finish_download(self.machine);
    }
}
