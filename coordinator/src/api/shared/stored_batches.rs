//! Answers the calls of `FileService`, which list or read many files at a time, from a directory
//! tree that coordinators store, or from a checkpoint. The tree's file list is read once per call,
//! and its data in one forward pass.

use super::refusal::Refusal;
use super::stored_files::{StoredPath, StoredTreeReader, describe_stored_entry};
use crate::api::Api;
use crate::bundles::FileList;
use crate::sessions::ResponseStream;
use bytes::{Bytes, BytesMut};
use futures_util::stream::{self, BoxStream, StreamExt};
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use yard_common::limits::{BATCHED_FILE_BYTES_MAX, TRANSFER_DEPTH_MAX, TRANSFER_FILES_MAX};
use yard_proto::file_batches::{MessageItems, directory_pages};
use yard_proto::internal::ReadOutputResponse;
use yard_proto::v1::{FileResult, ListTreeResponse, ReadFilesResponse, RequestedFile};
use yard_runtime::archive::{ContentHasher, EntryKind, Manifest};
use yard_runtime::digest::Hash;
use yard_runtime::download::join_relative;

/// An archive that is read in chunks.
pub(crate) trait ChunkReader: Send + 'static {
    /// Whether the data may be damaged, so that each file must be verified by its hash.
    const NEEDS_VERIFICATION: bool;

    /// The chunk at `offset`. Its data is empty if it cannot be read.
    fn read_chunk(&mut self, offset: u64) -> impl Future<Output = ReadOutputResponse> + Send;
}

impl ChunkReader for StoredTreeReader {
    const NEEDS_VERIFICATION: bool = false;

    async fn read_chunk(&mut self, offset: u64) -> ReadOutputResponse {
        StoredTreeReader::read_chunk(self, offset).await
    }
}

impl Api {
    /// Lists a stored directory recursively.
    pub(crate) async fn list_stored_tree(
        &self,
        stored_path: &StoredPath,
    ) -> Result<ResponseStream<ListTreeResponse>, Refusal> {
        let (_, list) = self.open_stored_tree(stored_path).await?;
        list_manifest(list, |list: &FileList| &list.manifest, &stored_path.path)
    }

    /// Reads files below a stored directory, in the order in which their data is stored.
    pub(crate) async fn read_stored_files(
        &self,
        stored_path: &StoredPath,
        files: &[RequestedFile],
    ) -> Result<ResponseStream<ReadFilesResponse>, Refusal> {
        let (reader, list) = self.open_stored_tree(stored_path).await?;
        let locate = |path: &str| {
            let (hash, range) =
                list.hash_and_byte_range(&join_relative(&stored_path.path, path))?;
            Some((0, hash, range))
        };
        Ok(read_batch(files, locate, |_| reader.clone()))
    }

    async fn open_stored_tree(
        &self,
        stored_path: &StoredPath,
    ) -> Result<(StoredTreeReader, Arc<FileList>), Refusal> {
        let mut reader = StoredTreeReader::of(self, stored_path);
        match reader.file_list().await {
            Some(list) => Ok((reader, list)),
            None => Err(self.no_copy_error(stored_path).await),
        }
    }
}

/// Reads the small ones of `files`, in one forward pass over each of their archives. `locate`
/// returns the index of a path's archive, its hash, and its range there. An unreadable or damaged
/// file is omitted: the client then reads it alone, which tries all copies and reports the cause.
pub(crate) fn read_batch<R: ChunkReader>(
    files: &[RequestedFile],
    locate: impl Fn(&str) -> Option<(usize, Hash, Range<u64>)>,
    open: impl Fn(usize) -> R,
) -> ResponseStream<ReadFilesResponse> {
    let mut results_without_data = Vec::new();
    let mut files_by_archive: BTreeMap<usize, Vec<_>> = BTreeMap::new();
    for (index, file) in (0..).zip(files) {
        match locate(&file.path) {
            Some((_, hash, _)) if hash[..] == file.known_sha256[..] => {
                results_without_data.push(FileResult::unchanged(index));
            }
            Some((archive, hash, range))
                if range.end - range.start <= BATCHED_FILE_BYTES_MAX as u64 =>
            {
                files_by_archive.entry(archive).or_default().push((index, hash, range));
            }
            Some(_) | None => results_without_data.push(FileResult::omitted(index)),
        }
    }
    let read = |(archive, files)| ForwardReader::new(open(archive)).read_files(files);
    let reads: Vec<_> = files_by_archive.into_iter().map(read).collect();
    let first_message = Some(results_without_data).filter(|results| !results.is_empty());
    let messages = stream::iter(first_message).chain(stream::iter(reads).flatten());
    Box::pin(messages.map(|files| Ok(ReadFilesResponse { files })))
}

/// Lists a directory in the manifest of `tree` recursively.
pub(crate) fn list_manifest<T: Send + Sync + 'static>(
    tree: Arc<T>,
    manifest_of: fn(&T) -> &Manifest,
    directory: &str,
) -> Result<ResponseStream<ListTreeResponse>, Refusal> {
    let directories = entry_indexes_by_directory(manifest_of(&tree), directory)
        .ok_or_else(|| Refusal::not_found("directory", directory))?;
    let mut pages = directories.into_iter().flat_map(move |(path, indexes)| {
        let tree = Arc::clone(&tree);
        let describe = move |index: usize| describe_stored_entry(manifest_of(&tree), index);
        directory_pages(path, indexes.into_iter().map(describe))
    });
    let messages = std::iter::from_fn(move || {
        let mut message = MessageItems::default();
        while !message.is_full()
            && let Some(page) = pages.next()
        {
            message.push(page);
        }
        (!message.items.is_empty()).then_some(Ok(ListTreeResponse { pages: message.items }))
    });
    Ok(Box::pin(stream::iter(messages)))
}

/// Reads ranges of a tree's byte stream. If they are sorted, it reads each chunk only once.
pub(crate) struct ForwardReader<R = StoredTreeReader> {
    reader: R,
    /// The position of `buffered` in the stream.
    offset: u64,
    /// Fetched data, beginning with the range that was read last. That range is kept because files
    /// with equal content share one range, so the next read may request it again.
    buffered: Bytes,
    /// Whether a read has failed because of the cluster's bucket, which holds the data of large
    /// trees. No more reads are tried then, because each could take long to fail.
    is_bucket_unusable: bool,
}

impl<R: ChunkReader> ForwardReader<R> {
    pub(crate) fn new(reader: R) -> ForwardReader<R> {
        ForwardReader { reader, offset: 0, buffered: Bytes::new(), is_bucket_unusable: false }
    }

    /// Streams the results of files, each with its index in the request, one message at a time.
    fn read_files(
        self,
        mut files: Vec<(u32, Hash, Range<u64>)>,
    ) -> BoxStream<'static, Vec<FileResult>> {
        files.sort_unstable_by_key(|(_, _, range)| (range.start, range.end));
        Box::pin(stream::unfold((self, files.into_iter()), |(mut reader, mut files)| async move {
            let mut message = MessageItems::default();
            while !message.is_full()
                && let Some((index, hash, range)) = files.next()
            {
                let is_usable = |data: &Bytes| !R::NEEDS_VERIFICATION || has_hash(data, &hash);
                let Some(data) = reader.read(range).await.filter(is_usable) else {
                    // The failed read may have taken long, so send the message now.
                    message.push(FileResult::omitted(index));
                    break;
                };
                message.push(FileResult::read(index, data));
            }
            (!message.items.is_empty()).then_some((message.items, (reader, files)))
        }))
    }

    /// Returns `None` if part of the range is unavailable.
    pub(crate) async fn read(&mut self, range: Range<u64>) -> Option<Bytes> {
        if self.is_bucket_unusable {
            return None;
        }
        let len = usize::try_from(range.end - range.start).ok()?;
        // A range before the buffer skips all of it.
        let skipped_bytes = usize::try_from(range.start.wrapping_sub(self.offset)).ok()?;
        self.buffered = self.buffered.slice(skipped_bytes.min(self.buffered.len())..);
        self.offset = range.start;
        if self.buffered.len() < len {
            let mut data = BytesMut::from(&self.buffered[..]);
            while data.len() < len {
                let chunk = self.reader.read_chunk(self.offset + data.len() as u64).await;
                if chunk.data.is_empty() {
                    self.is_bucket_unusable = !chunk.bucket_problem.is_empty();
                    return None;
                }
                data.extend_from_slice(&chunk.data);
            }
            self.buffered = data.freeze();
        }
        Some(self.buffered.slice(..len))
    }
}

fn has_hash(data: &[u8], hash: &Hash) -> bool {
    let mut hasher = ContentHasher::default();
    hasher.update(hash, data);
    hasher.verify(hash)
}

/// Maps `directory` and each directory below it to the positions of its entries in the manifest.
/// The keys are paths relative to `directory`. Returns `None` if `directory` does not exist.
///
/// A subdirectory gets no key if its path is not UTF-8, if it is deeper than `TRANSFER_DEPTH_MAX`,
/// or if it comes after the first `TRANSFER_FILES_MAX` entries.
fn entry_indexes_by_directory(
    manifest: &Manifest,
    directory: &str,
) -> Option<BTreeMap<String, Vec<usize>>> {
    let prefix = if directory.is_empty() { String::new() } else { format!("{directory}/") };
    let mut exists = directory.is_empty();
    let mut directories = BTreeMap::from([(String::new(), Vec::new())]);
    let mut entry_count = 0;
    // A directory sorts before its entries.
    for (index, entry) in manifest.entries().iter().enumerate() {
        let is_directory = entry.kind == EntryKind::Directory;
        exists |= is_directory && entry.path[..] == *directory.as_bytes();
        let Some(path) = entry.path.strip_prefix(prefix.as_bytes()) else { continue };
        let parent = &path[..path.iter().rposition(|byte| *byte == b'/').unwrap_or(0)];
        let siblings = str::from_utf8(parent).ok().and_then(|parent| directories.get_mut(parent));
        let Some(siblings) = siblings else { continue };
        siblings.push(index);
        entry_count += 1;
        if is_directory
            && entry_count <= TRANSFER_FILES_MAX
            && let Ok(path) = str::from_utf8(path)
            && path.split('/').count() <= TRANSFER_DEPTH_MAX
        {
            directories.insert(path.to_string(), Vec::new());
        }
    }
    exists.then_some(directories)
}
