//! Hashes the files of a checkpoint's part on several cores.

use super::archive_writer::SourceFile;
use std::io;
use std::num::NonZero;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use yard_runtime::archive::{CHUNK_BYTES, CHUNKED_BYTES_MIN, ContentHasher, ContentId};
use yard_runtime::digest::Hash;

/// The size of the buffer through which files are hashed.
const BUFFER_BYTES: usize = 256 * 1024;
/// More threads would outrun any disk, and take cores from the training.
const THREADS_MAX: usize = 16;

/// The id of a file's content, and the hashes from which it is made.
pub(super) struct FileHash {
    pub(super) content: ContentId,
    pub(super) chunk_hashes: Vec<Hash>,
}

/// A range that one thread hashes.
struct Task<'a> {
    file: &'a SourceFile,
    range: Range<u64>,
    is_chunked: bool,
}

impl FileHash {
    /// A value that takes as much space in a manifest as the real one, and differs from all others.
    pub(super) fn placeholder(index: usize, file: &SourceFile, uses_chunks: bool) -> FileHash {
        let hash = std::array::from_fn(|byte| index.to_le_bytes().get(byte).copied().unwrap_or(0));
        FileHash::new(file, uses_chunks, vec![hash; tasks_of(file, uses_chunks).count()])
    }

    fn new(file: &SourceFile, uses_chunks: bool, chunk_hashes: Vec<Hash>) -> FileHash {
        let len = file.metadata.len();
        let content = if is_chunked(file, uses_chunks) {
            ContentId::of_chunks(&chunk_hashes, len)
        } else {
            ContentId { sha256: chunk_hashes[0], len }
        };
        FileHash { content, chunk_hashes }
    }
}

/// The hash of each file.
pub(super) fn hash_files(files: &[SourceFile], uses_chunks: bool) -> io::Result<Vec<FileHash>> {
    let tasks: Vec<Task<'_>> = files.iter().flat_map(|file| tasks_of(file, uses_chunks)).collect();
    let next_index = AtomicUsize::new(0);
    let work = || -> io::Result<Vec<(usize, Hash)>> {
        let mut buffer = vec![0; BUFFER_BYTES];
        let mut hashes = Vec::new();
        loop {
            let index = next_index.fetch_add(1, Ordering::Relaxed);
            let Some(task) = tasks.get(index) else { return Ok(hashes) };
            hashes.push((index, task.hash(&mut buffer)?));
        }
    };
    let core_count = thread::available_parallelism().map_or(1, NonZero::get);
    let results: io::Result<Vec<_>> = thread::scope(|scope| {
        let thread_count = core_count.min(THREADS_MAX).min(tasks.len());
        let threads: Vec<_> = (0..thread_count).map(|_| scope.spawn(work)).collect();
        threads.into_iter().map(|thread| thread.join().expect("hashing does not panic")).collect()
    });
    let mut hashes = results?.concat();
    hashes.sort_unstable();
    let mut hashes = hashes.into_iter().map(|(_, hash)| hash);
    let hash_of = |file| {
        let count = tasks_of(file, uses_chunks).count();
        FileHash::new(file, uses_chunks, hashes.by_ref().take(count).collect())
    };
    Ok(files.iter().map(hash_of).collect())
}

fn is_chunked(file: &SourceFile, uses_chunks: bool) -> bool {
    uses_chunks && file.metadata.len() >= CHUNKED_BYTES_MIN
}

/// The tasks for a file: at least one.
fn tasks_of(file: &SourceFile, uses_chunks: bool) -> impl Iterator<Item = Task<'_>> {
    let len = file.metadata.len();
    let is_chunked = is_chunked(file, uses_chunks);
    let (count, task_bytes) =
        if is_chunked { (len.div_ceil(CHUNK_BYTES), CHUNK_BYTES) } else { (1, len) };
    (0..count).map(move |index| {
        let range = index * task_bytes..len.min((index + 1) * task_bytes);
        Task { file, range, is_chunked }
    })
}

impl Task<'_> {
    /// Does not move the file's offset, which the copying thread uses.
    fn hash(&self, buffer: &mut [u8]) -> io::Result<Hash> {
        let file = self.file.open()?;
        let kind = ContentHasher::kind_of_hash(self.is_chunked);
        let mut hasher = ContentHasher::default();
        for offset in self.range.clone().step_by(BUFFER_BYTES) {
            let piece = &mut buffer[..(self.range.end - offset).min(BUFFER_BYTES as u64) as usize];
            file.read_exact_at(piece, offset)?;
            hasher.update(&kind, piece);
        }
        Ok(hasher.finish(&kind))
    }
}
