//! Opens a backup that the user has named: a file or a bucket URL, plain or encrypted.

use super::unusable_backup_failure;
use std::fs::File;
use std::io::{self, Cursor, Read};
use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};
use yard_cli::failure::{Failure, exit};
use yard_cli::input::read_passphrase;
use yard_coordinator::BucketSettings;
use yard_coordinator::backup::{
    BackupBytes, BackupDownload, BackupError, BucketUrl, FindBackupError, decrypt_if_needed,
};
use yard_coordinator::env::SystemEnv;
use yard_sdk::error::format_error_chain;

/// An open backup.
pub(crate) struct Source {
    /// The path or the URL of this very backup.
    pub(crate) location: PathBuf,
    /// The size of the file; 0 if it is unknown, as for a pipe.
    pub(crate) size_bytes: u64,
    /// The decrypted contents.
    pub(crate) bytes: BackupBytes,
}

impl Source {
    /// Opens a backup. `bucket_settings` is called only for a URL. Blocks.
    pub(crate) fn open(
        name: &Path,
        (identity_file, passphrase_file): (Option<&Path>, Option<&Path>),
        bucket_settings: impl FnOnce() -> Result<Option<BucketSettings>, Failure>,
    ) -> Result<Source, Failure> {
        let source = match name.to_str().filter(|text| text.contains("://") && !name.exists()) {
            Some(url) => open_url(url, bucket_settings()?)?,
            None => open_file(name)?,
        };
        let mut input_failure = None;
        let mut ask = || {
            let passphrase = read_passphrase(passphrase_file, "the passphrase of the backup");
            passphrase.map_err(|failure| input_failure = Some(failure)).ok()
        };
        let identity_files = super::key::identity_files(identity_file);
        let bytes = decrypt_if_needed((source.bytes, &source.location), &identity_files, &mut ask);
        let to_failure = |error| input_failure.unwrap_or_else(|| unusable_backup_failure(&error));
        Ok(Source { bytes: bytes.map_err(to_failure)?, ..source })
    }
}

fn open_file(path: &Path) -> Result<Source, Failure> {
    let to_failure = |error| unusable_backup_failure(&BackupError::Io(path.into(), "open", error));
    let file = File::open(path).map_err(to_failure)?;
    let size_bytes = file.metadata().map_or(0, |metadata| metadata.len());
    Ok(Source { location: path.into(), size_bytes, bytes: Box::new(file) })
}

/// Starts the download. It has its own thread and runtime, because its reader blocks.
fn open_url(text: &str, settings: Option<BucketSettings>) -> Result<Source, Failure> {
    let url: BucketUrl = text.parse().map_err(|cause| {
        Failure::usage(format!("cannot use the URL {text}: {cause}"), "give a file or a bucket URL")
    })?;
    let settings = settings.ok_or_else(|| {
        let message = format!("cannot read {url}: the coordinator's configuration has no bucket");
        let fix = "add the [bucket] table to /etc/yard/coordinator.toml, or pass --config FILE";
        Failure::new(exit::FAILED, message, fix)
    })?;
    let settings = settings.without_credentials_socket();
    let (found_tx, found_rx) = mpsc::channel();
    let (part_tx, part_rx) = mpsc::sync_channel(1);
    let download = async move {
        let mut download = match BackupDownload::find(settings, url, Arc::new(SystemEnv)).await {
            Ok(download) => download,
            Err(error) => return drop(found_tx.send(Err(find_failure(&error)))),
        };
        let _ = found_tx.send(Ok((download.url.clone(), download.size_bytes)));
        loop {
            let part = download.next_part().await.map(Vec::from).map_err(io::Error::other);
            let has_more = part.as_ref().is_ok_and(|part| !part.is_empty());
            if part_tx.send(part).is_err() || !has_more {
                return;
            }
        }
    };
    std::thread::spawn(|| {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.map(|runtime| runtime.block_on(download))
    });
    let (url, size_bytes) = found_rx
        .recv()
        .map_err(|_| Failure::new(exit::FAILED, "cannot start the download", "try again"))??;
    let reader = PartReader { part_rx, part: Cursor::default() };
    Ok(Source { location: url.into(), size_bytes, bytes: Box::new(reader) })
}

fn find_failure(error: &FindBackupError) -> Failure {
    let fix = match error {
        FindBackupError::Bucket(_) | FindBackupError::OtherService(_) => {
            "check the [bucket] table of the coordinator's configuration, and its credentials"
        }
        FindBackupError::NotFound(_) => "give the cluster's `bucket.url`, or the URL of one backup",
        FindBackupError::SeveralClusters(..) => "give one of these URLs",
    };
    Failure::new(exit::FAILED, format_error_chain(error), fix)
}

/// Reads the parts of a download in order.
struct PartReader {
    part_rx: mpsc::Receiver<io::Result<Vec<u8>>>,
    part: Cursor<Vec<u8>>,
}

impl Read for PartReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.part.position() == self.part.get_ref().len() as u64 {
            self.part = Cursor::new(self.part_rx.recv().unwrap_or(Ok(Vec::new()))?);
        }
        self.part.read(buffer)
    }
}
