//! Hashes files on several cores.

use super::{CHUNK_BYTES, CHUNKED_BYTES_MIN, ContentHasher, ContentId};
use crate::digest::Hash;
use std::fs::File;
use std::io;
use std::num::NonZero;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

/// The size of the buffer through which files are hashed.
const BUFFER_BYTES: usize = 256 * 1024;
/// More threads would outrun any disk, and take cores from the training.
const THREADS_MAX: usize = 16;

/// The id of a file's content, and the hashes from which it is made.
#[derive(Debug)]
pub struct FileHash {
    /// The id of the content.
    pub content: ContentId,
    /// The hash of each chunk.
    pub chunk_hashes: Vec<Hash>,
}

type OnRead<'a> = dyn Fn(u64) + Sync + 'a;

/// A range that one thread hashes.
struct Task {
    file_index: usize,
    range: Range<u64>,
    is_chunked: bool,
}

impl FileHash {
    fn new(len: u64, uses_chunks: bool, chunk_hashes: Vec<Hash>) -> FileHash {
        let content = if is_chunked(len, uses_chunks) {
            ContentId::of_chunks(&chunk_hashes, len)
        } else {
            ContentId { sha256: chunk_hashes[0], len }
        };
        FileHash { content, chunk_hashes }
    }
}

/// Hashes the files whose lengths are `lens`. `open` opens the file with an index, and may be
/// called many times for it. `on_read` receives the length of each piece that is read. With
/// `uses_chunks`, large files are hashed in chunks.
///
/// # Errors
/// If a file cannot be read or is shorter than its length.
pub fn hash_files(
    lens: &[u64],
    open: &(dyn Fn(usize) -> io::Result<File> + Sync),
    on_read: &OnRead<'_>,
    uses_chunks: bool,
) -> io::Result<Vec<FileHash>> {
    let files = || lens.iter().copied().enumerate();
    let tasks: Vec<Task> =
        files().flat_map(|(index, len)| tasks_of(index, len, uses_chunks)).collect();
    let next_index = AtomicUsize::new(0);
    let work = || -> io::Result<Vec<(usize, Hash)>> {
        let mut buffer = vec![0; BUFFER_BYTES];
        let mut hashes = Vec::new();
        loop {
            let index = next_index.fetch_add(1, Ordering::Relaxed);
            let Some(task) = tasks.get(index) else { return Ok(hashes) };
            hashes.push((index, task.hash(&open(task.file_index)?, &mut buffer, on_read)?));
        }
    };
    let core_count = || thread::available_parallelism().map_or(1, NonZero::get);
    let thread_count = if tasks.len() > 1 { core_count().min(THREADS_MAX) } else { 1 };
    let results: io::Result<Vec<_>> = thread::scope(|scope| {
        let others: Vec<_> =
            (1..thread_count.min(tasks.len())).map(|_| scope.spawn(work)).collect();
        let others =
            others.into_iter().map(|thread| thread.join().expect("hashing does not panic"));
        [work()].into_iter().chain(others).collect()
    });
    let mut hashes = results?.concat();
    hashes.sort_unstable();
    let mut hashes = hashes.into_iter().map(|(_, hash)| hash);
    let hash_of = |(index, len)| {
        let count = tasks_of(index, len, uses_chunks).count();
        FileHash::new(len, uses_chunks, hashes.by_ref().take(count).collect())
    };
    Ok(files().map(hash_of).collect())
}

fn is_chunked(len: u64, uses_chunks: bool) -> bool {
    uses_chunks && len >= CHUNKED_BYTES_MIN
}

/// The tasks for a file: at least one.
fn tasks_of(file_index: usize, len: u64, uses_chunks: bool) -> impl Iterator<Item = Task> {
    let is_chunked = is_chunked(len, uses_chunks);
    let (count, task_bytes) =
        if is_chunked { (len.div_ceil(CHUNK_BYTES), CHUNK_BYTES) } else { (1, len) };
    (0..count).map(move |index| {
        let range = index * task_bytes..len.min((index + 1) * task_bytes);
        Task { file_index, range, is_chunked }
    })
}

impl Task {
    /// Does not move the file's offset, which other threads share.
    fn hash(&self, file: &File, buffer: &mut [u8], on_read: &OnRead<'_>) -> io::Result<Hash> {
        let kind = ContentHasher::kind_of_hash(self.is_chunked);
        let mut hasher = ContentHasher::default();
        for offset in self.range.clone().step_by(BUFFER_BYTES) {
            let piece = &mut buffer[..(self.range.end - offset).min(BUFFER_BYTES as u64) as usize];
            file.read_exact_at(piece, offset)?;
            hasher.update(&kind, piece);
            on_read(piece.len() as u64);
        }
        Ok(hasher.finish(&kind))
    }
}
