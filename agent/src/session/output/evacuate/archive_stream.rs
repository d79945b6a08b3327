//! Produces the archive of a copy as a stream of pieces.

use super::packers::Packers;
use super::upload::{CopySource, CopySpec};
use super::{log_archive, run_blocking};
use crate::limits::LOG_READ_BYTES_MAX;
use crate::session::SessionState;
use bytes::Bytes;
use futures_util::StreamExt;
use std::io::{self, Write};
use std::time::Duration;
use tokio::sync::mpsc;
use tonic::Status;
use yard_agent_base::account::encode_account_argument;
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
    packers: &Packers,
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
            packers.pack(&session.agent_executable, account, path, read_timeout, piece_tx).await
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
