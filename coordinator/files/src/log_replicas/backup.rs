//! Reads a log replica directly from its file, without the in-memory index, so that an old data
//! directory can be restored like a backup.

use super::stream::{StoredRanges, StreamEnd};
use crate::env::File;
use crate::limits::LOG_READ_BYTES_MAX;
use bytes::Bytes;
use std::io;

/// All stored data of one log replica.
#[derive(Default)]
pub(crate) struct Replica {
    /// The stored bytes, as (offset in the stream, data) pairs.
    pub(crate) pieces: Vec<(u64, Bytes)>,
    /// Present if the replica is known to reach the end of the stream.
    pub(crate) end: Option<StreamEnd>,
}

/// Reads all of a replica file. Returns `None` if its header is damaged.
pub(crate) fn read_replica(file: &dyn File) -> io::Result<Option<Replica>> {
    let Some(stored_ranges) = StoredRanges::read(file)? else { return Ok(None) };
    let mut pieces = Vec::new();
    let mut next_offset = 0;
    loop {
        let (offset, data) = stored_ranges.read_piece(file, next_offset, LOG_READ_BYTES_MAX)?;
        if data.is_empty() {
            return Ok(Some(Replica {
                pieces,
                end: StreamEnd::read(file, stored_ranges.end_offset())?,
            }));
        }
        next_offset = offset + data.len() as u64;
        pieces.push((offset, data.into()));
    }
}
