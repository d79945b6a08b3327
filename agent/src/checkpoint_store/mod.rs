//! The archives of checkpoints on this node's disk. Each is a file that is named after the hash of
//! its manifest, and that only the agent can read. One more file, the [`NodeIndex`], describes
//! them.
//!
//! **Invariant.** A file gets its final name only when it is completely written. The node's own
//! captures are not flushed, so a crash may damage them. Every reader verifies the hashes.

mod partial;

pub(crate) use partial::Partial;

use futures_util::StreamExt;
use futures_util::stream::BoxStream;
use nix::fcntl::OFlag;
use parking_lot::{Mutex, MutexGuard};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirBuilder, File, Permissions};
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::PathBuf;
use std::sync::Arc;
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use yard_agent_base::own_files::{CHECKPOINT_ARCHIVE_NAMES, CHECKPOINT_DIRECTORY_NAMES};
use yard_core::checkpoints::{NodeIndex, PartId};
use yard_proto::internal::{ContentPiece, ReadCheckpointPartRequest};
use yard_runtime::digest::{Hash, hex};
use yard_runtime::files;
use yard_runtime::ownership::matches;

/// The size of the pieces in which archives are read.
const PIECE_BYTES: usize = yard_common::limits::LOG_READ_BYTES_MAX;
/// How many pieces are read before their receiver asks for them.
const READ_AHEAD_PIECES: usize = 2;

/// The directory of archives.
#[derive(Debug)]
pub(crate) struct ArchiveStore {
    directory: PathBuf,
    /// The name prefix of the files that this process is writing. Temporary files with another
    /// prefix were left by an earlier agent process.
    temporary_prefix: String,
    /// The archives of the latest capture of each part. They are protected from deletion, because
    /// the leader lists an archive as needed only once its capture is committed.
    captured_hashes: Mutex<BTreeMap<PartId, Vec<Hash>>>,
    /// The archives that this process has added. An older one may be from before a crash.
    intact_hashes: Mutex<BTreeSet<Hash>>,
    /// The entries that are kept for a while although the leader does not list them.
    retained: partial::RetainedEntries,
}

/// An archive that is being written under a temporary name. Dropping it removes that name, and so
/// deletes the file unless the archive was added to the store.
pub(crate) struct NewArchive {
    pub(crate) file: File,
    path: PathBuf,
}

/// A temporary directory for the archives of one capture. The job's user can reach it only through
/// `handle`. Dropping it deletes the archives that were not added to the store.
pub(crate) struct NewArchives {
    pub(crate) handle: File,
    path: PathBuf,
}

impl ArchiveStore {
    pub(crate) fn new(directory: PathBuf) -> ArchiveStore {
        let temporary_prefix = format!("new-{:016x}-", rand::random::<u64>());
        let (captured_hashes, intact_hashes, retained) = Default::default();
        ArchiveStore { directory, temporary_prefix, captured_hashes, intact_hashes, retained }
    }

    /// Opens an archive.
    pub(crate) fn open(&self, hash: &Hash) -> io::Result<File> {
        File::open(self.directory.join(hex(hash)))
    }

    /// Streams the range that a request names. Fails with `NotFound` if this node lacks it.
    pub(crate) fn stream(
        &self,
        request: &ReadCheckpointPartRequest,
    ) -> Result<BoxStream<'static, Result<ContentPiece, Status>>, Status> {
        let hash = Hash::try_from(&*request.manifest_hash)
            .map_err(|_| Status::invalid_argument("a hash must be 32 bytes long"))?;
        let mut file = self.open(&hash).map_err(read_error)?;
        file.seek(SeekFrom::Start(request.offset)).map_err(read_error)?;
        self.retained.renew(&hex(&hash));
        let mut file = file.take(if request.len == 0 { u64::MAX } else { request.len });
        let (piece_tx, piece_rx) = mpsc::channel(READ_AHEAD_PIECES);
        spawn_blocking(move || {
            loop {
                let mut data = Vec::with_capacity(PIECE_BYTES);
                let piece = match file.by_ref().take(PIECE_BYTES as u64).read_to_end(&mut data) {
                    Ok(0) => return,
                    Ok(_) => Ok(ContentPiece { data: data.into(), ..ContentPiece::default() }),
                    Err(error) => Err(read_error(error)),
                };
                let is_error = piece.is_err();
                if piece_tx.blocking_send(piece).is_err() || is_error {
                    return;
                }
            }
        });
        Ok(ReceiverStream::new(piece_rx).boxed())
    }

    /// Creates the file for a capture that writes a single archive.
    pub(crate) fn create(&self) -> io::Result<NewArchive> {
        let path = self.new_temporary_path()?;
        let file = File::options().write(true).create_new(true).mode(0o600).open(&path)?;
        Ok(NewArchive { file, path })
    }

    /// Creates the directory for the archives of a capture.
    pub(crate) fn create_directory(&self) -> io::Result<NewArchives> {
        let path = self.new_temporary_path()?;
        fs::create_dir(&path)?;
        fs::set_permissions(&path, Permissions::from_mode(0o777))?;
        Ok(NewArchives { handle: File::open(&path)?, path })
    }

    /// Protects archives that the capture of a part may reuse, and returns the intact ones.
    pub(crate) fn reserve(&self, part: PartId, mut hashes: Vec<Hash>) -> Vec<Hash> {
        let mut captured_hashes = self.lock_captured_hashes();
        hashes.retain(|hash| self.is_intact(hash));
        let reserved = captured_hashes.entry(part).or_default();
        reserved.extend(&hashes);
        reserved.sort_unstable();
        reserved.dedup();
        hashes
    }

    /// Adds the captured archives of a part. Those that are not in `new` were reused.
    pub(crate) async fn add_captures(
        self: &Arc<Self>,
        part: PartId,
        new: NewArchives,
        hashes: Vec<Hash>,
    ) -> io::Result<()> {
        self.lock_captured_hashes().insert(part, hashes.clone());
        let store = Arc::clone(self);
        let add_all = move || {
            for hash in hashes {
                let [from, to] = [&new.path, &store.directory].map(|dir| dir.join(hex(&hash)));
                let flags = OFlag::O_NOFOLLOW.bits();
                let file = match File::options().read(true).custom_flags(flags).open(&from) {
                    Err(error) if error.kind() == io::ErrorKind::NotFound && to.exists() => {
                        continue;
                    }
                    result => result?,
                };
                fchown(&file, Some(new.handle.metadata()?.uid()), None)?;
                // An existing archive may be damaged, but may also be a replica that was flushed.
                let is_replacement = to.exists();
                if is_replacement {
                    file.sync_all()?;
                }
                fs::rename(from, to)?;
                store.intact_hashes.lock().insert(hash);
            }
            Ok(())
        };
        spawn_blocking(add_all).await?
    }

    /// Flushes an archive if it is known to be intact, and returns whether it is.
    pub(crate) async fn flush_if_intact(&self, hash: &Hash) -> io::Result<bool> {
        let Some(file) = self.open(hash).ok().filter(|_| self.is_intact(hash)) else {
            return Ok(false);
        };
        spawn_blocking(move || file.sync_all().map(|()| true)).await?
    }

    /// Adds a verified archive, and flushes it.
    pub(crate) async fn add_durably(&self, archive: NewArchive, hash: Hash) -> io::Result<()> {
        let directory = self.directory.clone();
        let flush_and_rename = move || {
            archive.file.sync_all()?;
            fs::rename(&archive.path, directory.join(hex(&hash)))?;
            File::open(&directory)?.sync_all()
        };
        spawn_blocking(flush_and_rename).await??;
        self.intact_hashes.lock().insert(hash);
        Ok(())
    }

    /// Reads the index. It is empty if its file is missing or damaged.
    pub(crate) fn read_index(&self) -> NodeIndex {
        let path = self.directory.join(NodeIndex::FILE_NAME);
        let Ok(bytes) = fs::read(&path) else { return NodeIndex::default() };
        minicbor::decode(&bytes).unwrap_or_else(|error| {
            tracing::warn!(path = %path.display(), %error, "the index of checkpoints is damaged");
            NodeIndex::default()
        })
    }

    /// Replaces the index durably. An index without records has no file.
    pub(crate) async fn write_index(&self, index: &NodeIndex) -> io::Result<()> {
        let directory = self.directory.clone();
        let is_empty = index.listed.is_empty() && index.survivors.is_empty();
        let bytes = minicbor::to_vec(index).map_err(io::Error::other)?;
        let write = move || {
            let path = directory.join(NodeIndex::FILE_NAME);
            if is_empty {
                return if path.exists() { fs::remove_file(path) } else { Ok(()) };
            }
            DirBuilder::new().recursive(true).mode(0o700).create(&directory)?;
            files::write_durably(&path, &bytes, files::PRIVATE_MODE).map_err(io::Error::other)
        };
        spawn_blocking(write).await?
    }

    /// Deletes an archive that was found damaged.
    pub(crate) fn discard(&self, hash: &Hash) {
        let _ = fs::remove_file(self.directory.join(hex(hash)));
    }

    /// Deletes the archives that are no longer needed. Keeps those with `needed_hashes`, and the
    /// latest capture of each of `needed_parts`.
    pub(crate) async fn delete_unneeded(
        &self,
        mut needed_hashes: BTreeSet<Hash>,
        needed_parts: &BTreeSet<PartId>,
    ) {
        // List the files first, so that a capture that finishes meanwhile is either not listed, or
        // is among `captured_hashes`.
        let directory = self.directory.clone();
        let list_names = move || -> io::Result<Vec<String>> {
            let entries = fs::read_dir(directory)?.flatten();
            let names = entries.filter_map(|entry| entry.file_name().into_string().ok());
            let patterns = [CHECKPOINT_ARCHIVE_NAMES, CHECKPOINT_DIRECTORY_NAMES];
            Ok(names.filter(|name| patterns.iter().any(|pattern| matches(pattern, name))).collect())
        };
        let Ok(Ok(names)) = spawn_blocking(list_names).await else { return };
        // Hold the lock until the end, or a new capture with the hash of an unneeded archive could
        // be deleted.
        let mut captured_hashes = self.lock_captured_hashes();
        captured_hashes.retain(|part, _| needed_parts.contains(part));
        needed_hashes.extend(captured_hashes.values().flatten());
        self.intact_hashes.lock().retain(|hash| needed_hashes.contains(hash));
        let mut needed_names: BTreeSet<String> =
            needed_hashes.iter().map(|hash| hex(hash)).collect();
        needed_names.insert(NodeIndex::FILE_NAME.into());
        let is_unneeded = |name: &String| {
            !needed_names.contains(name) && !name.starts_with(&self.temporary_prefix)
        };
        let names = names.into_iter().filter(is_unneeded).collect();
        self.retained.delete_unless_retained(names, |name| self.delete_in_background(name));
    }

    /// Removes an entry's name now. Freeing its blocks can take seconds, so another thread does.
    fn delete_in_background(&self, name: &str) {
        let delete = || {
            let path = self.new_temporary_path()?;
            fs::rename(self.directory.join(name), &path)?;
            spawn_blocking(move || fs::remove_file(&path).or_else(|_| fs::remove_dir_all(&path)));
            io::Result::Ok(())
        };
        if let Some(error) = delete().err().filter(|error| error.kind() != io::ErrorKind::NotFound)
        {
            // A rename can fail on a full disk, where a removal still works.
            let path = self.directory.join(name);
            if fs::remove_file(&path).or_else(|_| fs::remove_dir_all(&path)).is_err() {
                let path = path.display();
                tracing::warn!(%path, %error, "cannot delete a checkpoint's archive");
            }
        }
    }

    fn is_intact(&self, hash: &Hash) -> bool {
        self.intact_hashes.lock().contains(hash) && self.directory.join(hex(hash)).exists()
    }

    fn new_temporary_path(&self) -> io::Result<PathBuf> {
        DirBuilder::new().recursive(true).mode(0o700).create(&self.directory)?;
        Ok(self.directory.join(format!("{}{:016x}", self.temporary_prefix, rand::random::<u64>())))
    }

    fn lock_captured_hashes(&self) -> MutexGuard<'_, BTreeMap<PartId, Vec<Hash>>> {
        self.captured_hashes.lock()
    }
}

impl Drop for NewArchive {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.path);
    }
}

impl Drop for NewArchives {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.path);
    }
}

fn read_error(error: io::Error) -> Status {
    if error.kind() == io::ErrorKind::NotFound {
        Status::not_found("it has no copy")
    } else {
        Status::unavailable(format!("cannot read its copy: {error}"))
    }
}
