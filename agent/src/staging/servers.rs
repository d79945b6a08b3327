//! Servers that the agent runs for one assignment, each on a Unix socket in the shim's directory.
//! A client connects once per request. A restarted agent starts the servers again.

use super::{StageContext, StageFuture, StagedAssignment, packages, step_images};
use crate::driver::StartFailure;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{UnixListener, UnixStream};
use tokio::task::JoinSet;
use tokio_util::task::AbortOnDropHandle;
use yard_agent_base::paths::parse_assignment_tag;
use yard_agent_base::wire::short_socket_path;
use yard_common::cause::PrepareStep;

/// The delay after a connection could not be accepted, as when the agent has no free descriptor.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_secs(1);

/// A kind of server. Only the owner of its socket can connect, which at first is the agent's user.
#[derive(Clone, Copy)]
pub(super) struct Service {
    /// The name of the socket.
    pub(super) socket: &'static str,
    pub(super) handle_request:
        for<'a> fn(&'a StagedAssignment, UnixStream) -> StageFuture<'a, io::Result<()>>,
}

/// The servers of all assignments on this node, by the path of their socket.
#[derive(Default)]
pub(crate) struct Servers(Mutex<BTreeMap<PathBuf, AbortOnDropHandle<()>>>);

impl Servers {
    /// Stops all servers. That breaks a reference cycle: each server holds the [`StageContext`],
    /// which owns this struct.
    pub(super) fn stop(&self) {
        self.0.lock().clear();
    }
}

impl Service {
    pub(super) fn start(self, staged: &StagedAssignment) -> Result<(), StartFailure> {
        let socket = staged.shim_dir.join(self.socket);
        let listen = || -> io::Result<UnixListener> {
            let owner = socket.symlink_metadata().ok().map(|metadata| metadata.uid());
            let _ = fs::remove_file(&socket);
            let directory = File::open(&staged.shim_dir)?;
            let listener = UnixListener::bind(short_socket_path(&directory, self.socket))?;
            fs::set_permissions(&socket, Permissions::from_mode(0o600))?;
            chown(&socket, owner, /* gid */ None)?;
            Ok(listener)
        };
        // This failure is not the job's fault. Nothing is mounted here, but `PrepareStep::Mount` is
        // used because its failures do not blame the job.
        let listener = listen().map_err(|error| StartFailure {
            step: PrepareStep::Mount,
            reason: format!("cannot listen on {}: {error}", socket.display()),
        })?;
        let server = tokio::spawn(self.serve(Arc::new(staged.clone()), listener));
        staged.context.servers.0.lock().insert(socket, AbortOnDropHandle::new(server));
        Ok(())
    }

    pub(super) fn stop(self, staged: &StagedAssignment) {
        staged.context.servers.0.lock().remove(&staged.shim_dir.join(self.socket));
    }

    async fn serve(self, staged: Arc<StagedAssignment>, listener: UnixListener) {
        let mut requests = JoinSet::new();
        loop {
            let staged = Arc::clone(&staged);
            match listener.accept().await {
                Ok((stream, _)) => {
                    requests.spawn(async move { (self.handle_request)(&staged, stream).await });
                }
                Err(_) => tokio::time::sleep(ACCEPT_RETRY_DELAY).await,
            }
            while requests.try_join_next().is_some() {}
        }
    }
}

/// Starts a server for each socket that an earlier agent process has left.
pub(super) fn adopt(context: &Arc<StageContext>) {
    for entry in fs::read_dir(context.paths.shim_dirs_root()).into_iter().flatten().flatten() {
        for service in [step_images::SERVICE, packages::SERVICE] {
            if entry.path().join(service.socket).exists()
                && let Some(id) = entry.file_name().to_str().and_then(parse_assignment_tag)
                && let Err(StartFailure { reason, .. }) =
                    super::run::load_assignment(context, id).and_then(|it| service.start(&it))
            {
                tracing::warn!(assignment = %id, reason, "cannot serve an assignment");
            }
        }
    }
}
