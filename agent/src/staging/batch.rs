//! The stage for a batch worker without `batch.output` (docs/adr/experiments.md). For as long as
//! the assignment exists, the agent stores and fetches the worker's data on request. The protocol
//! is described in `agent/helper/src/batch/agent_client.rs`.
//!
//! **Invariant.** A request names no path on the node. The agent reads only the worker's output
//! `results` and its *outbox*, the directory with the files to store. It reads them as the job's
//! user.

use super::{Stage, StageFuture, StagedAssignment};
use crate::cluster::link;
use crate::driver::StartFailure;
use crate::limits::FINISHED_JOB_RETENTION_MS;
use crate::session::SessionState;
use crate::session::output::{BatchUpload, BatchUploader, UploadFailure};
use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;
use tonic::Code;
use yard_agent_base::paths::parse_assignment_tag;
use yard_agent_base::shim_dir::{BATCH_OUTBOX_DIR, BATCH_STORAGE_SOCKET, SHIM_INPUT_FILE};
use yard_agent_base::wire::short_socket_path;
use yard_agent_shim::launch::ShimInput;
use yard_agent_sys::wall_ms;
use yard_common::cause::PrepareStep;
use yard_common::id::{AttemptNumber, TaskId};
use yard_common::spec::batch::Batch;
use yard_core::agent::AssignmentId;
use yard_core::batch::BatchCopy;
use yard_core::launch::LaunchSpec;
use yard_proto::internal::ReadBatchCopyRequest;

/// The maximum length of a request line.
const REQUEST_BYTES_MAX: u64 = 256;
/// How long the coordinators may take to send the next piece of a file.
const PIECE_TIMEOUT: Duration = Duration::from_secs(30);
/// The delay after a connection could not be accepted, as when the agent has no free descriptor.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_secs(1);

pub(super) struct BatchStage;

/// The servers for the batch workers on this node.
pub(crate) struct BatchServers {
    session: Arc<SessionState>,
    tokio_tasks: Mutex<BTreeMap<AssignmentId, AbortOnDropHandle<()>>>,
}

/// The batch worker whose requests one server handles.
struct Worker {
    session: Arc<SessionState>,
    id: AssignmentId,
    task: TaskId,
    attempt: AttemptNumber,
    /// The Unix user as whom the worker's files are read; empty for the agent's own account.
    login: String,
    /// How long the worker's output `results` is kept.
    retention_ms: u64,
}

/// Why a request has failed.
enum RequestError {
    /// There is no space for the copy.
    Full(String),
    /// The coordinators do not have the requested copy or file.
    Missing(String),
    Other(String),
}

impl Stage for BatchStage {
    fn name(&self) -> &'static str {
        "batch storage"
    }

    fn applies_to(&self, launch: &LaunchSpec) -> bool {
        launch.worker.as_ref().is_some_and(|worker| worker.is_managed())
    }

    /// Only starts the worker's server. The worker requests its data from that server later.
    fn fetch<'a>(
        &'a self,
        staged: &'a StagedAssignment,
    ) -> StageFuture<'a, Result<(), StartFailure>> {
        Box::pin(async move { staged.context.batch_servers.start(&staged.shim_input) })
    }

    fn release<'a>(&'a self, staged: &'a StagedAssignment) -> StageFuture<'a, ()> {
        Box::pin(async move {
            staged.context.batch_servers.lock_tokio_tasks().remove(&staged.shim_input.id);
        })
    }
}

impl BatchServers {
    /// Starts a server for each worker that an earlier agent process has served.
    pub(crate) fn adopt(session: Arc<SessionState>) -> BatchServers {
        let shim_dirs =
            fs::read_dir(session.paths.shim_dirs_root()).into_iter().flatten().flatten();
        let servers = BatchServers { session, tokio_tasks: Mutex::default() };
        for entry in shim_dirs.filter(|entry| entry.path().join(BATCH_OUTBOX_DIR).exists()) {
            let Some(id) = entry.file_name().to_str().and_then(parse_assignment_tag) else {
                continue;
            };
            let bytes = fs::read(entry.path().join(SHIM_INPUT_FILE)).unwrap_or_default();
            if let Ok(shim_input) = ShimInput::from_bytes(&bytes)
                && let Err(StartFailure { reason, .. }) = servers.start(&shim_input)
            {
                tracing::warn!(assignment = %id, reason, "cannot serve a batch worker");
            }
        }
        servers
    }

    /// Creates a worker's outbox and socket, and serves its requests.
    fn start(&self, shim_input: &ShimInput) -> Result<(), StartFailure> {
        let ShimInput { id, assignment, chain, .. } = shim_input;
        let (Some((index, attempt)), Some(launch)) = (chain.tasks().next(), &assignment.launch)
        else {
            return Ok(());
        };
        // The shim checks the job's Unix account only later. Check the account here too, before it
        // becomes the owner of the outbox and the socket.
        let account = shim_input
            .resolve_account()
            .map_err(|error| StartFailure { step: error.step(), reason: error.to_string() })?;
        let shim_dir = self.session.paths.shim_dir(*id);
        let listen = || -> io::Result<UnixListener> {
            let outbox = shim_dir.join(BATCH_OUTBOX_DIR);
            DirBuilder::new().recursive(true).mode(0o700).create(&outbox)?;
            account.chown(&outbox).map_err(io::Error::other)?;
            let socket = shim_dir.join(BATCH_STORAGE_SOCKET);
            let _ = fs::remove_file(&socket);
            let directory = File::open(&shim_dir)?;
            let listener = UnixListener::bind(short_socket_path(&directory, BATCH_STORAGE_SOCKET))?;
            fs::set_permissions(&socket, Permissions::from_mode(0o600))?;
            account.chown(&socket).map_err(io::Error::other)?;
            Ok(listener)
        };
        // Reported as `Mount`, because a failure of that prepare step is not the job's fault.
        let listener = listen().map_err(|error| StartFailure {
            step: PrepareStep::Mount,
            reason: format!("cannot prepare the storage for batches: {error}"),
        })?;
        let worker = Worker {
            session: self.session.clone(),
            id: *id,
            task: TaskId { job: assignment.job, index },
            attempt,
            login: assignment.login.as_deref().unwrap_or_default().into(),
            retention_ms: launch.logs.retention_ms.min(FINISHED_JOB_RETENTION_MS),
        };
        self.lock_tokio_tasks()
            .insert(*id, AbortOnDropHandle::new(tokio::spawn(worker.serve(listener))));
        Ok(())
    }

    fn lock_tokio_tasks(&self) -> MutexGuard<'_, BTreeMap<AssignmentId, AbortOnDropHandle<()>>> {
        self.tokio_tasks.lock()
    }
}

impl Worker {
    /// Serves one request at a time.
    async fn serve(self, listener: UnixListener) {
        let mut uploader = BatchUploader::new(&self.session);
        loop {
            let Ok((mut stream, _)) = listener.accept().await else {
                sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            };
            let reply = match self.handle_request(&mut stream, &mut uploader).await {
                Ok(()) => "ok".into(),
                Err(RequestError::Full(cause)) => format!("full {cause}"),
                Err(RequestError::Missing(cause)) => format!("missing {cause}"),
                Err(RequestError::Other(cause)) => format!("error {cause}"),
            };
            // The write fails only if the worker has exited.
            let _ = stream.write_all(format!("{}\n", reply.replace('\n', " ")).as_bytes()).await;
        }
    }

    async fn handle_request(
        &self,
        stream: &mut UnixStream,
        uploader: &mut BatchUploader<'_>,
    ) -> Result<(), RequestError> {
        let mut line = String::new();
        let mut reader = BufReader::new((&mut *stream).take(REQUEST_BYTES_MAX));
        reader.read_line(&mut line).await.map_err(other_error)?;
        let fields: Vec<&str> = line.split_whitespace().collect();
        match fields[..] {
            ["put", name, size] => {
                let upload = size.parse().ok().and_then(|size| self.upload_for(name, size));
                let upload = upload.ok_or_else(|| other_error("invalid name or size"))?;
                uploader.store(upload).await.map_err(|UploadFailure { is_full, cause }| {
                    if is_full { RequestError::Full(cause) } else { RequestError::Other(cause) }
                })
            }
            ["get", name, path] => self.send_file(name, path, stream).await,
            _ => Err(other_error("invalid request")),
        }
    }

    /// The upload of the worker's files as the copy `name` on the coordinators; `None` if that is
    /// not a valid name for a copy.
    fn upload_for(&self, name: &str, size_bytes: u64) -> Option<BatchUpload> {
        let paths = &self.session.paths;
        let directory = if name == Batch::RESULTS_OUTPUT {
            paths.outputs(self.task.job, self.task.index, self.attempt).join(name)
        } else {
            BatchCopy::from_name(name).map(|_| paths.shim_dir(self.id).join(BATCH_OUTBOX_DIR))?
        };
        Some(BatchUpload {
            task: self.task,
            attempt: self.attempt,
            allocation: self.id.allocation,
            name: name.into(),
            login: self.login.clone(),
            directory,
            size_bytes,
            // This expiry is meant for the output `results`. The coordinators decide when to delete
            // item lists and batches.
            expires_at_wall_ms: wall_ms().saturating_add(self.retention_ms),
        })
    }

    async fn send_file(
        &self,
        name: &str,
        path: &str,
        stream: &mut UnixStream,
    ) -> Result<(), RequestError> {
        let request = ReadBatchCopyRequest {
            job_id: self.task.job.0,
            task_index: self.task.index,
            name: name.into(),
            path: path.into(),
        };
        let call = |mut client: link::Client| {
            let request = request.clone();
            async move { client.read_batch_copy(request).await }
        };
        let timeout_error = |_| other_error("no coordinator responds");
        // The call fails only if the copy is missing or damaged. It retries after all other errors.
        let response = link::call_any_coordinator_leader_first(&self.session.cluster, call);
        let response = timeout(PIECE_TIMEOUT, response).await.map_err(timeout_error)?;
        let mut pieces = response.map_err(RequestError::Missing)?;
        loop {
            let data =
                match timeout(PIECE_TIMEOUT, pieces.message()).await.map_err(timeout_error)? {
                    Ok(Some(piece)) => piece.data,
                    Ok(None) => return Ok(()),
                    Err(status) if status.code() == Code::NotFound => {
                        return Err(RequestError::Missing(status.message().into()));
                    }
                    Err(status) => return Err(other_error(status.message())),
                };
            let header = format!("data {}\n", data.len());
            stream.write_all(header.as_bytes()).await.map_err(other_error)?;
            stream.write_all(&data).await.map_err(other_error)?;
        }
    }
}

fn other_error(cause: impl std::fmt::Display) -> RequestError {
    RequestError::Other(cause.to_string())
}
