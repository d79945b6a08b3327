//! The damage record of an output copy: a small file that is written next to the copy's bundle when
//! damage is found. The record identifies the copy after a restart, even if the bundle is missing
//! or its table of contents is damaged. All file access is blocking.

use super::format::{DATA_OFFSET, Metadata, TableOfContents};
use super::index::{Bundle, CopyInfo};
use crate::env::DirectoryHandle;
use std::io;
use yard_runtime::archive::ContentId;

/// The file name extension of damage records.
pub(super) const EXTENSION: &str = "damaged";

/// The stored form of a record: `(table, last_use_wall_ms, has_block_checksums)`, as in the
/// bundle's [`Metadata`].
type DamageRecord = (TableOfContents, u64, bool);

/// Encodes a record, followed by its CRC-32. The record's table of contents has only two entries:
/// one for the list of the copy's files, and one placeholder that spans the data of all those
/// files.
pub(super) fn encode(bundle: &Bundle, copy: &CopyInfo) -> io::Result<Vec<u8>> {
    let total_file_bytes =
        bundle.file.data_end_offset.saturating_sub(DATA_OFFSET + copy.file_list.len);
    let table = TableOfContents {
        owner: bundle.owner,
        // The placeholder's hash is never checked.
        contents: vec![copy.file_list, ContentId { sha256: [0; 32], len: total_file_bytes }],
        label: Some(copy.label.clone()),
        retention: copy.retention.clone(),
        segments: Some(copy.segments.clone()).filter(|segments| !segments.is_empty()),
    };
    let record: DamageRecord = (table, bundle.used_wall_ms, bundle.file.has_block_checksums);
    let mut bytes = minicbor::to_vec(record).map_err(io::Error::other)?;
    let checksum = crc32fast::hash(&bytes);
    bytes.extend_from_slice(&checksum.to_le_bytes());
    Ok(bytes)
}

/// Creates a record file with these bytes, and flushes it.
pub(super) fn write(directory: &dyn DirectoryHandle, name: &str, bytes: &[u8]) -> io::Result<()> {
    let file = directory.create(name)?;
    file.write_at(0, bytes)?;
    file.sync()?;
    directory.sync()
}

/// Reads a record file, and returns the metadata of the damaged bundle. Returns `None` if the
/// record itself is missing or damaged.
pub(super) fn read(directory: &dyn DirectoryHandle, name: &str) -> Option<Metadata> {
    let bytes = directory.open(name).and_then(|file| file.read_all()).ok()?;
    let (body, checksum) = bytes.split_last_chunk::<4>()?;
    if crc32fast::hash(body).to_le_bytes() != *checksum {
        return None;
    }
    let (table, last_use_wall_ms, has_block_checksums) =
        minicbor::decode::<DamageRecord>(body).ok()?;
    Some(Metadata {
        table,
        last_use_wall_ms: Some(last_use_wall_ms),
        has_block_checksums,
        is_marked_damaged: true,
    })
}
