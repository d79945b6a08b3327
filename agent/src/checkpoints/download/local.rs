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
pub(super) const FIRST_READ_BYTES: u64 = 16 << 10;

/// The verified manifest of an archive.
pub(crate) struct Index {
    pub(crate) archive: PartLocation,
    /// The archive up to the end of its manifest.
    pub(crate) prefix: Bytes,
    pub(crate) manifest_bytes: Bytes,
    pub(crate) manifest: Manifest,
}

/// The result of parsing the start of an archive.
pub(super) enum Parsed {
    Index(Box<Index>),
    /// The manifest ends at this offset, which has not been read yet.
    Incomplete(u64),
    Damaged,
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
    /// Parses the first bytes of an archive.
    pub(super) fn parse(archive: &PartLocation, start: &[u8]) -> Parsed {
        let Ok(Some(range)) = manifest_byte_range(start, EVACUATED_LIST_BYTES_MAX) else {
            return Parsed::Damaged;
        };
        if range.end as u64 > archive.size_bytes {
            return Parsed::Damaged;
        }
        let Some(bytes) = start.get(range.clone()) else {
            return Parsed::Incomplete(range.end as u64);
        };
        let is_intact = Manifest::hash_of(bytes) == archive.hash.0;
        let Some(Ok(manifest)) = is_intact.then(|| Manifest::from_bytes(bytes)) else {
            return Parsed::Damaged;
        };
        let prefix = Bytes::copy_from_slice(&start[..range.end]);
        let lens = manifest.contents().into_iter().map(|content| content.len);
        if lens.fold(range.end as u64, u64::saturating_add) != archive.size_bytes {
            return Parsed::Damaged;
        }
        let manifest_bytes = prefix.slice(range);
        Parsed::Index(Box::new(Index {
            archive: archive.clone(),
            prefix,
            manifest_bytes,
            manifest,
        }))
    }

    /// Reads the manifest of this node's copy; `None` if it is damaged.
    pub(super) fn read(archive: &PartLocation, file: &StoredArchive) -> Option<Index> {
        let mut len = FIRST_READ_BYTES.min(archive.size_bytes);
        loop {
            match Index::parse(archive, &file.read(0..len).ok()?) {
                Parsed::Index(index) => return Some(*index),
                Parsed::Incomplete(end) => len = end,
                Parsed::Damaged => return None,
            }
        }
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
