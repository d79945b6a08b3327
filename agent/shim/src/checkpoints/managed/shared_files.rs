//! Gives the large files of a part archives of their own (docs/adr/checkpoints.md). Such a *shared
//! archive* is named after its content, so a file that the next checkpoint has too is not uploaded
//! again.

use crate::checkpoints::archive_writer::{self, ArchiveWriter, SourceFile};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::io;
use std::slice;
use yard_core::checkpoints::SharedArchive;
use yard_runtime::archive::{CHUNKED_BYTES_MIN, Entry};
use yard_runtime::digest::Hash;

/// Writes a part's archives, and returns its own one and the shared ones. May reorder `files`.
pub(super) fn write(
    other_entries: &[Entry],
    files: &mut [SourceFile],
    writer: ArchiveWriter<'_>,
    shared_count_max: usize,
) -> io::Result<(SharedArchive, Vec<(Hash, u64)>)> {
    files.sort_by_key(|file| Reverse(file.metadata.len()));
    let large_count = files.partition_point(|file| file.metadata.len() >= CHUNKED_BYTES_MIN);
    // The only large file of a checkpoint has the weights, which change with every save.
    let shared_count = if large_count > 1 { large_count.min(shared_count_max) } else { 0 };
    let (shared_files, own_files) = files.split_at_mut(shared_count);
    archive_writer::sort_by_name(own_files);
    let (mut shared, mut shared_entries) = (BTreeMap::new(), Vec::new());
    for file in &*shared_files {
        let (archive, contents) = writer.write_shared(slice::from_ref(file))?;
        shared_entries.push(file.entry(contents[0]));
        shared.insert(archive.hash.0, archive.size_bytes);
    }
    let own = writer.write_part(other_entries, &shared_entries, own_files)?;
    Ok((own, shared.into_iter().collect()))
}
