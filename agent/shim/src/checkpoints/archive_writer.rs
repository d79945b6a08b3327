//! Writes files that a running job owns to the archive of a checkpoint's part.

use super::integrity;
use nix::sys::statfs::{BTRFS_SUPER_MAGIC, XFS_SUPER_MAGIC, fstatfs};
use rustix::fs::{Mode, OFlags, openat, renameat};
use std::cmp::Reverse;
use std::collections::HashSet;
use std::fs::{File, Metadata};
use std::io::{self, ErrorKind, Read, Seek, SeekFrom};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use yard_common::limits::DISK_RESERVE_PERCENT;
use yard_runtime::archive::{
    ContentId, Entry, EntryKind, FileHash, Manifest, ManifestError, hash_files,
};
use yard_runtime::digest::{Hash, hex};

/// How many files are opened before the copy starts, the largest first. A process can usually have
/// at most 1,024 open files.
const OPEN_FILES_MAX: usize = 900;
/// The name of an archive until its hash is known.
const NEW_ARCHIVE_NAME: &str = "new";

/// A regular file of the part.
pub(super) struct SourceFile {
    /// Its path in the archive.
    pub(super) name: PathBuf,
    /// Its path on the node.
    pub(super) location: PathBuf,
    /// The file's metadata when it was listed. Only that many bytes are read.
    pub(super) metadata: Metadata,
    /// The file, if it was opened before the copy started.
    open_file: Option<File>,
}

impl SourceFile {
    pub(super) fn new(name: PathBuf, location: PathBuf, metadata: Metadata) -> SourceFile {
        SourceFile { name, location, metadata, open_file: None }
    }

    pub(super) fn open(&self) -> io::Result<File> {
        match &self.open_file {
            Some(file) => file.try_clone(),
            None => integrity::open_nonblocking(&self.location),
        }
        .map_err(error_at(&self.name))
    }

    /// The file's entry in a manifest.
    pub(super) fn entry(&self, content: ContentId) -> Entry {
        Entry {
            path: self.name.as_os_str().as_bytes().to_vec(),
            kind: EntryKind::File { content, executable: self.metadata.mode() & 0o111 != 0 },
        }
    }
}

/// Opens the largest files, so that the copy succeeds even if the job deletes them meanwhile. Sorts
/// `files` into the order of the archive.
pub(super) fn open_largest(files: &mut [SourceFile]) {
    files.sort_by_key(|file| Reverse(file.metadata.len()));
    for file in files.iter_mut().take(OPEN_FILES_MAX) {
        file.open_file = integrity::open_nonblocking(&file.location).ok();
    }
    sort_by_name(files);
}

/// Sorts files into the order of an archive.
pub(super) fn sort_by_name(files: &mut [SourceFile]) {
    files.sort_by(|left, right| left.name.as_os_str().cmp(right.name.as_os_str()));
}

/// Creates an archive in `directory` with `write`, which returns the hash of its manifest, and
/// names it after that hash. Returns the hash and the size.
pub(super) fn create_in(
    directory: &File,
    write: impl FnOnce(&File) -> io::Result<Hash>,
) -> io::Result<(Hash, u64)> {
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::TRUNC | OFlags::CLOEXEC;
    let archive = File::from(openat(directory, NEW_ARCHIVE_NAME, flags, Mode::RUSR | Mode::WUSR)?);
    let hash = write(&archive)?;
    renameat(directory, NEW_ARCHIVE_NAME, directory, hex(&hash))?;
    Ok((hash, archive.metadata()?.len()))
}

/// Refuses a capture that would fill the disk, since the job needs space for its next checkpoint.
pub(super) fn check_free_space(directory: &Path, files: &[SourceFile]) -> io::Result<()> {
    let needed_bytes: u64 = files.iter().map(|file| file.metadata.len()).sum();
    let free_bytes =
        yard_agent_base::disk::free_bytes_above_reserve(directory, DISK_RESERVE_PERCENT);
    if needed_bytes > free_bytes {
        let needed_mib = needed_bytes.div_ceil(1 << 20);
        let free_mib = free_bytes >> 20;
        return Err(io::Error::other(format!(
            "the disk is full: the archive needs {needed_mib} MiB, and {free_mib} MiB are free"
        )));
    }
    Ok(())
}

/// Writes the archive of a part, and returns the hash of its manifest. With `uses_chunks`, large
/// files are hashed in chunks.
pub(super) fn write(
    other_entries: &[Entry],
    files: &[SourceFile],
    archive: &File,
    uses_chunks: bool,
) -> io::Result<Hash> {
    write_with_shared_files(other_entries, &[], files, archive, uses_chunks)
}

/// Like [`write()`], with further files whose contents are in shared archives.
pub(super) fn write_with_shared_files(
    other_entries: &[Entry],
    shared_files: &[Entry],
    files: &[SourceFile],
    archive: &File,
    uses_chunks: bool,
) -> io::Result<Hash> {
    let build_manifest = |contents: &[ContentId]| {
        let file_entries = files.iter().zip(contents).map(|(file, content)| file.entry(*content));
        let entries = other_entries.iter().cloned().chain(file_entries).collect();
        Manifest::with_shared_files(entries, shared_files)
    };
    Ok(write_files(files, archive, uses_chunks, build_manifest)?.0)
}

/// Writes a shared archive, whose hash depends only on the files' contents. Returns that hash, and
/// the content of each file.
pub(super) fn write_shared(
    files: &[SourceFile],
    archive: &File,
    uses_chunks: bool,
) -> io::Result<(Hash, Vec<ContentId>)> {
    let to_entry = |(index, content): (usize, &ContentId)| Entry {
        path: format!("{index:08}").into(),
        kind: EntryKind::File { content: *content, executable: false },
    };
    write_files(files, archive, uses_chunks, |contents| {
        Manifest::new(contents.iter().enumerate().map(to_entry).collect())
    })
}

/// The manifest comes first in an archive, but holds the hashes of the files. Its length does not
/// depend on the hashes, so the files' offsets are known in advance. The files can therefore be
/// copied while they are hashed.
fn write_files(
    files: &[SourceFile],
    archive: &File,
    uses_chunks: bool,
    build_manifest: impl Fn(&[ContentId]) -> Result<Manifest, ManifestError>,
) -> io::Result<(Hash, Vec<ContentId>)> {
    let encode_manifest = |hashes: &[FileHash]| -> io::Result<Vec<u8>> {
        let contents: Vec<ContentId> = hashes.iter().map(|hash| hash.content).collect();
        let chunked = hashes.iter().filter(|hash| hash.content.is_chunked());
        let chunk_hashes = chunked.map(|hash| (hash.content, hash.chunk_hashes.clone())).collect();
        let manifest = build_manifest(&contents).map_err(io::Error::other)?;
        Ok(manifest.with_chunk_hashes(&chunk_hashes).to_bytes())
    };
    let placeholder = |(index, file): (usize, &SourceFile)| {
        FileHash::placeholder(index, file.metadata.len(), uses_chunks)
    };
    let placeholders: Vec<FileHash> = files.iter().enumerate().map(placeholder).collect();
    let data_offset = Manifest::stream_prefix(&encode_manifest(&placeholders)?).len() as u64;
    let hashes =
        copy_and_hash(files, archive, data_offset, uses_chunks, may_have_reflinks(archive))?;

    // An archive stores identical files once, so the files after the first duplicate are copied
    // again, at lower offsets. Empty files take no space, and so do not count as duplicates.
    let mut seen_hashes = HashSet::new();
    let is_distinct: Vec<bool> = files
        .iter()
        .zip(&hashes)
        .map(|(file, hash)| seen_hashes.insert(hash.content) || file.metadata.len() == 0)
        .collect();
    if let Some(first_duplicate) = is_distinct.iter().position(|is_distinct| !is_distinct) {
        let kept_bytes: u64 = files[..first_duplicate].iter().map(|file| file.metadata.len()).sum();
        let later_files = files.iter().zip(&is_distinct).skip(first_duplicate);
        let moved_files =
            later_files.filter(|(_, is_distinct)| **is_distinct).map(|(file, _)| file);
        archive.set_len(data_offset + kept_bytes)?;
        copy_files(moved_files, archive, data_offset + kept_bytes)?;
    }
    let contents = hashes.iter().map(|hash| hash.content).collect();
    let manifest_bytes = encode_manifest(&hashes)?;
    archive.write_all_at(&Manifest::stream_prefix(&manifest_bytes), 0)?;
    Ok((Manifest::hash_of(&manifest_bytes), contents))
}

/// Copies files to the archive, starting at `offset`, and returns their hashes. Each byte is read
/// once: the hashing threads write what they have read, unless the kernel can share the blocks.
fn copy_and_hash(
    files: &[SourceFile],
    archive: &File,
    offset: u64,
    uses_chunks: bool,
    uses_reflinks: bool,
) -> io::Result<Vec<FileHash>> {
    let lens: Vec<u64> = files.iter().map(|file| file.metadata.len()).collect();
    let open = |index: usize| files[index].open();
    if uses_reflinks {
        return std::thread::scope(|threads| {
            let hasher = threads.spawn(|| hash_files(&lens, &open, &|_, _, _| Ok(()), uses_chunks));
            let copy_result = copy_files(files.iter(), archive, offset);
            copy_result.and(hasher.join().expect("hashing does not panic"))
        });
    }
    let advance = |end: &mut u64, len: &u64| Some(std::mem::replace(end, *end + len));
    let starts: Vec<u64> = lens.iter().scan(offset, advance).collect();
    let write =
        |index: usize, offset: u64, data: &[u8]| archive.write_all_at(data, starts[index] + offset);
    hash_files(&lens, &open, &write, uses_chunks)
}

/// Whether a file is on XFS or Btrfs.
fn may_have_reflinks(file: &File) -> bool {
    fstatfs(file)
        .is_ok_and(|it| [XFS_SUPER_MAGIC, BTRFS_SUPER_MAGIC].contains(&it.filesystem_type()))
}

/// Copies files to the archive, starting at `offset`. The kernel copies the data, or makes a
/// reflink if the file system has them and the offset is aligned.
fn copy_files<'a>(
    files: impl Iterator<Item = &'a SourceFile>,
    mut archive: &File,
    offset: u64,
) -> io::Result<()> {
    archive.seek(SeekFrom::Start(offset))?;
    for file in files {
        let mut source = file.open()?;
        source.rewind()?;
        if io::copy(&mut source.take(file.metadata.len()), &mut archive)? < file.metadata.len() {
            return Err(ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(())
}

/// Adds a path to the message of an error, and keeps its kind.
pub(super) fn error_at(path: &Path) -> impl FnOnce(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_runtime::archive::CHUNK_BYTES;

    #[test]
    fn both_ways_of_copying_write_the_same_bytes_and_hashes() {
        let directory = tempfile::tempdir().unwrap();
        let contents = [CHUNK_BYTES + 3, 0, 5]
            .map(|len| (0..len).map(|it| (it % 251) as u8).collect::<Vec<u8>>());
        let create = |(index, data): (usize, &Vec<u8>)| {
            let path = directory.path().join(index.to_string());
            std::fs::write(&path, data).unwrap();
            SourceFile::new(path.clone(), path.clone(), path.metadata().unwrap())
        };
        let files: Vec<SourceFile> = contents.iter().enumerate().map(create).collect();
        let [own_ids, kernel_ids] = [false, true].map(|uses_reflinks| {
            let path = directory.path().join("archive");
            let archive = File::create(&path).unwrap();
            let hashes = copy_and_hash(&files, &archive, 7, true, uses_reflinks).unwrap();
            assert!(std::fs::read(path).unwrap()[7..] == contents.concat());
            hashes.iter().map(|hash| hash.content).collect::<Vec<_>>()
        });
        assert_eq!(own_ids, kernel_ids);
    }
}
