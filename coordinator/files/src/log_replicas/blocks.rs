//! The checksums of the text in a replica's file: a CRC-32 for each block, in the file's header.
//!
//! Bytes that were never written count as zeros, and a block of zeros has the checksum 0. So a new
//! file is consistent from the start.

use crate::env::File;
use std::io;
use yard_common::limits::{LOG_REPLICA_HEAD_BYTES, LOG_REPLICA_TAIL_BYTES};

/// Where the text begins.
pub(super) const TEXT_AT: u64 = 4_096;
/// Where the checksums begin.
const SUMS_AT: u64 = 1_024;
const SUM_BYTES: usize = 4;
const BLOCK_BYTES: usize = 8 << 10;
const BLOCKS: u64 = (LOG_REPLICA_HEAD_BYTES + LOG_REPLICA_TAIL_BYTES).div_ceil(BLOCK_BYTES as u64);
const _: () = assert!(SUMS_AT + BLOCKS * SUM_BYTES as u64 <= TEXT_AT);

static ZEROS: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];

/// The verified blocks that hold a range of the text.
struct Blocks {
    bytes: Vec<u8>,
    /// The position of the range in `bytes`.
    start: usize,
    /// The position of their checksums in the file.
    sums_at: u64,
}

/// Reads a range of the file. Fails with `InvalidData` if one of its blocks is damaged.
pub(super) fn read(file: &dyn File, at: u64, len: usize) -> io::Result<Vec<u8>> {
    if len == 0 {
        return Ok(Vec::new());
    }
    let Blocks { bytes, start, .. } = load(file, at, len)?;
    Ok(bytes[start..start + len].to_vec())
}

/// Writes a range of the file. Fails like [`read`], because a new checksum would hide damage.
pub(super) fn write(file: &dyn File, at: u64, data: &[u8]) -> io::Result<()> {
    if data.is_empty() {
        return Ok(());
    }
    let Blocks { mut bytes, start, sums_at } = load(file, at, data.len())?;
    bytes[start..start + data.len()].copy_from_slice(data);
    let sums = sums_of(&bytes);
    file.write_at(at, data)?;
    file.write_at(sums_at, &sums)
}

fn load(file: &dyn File, at: u64, len: usize) -> io::Result<Blocks> {
    let first = (at - TEXT_AT) / BLOCK_BYTES as u64;
    let start = ((at - TEXT_AT) % BLOCK_BYTES as u64) as usize;
    let count = (start + len).div_ceil(BLOCK_BYTES);
    let mut bytes = vec![0; count * BLOCK_BYTES];
    let mut sums = vec![0; count * SUM_BYTES];
    let sums_at = SUMS_AT + first * SUM_BYTES as u64;
    file.read_at(at - start as u64, &mut bytes)?;
    file.read_at(sums_at, &mut sums)?;
    if sums_of(&bytes) != sums {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "damaged: a checksum is wrong"));
    }
    Ok(Blocks { bytes, start, sums_at })
}

fn sums_of(blocks: &[u8]) -> Vec<u8> {
    let sum = |block: &[u8]| if block == ZEROS.as_slice() { 0 } else { crc32fast::hash(block) };
    blocks.chunks(BLOCK_BYTES).map(sum).flat_map(u32::to_le_bytes).collect()
}
