//! Verifies chunks while it writes them to their files. All of this blocks.

use crate::checkpoint_store::Partial;
use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt, OpenOptionsExt, fchown};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use yard_runtime::archive::{CHUNK_BYTES, Chunk, ContentHasher};
use yard_runtime::digest::hex;

/// The size of the buffer through which local files are verified.
const BUFFER_BYTES: u64 = 256 * 1024;

/// Where downloaded chunks are written.
pub(crate) struct Destination {
    pub(crate) partial: Partial,
    /// For a directory with a file for each content, the user and group that own those files.
    /// `None` for an archive.
    pub(crate) owner: Option<(u32, u32)>,
}

/// The bytes of a download that are written, and of all its chunks.
#[derive(Debug, Default)]
pub(crate) struct Progress {
    pub(crate) done_bytes: AtomicU64,
    pub(crate) total_bytes: AtomicU64,
}

/// A chunk, and its offset in its archive.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ArchivedChunk {
    pub(crate) chunk: Chunk,
    pub(crate) offset: u64,
}

/// Writes chunks that follow each other in an archive.
pub(super) struct ChunkWriter {
    destination: Arc<Destination>,
    progress: Arc<Progress>,
    /// The unfinished chunks.
    chunks: VecDeque<ArchivedChunk>,
    /// How many bytes of the first one are written.
    written_bytes: u64,
    hasher: ContentHasher,
}

impl Destination {
    /// Opens or creates the file with this name, in a directory.
    pub(crate) fn open_file(&self, name: &str) -> io::Result<File> {
        let mut options = File::options();
        options.read(true).write(true).create(true).mode(0o600);
        let Some((user, group)) = self.owner else { return options.open(&self.partial.path) };
        let file = options.open(self.partial.path.join(name))?;
        fchown(&file, Some(user), Some(group))?;
        Ok(file)
    }

    /// Whether an earlier download has finished a chunk.
    pub(super) fn has(&self, chunk: &ArchivedChunk) -> bool {
        self.partial.is_resumed
            && self.open(chunk).is_ok_and(|(file, offset)| is_intact(&file, offset, &chunk.chunk))
    }

    /// Copies a chunk from a local file. Returns false if that has other data at `source_offset`.
    pub(super) fn copy(
        &self,
        chunk: &ArchivedChunk,
        source: &File,
        source_offset: u64,
    ) -> io::Result<bool> {
        if !is_intact(source, source_offset, &chunk.chunk) {
            return Ok(false);
        }
        let (file, mut offset) = self.open(chunk)?;
        let (mut position, end) = (source_offset, source_offset + chunk.chunk.len);
        while position < end {
            let len = (end - position).min(CHUNK_BYTES) as usize;
            // This makes a reflink if the file system has them and the offsets are aligned.
            let result = rustix::fs::copy_file_range(
                source,
                Some(&mut position),
                &file,
                Some(&mut offset),
                len,
            );
            if !matches!(result, Ok(1..)) {
                let mut data = vec![0; len];
                source.read_exact_at(&mut data, position)?;
                file.write_all_at(&data, offset)?;
                position += len as u64;
                offset += len as u64;
            }
        }
        Ok(true)
    }

    /// The file of a chunk, and its offset there.
    fn open(&self, ArchivedChunk { chunk, offset }: &ArchivedChunk) -> io::Result<(File, u64)> {
        let file = self.open_file(&hex(&chunk.content.sha256))?;
        Ok((file, if self.owner.is_some() { chunk.offset } else { *offset }))
    }
}

impl ChunkWriter {
    /// Groups chunks, which must be in the order of their archive, into requests.
    pub(super) fn group(
        chunks: Vec<ArchivedChunk>,
        destination: &Arc<Destination>,
        progress: &Arc<Progress>,
    ) -> Vec<ChunkWriter> {
        let mut writers: Vec<ChunkWriter> = Vec::new();
        for chunk in chunks {
            let can_append = |writer: &&mut ChunkWriter| {
                let range = writer.missing_range();
                range.end == chunk.offset
                    && range.end - range.start + chunk.chunk.len <= CHUNK_BYTES
            };
            match writers.last_mut().filter(can_append) {
                Some(writer) => writer.chunks.push_back(chunk),
                None => writers.push(ChunkWriter {
                    destination: Arc::clone(destination),
                    progress: Arc::clone(progress),
                    chunks: [chunk].into(),
                    written_bytes: 0,
                    hasher: ContentHasher::default(),
                }),
            }
        }
        // A file system locks a file for each write, so concurrent requests should write different
        // files.
        if destination.owner.is_some() {
            writers.sort_by_key(|writer| writer.chunks[0].chunk.offset);
        }
        writers
    }

    /// The range of the archive that is still needed.
    pub(super) fn missing_range(&self) -> Range<u64> {
        let Some((first, last)) = self.chunks.front().zip(self.chunks.back()) else { return 0..0 };
        first.offset + self.written_bytes..last.offset + last.chunk.len
    }

    /// Writes the next bytes of that range. Returns false if a chunk has the wrong hash.
    pub(super) fn write(&mut self, pieces: &[impl AsRef<[u8]>]) -> io::Result<bool> {
        let mut open_file = None;
        for piece in pieces {
            let mut data = piece.as_ref();
            while let Some(current) = self.chunks.front().filter(|_| !data.is_empty()) {
                let Chunk { len, hash, .. } = current.chunk;
                let (part, rest) =
                    data.split_at((len - self.written_bytes).min(data.len() as u64) as usize);
                let (file, offset) =
                    open_file.take().map_or_else(|| self.destination.open(current), Ok)?;
                self.hasher.update(&hash, part);
                file.write_all_at(part, offset + self.written_bytes)?;
                self.written_bytes += part.len() as u64;
                self.progress.done_bytes.fetch_add(part.len() as u64, Ordering::Relaxed);
                data = rest;
                if self.written_bytes < len {
                    open_file = Some((file, offset));
                } else if self.hasher.verify(&hash) {
                    self.finish_chunk(&file, offset);
                } else {
                    self.rewind();
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }

    /// Forgets the start of the current chunk. Each chunk comes from one source, so that damage can
    /// be attributed to it.
    pub(super) fn rewind(&mut self) {
        let written_bytes = std::mem::take(&mut self.written_bytes);
        self.progress.done_bytes.fetch_sub(written_bytes, Ordering::Relaxed);
        self.hasher = ContentHasher::default();
    }

    fn finish_chunk(&mut self, file: &File, offset: u64) {
        let len = std::mem::take(&mut self.written_bytes);
        self.chunks.pop_front();
        // An archive is flushed when it is complete. This advice starts the write-back now.
        if self.destination.owner.is_none() && len >= BUFFER_BYTES {
            let _ = rustix::fs::fadvise(
                file,
                offset,
                len.try_into().ok(),
                rustix::fs::Advice::DontNeed,
            );
        }
    }
}

/// Whether a file has a chunk at `offset`.
fn is_intact(file: &File, offset: u64, chunk: &Chunk) -> bool {
    let mut buffer = vec![0; chunk.len.min(BUFFER_BYTES) as usize];
    let mut hasher = ContentHasher::default();
    for start in (0..chunk.len).step_by(BUFFER_BYTES as usize) {
        let piece = &mut buffer[..(chunk.len - start).min(BUFFER_BYTES) as usize];
        if file.read_exact_at(piece, offset + start).is_err() {
            return false;
        }
        hasher.update(&chunk.hash, piece);
    }
    hasher.verify(&chunk.hash)
}
