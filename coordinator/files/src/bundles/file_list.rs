//! A cache of file lists, one for each stored *tree* of files, such as an output copy. A file list
//! is the tree's parsed `Manifest`, with the offsets of the files' data. A download makes many
//! calls, and would otherwise transfer and parse the manifest again for each of them.

use crate::limits::CACHED_TREES_MAX;
use parking_lot::Mutex;
use std::collections::{BTreeMap, HashMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use yard_runtime::archive::{EntryKind, Manifest};
use yard_runtime::digest::Hash;

/// The files of a tree, and their offsets in its *stream*: the byte sequence in which their data is
/// concatenated.
pub struct FileList {
    list_hash: Hash,
    data_offset: u64,
    /// The paths and metadata of the files.
    pub manifest: Manifest,
    /// The stream offset of each file's data, by the hash of that data.
    offsets_by_hash: BTreeMap<Hash, u64>,
    /// The hashes of the chunks of each file that has them, by the hash of its data.
    chunk_hashes: HashMap<Hash, Vec<Hash>>,
}

impl FileList {
    /// Builds a file list from an encoded `Manifest`. `data_offset` is the position in the stream
    /// at which the first file's data begins. Returns `None` if the manifest is invalid.
    pub fn parse(bytes: &[u8], data_offset: u64) -> Option<FileList> {
        let mut offset = data_offset;
        let manifest = Manifest::from_bytes(bytes).ok()?;
        let mut offsets = BTreeMap::new();
        for content in manifest.contents() {
            offsets.insert(content.sha256, offset);
            offset = offset.checked_add(content.len)?;
        }
        let (list_hash, chunk_hashes) = (Manifest::hash_of(bytes), manifest.chunk_hashes());
        Some(FileList { list_hash, data_offset, manifest, offsets_by_hash: offsets, chunk_hashes })
    }

    /// The position in the stream at which the data of the first file begins.
    pub fn data_offset(&self) -> u64 {
        self.data_offset
    }

    /// The hash of the manifest.
    pub fn hash(&self) -> Hash {
        self.list_hash
    }

    /// The hashes of the chunks of the data with this hash; empty unless it is chunked.
    pub fn chunk_hashes(&self, hash: &Hash) -> &[Hash] {
        self.chunk_hashes.get(hash).map_or(&[], Vec::as_slice)
    }

    /// The byte range of a file's data in the stream. Returns `None` unless `path` is a regular
    /// file.
    pub fn byte_range(&self, path: &str) -> Option<Range<u64>> {
        self.hash_and_byte_range(path).map(|(_, range)| range)
    }

    /// Like [`FileList::byte_range`], with the hash of the data.
    pub fn hash_and_byte_range(&self, path: &str) -> Option<(Hash, Range<u64>)> {
        let entries = self.manifest.entries();
        let entry_index =
            entries.binary_search_by(|entry| entry.path[..].cmp(path.as_bytes())).ok()?;
        let EntryKind::File { content, .. } = entries[entry_index].kind else { return None };
        let start = *self.offsets_by_hash.get(&content.sha256)?;
        Some((content.sha256, start..start + content.len))
    }
}

/// The most recently used file lists.
pub type FileListCache = TreeCache<FileList, CACHED_TREES_MAX>;

/// The `LEN_MAX` most recently used descriptions of trees, by hash. Clones share the same cache.
pub struct TreeCache<T, const LEN_MAX: usize>(Arc<Mutex<Entries<T>>>);

/// The most recently used entry is first.
type Entries<T> = VecDeque<(Hash, Arc<T>)>;

impl<T, const LEN_MAX: usize> Default for TreeCache<T, LEN_MAX> {
    fn default() -> Self {
        TreeCache(Arc::default())
    }
}

impl<T, const LEN_MAX: usize> Clone for TreeCache<T, LEN_MAX> {
    fn clone(&self) -> Self {
        TreeCache(Arc::clone(&self.0))
    }
}

impl<T, const LEN_MAX: usize> TreeCache<T, LEN_MAX> {
    /// The cached value with this hash.
    pub fn get(&self, hash: &[u8]) -> Option<Arc<T>> {
        let mut entries = self.0.lock();
        let index = entries.iter().position(|(other_hash, _)| other_hash == hash)?;
        let (hash, value) = entries.remove(index)?;
        entries.push_front((hash, Arc::clone(&value)));
        Some(value)
    }

    /// Adds a value, and drops the least recently used one if the cache is full.
    pub fn insert(&self, hash: Hash, value: T) -> Arc<T> {
        let value = Arc::new(value);
        let mut entries = self.0.lock();
        entries.retain(|(other_hash, _)| *other_hash != hash);
        entries.push_front((hash, Arc::clone(&value)));
        entries.truncate(LEN_MAX);
        value
    }
}
