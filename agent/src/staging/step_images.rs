//! The stage that pulls the images of a job's steps. For as long as the assignment exists, the
//! agent runs a server on a Unix socket in the shim's directory. The shim connects once per
//! request: it sends an `ImageSpec`, and receives the staged image or an error.
//!
//! Only the agent's own user can connect. The job chooses the image reference, but it gets no more
//! access to images than it would by naming that image in its job file.

use super::image::{PulledFor, look_up_account, pull_image};
use super::servers::Service;
use super::{Stage, StageFuture, StagedAssignment};
use crate::driver::StartFailure;
use crate::node_images::fetch_cluster_credentials;
use std::io;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use yard_agent_base::shim_dir::STEP_IMAGE_SOCKET;
use yard_agent_base::wire::{encode_frame, read_message_async};
use yard_agent_images::root::StagedImage;
use yard_common::image::Reference;
use yard_common::limits::SHIM_MESSAGE_BYTES_MAX;
use yard_core::launch::{ImageSpec, LaunchSpec, RegistryCredentialSource};

pub(super) const SERVICE: Service = Service {
    socket: STEP_IMAGE_SOCKET,
    handle_request: |staged, stream| Box::pin(handle_request(staged, stream)),
};

pub(super) struct StepImageStage;

impl Stage for StepImageStage {
    fn name(&self) -> &'static str {
        "steps"
    }

    fn applies_to(&self, launch: &LaunchSpec) -> bool {
        launch.has_steps()
    }

    fn fetch<'a>(
        &'a self,
        staged: &'a StagedAssignment,
    ) -> StageFuture<'a, Result<(), StartFailure>> {
        Box::pin(async move { SERVICE.start(staged) })
    }

    fn release<'a>(&'a self, staged: &'a StagedAssignment) -> StageFuture<'a, ()> {
        Box::pin(async move { SERVICE.stop(staged) })
    }
}

async fn handle_request(staged: &StagedAssignment, mut stream: UnixStream) -> io::Result<()> {
    let image = read_message_async(&mut stream, SHIM_MESSAGE_BYTES_MAX).await?;
    let reply = tokio::select! {
        reply = pull(staged, image) => reply,
        // The shim disconnects when the step is canceled.
        _ = stream.read_u8() => return Ok(()),
    };
    stream.write_all(&encode_frame(&reply)).await
}

async fn pull(staged: &StagedAssignment, mut image: ImageSpec) -> Result<StagedImage, String> {
    let account = look_up_account(staged).await.map_err(|failure| failure.reason)?;
    if let Ok(Reference::Registry(remote)) = image.reference.parse() {
        let credentials = fetch_cluster_credentials(&staged.context.cluster, &remote.host).await;
        // Without a coordinator, a public image can still be pulled.
        image.credential_source =
            credentials.ok().flatten().map(|_| RegistryCredentialSource::Cluster);
    }
    let result = pull_image(staged, &image, &account, PulledFor::Step).await;
    result.map_err(|failure| format!("image {}: {}", image.reference, failure.message))
}
