//! File access to volumes outside of any job, and uploads to running attempts. Both use a helper
//! process that runs as the user, and that is killed if it hangs on an unresponsive server.
//!
//! After a request, a volume stays mounted for a while, so that the next request can reuse it. Such
//! a temporary mount is registered under a consumer name that belongs to no assignment. After a
//! crash, the next agent therefore finds it unused, and releases it.

use super::file_access::{BaseDir, FileRequest, Operation};
use super::{DataError, Reply, ReplySender, ServeError, run_blocking};
use crate::session::SessionState;
use parking_lot::{Mutex, MutexGuard};
use prost::Message;
use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::pin::pin;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::process::{Child, ChildStdin, ChildStdout, Command};
use tokio::time::{Instant, sleep, timeout};
use tonic::Streaming;
use yard_agent_base::account::{Account, AccountPolicy, resolve_account};
use yard_agent_base::cgroup::CgroupSupport;
use yard_agent_base::subprogram::Subprogram;
use yard_agent_base::wire::{frame_of, read_frame_async};
use yard_agent_volumes::mounts::{failed_upload_messages, find_kind, flush_volume, release_volume};
use yard_agent_volumes::temporary_mounts::{VolumeSource, resolve_volume};
use yard_common::format_duration;
use yard_common::limits::INTERNAL_FRAME_BYTES_MAX;
use yard_core::launch::MountSpec;
use yard_proto::internal::coordinator_data_message::Payload as Request;
use yard_proto::internal::{AgentDataMessage, CoordinatorDataMessage, TemporaryMountRequest};
use yard_proto::v1::WriteFilesResponse;
use yard_proto::v1::write_files_request::What as Input;
use yard_proto::v1::write_files_response::What as WriteReply;

/// How long a volume stays mounted after the last request.
const IDLE_UNMOUNT_DELAY: Duration = Duration::from_secs(60);
/// How long the helper process may take to respond.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a volume's server may take to store a complete file.
const STORE_TIMEOUT: Duration = Duration::from_secs(600);
/// How often to check for timeouts and upload errors.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The temporary volume mounts of this node, and the settings for creating them.
#[derive(Debug)]
pub(crate) struct TemporaryMounts {
    pub(crate) account_policy: AccountPolicy,
    pub(crate) cgroups: CgroupSupport,
    /// The name and path of each mount program for custom volumes.
    pub(crate) mount_programs: Vec<(String, String)>,
    /// The current mounts, by directory.
    mounts: Mutex<BTreeMap<String, TemporaryMount>>,
}

/// The temporary mount of one volume.
#[derive(Clone, Debug)]
struct TemporaryMount {
    /// The name under which the temporary mount is registered as a consumer of the volume: the
    /// prefix `visit-`, which marks temporary mounts, and a random number.
    consumer_name: String,
    /// The number of requests in progress.
    request_count: usize,
    last_used_at: Instant,
}

/// Keeps a volume mounted during one request. Dropping it schedules the release.
struct MountGuard {
    session: Arc<SessionState>,
    directory: String,
}

impl TemporaryMounts {
    pub(crate) fn new(
        account_policy: AccountPolicy,
        cgroups: CgroupSupport,
        mount_programs: Vec<(String, String)>,
    ) -> TemporaryMounts {
        TemporaryMounts { account_policy, cgroups, mount_programs, mounts: Mutex::default() }
    }

    fn lock_mounts(&self) -> MutexGuard<'_, BTreeMap<String, TemporaryMount>> {
        self.mounts.lock()
    }

    /// Counts a new request, and creates the mount's entry if it has none. Returns the mount's
    /// consumer name.
    fn register_request(&self, directory: &str) -> String {
        let mut mounts = self.lock_mounts();
        let mount = mounts.entry(directory.to_string()).or_insert_with(|| {
            let name = format!("visit-{:08x}", rand::random::<u32>());
            TemporaryMount { consumer_name: name, request_count: 0, last_used_at: Instant::now() }
        });
        mount.request_count += 1;
        mount.consumer_name.clone()
    }

    /// Removes a mount's entry and returns its consumer name, if the mount has been idle for
    /// `IDLE_UNMOUNT_DELAY`.
    fn remove_if_expired(&self, directory: &str) -> Option<String> {
        let mut mounts = self.lock_mounts();
        let mount = mounts.get(directory)?;
        let is_expired =
            mount.request_count == 0 && mount.last_used_at.elapsed() >= IDLE_UNMOUNT_DELAY;
        is_expired.then(|| mounts.remove(directory)).flatten().map(|mount| mount.consumer_name)
    }
}

impl Drop for MountGuard {
    fn drop(&mut self) {
        if let Some(mount) = self.session.temporary_mounts.lock_mounts().get_mut(&self.directory) {
            mount.request_count -= 1;
            mount.last_used_at = Instant::now();
        }
        let session = Arc::clone(&self.session);
        let directory = std::mem::take(&mut self.directory);
        // Without a runtime the agent is exiting, and the next agent releases the mount.
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        runtime.spawn(async move {
            sleep(IDLE_UNMOUNT_DELAY).await;
            if let Some(consumer_name) = session.temporary_mounts.remove_if_expired(&directory) {
                let is_unresponsive = session.volume_mounter.is_unresponsive(&directory);
                release_volume(
                    &session.agent_executable,
                    &directory,
                    &consumer_name,
                    is_unresponsive,
                )
                .await;
            }
        });
    }
}

/// Mounts a volume for a user, and runs a file operation on it. `client_messages` carries the files
/// of an upload.
pub(super) async fn run_on_volume(
    session: &Arc<SessionState>,
    request: TemporaryMountRequest,
    operation: Operation,
    replies: &ReplySender,
    client_messages: Option<&mut Streaming<CoordinatorDataMessage>>,
) -> Result<(), ServeError> {
    let spec: MountSpec = minicbor::decode(&request.spec).map_err(|_| {
        DataError::not_allowed("the volume needs a newer agent version: upgrade the agent")
    })?;
    if spec.read_only && matches!(operation, Operation::Write(_)) {
        return Err(DataError::not_allowed("the volume is read-only").into());
    }
    let policy = session.temporary_mounts.account_policy.clone();
    let login = Some(request.unix_login).filter(|login| !login.is_empty());
    if let (Some(accounts), Some(login)) = (&session.accounts, &login) {
        accounts.ensure_account(login).await.map_err(DataError::not_allowed)?;
    }
    // The user lookup (NSS) may block.
    let look_up_account = move || {
        let account = resolve_account(login.as_deref(), &policy);
        account.map_err(|error| DataError::not_allowed(error.to_string()))
    };
    let account: Account = run_blocking(look_up_account).await?;
    let credentials = request.credentials.map(|secret| String::from_utf8(secret.data.into()));
    let credentials = credentials.transpose();
    let credentials = credentials
        .map_err(|_| DataError::not_allowed("the volume's secret is not valid UTF-8"))?;
    let owner = (account.uid, account.gid);
    let TemporaryMounts { cgroups, mount_programs, .. } = &session.temporary_mounts;
    let source = resolve_volume(&session.paths, cgroups, mount_programs, &spec, owner, credentials);
    let is_write_back = find_kind(&spec.kind).is_ok_and(|kind| kind.is_write_back(&spec));
    let (base, guard) = match source.map_err(DataError::not_allowed)? {
        VolumeSource::Local(path) => {
            let check_result =
                session.file_server.check_directory(&path, session.paths.root()).await;
            check_result.map_err(DataError::io)?;
            (BaseDir::Local(path), None)
        }
        VolumeSource::NeedsMount(mut mount_request) => {
            let directory = mount_request.directory.clone();
            mount_request.consumer = session.temporary_mounts.register_request(&directory);
            let guard = MountGuard { session: Arc::clone(session), directory };
            let mount_result =
                session.volume_mounter.mount(&session.agent_executable, &mount_request).await;
            mount_result.map_err(|failure| {
                if failure.is_job_fault {
                    DataError::not_allowed(failure.reason)
                } else {
                    DataError::io(failure.reason)
                }
            })?;
            // A volume is mounted on the subdirectory `at` of its directory.
            let mount_point =
                Path::new(&mount_request.directory).join("at").to_string_lossy().into_owned();
            (BaseDir::Volume(mount_point), Some(guard))
        }
    };
    let identity = account.identity.map(|identity| (identity.uid, identity.gid, identity.groups));
    let flush_dir = guard.as_ref().filter(|_| is_write_back).map(|guard| &*guard.directory);
    run_helper(
        &session.agent_executable,
        &FileRequest { base, identity, operation },
        flush_dir,
        replies,
        client_messages,
    )
    .await
}

/// Waits until a volume's server has stored all writes, since unflushed data is lost on unmount.
/// Fails as soon as the volume reports a new upload failure.
async fn flush_to_server(agent_executable: &Path, directory: &str) -> Result<(), DataError> {
    let earlier_failure_count = failed_upload_messages(directory).len();
    let next_upload_failure = async {
        loop {
            sleep(POLL_INTERVAL).await;
            if let Some(reason) =
                failed_upload_messages(directory).into_iter().nth(earlier_failure_count)
            {
                break reason;
            }
        }
    };
    let timeout_error = |_| {
        Err(format!("the flush timed out after {}", format_duration(STORE_TIMEOUT.as_millis())))
    };
    let result = tokio::select! {
        flush_result = timeout(STORE_TIMEOUT, flush_volume(agent_executable, directory)) => {
            flush_result.unwrap_or_else(timeout_error)
        }
        reason = next_upload_failure => Err(reason),
    };
    result.map_err(|reason| {
        DataError::io(format!("cannot flush the data to the volume's server: {reason}"))
    })
}

/// When the helper process started its current work, and the timeout for that work; `None` while
/// the process waits for input.
struct HelperTimer(Mutex<Option<(Instant, Duration)>>);

impl HelperTimer {
    fn get(&self) -> Option<(Instant, Duration)> {
        *self.0.lock()
    }

    fn set(&self, start_and_timeout: Option<(Instant, Duration)>) {
        *self.0.lock() = start_and_timeout;
    }
}

/// Runs the helper process, and forwards its replies and the client's messages. `flush_dir` is the
/// volume's directory if it is a write-back volume, and otherwise `None`. Such a volume uploads
/// files in the background after they are closed, so it must be flushed.
pub(super) async fn run_helper(
    agent_executable: &Path,
    request: &FileRequest,
    flush_dir: Option<&str>,
    replies: &ReplySender,
    client_messages: Option<&mut Streaming<CoordinatorDataMessage>>,
) -> Result<(), ServeError> {
    let mut command = Command::from(Subprogram::FileAccess.command(agent_executable));
    command.process_group(0).kill_on_drop(true);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null());
    let start_error =
        |error: io::Error| DataError::io(format!("cannot start the file access process: {error}"));
    let mut child: Child = command.spawn().map_err(start_error)?;
    let (Some(mut stdin), Some(stdout)) = (child.stdin.take(), child.stdout.take()) else {
        return Err(DataError::io("the file access process has no pipes").into());
    };
    let bytes = minicbor::to_vec(request).expect("writing to memory does not fail");
    stdin.write_all(&frame_of(&bytes)).await.map_err(start_error)?;
    let timer = HelperTimer(Mutex::new(Some((Instant::now(), RESPONSE_TIMEOUT))));
    let flush_target = flush_dir.map(|directory| (agent_executable, directory));
    let reply_forwarding = forward_replies(stdout, replies, &timer, flush_target);
    let Some(client_messages) = client_messages else { return reply_forwarding.await };
    tokio::select! {
        result = reply_forwarding => result,
        error = forward_input(stdin, client_messages, &timer) => Err(error.into()),
    }
}

/// Forwards the replies of the helper process until it exits. With `flush_target`, flushes a volume
/// before it reports a file as stored. The pair is the agent's executable and the volume's
/// directory.
async fn forward_replies(
    mut stdout: ChildStdout,
    replies: &ReplySender,
    timer: &HelperTimer,
    flush_target: Option<(&Path, &str)>,
) -> Result<(), ServeError> {
    loop {
        let is_timed_out = || {
            timer.get().is_some_and(|(started_at, time_limit)| started_at.elapsed() > time_limit)
        };
        let bytes = {
            let mut next_frame = pin!(read_frame_async(&mut stdout, INTERNAL_FRAME_BYTES_MAX));
            loop {
                match timeout(POLL_INTERVAL, &mut next_frame).await {
                    Ok(result) => {
                        break result.map_err(|error| DataError::io(error.to_string()))?;
                    }
                    Err(_) if is_timed_out() => {
                        return Err(DataError::io("the volume's server does not respond").into());
                    }
                    Err(_) => {}
                }
            }
        };
        let Some(bytes) = bytes else { return Ok(()) };
        if let Some((_, time_limit)) = timer.get() {
            // In a download or listing, each reply restarts the timer. In an upload, a reply stops
            // the timer, since the process then waits for input. Only uploads use `STORE_TIMEOUT`.
            let is_download_or_listing = time_limit == RESPONSE_TIMEOUT;
            timer.set(is_download_or_listing.then(|| (Instant::now(), RESPONSE_TIMEOUT)));
        }
        if bytes.is_empty() {
            // An empty frame is a heartbeat.
            continue;
        }
        let decode_error = |_| DataError::io("invalid message from the file access process");
        match AgentDataMessage::decode(&*bytes).map_err(decode_error)?.payload {
            Some(Reply::Error(error)) => {
                let kind = error.kind();
                let message = error.message;
                return Err(DataError { kind, message }.into());
            }
            Some(reply) => {
                if let Some((agent_executable, directory)) =
                    flush_target.filter(|_| is_file_stored_reply(&reply))
                {
                    flush_to_server(agent_executable, directory).await?;
                }
                replies.send(reply).await?;
            }
            None => {}
        }
    }
}

fn is_file_stored_reply(reply: &Reply) -> bool {
    matches!(reply, Reply::FileWritten(WriteFilesResponse { what: Some(WriteReply::Stored(_)) }))
}

/// Forwards the client's messages to the helper process. After the last one, closes the process's
/// stdin, so that it exits. This function returns only if a write times out.
async fn forward_input(
    mut stdin: ChildStdin,
    client_messages: &mut Streaming<CoordinatorDataMessage>,
    timer: &HelperTimer,
) -> DataError {
    timer.set(None);
    while let Ok(Some(message)) = client_messages.message().await {
        let Some(Request::FileInput(input)) = message.payload else { continue };
        if matches!(input.what, Some(Input::Begin(_) | Input::End(_))) {
            timer.set(Some((Instant::now(), STORE_TIMEOUT)));
        }
        match timeout(RESPONSE_TIMEOUT, stdin.write_all(&frame_of(&input.encode_to_vec()))).await {
            Ok(Ok(())) => {}
            // The process has exited, and its last reply has the reason.
            Ok(Err(_)) => break,
            Err(_) => return DataError::io("the volume's server stopped accepting data"),
        }
    }
    drop(stdin);
    std::future::pending().await
}
