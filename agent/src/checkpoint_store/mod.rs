//! The archives of checkpoints on this node's disk. Each is a file that is named after the hash of
//! its manifest, and that only the agent can read. One more file, the [`NodeIndex`], describes
//! them.
//!
//! - `stored` reads an archive, which may have borrowed files. `loans` protects those.
//! - `partial` keeps unfinished downloads.
//!
//! **Invariant.** A file gets its final name only when it is completely written. The node's own
//! captures are not flushed, so a crash may damage them. Every reader verifies the hashes.

mod loans;
mod partial;
mod stored;

pub(crate) use partial::Partial;
pub(crate) use stored::StoredArchive;

use futures_util::StreamExt;
use futures_util::stream::BoxStream;
use nix::fcntl::OFlag;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirBuilder, File, Permissions};
use std::io;
use std::ops::Range;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};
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
    loans: Mutex<loans::Loans>,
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
        let (captured_hashes, intact_hashes, retained, loans) = Default::default();
        ArchiveStore {
            directory,
            temporary_prefix,
            captured_hashes,
            intact_hashes,
            retained,
            loans,
        }
    }

    /// Opens an archive.
    pub(crate) fn open(&self, hash: &Hash) -> io::Result<Arc<StoredArchive>> {
        // Under this lock, a loan does not become an ordinary archive.
        let mut loans = self.loans.lock();
        match File::open(self.directory.join(hex(hash))) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                self.open_loan(&mut loans, hash)
            }
            file => StoredArchive::whole(file?).map(Arc::new),
        }
    }

    /// Streams the range that a request names. Fails with `NotFound` if this node lacks it.
    pub(crate) fn stream(
        &self,
        request: &ReadCheckpointPartRequest,
    ) -> Result<BoxStream<'static, Result<ContentPiece, Status>>, Status> {
        let hash = Hash::try_from(&*request.manifest_hash)
            .map_err(|_| Status::invalid_argument("a hash must be 32 bytes long"))?;
        let archive = self.open(&hash).map_err(read_error)?;
        self.retained.renew(&hex(&hash));
        let len = if request.len == 0 { u64::MAX } else { request.len };
        let range = request.offset..request.offset.saturating_add(len).min(archive.size_bytes);
        let (piece_tx, piece_rx) = mpsc::channel(READ_AHEAD_PIECES);
        spawn_blocking(move || {
            for range in piece_ranges(range) {
                let to_piece = |data: Vec<u8>| ContentPiece { data: data.into(), size_bytes: 0 };
                let piece = archive.read(range).map(to_piece).map_err(read_error);
                let is_error = piece.is_err();
                if piece_tx.blocking_send(piece).is_err() || is_error {
                    return;
                }
            }
        });
        Ok(ReceiverStream::new(piece_rx).boxed())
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
        let mut captured_hashes = self.captured_hashes.lock();
        hashes.retain(|hash| self.is_intact(hash));
        let reserved = captured_hashes.entry(part).or_default();
        reserved.extend(&hashes);
        reserved.sort_unstable();
        reserved.dedup();
        hashes
    }

    /// Adds the captured archives of a part. Those that are not in `new` were reused. Returns false
    /// if a file could not be borrowed, so that the part must be captured again.
    pub(crate) async fn add_captures(
        self: &Arc<Self>,
        part: PartId,
        new: NewArchives,
        hashes: Vec<Hash>,
    ) -> io::Result<bool> {
        self.captured_hashes.lock().insert(part, hashes.clone());
        let store = Arc::clone(self);
        let add_all = move || {
            for hash in hashes {
                let loan_path = new.path.join(loans::loan_name(&hash));
                let is_intact = store.is_intact(&hash);
                if new.take(&loan_path)?.is_some() && !is_intact {
                    if !store.add_loan(part.task, hash, &loan_path)? {
                        return Ok(false);
                    }
                } else if let Some(file) = new.take(&new.path.join(hex(&hash)))? {
                    // An existing archive may be damaged, but may also be a flushed replica.
                    if store.directory.join(hex(&hash)).exists() {
                        file.sync_all()?;
                    }
                    store.move_in(&new.path.join(hex(&hash)), hash)?;
                } else if !is_intact {
                    return Ok(false);
                }
                store.intact_hashes.lock().insert(hash);
            }
            Ok(true)
        };
        spawn_blocking(add_all).await?
    }

    /// Flushes an archive if it is known to be intact and borrows nothing, and returns whether so.
    pub(crate) async fn flush_if_intact(&self, hash: &Hash) -> io::Result<bool> {
        let file = File::open(self.directory.join(hex(hash)));
        let Some(file) = file.ok().filter(|_| self.is_intact(hash)) else { return Ok(false) };
        spawn_blocking(move || file.sync_all().map(|()| true)).await?
    }

    /// Adds the only archive of a capture that has borrowed nothing, and flushes it.
    pub(crate) async fn add_survivor(
        self: &Arc<Self>,
        new: NewArchives,
        hash: Hash,
    ) -> io::Result<()> {
        let path = new.path.join(hex(&hash));
        new.take(&path)?;
        self.add_durably(path, hash).await
    }

    /// Adds the verified archive at `path`, and flushes it.
    async fn add_durably(self: &Arc<Self>, path: PathBuf, hash: Hash) -> io::Result<()> {
        let store = Arc::clone(self);
        let flush_and_rename = move || {
            let add = File::open(&path)?.sync_all().and_then(|()| store.move_in(&path, hash));
            add.inspect_err(|_| drop(fs::remove_file(&path)))?;
            File::open(&store.directory)?.sync_all()
        };
        spawn_blocking(flush_and_rename).await?
    }

    fn move_in(&self, path: &Path, hash: Hash) -> io::Result<()> {
        fs::rename(path, self.directory.join(hex(&hash)))?;
        self.delete_loan(&hash);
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
        self.delete_loan(hash);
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
        let mut captured_hashes = self.captured_hashes.lock();
        captured_hashes.retain(|part, _| needed_parts.contains(part));
        needed_hashes.extend(captured_hashes.values().flatten());
        self.intact_hashes.lock().retain(|hash| needed_hashes.contains(hash));
        self.loans.lock().retain(&needed_hashes);
        let names_of = |hash: &Hash| [hex(hash), loans::loan_name(hash)];
        let mut needed_names: BTreeSet<String> = needed_hashes.iter().flat_map(names_of).collect();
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
        let is_known = self.intact_hashes.lock().contains(hash);
        is_known && self.open(hash).is_ok()
    }

    fn new_temporary_path(&self) -> io::Result<PathBuf> {
        DirBuilder::new().recursive(true).mode(0o700).create(&self.directory)?;
        Ok(self.directory.join(format!("{}{:016x}", self.temporary_prefix, rand::random::<u64>())))
    }
}

impl NewArchives {
    /// Makes the agent the owner of the archive at `path`, and opens it; `None` if it is missing.
    fn take(&self, path: &Path) -> io::Result<Option<File>> {
        let file =
            match File::options().read(true).custom_flags(OFlag::O_NOFOLLOW.bits()).open(path) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
                result => result?,
            };
        fchown(&file, Some(self.handle.metadata()?.uid()), None)?;
        Ok(Some(file))
    }
}

impl Drop for NewArchives {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.path);
    }
}

/// Divides a range into the pieces in which it is read.
pub(crate) fn piece_ranges(range: Range<u64>) -> impl Iterator<Item = Range<u64>> {
    let end = range.end;
    range
        .step_by(PIECE_BYTES)
        .map(move |start| start..end.min(start.saturating_add(PIECE_BYTES as u64)))
}

fn read_error(error: io::Error) -> Status {
    if error.kind() == io::ErrorKind::NotFound {
        Status::not_found("it has no copy")
    } else {
        Status::unavailable(format!("cannot read its copy: {error}"))
    }
}
