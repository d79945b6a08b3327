//! Runs `yard pack`, which reads directories as a job's user and prints their archives. One process
//! packs many, since its start takes longer than a small output.

use super::archive_stream::PIECE_BYTES_MAX;
use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::process::{Child, Command};
use tokio::sync::mpsc;
use tokio::time::timeout;
use yard_agent_base::subprogram::Subprogram;

/// The idle processes, each with its account. They are killed when this is dropped.
#[derive(Default)]
pub(crate) struct Packers(Mutex<Vec<(String, Child)>>);

impl Packers {
    /// Writes the archive of a directory to a channel, unless that closes first. Each read from the
    /// process times out after `read_timeout`.
    pub(crate) async fn pack(
        &self,
        executable: &Path,
        account: String,
        directory: &Path,
        read_timeout: Duration,
        piece_tx: mpsc::Sender<Bytes>,
    ) -> io::Result<()> {
        let idle = self.0.lock().pop().filter(|(other, _)| *other == account);
        let mut child = match idle {
            Some((_, child)) => child,
            None => {
                let request = Subprogram::Pack { account: account.clone(), directory: None };
                let mut command = Command::from(request.command(executable));
                command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
                command.kill_on_drop(true).spawn()?
            }
        };
        match forward_archive(&mut child, directory, read_timeout, piece_tx).await {
            Ok(true) => self.0.lock().push((account, child)),
            Ok(false) => {}
            Err(error) if error.kind() == io::ErrorKind::TimedOut => {
                return Err(io::Error::other("reading it takes too long"));
            }
            Err(_) => {
                let output = child.wait_with_output().await?;
                let cause = String::from_utf8_lossy(&output.stderr);
                return Err(io::Error::other(format!("{} ({})", cause.trim(), output.status)));
            }
        }
        Ok(())
    }
}

/// Returns whether the whole archive was read.
async fn forward_archive(
    child: &mut Child,
    directory: &Path,
    read_timeout: Duration,
    piece_tx: mpsc::Sender<Bytes>,
) -> io::Result<bool> {
    let request = [directory.as_os_str().as_bytes(), b"\0"].concat();
    child.stdin.as_mut().expect("its stdin is piped").write_all(&request).await?;
    let stdout = child.stdout.as_mut().expect("its stdout is piped");
    let mut remaining_bytes = timeout(read_timeout, stdout.read_u64()).await??;
    while remaining_bytes > 0 {
        let len = remaining_bytes.min(PIECE_BYTES_MAX as u64) as usize;
        let mut piece = BytesMut::zeroed(len);
        timeout(read_timeout, stdout.read_exact(&mut piece)).await??;
        remaining_bytes -= len as u64;
        if piece_tx.send(piece.freeze()).await.is_err() {
            break;
        }
    }
    Ok(remaining_bytes == 0)
}
