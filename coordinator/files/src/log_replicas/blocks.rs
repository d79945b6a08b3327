//! Checksummed reads and writes of the log text in a replica file. The file's header has a CRC-32
//! for each block of text.
//!
//! Bytes that were never written count as zeros, and a block of zeros has the checksum 0. So a new
//! file is consistent from the start.

use crate::env::File;
use std::io;
use yard_common::limits::{LOG_REPLICA_HEAD_BYTES, LOG_REPLICA_TAIL_BYTES};

/// The file offset at which the log text begins.
pub(super) const TEXT_AT: u64 = 4_096;
/// The file offset at which the checksums begin.
const SUMS_AT: u64 = 1_024;
const SUM_BYTES: usize = 4;
const BLOCK_BYTES: usize = 8 << 10;
const BLOCKS: u64 = (LOG_REPLICA_HEAD_BYTES + LOG_REPLICA_TAIL_BYTES).div_ceil(BLOCK_BYTES as u64);
const _: () = assert!(SUMS_AT + BLOCKS * SUM_BYTES as u64 <= TEXT_AT);

static ZEROS: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];

/// The verified blocks that contain a requested range of the text.
struct Blocks {
    bytes: Vec<u8>,
    /// The offset of the requested range in `bytes`.
    start: usize,
    /// The file offset of the checksums of these blocks.
    sums_at: u64,
}

/// Reads a range of the file. Fails with `InvalidData` if one of its blocks is damaged.
pub(super) fn read(file: &dyn File, offset: u64, len: usize) -> io::Result<Vec<u8>> {
    if len == 0 {
        return Ok(Vec::new());
    }
    let Blocks { bytes, start: range_start, .. } = load(file, offset, len)?;
    Ok(bytes[range_start..range_start + len].to_vec())
}

/// Writes a range of the file. Fails like [`read`] if an affected block is damaged, because a new
/// checksum would hide the damage.
pub(super) fn write(file: &dyn File, offset: u64, data: &[u8]) -> io::Result<()> {
    if data.is_empty() {
        return Ok(());
    }
    let Blocks { mut bytes, start: range_start, sums_at: checksums_offset } =
        load(file, offset, data.len())?;
    bytes[range_start..range_start + data.len()].copy_from_slice(data);
    let checksums = sums_of(&bytes);
    file.write_at(offset, data)?;
    file.write_at(checksums_offset, &checksums)
}

fn load(file: &dyn File, offset: u64, len: usize) -> io::Result<Blocks> {
    let first_block = (offset - TEXT_AT) / BLOCK_BYTES as u64;
    let range_start = ((offset - TEXT_AT) % BLOCK_BYTES as u64) as usize;
    let block_count = (range_start + len).div_ceil(BLOCK_BYTES);
    let mut bytes = vec![0; block_count * BLOCK_BYTES];
    let mut checksums = vec![0; block_count * SUM_BYTES];
    let checksums_offset = SUMS_AT + first_block * SUM_BYTES as u64;
    file.read_at(offset - range_start as u64, &mut bytes)?;
    file.read_at(checksums_offset, &mut checksums)?;
    if sums_of(&bytes) != checksums {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "damaged: a checksum is wrong"));
    }
    Ok(Blocks { bytes, start: range_start, sums_at: checksums_offset })
}

fn sums_of(blocks: &[u8]) -> Vec<u8> {
    let checksum =
        |block: &[u8]| if block == ZEROS.as_slice() { 0 } else { crc32fast::hash(block) };
    blocks.chunks(BLOCK_BYTES).map(checksum).flat_map(u32::to_le_bytes).collect()
}
