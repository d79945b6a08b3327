//! Produces the archive of a copy as a stream of pieces.

use super::upload::{CopySource, CopySpec};
use super::{log_archive, run_blocking};
use crate::limits::LOG_READ_BYTES_MAX;
use crate::session::SessionState;
use bytes::{Bytes, BytesMut};
use futures_util::StreamExt;
use std::io::{self, Write};
use std::process::Stdio;
use std::time::Duration;
use tokio::io::AsyncReadExt;
use tokio::process::Command;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tonic::Status;
use yard_agent_base::account::encode_account_argument;
use yard_agent_base::subprogram::Subprogram;
use yard_proto::internal::ReadCheckpointPartRequest;

/// `yard pack` hashes all files before it prints anything. It is given `HASH_TIMEOUT_SECONDS_MIN`
/// for that, plus one second per this many bytes.
const HASH_BYTES_PER_SECOND: u64 = 5 << 20;
const HASH_TIMEOUT_SECONDS_MIN: u64 = 300;
/// An archive is streamed in pieces of at most this size, the same limit as for reading logs.
pub(super) const PIECE_BYTES_MAX: usize = LOG_READ_BYTES_MAX;

/// Writes the archive of a copy to a channel. A closed channel does not count as an error.
pub(super) async fn stream_archive(
    session: &SessionState,
    copy: &CopySpec,
    piece_tx: mpsc::Sender<Bytes>,
) -> io::Result<()> {
    match &copy.source {
        CopySource::Directory { login, path, attempt } => {
            if let Some(attempt) = attempt {
                let verdict = session.outputs.verify(*attempt, &copy.name).await;
                verdict.map_err(|damage| io::Error::other(format!("it is damaged: {damage}")))?;
            }
            let read_timeout = Duration::from_secs(
                HASH_TIMEOUT_SECONDS_MIN + copy.size_bytes / HASH_BYTES_PER_SECOND,
            );
            let account = encode_account_argument(
                login,
                &session.temporary_mounts.account_policy.dropped_groups,
            );
            let request = Subprogram::Pack { account, directory: path.into() };
            let command = request.command(&session.agent_executable).into();
            archive_directory(command, read_timeout, piece_tx).await
        }
        CopySource::CheckpointArchive(hash) => {
            let request = ReadCheckpointPartRequest {
                manifest_hash: hash.to_vec().into(),
                ..ReadCheckpointPartRequest::default()
            };
            let to_io_error = |status: Status| io::Error::other(status.message().to_string());
            let mut pieces = session.checkpoints.store.stream(&request).map_err(to_io_error)?;
            while let Some(piece) = pieces.next().await
                && piece_tx.send(piece.map_err(to_io_error)?.data).await.is_ok()
            {}
            Ok(())
        }
        CopySource::Logs(logs) => {
            let logs = logs.clone();
            match run_blocking(move || {
                log_archive::write_archive(&logs, &mut ChannelWriter(piece_tx))
            })
            .await
            {
                Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
                write_result => write_result,
            }
        }
    }
}

/// Runs `yard pack`, which reads the directory as the job's user and prints its archive. Each read
/// from the process times out after `read_timeout`.
async fn archive_directory(
    mut command: Command,
    read_timeout: Duration,
    piece_tx: mpsc::Sender<Bytes>,
) -> io::Result<()> {
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.kill_on_drop(true).spawn()?;
    let mut stdout = child.stdout.take().expect("its stdout is piped");
    let mut is_stdout_open = true;
    while is_stdout_open {
        let mut piece = BytesMut::with_capacity(PIECE_BYTES_MAX);
        while is_stdout_open && piece.len() < PIECE_BYTES_MAX {
            let read_result = timeout(read_timeout, stdout.read_buf(&mut piece)).await;
            is_stdout_open =
                read_result.map_err(|_| io::Error::other("reading it takes too long"))?? > 0;
        }
        if !piece.is_empty() && piece_tx.send(piece.freeze()).await.is_err() {
            return Ok(());
        }
    }
    let output = child.wait_with_output().await?;
    if output.status.success() {
        return Ok(());
    }
    let cause = String::from_utf8_lossy(&output.stderr);
    Err(io::Error::other(format!("{} ({})", cause.trim(), output.status)))
}

/// Writes to a channel from a blocking thread.
struct ChannelWriter(mpsc::Sender<Bytes>);

impl Write for ChannelWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let piece = &bytes[..bytes.len().min(PIECE_BYTES_MAX)];
        let send_result = self.0.blocking_send(Bytes::copy_from_slice(piece));
        send_result.map(|()| piece.len()).map_err(|_| io::ErrorKind::BrokenPipe.into())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
