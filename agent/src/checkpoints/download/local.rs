//! Finds the chunks of a download that this node has already: in the download's own files, from an
//! earlier try, or in any archive of the same task. All of this blocks.

use super::writer::{ArchivedChunk, Destination};
use crate::checkpoint_store::ArchiveStore;
use crate::checkpoint_store::StoredArchive;
use bytes::Bytes;
use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use yard_common::limits::EVACUATED_LIST_BYTES_MAX;
use yard_core::checkpoints::PartLocation;
use yard_runtime::archive::{Manifest, manifest_byte_range};
use yard_runtime::digest::Hash;

/// How much of an archive is read first. That covers the manifest of most.
const FIRST_READ_BYTES: u64 = 16 << 10;

/// The verified manifest of an archive.
pub(crate) struct Index {
    pub(crate) archive: PartLocation,
    /// The archive up to the end of its manifest.
    pub(crate) prefix: Bytes,
    pub(crate) manifest_bytes: Bytes,
    pub(crate) manifest: Manifest,
}

/// The chunks in this node's archives.
#[derive(Default)]
pub(super) struct LocalChunks {
    archives: Vec<(PartLocation, Arc<StoredArchive>)>,
    /// The index of the archive and the offset in it, by the hash of a chunk.
    places: HashMap<Hash, (usize, u64)>,
}

/// The result of searching for some chunks.
#[derive(Default)]
pub(super) struct Search {
    pub(super) missing: Vec<ArchivedChunk>,
    pub(super) found_bytes: u64,
    pub(super) damaged_archives: Vec<PartLocation>,
}

impl Index {
    /// How many bytes of an archive [`Index::parse`] needs, as far as its `start` shows that.
    pub(super) fn needed_len(archive: &PartLocation, start: &[u8]) -> u64 {
        let range = manifest_byte_range(start, EVACUATED_LIST_BYTES_MAX).ok().flatten();
        range.map_or(FIRST_READ_BYTES, |range| range.end as u64).min(archive.size_bytes)
    }

    /// Parses the first bytes of an archive; `None` if it is damaged.
    pub(super) fn parse(archive: &PartLocation, start: &[u8]) -> Option<Index> {
        let range = manifest_byte_range(start, EVACUATED_LIST_BYTES_MAX).ok()??;
        let prefix = Bytes::copy_from_slice(start.get(..range.end)?);
        let manifest_bytes =
            Some(prefix.slice(range)).filter(|it| Manifest::hash_of(it) == archive.hash.0)?;
        let manifest = Manifest::from_bytes(&manifest_bytes).ok()?;
        let lens = manifest.contents().into_iter().map(|content| content.len);
        let is_whole = lens.fold(prefix.len() as u64, u64::saturating_add) == archive.size_bytes;
        is_whole.then(|| Index { archive: archive.clone(), prefix, manifest_bytes, manifest })
    }

    /// Reads the manifest of this node's copy; `None` if it is damaged.
    pub(super) fn read(archive: &PartLocation, file: &StoredArchive) -> Option<Index> {
        let read = |start: &[u8]| file.read(0..Index::needed_len(archive, start)).ok();
        Index::parse(archive, &read(&read(&[])?)?)
    }

    /// The chunks that are not empty.
    pub(crate) fn chunks(&self) -> Vec<ArchivedChunk> {
        let mut end = self.prefix.len() as u64;
        let chunks = self.manifest.chunks().into_iter().filter(|chunk| chunk.len > 0);
        let locate = chunks.map(|chunk| {
            end += chunk.len;
            ArchivedChunk { chunk, offset: end - chunk.len }
        });
        locate.collect()
    }
}

impl LocalChunks {
    /// Indexes those of `archives` that the store has. Earlier ones are preferred.
    pub(super) fn new(store: &ArchiveStore, archives: Vec<PartLocation>) -> Arc<LocalChunks> {
        let mut local = LocalChunks::default();
        for archive in archives {
            let is_new = local.archives.iter().all(|(other, _)| other.hash != archive.hash);
            if is_new
                && let Ok(file) = store.open(&archive.hash.0)
                && let Some(index) = Index::read(&archive, &file)
            {
                for ArchivedChunk { chunk, offset } in index.chunks() {
                    local.places.entry(chunk.hash).or_insert((local.archives.len(), offset));
                }
                local.archives.push((archive, file));
            }
        }
        Arc::new(local)
    }

    /// Whether a search could find anything.
    pub(super) fn is_empty(&self) -> bool {
        self.places.is_empty()
    }

    /// Puts the chunks that this node has into `destination`.
    pub(super) fn copy(
        &self,
        chunks: &[ArchivedChunk],
        destination: &Destination,
    ) -> io::Result<Search> {
        let mut search = Search::default();
        for chunk in chunks {
            let mut is_found = destination.has(chunk);
            if !is_found && let Some((index, offset)) = self.places.get(&chunk.chunk.hash) {
                let (archive, stored) = &self.archives[*index];
                let (file, offset) = stored.locate(*offset);
                let result = destination.copy(chunk, &file, offset);
                // The job may have overwritten a borrowed file, which is no damage.
                if stored.is_unchanged() {
                    is_found = result?;
                    search.damaged_archives.extend((!is_found).then(|| archive.clone()));
                }
            }
            if is_found {
                search.found_bytes += chunk.chunk.len;
            } else {
                search.missing.push(*chunk);
            }
        }
        Ok(search)
    }
}
