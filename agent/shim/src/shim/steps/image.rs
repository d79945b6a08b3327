//! Prepares the container of a step: the agent pulls the image, and the mount helper builds its
//! namespace, as for a job's own image.

use super::{Context, RETRY_INTERVAL_MS};
use crate::launch::{Container, StepContainer, image_spec};
use crate::prepare::build_job_step_root_fs_request;
use crate::shim::task::start_with_stdio;
use nix::poll::{PollFd, PollFlags};
use rustix::fs::{MemfdFlags, memfd_create};
use std::fs::{self, File};
use std::io::{self, Read, Seek};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::{UnixDatagram, UnixStream};
use yard_agent_base::shim_dir::STEP_IMAGE_SOCKET;
use yard_agent_base::subprogram::Subprogram;
use yard_agent_base::wire::{FramedConnection, short_socket_path};
use yard_agent_images::root::{ContainerRoot, StagedImage};
use yard_agent_sys as sys;
use yard_agent_sys::{SessionKind, WaitStatus};
use yard_steps::protocol::Image;

/// The most bytes of the mount helper's error message that are reported.
const MESSAGE_BYTES_MAX: u64 = 4_096;

/// The progress of the preparation.
#[derive(Debug)]
pub(super) enum ImagePreparation {
    /// The request to pull the image has to be sent, or sent again because the agent may have
    /// restarted.
    Unrequested,
    /// The agent pulls the image, and replies on this connection.
    Pulling(FramedConnection),
    /// The image is on the node. The mount helper starts once the lease is valid.
    Pulled(Box<StagedImage>),
    Mounting(Box<MountHelper>),
    Mounted(MountedImage),
}

/// A running mount helper.
#[derive(Debug)]
pub(super) struct MountHelper {
    pid: i32,
    status: Option<WaitStatus>,
    /// The socket on which the shim receives the container from the helper.
    socket: UnixDatagram,
    stderr: File,
    staged_image: StagedImage,
}

/// A container that is ready for ranks.
#[derive(Debug)]
pub(super) struct MountedImage {
    pub(super) container: StepContainer,
    pub(super) digest: String,
    /// Messages for the user.
    pub(super) notes: Vec<String>,
}

impl ImagePreparation {
    pub(super) fn add_poll_fds<'a>(&'a self, fds: &mut Vec<PollFd<'a>>) {
        if let ImagePreparation::Pulling(connection) = self {
            fds.push(PollFd::new(connection.fd(), PollFlags::POLLIN));
        }
    }

    pub(super) fn due_at_ms(&self) -> Option<u64> {
        matches!(self, ImagePreparation::Unrequested | ImagePreparation::Pulled(_))
            .then(|| sys::boot_clock_ms() + RETRY_INTERVAL_MS)
    }

    /// Handles a reaped process. Returns whether it is the mount helper.
    pub(super) fn on_process_exit(&mut self, pid: i32, status: WaitStatus) -> bool {
        let ImagePreparation::Mounting(helper) = self else { return false };
        if helper.pid == pid {
            helper.status = Some(status);
        }
        helper.pid == pid
    }

    /// The container, once it is mounted.
    pub(super) fn mounted(&self) -> Option<&MountedImage> {
        match self {
            ImagePreparation::Mounted(image) => Some(image),
            _ => None,
        }
    }

    /// Advances the preparation as far as possible without waiting.
    ///
    /// # Errors
    /// Why the image cannot be used.
    pub(super) fn advance(
        &mut self,
        image: &Image,
        workdir: &str,
        context: Context<'_>,
    ) -> Result<(), String> {
        if let ImagePreparation::Unrequested = self
            && let Ok(connection) = request_pull(image, context)
        {
            *self = ImagePreparation::Pulling(connection);
        }
        if let ImagePreparation::Pulling(connection) = self {
            match connection
                .receive::<Result<StagedImage, String>>()
                .map(|mut replies| replies.pop())
            {
                Ok(Some(reply)) => *self = ImagePreparation::Pulled(Box::new(reply?)),
                Ok(None) => {}
                Err(_) => *self = ImagePreparation::Unrequested,
            }
        }
        if let ImagePreparation::Pulled(staged_image) = self
            && context.has_lease()
        {
            let helper = MountHelper::start(image, (**staged_image).clone(), workdir, context);
            let helper = helper.map_err(|error| format!("cannot mount the image: {error}"))?;
            *self = ImagePreparation::Mounting(Box::new(helper));
        }
        if let ImagePreparation::Mounting(helper) = self
            && helper.status.is_some()
        {
            *self = ImagePreparation::Mounted(helper.receive_container()?);
        }
        Ok(())
    }
}

fn request_pull(image: &Image, context: Context<'_>) -> io::Result<FramedConnection> {
    let directory = File::open(&context.sandbox.shim_dir)?;
    let stream = UnixStream::connect(short_socket_path(&directory, STEP_IMAGE_SOCKET))?;
    let mut connection = FramedConnection::new(stream)?;
    connection.send(&image_spec(image)).map_err(io::Error::other)?;
    Ok(connection)
}

impl MountHelper {
    fn start(
        image: &Image,
        staged_image: StagedImage,
        workdir: &str,
        context: Context<'_>,
    ) -> Result<MountHelper, Box<dyn std::error::Error>> {
        let sandbox = context.sandbox;
        // The name is random, because the step's number comes from the job and may not be unique.
        let name = yard_agent_data::outputs::step_layer_name(rand::random());
        let request =
            build_job_step_root_fs_request(sandbox, (image, staged_image.clone()), workdir, &name)?;
        let request_path = sandbox.shim_dir.join(&name);
        fs::write(&request_path, minicbor::to_vec(request)?)?;
        let (socket, helper_socket) = UnixDatagram::pair()?;
        socket.set_nonblocking(true)?;
        let stdin = File::from(OwnedFd::from(helper_socket));
        let request = Subprogram::ImageRoot { request_file: request_path.clone() };
        let process = sandbox.root_helper_process(&request, stdin.try_clone()?)?;
        let stderr = File::from(memfd_create("stderr", MemfdFlags::CLOEXEC)?);
        let stdio = [stdin.as_fd(), stderr.as_fd(), stderr.as_fd()];
        let session_kind = SessionKind::ProcessGroup;
        let extra_fd = None;
        let pid = start_with_stdio(
            sandbox,
            &process,
            (stdio, extra_fd),
            session_kind,
            context.lease_expires_at_ms,
        )
        .map_err(|error| io::Error::from_raw_os_error(error.errno))?;
        Ok(MountHelper { pid, status: None, socket, stderr, staged_image })
    }

    fn receive_container(&mut self) -> Result<MountedImage, String> {
        if self.status != Some(WaitStatus::Exited(0)) {
            let mut message = String::new();
            let _ = self.stderr.rewind();
            let _ = (&self.stderr).take(MESSAGE_BYTES_MAX).read_to_string(&mut message);
            let message = Some(message.trim()).filter(|message| !message.is_empty());
            return Err(message.unwrap_or("the helper that mounts the image has failed").into());
        }
        let root = ContainerRoot::receive(self.socket.as_fd())
            .map_err(|error| format!("cannot receive the container: {error}"))?;
        let StagedImage { image, note, .. } = &self.staged_image;
        Ok(MountedImage {
            digest: image.digest.to_string(),
            notes: note.iter().chain(&root.info.notes).cloned().collect(),
            container: StepContainer::new(Container { root, config: image.config.clone() }),
        })
    }
}
