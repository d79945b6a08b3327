//! Reads a replica file without an index, as a restore does in an old data directory.

use super::stream::{End, Extent};
use crate::env::File;
use crate::limits::LOG_READ_BYTES_MAX;
use bytes::Bytes;
use std::io;

/// The whole replica of a stream.
#[derive(Default)]
pub(crate) struct Replica {
    /// Each with its offset in the stream.
    pub(crate) pieces: Vec<(u64, Bytes)>,
    /// Present if the replica is known to reach the end of the stream.
    pub(crate) end: Option<End>,
}

/// None: the file is damaged.
pub(crate) fn read_replica(file: &dyn File) -> io::Result<Option<Replica>> {
    let Some(extent) = Extent::read(file)? else { return Ok(None) };
    let mut pieces = Vec::new();
    let mut next = 0;
    loop {
        let (at, data) = extent.piece(file, next, LOG_READ_BYTES_MAX)?;
        if data.is_empty() {
            return Ok(Some(Replica { pieces, end: End::read(file, extent.end_offset())? }));
        }
        next = at + data.len() as u64;
        pieces.push((at, data.into()));
    }
}
