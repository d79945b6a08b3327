//! Merges the file lists of a checkpoint's parts into one directory tree, and caches the result.

use crate::bundles::{FileList, TreeCache};
use crate::limits::CACHED_CHECKPOINT_TREES_MAX;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use yard_common::limits::SNAPSHOT_METADATA_PREFIX;
use yard_runtime::archive::{CHUNK_BYTES, ContentId, Entry, EntryKind, Manifest, ManifestError};
use yard_runtime::digest::Hash;

/// The files of a checkpoint. If several parts have a path, the first part provides it. The tree is
/// also one archive, which is stored nowhere: its contents are ranges of the parts.
pub(crate) struct CheckpointTree {
    /// The entries of all parts, and their places in the one archive.
    pub(crate) list: FileList,
    files_by_hash: BTreeMap<Hash, ArchivedFile>,
    /// The paths that several parts have in different versions.
    conflicts: BTreeSet<Vec<u8>>,
    /// The header and the manifest of the one archive.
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

/// The most recently used trees. A download makes many calls, which all need the same tree.
pub(crate) type CheckpointTreeCache = TreeCache<CheckpointTree, CACHED_CHECKPOINT_TREES_MAX>;

impl CheckpointTree {
    /// Each part has whether it is a shared archive, which provides only contents.
    pub(crate) fn merge(parts: &[(FileList, bool)]) -> Result<CheckpointTree, ManifestError> {
        let mut kinds_by_path: BTreeMap<Vec<u8>, EntryKind> = BTreeMap::new();
        let mut files_by_hash = BTreeMap::new();
        let mut conflicts = BTreeSet::new();
        // The saves that rank 0 has deleted, of which other nodes may still have had shards.
        let mut deleted_directories = BTreeSet::new();
        for (part_index, (list, is_shared)) in parts.iter().enumerate() {
            let (manifest, mut offset) = (&list.manifest, list.data_offset());
            for content in manifest.contents() {
                let file = ArchivedFile { part_index, offset, content };
                files_by_hash.entry(content.sha256).or_insert(file);
                offset += content.len;
            }
            for Entry { path, kind } in manifest.entries().iter().filter(|_| !is_shared) {
                let is_internal = path.starts_with(SNAPSHOT_METADATA_PREFIX.as_bytes());
                if let (true, EntryKind::Link(target)) = (is_internal, kind) {
                    deleted_directories.insert(target);
                }
                if is_internal || deleted_directories.contains(path) {
                    continue;
                }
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
        let missing_error = || ManifestError::Form("no part has the data of a file".into());
        let locate =
            |it: ContentId| files_by_hash.get(&it.sha256).copied().ok_or_else(missing_error);
        let files = manifest.contents().into_iter().filter(|content| content.len > 0).map(locate);
        let files: Vec<ArchivedFile> = files.collect::<Result<_, _>>()?;
        let hashes_of = |it: &ArchivedFile| parts[it.part_index].0.chunk_hashes(&it.content.sha256);
        let hashes = files.iter().map(|file| (file.content, hashes_of(file).to_vec())).collect();
        let encoded = manifest.with_chunk_hashes(&hashes).to_bytes();
        let prefix = Bytes::from(Manifest::stream_prefix(&encoded));
        let list = FileList::parse(&encoded, prefix.len() as u64);
        let list = list.ok_or_else(|| ManifestError::Form("its files are too large".into()))?;
        let (mut contents, mut len) = (Vec::new(), list.data_offset());
        for file in files {
            contents.push((len, file));
            len += file.content.len;
        }
        Ok(CheckpointTree { list, files_by_hash, conflicts, prefix, contents, len })
    }

    /// The location of a file; `None` unless `path` is a regular file.
    pub(crate) fn file(&self, path: &str) -> Option<ArchivedFile> {
        self.files_by_hash.get(&self.list.hash_and_byte_range(path)?.0).copied()
    }

    /// The smallest range of an archive that contains `offset` of that archive and has its own
    /// hash: a chunk of `file`, or all of it.
    pub(crate) fn hashed_range_at(&self, file: &ArchivedFile, offset: u64) -> (Range<u64>, Hash) {
        let end = file.offset + file.content.len;
        let index = (offset - file.offset) / CHUNK_BYTES;
        let Some(hash) = self.list.chunk_hashes(&file.content.sha256).get(index as usize) else {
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
        let parse = |entries| FileList::parse(&Manifest::new(entries).unwrap().to_bytes(), 100);
        let parts = parts.map(|entries| (parse(entries).unwrap(), false));
        let tree = CheckpointTree::merge(&parts).unwrap();
        let location = |path| tree.file(path).map(|file| (file.part_index, file.offset));
        assert_eq!(
            ["a/0", "a/1", "b", "b/x", "c", "a"].map(location),
            [Some((0, 100)), Some((1, 104)), Some((0, 101)), None, Some((0, 103)), None]
        );
        assert!(tree.conflict_note().unwrap().contains("versions of a/0 and 1 more;"));
    }
}
