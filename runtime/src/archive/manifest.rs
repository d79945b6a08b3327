//! The manifest of an archive: the files, directories and symlinks that it contains.

use super::chunk::{CHUNK_BYTES, Chunk, chunks_of};
use super::{HEADER_BYTES, MAGIC};
use crate::digest::{Hash, Sha256};
use minicbor::bytes::ByteVec;
use minicbor::{Decode, Encode};
use std::collections::{HashMap, HashSet};
use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;

/// The longest path that Linux accepts: `PATH_MAX` without the terminating NUL.
const PATH_BYTES_MAX: usize = 4_095;
/// File systems share blocks between two files only at offsets that are multiples of this size.
const ALIGNMENT_BYTES: usize = 4_096;
/// From this length to 64 KiB, the CBOR header of a byte string has the same size.
const PADDING_BYTES_MIN: usize = 256;

/// The entries of a directory tree, sorted by path. The manifest's hash identifies the whole tree.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Manifest {
    #[n(0)]
    entries: Vec<Entry>,
    /// The ascending indexes of the files whose contents are in shared archives, and not in this
    /// one.
    #[n(1)]
    shared_indexes: Option<Vec<u32>>,
    /// The hashes of the chunks of each chunked file that is stored in this archive, in the order
    /// of `entries`.
    #[n(2)]
    chunk_hashes: Option<ByteVec>,
    /// Aligns the first content, so that it can be a reflink of its file.
    #[n(3)]
    padding: Option<ByteVec>,
    /// The attributes of each of `entries`. Code has none, so that its hash depends only on the
    /// contents.
    #[n(4)]
    attributes: Option<Vec<Attributes>>,
}

/// The modification time and the mode of an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Attributes {
    /// In milliseconds since 1970.
    #[n(0)]
    pub modified_wall_ms: u64,
    /// The permission bits, without setuid, setgid and the sticky bit.
    #[n(1)]
    pub mode: u16,
}

impl Attributes {
    pub(super) fn of(metadata: &Metadata) -> Attributes {
        let time_ms = metadata.mtime().saturating_mul(1_000);
        let time_ms = time_ms.saturating_add(metadata.mtime_nsec() / 1_000_000);
        let mode = (metadata.mode() & 0o777) as u16;
        Attributes { modified_wall_ms: time_ms.try_into().unwrap_or(0), mode }
    }
}

/// One file, directory or symlink.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Entry {
    /// The path, relative to the root of the archive.
    #[cbor(n(0), with = "minicbor::bytes")]
    pub path: Vec<u8>,
    /// The type of the entry.
    #[n(1)]
    pub kind: EntryKind,
}

/// The type of an entry, with its type-specific data.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum EntryKind {
    /// A directory.
    #[n(0)]
    Directory,
    /// A file.
    #[n(1)]
    File {
        /// The hash and length of the file.
        #[n(0)]
        content: ContentId,
        /// Whether the file is executable.
        #[n(1)]
        executable: bool,
    },
    /// A symlink, with its target.
    #[n(2)]
    Link(#[cbor(n(0), with = "minicbor::bytes")] Vec<u8>),
}

/// Identifies the content of a file, by its hash and length.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub struct ContentId {
    /// The SHA-256 of the content. A large file of a checkpoint or of a large output has the hash
    /// of its chunks instead.
    #[cbor(n(0), with = "minicbor::bytes")]
    pub sha256: Hash,
    /// The length in bytes.
    #[n(1)]
    pub len: u64,
}

/// Why a manifest is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ManifestError {
    /// The manifest is malformed, and cannot be decoded. The string is the decoder's message.
    #[error("cannot read the archive's manifest: {0}")]
    Form(String),
    /// A path is malformed or points outside the archive's root, or a symlink target is malformed.
    #[error("{0:?} is not a relative path inside the directory")]
    Path(String),
    /// A path is duplicated or out of order.
    #[error("{0:?} is out of order in the archive's manifest")]
    Order(String),
    /// The parent of an entry is not a directory in the manifest.
    #[error("the parent of {0:?} is not a directory in the archive's manifest")]
    Parent(String),
    /// Two files have the same hash but different lengths.
    #[error("{0:?} has the same hash as a file with a different length")]
    Len(String),
}

impl Manifest {
    /// Creates a manifest from entries in any order.
    ///
    /// # Errors
    /// If the entries do not form a valid directory tree.
    pub fn new(entries: Vec<Entry>) -> Result<Manifest, ManifestError> {
        Manifest::with_shared_files(entries, &[])
    }

    /// Like [`Manifest::new`], with further files whose contents are in shared archives.
    ///
    /// # Errors
    /// If all entries together do not form a valid directory tree.
    #[doc(hidden)]
    pub fn with_shared_files(
        mut entries: Vec<Entry>,
        shared_files: &[Entry],
    ) -> Result<Manifest, ManifestError> {
        entries.extend_from_slice(shared_files);
        entries.sort_unstable_by(|left, right| left.path.cmp(&right.path));
        let index_of =
            |file: &Entry| entries.partition_point(|entry| entry.path < file.path) as u32;
        let mut indexes: Vec<u32> = shared_files.iter().map(index_of).collect();
        indexes.sort_unstable();
        let shared_indexes = Some(indexes).filter(|indexes| !indexes.is_empty());
        let manifest = Manifest { entries, shared_indexes, ..Manifest::default() };
        manifest.validate()?;
        Ok(manifest)
    }

    /// Adds the attributes of all entries, in the order of [`Manifest::entries`].
    #[must_use]
    pub fn with_attributes(self, attributes: Vec<Attributes>) -> Manifest {
        Manifest { attributes: Some(attributes), ..self }
    }

    /// The attributes of the entry with this index, if the manifest has any.
    #[must_use]
    pub fn attributes(&self, index: usize) -> Option<Attributes> {
        self.attributes.as_ref()?.get(index).copied()
    }

    /// Adds the hashes of the chunks, which `chunk_hashes` has for each chunked content. This
    /// aligns the first content, so nothing may be added afterwards.
    #[doc(hidden)]
    #[must_use]
    pub fn with_chunk_hashes(mut self, chunk_hashes: &HashMap<ContentId, Vec<Hash>>) -> Manifest {
        let hashes = self.stored_files().filter_map(|content| chunk_hashes.get(&content));
        let bytes: Vec<u8> = hashes.flat_map(|hashes| hashes.as_flattened()).copied().collect();
        if !bytes.is_empty() {
            self.chunk_hashes = Some(bytes.into());
            self.padding = Some(vec![0; PADDING_BYTES_MIN].into());
            let len = HEADER_BYTES + self.to_bytes().len();
            let missing_len = len.next_multiple_of(ALIGNMENT_BYTES) - len;
            self.padding = Some(vec![0; PADDING_BYTES_MIN + missing_len].into());
        }
        self
    }

    /// Decodes and validates an untrusted manifest.
    ///
    /// # Errors
    /// If the bytes are not a valid manifest, such as one with a path outside the directory.
    pub fn from_bytes(bytes: &[u8]) -> Result<Manifest, ManifestError> {
        let manifest: Manifest =
            minicbor::decode(bytes).map_err(|error| ManifestError::Form(error.to_string()))?;
        manifest.validate()?;
        Ok(manifest)
    }

    /// Encodes the manifest as CBOR.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        minicbor::to_vec(self).expect("writing to memory does not fail")
    }

    /// Returns the hash of an encoded manifest, which identifies the tree.
    #[must_use]
    pub fn hash_of(manifest_bytes: &[u8]) -> Hash {
        let mut hasher = Sha256::default();
        hasher.update(manifest_bytes);
        hasher.finish()
    }

    /// Returns the first bytes of an archive: the header, followed by the encoded manifest. The
    /// file contents come after them.
    #[must_use]
    pub fn stream_prefix(manifest_bytes: &[u8]) -> Vec<u8> {
        let manifest_len = u32::try_from(manifest_bytes.len()).unwrap_or(u32::MAX);
        let mut prefix = Vec::with_capacity(HEADER_BYTES + manifest_bytes.len());
        prefix.extend_from_slice(&MAGIC);
        prefix.extend_from_slice(&manifest_len.to_le_bytes());
        prefix.extend_from_slice(manifest_bytes);
        prefix
    }

    /// All entries, sorted by path.
    #[must_use]
    pub fn entries(&self) -> &[Entry] {
        &self.entries
    }

    /// The entries that are regular files, each with the id of its content.
    pub fn files(&self) -> impl Iterator<Item = (&Entry, ContentId)> {
        self.entries.iter().filter_map(|entry| match entry.kind {
            EntryKind::File { content, .. } => Some((entry, content)),
            EntryKind::Directory | EntryKind::Link(_) => None,
        })
    }

    /// The ids of the distinct file contents, in the order in which the archive stores them.
    #[must_use]
    pub fn contents(&self) -> Vec<ContentId> {
        let mut seen_hashes = HashSet::new();
        self.stored_files().filter(|content| seen_hashes.insert(content.sha256)).collect()
    }

    /// The hashes of the chunks of each content whose chunks can be verified separately.
    #[doc(hidden)]
    #[must_use]
    pub fn chunk_hashes(&self) -> HashMap<Hash, Vec<Hash>> {
        let mut hashes = HashMap::<Hash, Vec<Hash>>::new();
        if self.chunk_hashes.is_some() {
            for chunk in self.chunks().iter().filter(|chunk| chunk.hash != chunk.content.sha256) {
                hashes.entry(chunk.content.sha256).or_default().push(chunk.hash);
            }
        }
        hashes
    }

    /// The chunks of [`Manifest::contents`], in the order in which the archive stores them.
    #[doc(hidden)]
    #[must_use]
    pub fn chunks(&self) -> Vec<Chunk> {
        let bytes = self.chunk_hashes.as_deref().map_or(&[][..], Vec::as_slice);
        let (mut remaining_hashes, _) = bytes.as_chunks();
        let mut seen_hashes = HashSet::new();
        let mut chunks = Vec::new();
        for content in self.stored_files() {
            let count = if content.is_chunked() { content.len.div_ceil(CHUNK_BYTES) } else { 0 };
            let count = count.min(remaining_hashes.len() as u64) as usize;
            let hashes;
            (hashes, remaining_hashes) = remaining_hashes.split_at(count);
            if seen_hashes.insert(content.sha256) {
                chunks.extend(chunks_of(content, hashes));
            }
        }
        chunks
    }

    /// The content of each file that is not left to a shared archive.
    fn stored_files(&self) -> impl Iterator<Item = ContentId> {
        let shared_indexes = self.shared_indexes.as_deref().unwrap_or_default();
        (0..).zip(&self.entries).filter_map(|(index, entry)| match entry.kind {
            EntryKind::File { content, .. } if shared_indexes.binary_search(&index).is_err() => {
                Some(content)
            }
            EntryKind::File { .. } | EntryKind::Directory | EntryKind::Link(_) => None,
        })
    }

    /// The total size of all files, in bytes.
    #[must_use]
    pub fn total_file_bytes(&self) -> u64 {
        self.files().fold(0, |sum: u64, (_, content)| sum.saturating_add(content.len))
    }

    fn validate(&self) -> Result<(), ManifestError> {
        let mut directories: HashSet<&[u8]> = HashSet::new();
        let mut len_by_hash: HashMap<Hash, u64> = HashMap::new();
        let mut previous_path: Option<&[u8]> = None;
        for Entry { path, kind } in &self.entries {
            let path_text = || String::from_utf8_lossy(path).into_owned();
            let is_valid_component =
                |component: &[u8]| !component.is_empty() && component != b"." && component != b"..";
            let is_well_formed = !path.contains(&0) && path.len() <= PATH_BYTES_MAX;
            if !is_well_formed || !path.split(|byte| *byte == b'/').all(is_valid_component) {
                return Err(ManifestError::Path(path_text()));
            }
            if previous_path.is_some_and(|previous_path| previous_path >= path.as_slice()) {
                return Err(ManifestError::Order(path_text()));
            }
            previous_path = Some(path);
            // A parent is a prefix of its children, so it sorts before them.
            let parent =
                path.iter().rposition(|byte| *byte == b'/').map(|slash_index| &path[..slash_index]);
            if parent.is_some_and(|parent| !directories.contains(parent)) {
                return Err(ManifestError::Parent(path_text()));
            }
            match kind {
                EntryKind::Directory => drop(directories.insert(path)),
                EntryKind::File { content, .. } => {
                    if *len_by_hash.entry(content.sha256).or_insert(content.len) != content.len {
                        return Err(ManifestError::Len(path_text()));
                    }
                }
                EntryKind::Link(target) if target.is_empty() || target.contains(&0) => {
                    return Err(ManifestError::Path(path_text()));
                }
                EntryKind::Link(_) => {}
            }
        }
        Ok(())
    }
}
