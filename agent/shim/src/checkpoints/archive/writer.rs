//! Writes files that a running job owns to the archive of a checkpoint's part.

use super::borrowed::{self, BORROWED_PREFIX, BorrowedFile};
use crate::checkpoints::files::integrity;
use crate::checkpoints::files::listing::Version;
use nix::sys::statfs::{BTRFS_SUPER_MAGIC, Statfs, XFS_SUPER_MAGIC, fstatfs};
use rustix::fs::{Mode, OFlags, openat, renameat};
use std::cmp::Reverse;
use std::collections::HashSet;
use std::fs::{File, Metadata};
use std::io::{self, ErrorKind, Read, Seek, SeekFrom, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use yard_agent_base::disk;
use yard_common::image::Digest;
use yard_core::checkpoints::SharedArchive;
use yard_runtime::archive::{ContentId, Entry, EntryKind, Manifest, ManifestError, hash_files};
use yard_runtime::digest::{Hash, hex};

/// How many files are opened before the copy starts, the largest first. A process can usually have
/// at most 1,024 open files.
const OPEN_FILES_MAX: usize = 900;
/// The name of an archive until its hash is known.
const NEW_ARCHIVE_NAME: &str = "new";
/// A smaller file is always copied. Each borrowed one costs the agent a descriptor.
const BORROWED_BYTES_MIN: u64 = 8 << 20;
const BORROWED_FILES_MAX: usize = 64;

/// Writes the archives of one capture.
#[derive(Clone, Copy)]
pub(crate) struct ArchiveWriter<'a> {
    /// Each archive is created in this directory, and named after its hash.
    pub(crate) directory: &'a File,
    /// Whether large files may be [`borrowed`] instead of being copied.
    pub(crate) may_borrow: bool,
    /// How many shared archives the part may have.
    pub(crate) shared_count_max: usize,
    /// The shared archives that the node has, and that need not be written again.
    pub(crate) reusable_hashes: &'a [Hash],
}

/// A regular file of the part.
#[derive(Clone)]
pub(crate) struct SourceFile {
    /// Its path in the archive.
    pub(crate) name: PathBuf,
    /// Its path on the node.
    pub(crate) location: PathBuf,
    /// The file's metadata when it was listed. Only that many bytes are read.
    pub(crate) metadata: Metadata,
    /// Whether the job may append to the file during the capture.
    pub(crate) may_grow: bool,
    /// The version of the job's file, if it may go into a shared archive.
    pub(crate) version: Option<Version>,
    /// The file, if it was opened before the copy started.
    open_file: Option<Arc<File>>,
}

impl SourceFile {
    pub(crate) fn new(name: PathBuf, location: PathBuf, metadata: Metadata) -> SourceFile {
        SourceFile { name, location, metadata, may_grow: false, version: None, open_file: None }
    }

    pub(crate) fn open(&self) -> io::Result<File> {
        match &self.open_file {
            Some(file) => file.try_clone(),
            None => integrity::open_nonblocking(&self.location),
        }
        .map_err(error_at(&self.name))
    }

    fn is_as_listed(&self) -> io::Result<bool> {
        Ok(Version::of(&self.open()?.metadata()?) == Version::of(&self.metadata))
    }

    /// Checks that the file still has, or begins with, the `content` that was copied.
    fn check_unchanged(&self, content: ContentId) -> io::Result<()> {
        let hash_again = || hash_files(&[content.len], &|_| self.open(), &|_| {}, true);
        if self.is_as_listed()? || self.may_grow && hash_again()?[0].content == content {
            return Ok(());
        }
        Err(ErrorKind::NotFound.into())
    }

    /// The file's entry in a manifest.
    pub(crate) fn entry(&self, content: ContentId) -> Entry {
        Entry {
            path: self.name.as_os_str().as_bytes().to_vec(),
            kind: EntryKind::File { content, executable: self.metadata.mode() & 0o111 != 0 },
        }
    }
}

/// Opens the largest files, so that the copy succeeds even if the job deletes them meanwhile. Sorts
/// `files` into the order of the archive.
pub(crate) fn open_largest(files: &mut [SourceFile]) {
    files.sort_by_key(|file| Reverse(file.metadata.len()));
    for file in files.iter_mut().take(OPEN_FILES_MAX) {
        file.open_file = integrity::open_nonblocking(&file.location).ok().map(Arc::new);
    }

    files.sort_by(|left, right| left.name.as_os_str().cmp(right.name.as_os_str()));
}

impl ArchiveWriter<'_> {
    /// Refuses a capture that would fill the disk, since the job needs space for its next
    /// checkpoint.
    pub(crate) fn check_free_space(self, path: &Path, files: &[SourceFile]) -> io::Result<()> {
        let copied_files = files.iter().filter(|file| !self.can_borrow(file));
        disk::check_free_space(path, copied_files.map(|file| file.metadata.len()).sum())
    }

    /// Writes the archive of a part. The contents of `shared_files` are in shared archives.
    pub(crate) fn write_part(
        self,
        other_entries: &[Entry],
        shared_files: &[Entry],
        files: &[SourceFile],
    ) -> io::Result<SharedArchive> {
        let build_manifest = |contents: &[ContentId]| {
            let file_entries = files.iter().zip(contents).map(|(file, it)| file.entry(*it));
            let entries = other_entries.iter().cloned().chain(file_entries).collect();
            Manifest::with_shared_files(entries, shared_files)
        };
        Ok(self.write(files, build_manifest)?.0)
    }

    /// Writes a shared archive, whose hash depends only on the files' contents. Also returns the
    /// content of each file.
    pub(crate) fn write_shared(
        self,
        files: &[SourceFile],
    ) -> io::Result<(SharedArchive, Vec<ContentId>)> {
        let to_entry = |(index, content): (usize, &ContentId)| Entry {
            path: format!("{index:08}").into(),
            kind: EntryKind::File { content: *content, executable: false },
        };
        self.write(files, |contents| {
            Manifest::new(contents.iter().enumerate().map(to_entry).collect())
        })
    }

    /// Fails with `NotFound` if a file changes meanwhile.
    fn write(
        self,
        files: &[SourceFile],
        build_manifest: impl Fn(&[ContentId]) -> Result<Manifest, ManifestError>,
    ) -> io::Result<(SharedArchive, Vec<ContentId>)> {
        let lens: Vec<u64> = files.iter().map(|file| file.metadata.len()).collect();
        let open = |index: usize| files[index].open();
        let hashes = hash_files(&lens, &open, &|_| {}, /* uses_chunks */ true)?;
        let contents: Vec<ContentId> = hashes.iter().map(|hash| hash.content).collect();
        let chunked = hashes.into_iter().filter(|hash| hash.content.is_chunked());
        let chunk_hashes = chunked.map(|hash| (hash.content, hash.chunk_hashes)).collect();
        let manifest = build_manifest(&contents).map_err(io::Error::other)?;
        let manifest_bytes = manifest.with_chunk_hashes(&chunk_hashes).to_bytes();

        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::TRUNC | OFlags::CLOEXEC;
        let mode = Mode::RUSR | Mode::WUSR;
        let mut archive = File::from(openat(self.directory, NEW_ARCHIVE_NAME, flags, mode)?);
        archive.write_all(&Manifest::stream_prefix(&manifest_bytes))?;
        let (mut stored_contents, mut borrowed) = (HashSet::new(), Vec::new());
        for (file, _) in files.iter().zip(&contents).filter(|(_, it)| stored_contents.insert(*it)) {
            let (mut source, len) = (file.open()?, file.metadata.len());
            if self.can_borrow(file)
                && borrowed.len() < BORROWED_FILES_MAX
                && file.is_as_listed()?
            {
                let offset = archive.stream_position()?;
                borrowed.push(BorrowedFile::new(&source, &file.metadata, offset)?);
                archive.seek(SeekFrom::Start(offset + len))?;
                continue;
            }
            // The kernel copies the data, or makes a reflink if the offset is aligned.
            source.rewind()?;
            if io::copy(&mut source.take(len), &mut archive)? < len {
                return Err(ErrorKind::UnexpectedEof.into());
            }
        }
        files.iter().zip(&contents).try_for_each(|(file, it)| file.check_unchanged(*it))?;
        let (hash, size_bytes) = (Manifest::hash_of(&manifest_bytes), archive.stream_position()?);
        let mut name = hex(&hash);
        if !borrowed.is_empty() {
            borrowed::write_list(&archive, size_bytes, &borrowed)?;
            name.insert_str(0, BORROWED_PREFIX);
        }
        renameat(self.directory, NEW_ARCHIVE_NAME, self.directory, name)?;
        Ok((SharedArchive { hash: Digest(hash), size_bytes }, contents))
    }

    /// On XFS and Btrfs, a copy is a reflink, which costs nothing and needs no lease.
    fn can_borrow(self, file: &SourceFile) -> bool {
        let has_reflinks =
            |it: Statfs| [XFS_SUPER_MAGIC, BTRFS_SUPER_MAGIC].contains(&it.filesystem_type());
        self.may_borrow
            && file.metadata.len() >= BORROWED_BYTES_MIN
            && file.open_file.as_ref().is_some_and(|open| !fstatfs(open).is_ok_and(has_reflinks))
    }
}

/// Adds a path to the message of an error, and keeps its kind.
pub(crate) fn error_at(path: &Path) -> impl FnOnce(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}
