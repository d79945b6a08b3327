//! The export worker for one directory and user. It works in *rounds*: each sends the new log data
//! in pieces to a writer process, which runs as that user. A stream's `writer`, in contrast, is the
//! source of its log data, such as a rank.
//!
//! **Invariants:** the size of the destination file determines where a piece is written, so an
//! interrupted writer process and its successor write the same bytes at the same offsets. A marker
//! line stands for any data that the node no longer has. A round may hang for as long as the file
//! system does; no other Tokio task waits for it.

use super::exported_offsets::{ExportedOffsets, StreamId};
use super::monitor::TaskAttempt;
use nix::errno::Errno;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::process::{Child, ChildStdin, ChildStdout, Command};
use tokio::task::spawn_blocking;
use tokio::time::Instant;
use yard_agent_base::logs::{
    AttemptLogs, LogPiece, OffsetMapping, SIZE_LIMIT_REASON, StreamInfo,
    enforce_attempt_size_limits,
};
use yard_agent_base::paths::Paths;
use yard_agent_base::subprogram::Subprogram;
use yard_agent_base::wire::{encode_frame, read_message_async};
use yard_agent_shim::log_export::{ExportTarget, LogExport, WriterReply, WriterRequest};
use yard_common::limits::{
    LOG_EXPORT_CHUNK_BYTES_MAX, LOG_EXPORT_MESSAGE_BYTES_MAX, LOG_READ_BYTES_MAX,
};

/// How long a round continues while there is more data.
const ROUND_DURATION_MAX: Duration = Duration::from_secs(2);
/// How many pieces of one stream are exported before the next stream gets its turn.
const PIECES_PER_TURN: usize = 4;

/// An attempt whose logs are exported.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct PendingExport {
    pub(super) attempt: TaskAttempt,
    pub(super) export: LogExport,
    /// Whether the attempt has finished, so that its logs no longer grow.
    pub(super) is_finished: bool,
}

/// The worker for one export target: a directory and a user.
pub(super) struct ExportWorker {
    target: ExportTarget,
    /// The path of the agent's own executable.
    agent_executable: PathBuf,
    paths: Paths,
    /// How far each stream has been exported, shared with the log monitor, which enforces the size
    /// limit.
    exported_offsets: ExportedOffsets,
    writer_process: Option<WriterProcess>,
    /// The streams whose position in the destination is known.
    positions: BTreeMap<StreamId, StreamPosition>,
}

/// The position of a stream in its destination file.
struct StreamPosition {
    /// The path of the destination file, relative to the target directory.
    path: String,
    /// Maps offsets in the destination file to offsets in the stream. It is saved in a sidecar file
    /// next to the stream's log file.
    mapping: OffsetMapping,
    /// The size of the destination file.
    file_len: u64,
    /// Whether the file must be opened again. This is the case with a new writer process, and after
    /// a failed write, which may have left partial data beyond `file_len`.
    needs_reopen: bool,
}

/// The result of a round.
pub(super) struct ExportRoundResult {
    pub(super) worker: ExportWorker,
    /// Attempts that had no error in this round.
    pub(super) error_free_attempts: Vec<TaskAttempt>,
    /// Finished attempts whose logs are completely exported.
    pub(super) completed_attempts: Vec<TaskAttempt>,
    /// Attempts whose export failed, with the reason.
    pub(super) failures: Vec<(TaskAttempt, String)>,
}

/// Why a piece could not be exported.
enum ExportError {
    /// An error from the destination's file system, with the path of the file.
    Destination(Errno, String),
    /// An error of the writer process or of the node's own disk.
    Local(io::Error),
}

impl From<io::Error> for ExportError {
    fn from(error: io::Error) -> ExportError {
        ExportError::Local(error)
    }
}

impl ExportWorker {
    pub(super) fn new(
        target: &ExportTarget,
        agent_executable: PathBuf,
        paths: &Paths,
        exported_offsets: &ExportedOffsets,
    ) -> ExportWorker {
        ExportWorker {
            target: target.clone(),
            agent_executable,
            paths: paths.clone(),
            exported_offsets: exported_offsets.clone(),
            writer_process: None,
            positions: BTreeMap::new(),
        }
    }

    /// The directory and user of this worker.
    pub(super) fn target(&self) -> &ExportTarget {
        &self.target
    }

    /// Exports new data until none remains or `ROUND_DURATION_MAX` has passed.
    pub(super) async fn run_round(mut self, exports: Vec<PendingExport>) -> ExportRoundResult {
        let deadline = Instant::now() + ROUND_DURATION_MAX;
        let mut failures: BTreeMap<TaskAttempt, String> = BTreeMap::new();
        let mut attempts_with_more_data: BTreeSet<TaskAttempt> =
            exports.iter().map(|pending| pending.attempt).collect();
        while !attempts_with_more_data.is_empty() && Instant::now() < deadline {
            for pending in &exports {
                if !attempts_with_more_data.contains(&pending.attempt) {
                    continue;
                }
                match self.export_pieces(pending).await {
                    Ok(has_sent_data) => {
                        if !has_sent_data {
                            attempts_with_more_data.remove(&pending.attempt);
                        }
                    }
                    Err(error) => {
                        attempts_with_more_data.remove(&pending.attempt);
                        failures.insert(pending.attempt, self.describe_error(&error));
                    }
                }
            }
        }
        let mut completed_attempts = Vec::new();
        let is_fully_exported = |pending: &&PendingExport| {
            pending.is_finished
                && !attempts_with_more_data.contains(&pending.attempt)
                && !failures.contains_key(&pending.attempt)
        };
        let exports_to_finish: Vec<&PendingExport> =
            exports.iter().filter(is_fully_exported).collect();
        for pending in exports_to_finish {
            match self.finish_export(pending).await {
                Ok(()) => completed_attempts.push(pending.attempt),
                Err(error) => drop(failures.insert(pending.attempt, self.describe_error(&error))),
            }
        }
        let error_free_attempts = exports.iter().map(|pending| pending.attempt);
        let error_free_attempts =
            error_free_attempts.filter(|attempt| !failures.contains_key(attempt)).collect();
        ExportRoundResult {
            worker: self,
            error_free_attempts,
            completed_attempts,
            failures: failures.into_iter().collect(),
        }
    }

    /// Exports a few pieces of each stream of an attempt. Returns whether there was new data.
    async fn export_pieces(&mut self, pending: &PendingExport) -> Result<bool, ExportError> {
        let attempt = pending.attempt;
        let logs = AttemptLogs::new(&self.paths, attempt.job, attempt.task, attempt.number);
        let logs_to_list = logs.clone();
        let streams = run_blocking(move || Ok(logs_to_list.streams().unwrap_or_default())).await?;
        let mut has_sent_data = false;
        let mut destination_error = None;
        for stream in streams {
            let stream_id = (attempt, stream.writer, stream.kind);
            if stream.size == 0 {
                continue;
            }
            for _ in 0..PIECES_PER_TURN {
                match self.export_piece(pending, stream_id, &logs, stream).await {
                    Ok(true) => has_sent_data = true,
                    Ok(false) => break,
                    // The files of other streams may still be writable.
                    Err(error @ ExportError::Destination(..)) => {
                        destination_error.get_or_insert(error);
                        break;
                    }
                    Err(error) => return Err(error),
                }
            }
        }
        destination_error.map_or(Ok(has_sent_data), Err)
    }

    /// Exports the next piece of a stream. Returns whether there was one.
    async fn export_piece(
        &mut self,
        pending: &PendingExport,
        stream_id: StreamId,
        logs: &AttemptLogs,
        stream: StreamInfo,
    ) -> Result<bool, ExportError> {
        let stream_path = logs.path(stream.writer, stream.kind);
        let position = self.positions.get(&stream_id);
        if position.is_none_or(|position| position.needs_reopen) {
            let acknowledged_len = position.map(|position| position.file_len);
            let path = pending.export.relative_path(stream.writer, stream.kind);
            let position =
                self.open_destination(path, acknowledged_len, stream_path.clone()).await?;
            self.positions.insert(stream_id, position);
        }
        let Some(position) = self.positions.get(&stream_id) else { return Ok(false) };
        let Some(stream_offset) = position.mapping.next_stream_offset(position.file_len) else {
            return Ok(false);
        };
        self.exported_offsets.set_exported_offset(stream_id, stream_offset);
        if stream_offset >= stream.size {
            return Ok(false);
        }
        let path = position.path.clone();
        let file_offset = position.file_len;
        let logs = logs.clone();
        let piece = run_blocking(move || read_next_piece(&logs, stream, stream_offset)).await?;
        let (new_mapping, data) = match piece {
            LogPiece::Bytes(data) if data.is_empty() => return Ok(false),
            LogPiece::Bytes(data) => (None, data),
            LogPiece::Gap { resume_offset, reason } => {
                let marker = gap_marker(resume_offset - stream_offset, reason);
                let new_mapping = OffsetMapping {
                    stream_offset: resume_offset,
                    exported_file_offset: file_offset + marker.len() as u64,
                    gap_marker: marker.clone(),
                };
                // Save the mapping first, so that a restarted agent can account for the marker.
                let mapping_to_save = new_mapping.clone();
                run_blocking(move || mapping_to_save.save(&stream_path)).await?;
                (Some(new_mapping), marker.into_bytes())
            }
        };
        let len = data.len() as u64;
        let reply = self
            .call_writer_process(&WriterRequest::Write { path, offset: file_offset, data })
            .await;
        let Some(position) = self.positions.get_mut(&stream_id) else {
            return reply.map(|_| false);
        };
        match reply {
            Ok(_) => {
                position.file_len = file_offset + len;
                position.mapping = new_mapping.unwrap_or_else(|| position.mapping.clone());
                if let Some(next_stream_offset) =
                    position.mapping.next_stream_offset(position.file_len)
                {
                    self.exported_offsets.set_exported_offset(stream_id, next_stream_offset);
                }
                Ok(true)
            }
            Err(error) => {
                position.needs_reopen = true;
                Err(error)
            }
        }
    }

    /// Opens a destination file and recovers the stream's position. `acknowledged_len` is the size
    /// up to which the writer process has confirmed its writes, if known; a longer file is
    /// truncated to it. `stream_path` is the stream's log file on this node.
    async fn open_destination(
        &mut self,
        path: String,
        acknowledged_len: Option<u64>,
        stream_path: PathBuf,
    ) -> Result<StreamPosition, ExportError> {
        let open_request = WriterRequest::Open { path: path.clone(), acknowledged_len };
        let WriterReply::Size(file_len) = self.call_writer_process(&open_request).await? else {
            return Err(ExportError::Destination(Errno::EPROTO, path));
        };
        let needs_reopen = false;
        let stream_path_to_read = stream_path.clone();
        let saved_mapping =
            run_blocking(move || Ok(OffsetMapping::read(&stream_path_to_read))).await?;
        if let Some(mapping) = saved_mapping {
            if mapping.next_stream_offset(file_len).is_some() {
                return Ok(StreamPosition { path, mapping, file_len, needs_reopen });
            }
            let marker_start = mapping.exported_file_offset
                - (mapping.gap_marker.len() as u64).min(mapping.exported_file_offset);
            if file_len >= marker_start && !mapping.gap_marker.is_empty() {
                // The marker line was written only in part.
                let data = mapping.gap_marker.clone().into_bytes();
                let offset = marker_start;
                self.call_writer_process(&WriterRequest::Write {
                    path: path.clone(),
                    offset,
                    data,
                })
                .await?;
                return Ok(StreamPosition {
                    path,
                    file_len: mapping.exported_file_offset,
                    mapping,
                    needs_reopen,
                });
            }
            // Otherwise the file was removed or truncated: export the stream from its start.
        }
        // Append, to preserve existing content of the file.
        let mapping = OffsetMapping {
            stream_offset: 0,
            exported_file_offset: file_len,
            gap_marker: String::new(),
        };
        let mapping_to_save = mapping.clone();
        run_blocking(move || mapping_to_save.save(&stream_path)).await?;
        Ok(StreamPosition { path, mapping, file_len, needs_reopen })
    }

    /// Closes the files of a completely exported attempt, and removes the record of its pending
    /// export.
    async fn finish_export(&mut self, pending: &PendingExport) -> Result<(), ExportError> {
        let belongs_to_attempt = |(attempt, ..): &StreamId| *attempt == pending.attempt;
        let paths: Vec<String> = self
            .positions
            .iter()
            .filter(|(id, _)| belongs_to_attempt(id))
            .map(|(_, position)| position.path.clone())
            .collect();
        for path in paths {
            self.call_writer_process(&WriterRequest::Close(path)).await?;
        }
        self.positions.retain(|id, _| !belongs_to_attempt(id));
        self.exported_offsets.remove_attempt(pending.attempt);
        let attempt = pending.attempt;
        let bytes_max = pending.export.local_copy_bytes_max;
        let directory = attempt.directory(&self.paths);
        let logs = AttemptLogs::new(&self.paths, attempt.job, attempt.task, attempt.number);
        let mark_finished = move || {
            // While the export was pending, data that was not yet exported was exempt from the size
            // limit. Enforce the limit now.
            enforce_attempt_size_limits(&logs, bytes_max);
            LogExport::mark_finished(&directory)
        };
        Ok(run_blocking(mark_finished).await?)
    }

    /// Sends a request to the writer process. Starts a new process if there is none, or if the last
    /// one has failed; all files must then be reopened.
    async fn call_writer_process(
        &mut self,
        request: &WriterRequest,
    ) -> Result<WriterReply, ExportError> {
        let mut process = match self.writer_process.take() {
            Some(process) => process,
            None => {
                self.positions.values_mut().for_each(|position| position.needs_reopen = true);
                WriterProcess::start(&self.agent_executable, &self.target).await?
            }
        };
        let reply = process.request(request).await?;
        self.writer_process = Some(process);
        match reply {
            WriterReply::Failed(errno) => {
                Err(ExportError::Destination(Errno::from_raw(errno), request.path().to_string()))
            }
            reply @ (WriterReply::Size(_) | WriterReply::Done) => Ok(reply),
        }
    }

    /// Describes an error for users.
    fn describe_error(&self, error: &ExportError) -> String {
        let dir = &self.target.dir;
        match error {
            // These errors mean that the path is now a symlink, a FIFO or another unexpected type
            // of file. The system's messages for them would be confusing.
            ExportError::Destination(
                Errno::ELOOP | Errno::EINVAL | Errno::EISDIR | Errno::ENOTDIR | Errno::ENXIO,
                path,
            ) => format!(
                "{dir}/{path}: the file or its directory was replaced by another type of file"
            ),
            ExportError::Destination(errno, _) => format!("{dir}: {}", errno.desc()),
            ExportError::Local(error) => format!("{dir}: {error}"),
        }
    }
}

/// The process that writes to the destination. It exits when its stdin closes.
struct WriterProcess {
    _child: Child,
    stdin: ChildStdin,
    stdout: ChildStdout,
}

impl WriterProcess {
    async fn start(agent_executable: &Path, target: &ExportTarget) -> io::Result<WriterProcess> {
        let mut command = Command::from(Subprogram::WriteLogs.command(agent_executable));
        command.process_group(0).kill_on_drop(true);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null());
        let mut child = command.spawn()?;
        let broken_pipe = || io::Error::from(io::ErrorKind::BrokenPipe);
        let stdin = child.stdin.take().ok_or_else(broken_pipe)?;
        let stdout = child.stdout.take().ok_or_else(broken_pipe)?;
        let mut process = WriterProcess { _child: child, stdin, stdout };
        process.stdin.write_all(&encode_frame(target)).await?;
        Ok(process)
    }

    async fn request(&mut self, request: &WriterRequest) -> io::Result<WriterReply> {
        self.stdin.write_all(&encode_frame(request)).await?;
        read_message_async(&mut self.stdout, LOG_EXPORT_MESSAGE_BYTES_MAX).await
    }
}

/// Reads the next gap of a stream, or as many bytes as fit into one write.
fn read_next_piece(
    logs: &AttemptLogs,
    stream: StreamInfo,
    start_offset: u64,
) -> io::Result<LogPiece> {
    let reader = logs.open(stream.writer, stream.kind).map_err(io::Error::other)?;
    let mut data = Vec::new();
    while data.len() + LOG_READ_BYTES_MAX <= LOG_EXPORT_CHUNK_BYTES_MAX {
        let offset = start_offset.saturating_add(data.len() as u64);
        match reader.read(offset, LOG_READ_BYTES_MAX).map_err(io::Error::other)? {
            LogPiece::Bytes(bytes) if !bytes.is_empty() => data.extend(bytes),
            gap @ LogPiece::Gap { .. } if data.is_empty() => return Ok(gap),
            LogPiece::Bytes(_) | LogPiece::Gap { .. } => break,
        }
    }
    Ok(LogPiece::Bytes(data))
}

/// The line that replaces missing bytes.
fn gap_marker(missing_bytes: u64, reason: &str) -> String {
    let reason = match reason {
        SIZE_LIMIT_REASON => "the job wrote them faster than this directory accepted them",
        other => other,
    };
    match missing_bytes {
        0 => format!("\n[bytes are missing here: {reason}]\n"),
        missing_bytes => format!("\n[{missing_bytes} bytes are missing here: {reason}]\n"),
    }
}

/// Runs disk I/O on the blocking thread pool.
async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    spawn_blocking(work).await.unwrap_or_else(|error| Err(io::Error::other(error)))
}
