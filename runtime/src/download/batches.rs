//! Transfers and compares many files of one node per call.
//!
//! **Invariants.** Batches are only an optimization. If a batch has no result for a file, the
//! caller reads that file with a separate call, which also reports the cause of a failure. An
//! existing local file is kept only if the remote file has the same hash.

use super::local_tree::LocalTree;
use super::progress::ProgressMeter;
use super::scan::RemoteFile;
use super::{DownloadError, FileContent, FileRequest, RemoteDirectory, RemoteError};
use crate::archive::{CHUNKED_BYTES_MIN, ContentHasher};
use crate::digest::Hash;
use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use yard_common::limits::{BATCHED_FILE_BYTES_MAX, FILE_BATCH_LEN_MAX};

/// The most batches that are transferred concurrently. Creating files takes most of the time, and
/// each batch does that on its own thread.
const CONCURRENT_BATCHES_MAX: usize = 4;
/// The limit on the total length of the paths in one batch, so that the request fits in a message.
const BATCH_PATH_BYTES_MAX: usize = 256 * 1024;
/// A blocking task starts no further file once it has hashed this many bytes.
const HASHED_BYTES_PER_BLOCKING_TASK: u64 = 64 << 20;

/// A remote file, and its path in the local tree.
#[derive(Clone, Debug)]
pub(super) struct PlannedFile {
    pub(super) relative_path: String,
    pub(super) remote: RemoteFile,
}

/// Whether a remote file equals its local file. The key is the node's index and the local path.
pub(super) type Comparisons = BTreeMap<(usize, String), bool>;

/// The results of the batches of a download.
#[derive(Default)]
pub(super) struct BatchResults {
    /// The local path and the size of each file that was written.
    pub(super) written: Vec<(String, u64)>,
    /// The local path and the size of each file that already had the right content.
    pub(super) kept: Vec<(String, u64)>,
    /// The files that need a call of their own.
    pub(super) remaining: Vec<PlannedFile>,
}

impl BatchResults {
    fn append(&mut self, other: BatchResults) {
        self.written.extend(other.written);
        self.kept.extend(other.kept);
        self.remaining.extend(other.remaining);
    }
}

/// Downloads the small files among `files`. Also finds the files, of any size, that already exist
/// locally with the right content.
pub(super) async fn download_in_batches<R: RemoteDirectory>(
    remote: &R,
    local_tree: &LocalTree,
    files: Vec<PlannedFile>,
    meter: &ProgressMeter<'_, R>,
) -> Result<BatchResults, DownloadError<R::Error>> {
    let mut batches = stream::iter(split_into_batches(files))
        .map(|files| download_batch(remote, local_tree, files, meter))
        .buffer_unordered(CONCURRENT_BATCHES_MAX);
    let mut results = BatchResults::default();
    while let Some(batch_results) = batches.try_next().await? {
        results.append(batch_results);
    }
    results.remaining.sort_by(|left, right| left.relative_path.cmp(&right.relative_path));
    Ok(results)
}

/// Compares remote files with their local files. The result omits files that were not compared.
pub(super) async fn compare_in_batches<R: RemoteDirectory>(
    remote: &R,
    local_tree: &LocalTree,
    files: Vec<PlannedFile>,
) -> Result<Comparisons, DownloadError<R::Error>> {
    let mut comparisons = Comparisons::new();
    for files in split_into_batches(files) {
        let mut requests = with_local_hashes(local_tree, files, sha256_kind()).await;
        requests.retain(|(_, hash)| hash.is_some());
        let record_comparisons = async |answers: Vec<(PlannedFile, FileContent)>| {
            for (file, content) in answers {
                let is_equal = match content {
                    FileContent::Unchanged => true,
                    FileContent::Data(_) => false,
                    FileContent::Omitted => continue,
                };
                comparisons.insert((file.remote.node, file.relative_path), is_equal);
            }
            Ok(())
        };
        read_batch(remote, requests, record_comparisons).await?;
    }
    Ok(comparisons)
}

/// Groups files into batches, each of one node. The files of a node keep their order.
fn split_into_batches(mut files: Vec<PlannedFile>) -> Vec<Vec<PlannedFile>> {
    files.sort_by_key(|file| file.remote.node);
    let mut batches: Vec<Vec<PlannedFile>> = Vec::new();
    let mut path_bytes = 0;
    for file in files {
        path_bytes += file.remote.path.len();
        match batches.last_mut() {
            Some(batch)
                if batch[0].remote.node == file.remote.node
                    && batch.len() < FILE_BATCH_LEN_MAX
                    && path_bytes <= BATCH_PATH_BYTES_MAX =>
            {
                batch.push(file);
            }
            _ => {
                path_bytes = file.remote.path.len();
                batches.push(vec![file]);
            }
        }
    }
    batches
}

async fn download_batch<R: RemoteDirectory>(
    remote: &R,
    local_tree: &LocalTree,
    files: Vec<PlannedFile>,
    meter: &ProgressMeter<'_, R>,
) -> Result<BatchResults, DownloadError<R::Error>> {
    let requests = if local_tree.was_empty() {
        files.into_iter().map(|file| (file, None)).collect()
    } else {
        with_local_hashes(local_tree, files, sha256_kind()).await
    };
    let mut results = request_files(remote, local_tree, requests, meter).await?;
    if !local_tree.was_empty() {
        // A stored copy knows only the hash of a large file's chunks.
        let is_large = |file: &mut PlannedFile| file.remote.len >= CHUNKED_BYTES_MIN;
        let large_files = results.remaining.extract_if(.., is_large).collect();
        let kind = ContentHasher::kind_of_chunked_content();
        let requests = with_local_hashes(local_tree, large_files, kind).await;
        results.append(request_files(remote, local_tree, requests, meter).await?);
    }
    Ok(results)
}

fn sha256_kind() -> Hash {
    ContentHasher::kind_of_hash(/* is_chunked */ false)
}

async fn request_files<R: RemoteDirectory>(
    remote: &R,
    local_tree: &LocalTree,
    requests: Vec<FileWithHash>,
    meter: &ProgressMeter<'_, R>,
) -> Result<BatchResults, DownloadError<R::Error>> {
    // A large file is requested only if it has a local hash, since it may then be unchanged.
    let (requests, large_files): (Vec<_>, Vec<_>) =
        requests.into_iter().partition(|(file, hash)| {
            hash.is_some() || file.remote.len <= BATCHED_FILE_BYTES_MAX as u64
        });
    let mut results = BatchResults::default();
    results.remaining.extend(large_files.into_iter().map(|(file, _)| file));
    let store_answers = async |answers: Vec<(PlannedFile, FileContent)>| {
        let mut received_files = Vec::new();
        let mut kept_files = Vec::new();
        for (file, content) in answers {
            match content {
                FileContent::Data(data) => received_files.push((file, data)),
                FileContent::Unchanged => {
                    meter.add_kept(/* files */ 1, file.remote.len);
                    results.kept.push((file.relative_path.clone(), file.remote.len));
                    kept_files.push(file);
                }
                FileContent::Omitted => results.remaining.push(file),
            }
        }
        let written = write_files::<R::Error>(local_tree, received_files, kept_files).await?;
        meter.add_received(written.len() as u64, written.iter().map(|(_, len)| len).sum());
        results.written.extend(written);
        Ok(())
    };
    let unanswered_files = read_batch(remote, requests, store_answers).await?;
    results.remaining.extend(unanswered_files);
    Ok(results)
}

/// A file to request. The hash is that of an existing local file that may equal the remote file.
type FileWithHash = (PlannedFile, Option<Hash>);

/// Requests files of one node, and passes the answers of each message to `handle_answers`. Calls
/// again for the unanswered files, until a call answers none of them. Returns the files that remain
/// unanswered.
async fn read_batch<R: RemoteDirectory>(
    remote: &R,
    mut files: Vec<FileWithHash>,
    mut handle_answers: impl AsyncFnMut(
        Vec<(PlannedFile, FileContent)>,
    ) -> Result<(), DownloadError<R::Error>>,
) -> Result<Vec<PlannedFile>, DownloadError<R::Error>> {
    while let Some((first_file, _)) = files.first() {
        let to_request = |(file, known_sha256): &FileWithHash| FileRequest {
            path: file.remote.path.clone(),
            known_sha256: *known_sha256,
        };
        let requests = files.iter().map(to_request).collect();
        let mut messages = match remote.read_files(first_file.remote.node, requests).await {
            Ok(messages) => messages,
            Err(error) if error.is_unreachable() => return Err(DownloadError::Remote(error)),
            Err(_) => break,
        };
        let requested_count = files.len();
        let mut unanswered: BTreeMap<usize, FileWithHash> = files.into_iter().enumerate().collect();
        while let Some(message) = messages.next().await {
            let answers = message.into_iter().filter_map(|(index, content)| {
                let (file, hash) = unanswered.remove(&index)?;
                // `Unchanged` is a valid answer only to a request with a hash.
                let is_valid = hash.is_some() || content != FileContent::Unchanged;
                Some((file, if is_valid { content } else { FileContent::Omitted }))
            });
            handle_answers(answers.collect()).await?;
        }
        files = unanswered.into_values().collect();
        if files.len() == requested_count {
            break;
        }
    }
    Ok(files.into_iter().map(|(file, _)| file).collect())
}

/// Pairs each file with the hash of its local file, if that has the expected size and mode.
async fn with_local_hashes(
    local_tree: &LocalTree,
    files: Vec<PlannedFile>,
    kind: Hash,
) -> Vec<FileWithHash> {
    let mut files = files.into_iter();
    let mut hashed_files = Vec::new();
    // A blocking task cannot be cancelled, so each one hashes only a limited amount of data.
    while files.len() > 0 {
        let local_tree = local_tree.clone();
        let hash_some_files = move || {
            let mut hashed_bytes = 0;
            while hashed_bytes < HASHED_BYTES_PER_BLOCKING_TASK
                && let Some(file) = files.next()
            {
                hashed_bytes = file.remote.len.saturating_add(hashed_bytes);
                let hash =
                    local_tree.hash_if_metadata_matches(&file.relative_path, &file.remote, &kind);
                hashed_files.push((file, hash));
            }
            (files, hashed_files)
        };
        (files, hashed_files) = run_blocking(hash_some_files).await;
    }
    hashed_files
}

/// Writes complete files, and returns the local path and the size of each. Updates the attributes
/// of `kept_files`, which already have the right content.
async fn write_files<E>(
    local_tree: &LocalTree,
    files: Vec<(PlannedFile, Bytes)>,
    kept_files: Vec<PlannedFile>,
) -> Result<Vec<(String, u64)>, DownloadError<E>> {
    let local_tree = local_tree.clone();
    let write_all = move || {
        let failed =
            |file: &PlannedFile, error| (local_tree.local_path(&file.relative_path), error);
        for file in &kept_files {
            let result = local_tree.update_attributes(&file.relative_path, &file.remote);
            result.map_err(|error| failed(file, error))?;
        }
        let write = |(file, data): (PlannedFile, Bytes)| {
            let result = local_tree.write_file(&file.relative_path, &data, &file.remote);
            result.map_err(|error| failed(&file, error))?;
            Ok((file.relative_path, data.len() as u64))
        };
        files.into_iter().map(write).collect::<Result<Vec<_>, (PathBuf, io::Error)>>()
    };
    run_blocking(write_all).await.map_err(|(path, error)| DownloadError::Local(path, error))
}

/// Runs disk work on another thread, so that the connection keeps receiving.
pub(super) async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> T {
    match tokio::task::spawn_blocking(work).await.map_err(tokio::task::JoinError::try_into_panic) {
        Ok(result) => result,
        Err(Ok(panic)) => std::panic::resume_unwind(panic),
        // The runtime is shutting down, and drops this future too.
        Err(Err(_)) => std::future::pending().await,
    }
}
