//! Lists and reads the files of a stored tree by their paths.

use crate::trees::{CallError, Tree, TreeIndex};
use bytes::Bytes;
use futures_util::stream::{self, BoxStream, StreamExt};
use std::collections::{BTreeMap, HashMap};
use std::ops::Range;
use std::sync::Arc;
use tonic::Code;
use yard_runtime::archive::{CHUNKED_BYTES_MIN, ContentId, EntryKind, Segment};
use yard_runtime::download::{
    FileAttributes, FileContent, FileRequest, ListingPage, RemoteEntry, RemoteEntryKind,
};

/// A segment is held in memory. Only old archives have larger ones: files without chunks.
const SEGMENT_BYTES_MAX: u64 = 32 << 20;

/// The files that one node of the producer wrote, a checkpoint, or named data.
pub(super) struct InputTree<'a> {
    tree: &'a Arc<Tree>,
    index: &'a TreeIndex,
    /// For each directory, the manifest's indexes of its entries, sorted by name.
    children: HashMap<&'a [u8], Vec<usize>>,
}

/// Requested files, each with its index in the request and its range in a segment.
type FileRanges = Vec<(usize, Range<u64>)>;

impl<'a> InputTree<'a> {
    /// Returns `None` if the tree cannot be read by segments.
    pub(super) async fn open(tree: &'a Arc<Tree>) -> Result<Option<InputTree<'a>>, CallError> {
        let index = tree.index().await?;
        let mut children = HashMap::from([(&b""[..], Vec::new())]);
        for (entry_index, entry) in index.manifest.entries().iter().enumerate() {
            children.entry(split_parent(&entry.path).0).or_default().push(entry_index);
            if entry.kind == EntryKind::Directory {
                children.insert(&entry.path[..], Vec::new());
            }
        }
        let fits_in_memory = index.segments.iter().all(|it| it.len <= SEGMENT_BYTES_MAX);
        Ok(fits_in_memory.then_some(InputTree { tree, index, children }))
    }

    /// The path and the size of each file at or below `path`.
    pub(super) fn files_below(&self, path: &'a str) -> impl Iterator<Item = (&'a [u8], u64)> {
        let is_below = move |other: &[u8]| {
            let rest = other.strip_prefix(path.as_bytes());
            path.is_empty() || rest.is_some_and(|rest| rest.first().is_none_or(|it| *it == b'/'))
        };
        let files = self.index.manifest.files().filter(move |(entry, _)| is_below(&entry.path));
        files.map(|(entry, content)| (&entry.path[..], content.len))
    }

    pub(super) fn list(
        &self,
        path: &str,
        after_name: &str,
        entries_max: u32,
    ) -> Result<ListingPage, CallError> {
        let not_found = || CallError::new(Code::NotFound, &format!("there is no directory {path}"));
        let children = self.children.get(path.as_bytes()).ok_or_else(not_found)?;
        let name_of = |index: &usize| split_parent(&self.index.manifest.entries()[*index].path).1;
        let later =
            &children[children.partition_point(|it| name_of(it) <= after_name.as_bytes())..];
        let entries =
            later.iter().take(entries_max as usize).map(|it| self.describe(*it)).collect();
        Ok(ListingPage { entries, more: later.len() > entries_max as usize })
    }

    /// Streams a file from `offset` on; `None` if the tree has no such file.
    pub(super) fn read(
        &self,
        path: &str,
        offset: u64,
    ) -> Option<BoxStream<'static, Result<Bytes, CallError>>> {
        let (_, range) = self.find_file(path)?;
        Some(self.tree.read(self.index, range.start.saturating_add(offset)..range.end))
    }

    /// Streams small files, a segment at a time. Large files are omitted.
    pub(super) fn read_files(
        &self,
        files: &[FileRequest],
    ) -> BoxStream<'static, Result<Vec<(usize, FileContent)>, CallError>> {
        let mut answers = Vec::new();
        let mut by_offset = BTreeMap::<u64, (Arc<Segment>, FileRanges)>::new();
        for (index, request) in files.iter().enumerate() {
            let file = self.find_file(&request.path);
            let content = match file {
                Some((content, _)) if request.known_sha256 == Some(content.sha256) => {
                    FileContent::Unchanged
                }
                Some((content, _)) if content.len == 0 => FileContent::Data(Bytes::new()),
                Some((content, range)) if content.len < CHUNKED_BYTES_MIN => {
                    let segment = &self.index.segments_from(range.start)[0];
                    let entry = by_offset.entry(segment.offset);
                    let (_, ranges) = entry.or_insert_with(|| (Arc::clone(segment), Vec::new()));
                    ranges.push((index, range.start - segment.offset..range.end - segment.offset));
                    continue;
                }
                Some(_) | None => FileContent::Omitted,
            };
            answers.push((index, content));
        }
        let (segments, ranges): (Vec<_>, Vec<FileRanges>) = by_offset.into_values().unzip();
        let results = self.tree.read_segments(segments).zip(stream::iter(ranges));
        let contents = results.map(|(result, ranges)| {
            let (_, data) = result?;
            let slice = |(index, range)| (index, FileContent::Data(data.bytes(range)));
            Ok(ranges.into_iter().map(slice).collect())
        });
        stream::iter([Ok(answers)]).chain(contents).boxed()
    }

    /// A file's content, and its range in the archive.
    fn find_file(&self, path: &str) -> Option<(ContentId, Range<u64>)> {
        let entries = self.index.manifest.entries();
        let index = entries.binary_search_by(|entry| entry.path[..].cmp(path.as_bytes())).ok()?;
        let EntryKind::File { content, .. } = entries[index].kind else { return None };
        Some((content, self.index.range_of(&content)?))
    }

    fn describe(&self, index: usize) -> RemoteEntry {
        let entry = &self.index.manifest.entries()[index];
        let name = split_parent(&entry.path).1;
        let kind = match &entry.kind {
            _ if str::from_utf8(name).is_err() => RemoteEntryKind::NotUtf8,
            EntryKind::Directory => RemoteEntryKind::Directory,
            EntryKind::File { content, executable } => {
                RemoteEntryKind::File { len: content.len, executable: Some(*executable) }
            }
            EntryKind::Link(target) => String::from_utf8(target.clone())
                .map_or(RemoteEntryKind::NotUtf8, RemoteEntryKind::Link),
        };
        let attributes = self.index.manifest.attributes(index).map(|it| FileAttributes {
            mode: Some(it.mode.into()),
            modified_wall_ms: it.modified_wall_ms,
        });
        let name = String::from_utf8_lossy(name).into_owned();
        RemoteEntry { name, kind, attributes: attributes.unwrap_or_default() }
    }
}

/// Splits a path into its directory and its name.
fn split_parent(path: &[u8]) -> (&[u8], &[u8]) {
    let slash_index = path.iter().rposition(|byte| *byte == b'/');
    slash_index.map_or((&[], path), |index| (&path[..index], &path[index + 1..]))
}
