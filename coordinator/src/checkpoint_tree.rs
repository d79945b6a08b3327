//! Merges the file lists of a checkpoint's parts into one directory tree, and caches the result.

use crate::limits::CACHED_CHECKPOINT_TREES_MAX;
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::ops::Range;
use std::sync::{Arc, OnceLock};
use yard_common::limits::SNAPSHOT_METADATA_PREFIX;
use yard_runtime::archive::{CHUNK_BYTES, ContentId, Entry, EntryKind, Manifest, ManifestError};
use yard_runtime::digest::Hash;

/// The files of a checkpoint. If several parts have a path, the first part provides it.
pub(crate) struct CheckpointTree {
    /// The hash of each part's manifest. Together, the hashes are the tree's key in the cache.
    part_hashes: Vec<Hash>,
    /// The entries of all parts.
    pub(crate) manifest: Manifest,
    files_by_hash: BTreeMap<Hash, ArchivedFile>,
    /// The hashes of the chunks of each file that has them, by the hash of its data.
    chunk_hashes: HashMap<Hash, Vec<Hash>>,
    /// The paths that several parts have in different versions.
    conflicts: BTreeSet<Vec<u8>>,
    archive: OnceLock<Option<Arc<MergedArchive>>>,
}

/// A checkpoint as one archive, which is stored nowhere: its contents are ranges of the parts.
pub(crate) struct MergedArchive {
    pub(crate) manifest_hash: Hash,
    /// The header and the manifest.
    pub(crate) prefix: Bytes,
    /// Each content that is not empty, with its offset in this archive.
    pub(crate) contents: Vec<(u64, ArchivedFile)>,
    pub(crate) len: u64,
}

/// The location of a file's data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ArchivedFile {
    /// The index of the part, among those that were merged.
    pub(crate) part_index: usize,
    /// The offset in that part's archive.
    pub(crate) offset: u64,
    pub(crate) content: ContentId,
}

/// The encoded manifest of a part.
pub(crate) struct PartManifest {
    pub(crate) bytes: Bytes,
    /// The offset in the archive at which the data of the files starts.
    pub(crate) data_offset: u64,
    /// Whether it is that of a shared archive, which provides only contents.
    pub(crate) is_shared: bool,
}

/// The most recently used trees. A download makes many calls, which all need the same tree.
#[derive(Default)]
pub(crate) struct CheckpointTreeCache(Mutex<VecDeque<Arc<CheckpointTree>>>);

impl CheckpointTree {
    pub(crate) fn merge(
        part_hashes: Vec<Hash>,
        parts: &[PartManifest],
    ) -> Result<CheckpointTree, ManifestError> {
        let mut kinds_by_path: BTreeMap<Vec<u8>, EntryKind> = BTreeMap::new();
        let mut files_by_hash = BTreeMap::new();
        let mut chunk_hashes = HashMap::new();
        let mut conflicts = BTreeSet::new();
        for (part_index, part) in parts.iter().enumerate() {
            let manifest = Manifest::from_bytes(&part.bytes)?;
            chunk_hashes.extend(manifest.chunk_hashes());
            let mut offset = part.data_offset;
            for content in manifest.contents() {
                let file = ArchivedFile { part_index, offset, content };
                files_by_hash.entry(content.sha256).or_insert(file);
                let overflow_error = || ManifestError::Form("its files are too large".into());
                offset = offset.checked_add(content.len).ok_or_else(overflow_error)?;
            }
            let is_internal = |entry: &&Entry| {
                part.is_shared || entry.path.starts_with(SNAPSHOT_METADATA_PREFIX.as_bytes())
            };
            for Entry { path, kind } in
                manifest.entries().iter().filter(|entry| !is_internal(entry))
            {
                // Skip an entry whose parent is not a directory in the merged tree. That happens if
                // an earlier part has a file where this part has a directory.
                let parent = path.iter().rposition(|byte| *byte == b'/').map(|end| &path[..end]);
                let is_directory =
                    |path: &[u8]| kinds_by_path.get(path) == Some(&EntryKind::Directory);
                if parent.is_none_or(is_directory)
                    && *kinds_by_path.entry(path.clone()).or_insert_with(|| kind.clone()) != *kind
                {
                    conflicts.insert(path.clone());
                }
            }
        }
        let entries = kinds_by_path.into_iter().map(|(path, kind)| Entry { path, kind });
        let manifest = Manifest::new(entries.collect())?;
        let archive = OnceLock::new();
        Ok(CheckpointTree {
            part_hashes,
            manifest,
            files_by_hash,
            chunk_hashes,
            conflicts,
            archive,
        })
    }

    /// The checkpoint as one archive; `None` if no part has one of the contents. The first call
    /// blocks.
    pub(crate) fn archive(&self) -> Option<Arc<MergedArchive>> {
        let build = || {
            let (mut chunk_hashes, mut files) = (HashMap::new(), Vec::new());
            for content in self.manifest.contents().into_iter().filter(|it| it.len > 0) {
                let file = *self.files_by_hash.get(&content.sha256)?;
                chunk_hashes.insert(content, self.chunk_hashes(&file).to_vec());
                files.push(file);
            }
            let manifest = self.manifest.clone().with_chunk_hashes(&chunk_hashes).to_bytes();
            let prefix = Bytes::from(Manifest::stream_prefix(&manifest));
            let (mut contents, mut len) = (Vec::new(), prefix.len() as u64);
            for file in files {
                contents.push((len, file));
                len = len.checked_add(file.content.len)?;
            }
            let manifest_hash = Manifest::hash_of(&manifest);
            Some(Arc::new(MergedArchive { manifest_hash, prefix, contents, len }))
        };
        self.archive.get_or_init(build).clone()
    }

    /// The location of a file; `None` unless `path` is a regular file.
    pub(crate) fn file(&self, path: &str) -> Option<ArchivedFile> {
        let entries = self.manifest.entries();
        let index = entries.binary_search_by(|entry| entry.path[..].cmp(path.as_bytes())).ok()?;
        let EntryKind::File { content, .. } = entries[index].kind else { return None };
        self.files_by_hash.get(&content.sha256).copied()
    }

    /// The hashes of a file's chunks; empty unless it is chunked.
    pub(crate) fn chunk_hashes(&self, file: &ArchivedFile) -> &[Hash] {
        self.chunk_hashes.get(&file.content.sha256).map_or(&[], Vec::as_slice)
    }

    /// The smallest range of an archive that contains `offset` of that archive and has its own
    /// hash: a chunk of `file`, or all of it.
    pub(crate) fn hashed_range_at(&self, file: &ArchivedFile, offset: u64) -> (Range<u64>, Hash) {
        let end = file.offset + file.content.len;
        let index = (offset - file.offset) / CHUNK_BYTES;
        let Some(hash) = self.chunk_hashes(file).get(index as usize) else {
            return (file.offset..end, file.content.sha256);
        };
        let start = file.offset + index * CHUNK_BYTES;
        (start..end.min(start + CHUNK_BYTES), *hash)
    }

    /// A note for the user if the parts have different versions of a file.
    pub(crate) fn conflict_note(&self) -> Option<String> {
        let path = String::from_utf8_lossy(self.conflicts.first()?);
        let paths = match self.conflicts.len() - 1 {
            0 => path.into_owned(),
            other_count => format!("{path} and {other_count} more"),
        };
        Some(format!(
            "several nodes saved different versions of {paths}; this is that of the lowest rank"
        ))
    }
}

impl CheckpointTreeCache {
    pub(crate) fn get(&self, part_hashes: &[Hash]) -> Option<Arc<CheckpointTree>> {
        let mut trees = self.0.lock();
        let index = trees.iter().position(|tree| tree.part_hashes == part_hashes)?;
        let tree = trees.remove(index)?;
        trees.push_front(Arc::clone(&tree));
        Some(tree)
    }

    pub(crate) fn insert(&self, tree: CheckpointTree) -> Arc<CheckpointTree> {
        let tree = Arc::new(tree);
        let mut trees = self.0.lock();
        trees.retain(|cached_tree| cached_tree.part_hashes != tree.part_hashes);
        trees.push_front(Arc::clone(&tree));
        trees.truncate(CACHED_CHECKPOINT_TREES_MAX);
        tree
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(path: &str, len: u8) -> Entry {
        let content = ContentId { sha256: [len; 32], len: len.into() };
        Entry { path: path.into(), kind: EntryKind::File { content, executable: false } }
    }

    fn directory(path: &str) -> Entry {
        Entry { path: path.into(), kind: EntryKind::Directory }
    }

    #[test]
    fn first_part_provides_a_path_that_several_parts_have() {
        let parts = [
            vec![directory("a"), file("a/0", 1), file("b", 2), file("c", 3)],
            vec![directory("a"), file("a/0", 4), file("a/1", 5), directory("b"), file("b/x", 6)],
            vec![file("c", 3)],
        ];
        let parts = parts.map(|entries| PartManifest {
            bytes: Manifest::new(entries).unwrap().to_bytes().into(),
            data_offset: 100,
            is_shared: false,
        });
        let tree = CheckpointTree::merge(Vec::new(), &parts).unwrap();
        let location = |path| tree.file(path).map(|file| (file.part_index, file.offset));
        assert_eq!(
            ["a/0", "a/1", "b", "b/x", "c", "a"].map(location),
            [Some((0, 100)), Some((1, 104)), Some((0, 101)), None, Some((0, 103)), None]
        );
        assert!(tree.conflict_note().unwrap().contains("versions of a/0 and 1 more;"));
    }
}
