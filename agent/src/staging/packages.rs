//! The stage for a job's Python packages. It provides uv, and passes the requests of
//! `yard python-packages` on to the coordinators (docs/adr/software.md).

use super::servers::Service;
use super::{Stage, StageFuture, StagedAssignment};
use crate::cluster::link;
use crate::driver::StartFailure;
use crate::program_download;
use std::io;
use tokio::io::AsyncWriteExt;
use tokio::net::UnixStream;
use tonic::{Code, Response, Status};
use yard_agent_base::shim_dir::PACKAGES_SOCKET;
use yard_agent_base::wire::{encode_frame, read_message_async};
use yard_agent_data::packages::{AgentRequest, PinsReply, find_program, uv_search_path};
use yard_core::launch::LaunchSpec;
use yard_core::limits::PACKAGE_PINS_BYTES_MAX;
use yard_proto::internal::{FetchPackagesRequest, PinPackagesRequest, PinPackagesResponse};

/// The job's user gets this socket, and so reaches only its own job's pins and its own packages.
pub(super) const SERVICE: Service = Service {
    socket: PACKAGES_SOCKET,
    handle_request: |staged, stream| Box::pin(handle_request(staged, stream)),
};

pub(super) struct PackagesStage;

impl Stage for PackagesStage {
    fn name(&self) -> &'static str {
        "packages"
    }

    fn applies_to(&self, launch: &LaunchSpec) -> bool {
        launch.package_file.is_some()
    }

    fn fetch<'a>(
        &'a self,
        staged: &'a StagedAssignment,
    ) -> StageFuture<'a, Result<(), StartFailure>> {
        Box::pin(async move {
            provide_uv(staged).await;
            SERVICE.start(staged)
        })
    }

    fn release<'a>(&'a self, staged: &'a StagedAssignment) -> StageFuture<'a, ()> {
        Box::pin(async move { SERVICE.stop(staged) })
    }
}

/// Downloads uv from a coordinator if the node has none. The job may have its own, so the installer
/// reports a failure.
async fn provide_uv(staged: &StagedAssignment) {
    let (context, settings) = (&staged.context, &staged.shim_input.settings);
    let Some(lock) = &context.program_download_lock else { return };
    let _guard = lock.lock().await;
    let search_path = uv_search_path(&settings.job_search_path, &settings.yard_executable);
    // A directory of the search path may be on an unresponsive share.
    let search = tokio::task::spawn_blocking(move || find_program("uv", &search_path));
    let path = context.agent_executable.with_file_name("uv");
    if search.await.is_ok_and(|uv| uv.is_none())
        && path.symlink_metadata().is_err()
        && let Err(cause) = program_download::install(&context.cluster, &path).await
    {
        tracing::warn!(cause, "cannot get uv, which installs the Python packages of jobs");
    }
}

/// A failure closes the connection.
async fn handle_request(staged: &StagedAssignment, mut stream: UnixStream) -> io::Result<()> {
    let (cluster, allocation_id) = (&staged.context.cluster, staged.shim_input.id.allocation.0);
    match read_message_async(&mut stream, 2 * PACKAGE_PINS_BYTES_MAX).await? {
        AgentRequest::Pin(proposal) => {
            let request = &PinPackagesRequest { allocation_id, proposal };
            let call = |mut client: link::Client| async move {
                if_implemented(client.pin_packages(request.clone()).await)
            };
            let response = link::call_any_coordinator_leader_first(cluster, call).await;
            let PinPackagesResponse { pinned, inherited } =
                response.map_err(io::Error::other)?.unwrap_or_default();
            stream.write_all(&encode_frame(&PinsReply { pinned, inherited })).await
        }
        AgentRequest::Copy(name) => {
            let request = &FetchPackagesRequest { allocation_id, name };
            let call = |mut client: link::Client| async move {
                if_implemented(client.fetch_packages(request.clone()).await)
            };
            let pieces = link::call_any_coordinator(cluster, call).await;
            let Some(mut pieces) = pieces.map_err(io::Error::other)? else { return Ok(()) };
            while let Some(piece) = pieces.message().await.map_err(io::Error::other)? {
                stream.write_all(&piece.data).await?;
            }
            Ok(())
        }
    }
}

/// During an upgrade, a coordinator may lack a call. The feature level then allows no pins yet.
fn if_implemented<T>(result: Result<Response<T>, Status>) -> Result<Response<Option<T>>, Status> {
    match result {
        Err(status) if status.code() == Code::Unimplemented => Ok(Response::new(None)),
        result => result.map(|response| response.map(Some)),
    }
}
