//! The stage that pulls the images of a job's steps. For as long as the assignment exists, the
//! agent runs a server on a Unix socket in the shim's directory. The shim connects once per
//! request: it sends an `ImageSpec`, and receives the staged image or an error.
//!
//! Only the agent's own user can connect. The job chooses the image reference, but it gets no more
//! access to images than it would by naming that image in its job file.

use super::image::{PulledFor, look_up_account, pull_image};
use super::{Stage, StageContext, StageFuture, StagedAssignment};
use crate::driver::StartFailure;
use crate::node_images::fetch_cluster_credentials;
use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};
use tokio::task::JoinSet;
use tokio_util::task::AbortOnDropHandle;
use yard_agent_base::paths::parse_assignment_tag;
use yard_agent_base::shim_dir::STEP_IMAGE_SOCKET;
use yard_agent_base::wire::{encode_frame, read_message_async, short_socket_path};
use yard_agent_images::root::StagedImage;
use yard_common::cause::PrepareStep;
use yard_common::image::Reference;
use yard_common::limits::SHIM_MESSAGE_BYTES_MAX;
use yard_core::agent::AssignmentId;
use yard_core::launch::{ImageSpec, LaunchSpec, RegistryCredentialSource};

/// The delay after a connection could not be accepted, as when the agent has no free descriptor.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_secs(1);

pub(super) struct StepImageStage;

/// The servers for the assignments with steps on this node.
#[derive(Default)]
pub(crate) struct StepImageServers {
    tokio_tasks: Mutex<BTreeMap<AssignmentId, AbortOnDropHandle<()>>>,
}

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
        Box::pin(async move { start_server(&staged.context, staged.shim_input.id) })
    }

    fn release<'a>(&'a self, staged: &'a StagedAssignment) -> StageFuture<'a, ()> {
        Box::pin(async move {
            staged.context.step_image_servers.lock_tokio_tasks().remove(&staged.shim_input.id);
        })
    }
}

impl StepImageServers {
    /// Stops all servers. That breaks a reference cycle: each server holds the [`StageContext`],
    /// which owns this struct.
    pub(super) fn stop(&self) {
        self.lock_tokio_tasks().clear();
    }

    fn lock_tokio_tasks(&self) -> MutexGuard<'_, BTreeMap<AssignmentId, AbortOnDropHandle<()>>> {
        self.tokio_tasks.lock()
    }
}

/// Starts a server for each assignment in whose directory an earlier agent process left a socket.
pub(super) fn adopt_servers(context: &Arc<StageContext>) {
    let shim_dirs = fs::read_dir(context.paths.shim_dirs_root()).into_iter().flatten().flatten();
    for entry in shim_dirs.filter(|entry| entry.path().join(STEP_IMAGE_SOCKET).exists()) {
        if let Some(id) = entry.file_name().to_str().and_then(parse_assignment_tag)
            && let Err(StartFailure { reason, .. }) = start_server(context, id)
        {
            tracing::warn!(assignment = %id, reason, "cannot serve the images of steps");
        }
    }
}

fn start_server(context: &Arc<StageContext>, id: AssignmentId) -> Result<(), StartFailure> {
    let staged = super::run::load_assignment(context, id)?;
    let listen = || -> io::Result<UnixListener> {
        let socket = staged.shim_dir.join(STEP_IMAGE_SOCKET);
        let _ = fs::remove_file(&socket);
        let directory = File::open(&staged.shim_dir)?;
        let listener = UnixListener::bind(short_socket_path(&directory, STEP_IMAGE_SOCKET))?;
        fs::set_permissions(&socket, Permissions::from_mode(0o600))?;
        Ok(listener)
    };
    // This failure is not the job's fault. Nothing is mounted here, but `PrepareStep::Mount` is
    // used because its failures do not blame the job.
    let listener = listen().map_err(|error| StartFailure {
        step: PrepareStep::Mount,
        reason: format!("cannot listen for the images of steps: {error}"),
    })?;
    let server = AbortOnDropHandle::new(tokio::spawn(serve(Arc::new(staged), listener)));
    context.step_image_servers.lock_tokio_tasks().insert(id, server);
    Ok(())
}

async fn serve(staged: Arc<StagedAssignment>, listener: UnixListener) {
    let mut requests = JoinSet::new();
    loop {
        match listener.accept().await {
            Ok((stream, _)) => drop(requests.spawn(handle_request(staged.clone(), stream))),
            Err(_) => tokio::time::sleep(ACCEPT_RETRY_DELAY).await,
        }
        while requests.try_join_next().is_some() {}
    }
}

async fn handle_request(staged: Arc<StagedAssignment>, mut stream: UnixStream) -> io::Result<()> {
    let image = read_message_async(&mut stream, SHIM_MESSAGE_BYTES_MAX).await?;
    let reply = tokio::select! {
        reply = pull(&staged, image) => reply,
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
