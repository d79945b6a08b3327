//! A code bundle that is being downloaded. Other nodes can already read the bytes received so far.

use super::CodeCache;
use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::PathBuf;
use std::sync::Arc;
use tokio::sync::watch;
use yard_agent_base::download::{DownloadProgress, SharedDownload};
use yard_common::limits::CODE_MANIFEST_BYTES_MAX;
use yard_proto::internal::ContentPiece;
use yard_runtime::archive::StreamChecker;
use yard_runtime::digest::Hash;
use yard_runtime::files::PRIVATE_MODE;

/// A partial download. Dropping it before it is finished removes its file.
#[derive(Debug)]
pub(crate) struct PartialBundle<'a> {
    code_cache: &'a CodeCache,
    bundle_hash: Hash,
    /// The name under which other nodes read this download. Unlike the hash, it cannot be derived
    /// from the content.
    secret_name: Hash,
    path: PathBuf,
    file: Arc<File>,
    progress: watch::Sender<DownloadProgress>,
    /// Verifies the received bytes against the bundle's hash.
    checker: StreamChecker,
}

fn new_checker(bundle_hash: Hash) -> StreamChecker {
    StreamChecker::new(bundle_hash, CODE_MANIFEST_BYTES_MAX)
}

/// Creates an empty file that only its owner can access.
fn create_private_file(path: &PathBuf) -> io::Result<Arc<File>> {
    let _ = std::fs::remove_file(path);
    let mut options = OpenOptions::new();
    options.read(true).write(true).create_new(true).mode(PRIVATE_MODE);
    options.open(path).map(Arc::new)
}

impl<'a> PartialBundle<'a> {
    /// Starts a download, and shares it with other nodes.
    pub(crate) fn begin(
        code_cache: &'a CodeCache,
        bundle_hash: Hash,
    ) -> io::Result<PartialBundle<'a>> {
        let path = code_cache.partial_path(bundle_hash);
        let secret_name = rand::random();
        let file = create_private_file(&path)?;
        let progress = watch::Sender::default();
        let partial = PartialBundle {
            code_cache,
            bundle_hash,
            secret_name,
            path,
            file,
            progress,
            checker: new_checker(bundle_hash),
        };
        partial.share_with_peers();
        Ok(partial)
    }

    /// Shares the current file with other nodes.
    fn share_with_peers(&self) {
        let file = Arc::clone(&self.file);
        let progress = self.progress.subscribe();
        self.code_cache.share_partial(self.secret_name, SharedDownload { file, progress });
    }

    /// The secret name under which other nodes read this download.
    pub(crate) fn secret_name(&self) -> Hash {
        self.secret_name
    }

    /// The number of bytes received.
    pub(crate) fn received_bytes(&self) -> u64 {
        self.progress.borrow().downloaded_bytes
    }

    /// Whether the download is complete.
    pub(crate) fn is_complete(&self) -> bool {
        self.checker.is_complete()
    }

    /// Appends the next piece of the bundle. If verification fails, all data is discarded and the
    /// download restarts from the beginning.
    pub(crate) async fn append(&mut self, piece: ContentPiece) -> Result<(), String> {
        let file = Arc::clone(&self.file);
        let offset = self.received_bytes();
        let progress = DownloadProgress {
            downloaded_bytes: offset + piece.data.len() as u64,
            total_bytes: piece.size_bytes,
        };
        let mut checker = std::mem::replace(&mut self.checker, new_checker(self.bundle_hash));
        let write_and_check = move || {
            let write_result = file.write_all_at(&piece.data, offset);
            let write_and_check_result = write_result.map(|()| checker.update(&piece.data));
            (checker, write_and_check_result)
        };
        let task_result = tokio::task::spawn_blocking(write_and_check).await;
        let (checker, write_and_check_result) = task_result.map_err(|error| error.to_string())?;
        // The outer result is that of the write, and the inner one that of the verification.
        match write_and_check_result {
            Ok(Ok(())) => {
                self.checker = checker;
                self.progress.send_replace(progress);
                Ok(())
            }
            // The write failed. The offset has not advanced, so the piece can be requested again.
            Err(error) => {
                self.checker = checker;
                Err(error.to_string())
            }
            Ok(Err(mismatch)) => {
                self.file = create_private_file(&self.path).map_err(|error| error.to_string())?;
                // Replacing the channel notifies readers that the old file is abandoned.
                self.progress = watch::Sender::default();
                self.share_with_peers();
                Err(mismatch.to_string())
            }
        }
    }

    /// Moves the completed download to its final path.
    pub(crate) fn finish(self) -> io::Result<()> {
        std::fs::rename(&self.path, self.code_cache.bundle_path(self.bundle_hash))?;
        self.code_cache.share_complete(self.secret_name, self.bundle_hash);
        Ok(())
    }
}

impl Drop for PartialBundle<'_> {
    fn drop(&mut self) {
        self.code_cache.unshare_partial(self.secret_name);
        // A finished download has been renamed, and is not affected.
        let _ = std::fs::remove_file(&self.path);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_agent_base::paths::Paths;
    use yard_runtime::archive::{ContentId, Entry, EntryKind, Manifest};

    fn piece(data: &[u8]) -> ContentPiece {
        ContentPiece { data: data.to_vec().into(), ..ContentPiece::default() }
    }

    #[tokio::test]
    async fn a_corrupt_download_restarts_and_is_shared_only_by_its_secret_name() {
        let temp_dir = tempfile::tempdir().unwrap();
        let code_cache = CodeCache::new(&Paths::new(temp_dir.path()));
        code_cache.create_directory().unwrap();
        let content = ContentId { sha256: Manifest::hash_of(b"data"), len: 4 };
        let kind = EntryKind::File { content, executable: false };
        let manifest_bytes =
            Manifest::new(vec![Entry { path: b"a".to_vec(), kind }]).unwrap().to_bytes();
        let bundle_hash = Manifest::hash_of(&manifest_bytes);
        let bundle_header = Manifest::stream_prefix(&manifest_bytes);

        let mut partial = PartialBundle::begin(&code_cache, bundle_hash).unwrap();
        let secret_name = partial.secret_name();
        partial.append(piece(&bundle_header)).await.unwrap();
        let mut reader = code_cache.open_for_peer(secret_name).unwrap();
        assert_eq!(
            reader.progress.borrow_and_update().downloaded_bytes,
            bundle_header.len() as u64
        );
        let corrupt_content = b"date";
        partial.append(piece(corrupt_content)).await.unwrap_err();
        assert!(reader.progress.changed().await.is_err(), "the reader is notified");
        assert_eq!((partial.received_bytes(), partial.is_complete()), (0, false));

        let bundle_bytes = [&bundle_header[..], b"data"].concat();
        partial.append(piece(&bundle_bytes)).await.unwrap();
        assert!(partial.is_complete() && code_cache.open_for_peer(secret_name).is_some());
        partial.finish().unwrap();
        assert_eq!(std::fs::read(code_cache.bundle_path(bundle_hash)).unwrap(), bundle_bytes);
        assert_eq!(
            code_cache.open_for_peer(secret_name).unwrap().progress.borrow().downloaded_bytes,
            bundle_bytes.len() as u64
        );
        assert!(code_cache.open_for_peer(bundle_hash).is_none(), "the hash is not secret");

        let abandoned = PartialBundle::begin(&code_cache, bundle_hash).unwrap();
        let secret_name = abandoned.secret_name();
        drop(abandoned);
        assert!(
            code_cache.open_for_peer(secret_name).is_none()
                && !code_cache.partial_path(bundle_hash).exists()
        );
    }
}
