//! The stage for a job's Python packages. It provides uv, and passes the pins of the job's
//! environment between `yard python-packages` and the coordinators (docs/adr/software.md).

use super::servers::Service;
use super::{Stage, StageFuture, StagedAssignment};
use crate::cluster::link;
use crate::driver::StartFailure;
use crate::program_download;
use std::io;
use tokio::io::AsyncWriteExt;
use tokio::net::UnixStream;
use tonic::Code;
use yard_agent_base::shim_dir::PACKAGE_PINS_SOCKET;
use yard_agent_base::wire::{encode_frame, read_message_async};
use yard_agent_data::packages::{PinsReply, find_program, uv_search_path};
use yard_core::launch::LaunchSpec;
use yard_core::limits::PACKAGE_PINS_BYTES_MAX;
use yard_proto::internal::{PinPackagesRequest, PinPackagesResponse};

/// The job's user gets this socket, and so can only propose the pins of its own job.
pub(super) const SERVICE: Service = Service {
    socket: PACKAGE_PINS_SOCKET,
    handle_request: |staged, stream| Box::pin(handle_request(staged, stream)),
};

pub(super) struct PackagePinsStage;

impl Stage for PackagePinsStage {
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

/// A failure closes the connection, and the client then repeats its request.
async fn handle_request(staged: &StagedAssignment, mut stream: UnixStream) -> io::Result<()> {
    let proposal = read_message_async(&mut stream, 2 * PACKAGE_PINS_BYTES_MAX).await?;
    let request = PinPackagesRequest { allocation_id: staged.shim_input.id.allocation.0, proposal };
    let call = |mut client: link::Client| {
        let request = request.clone();
        async move {
            match client.pin_packages(request).await {
                // During an upgrade, the feature level allows no pins yet.
                Err(status) if status.code() == Code::Unimplemented => {
                    Ok(tonic::Response::new(PinPackagesResponse::default()))
                }
                result => result,
            }
        }
    };
    let response = link::call_any_coordinator_leader_first(&staged.context.cluster, &call).await;
    let PinPackagesResponse { pinned, inherited } = response.map_err(io::Error::other)?;
    stream.write_all(&encode_frame(&PinsReply { pinned, inherited })).await
}
