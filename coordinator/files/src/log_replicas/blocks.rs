//! Checksummed reads and writes of the log text in a replica file. The file's header has a CRC-32
//! for each block of text.
//!
//! Bytes that were never written read as zeros, and the checksum of a block of zeros is defined as
//! 0. So a new file is consistent from the start.

use crate::env::File;
use std::io;
use yard_common::limits::{LOG_REPLICA_HEAD_BYTES, LOG_REPLICA_TAIL_BYTES};

/// The file offset at which the log text begins.
pub(super) const TEXT_OFFSET: u64 = 4_096;
/// The file offset at which the checksums begin.
const CHECKSUMS_OFFSET: u64 = 1_024;
const CHECKSUM_BYTES: usize = 4;
const BLOCK_BYTES: usize = 8 << 10;
const BLOCK_COUNT: u64 =
    (LOG_REPLICA_HEAD_BYTES + LOG_REPLICA_TAIL_BYTES).div_ceil(BLOCK_BYTES as u64);
const _: () = assert!(CHECKSUMS_OFFSET + BLOCK_COUNT * CHECKSUM_BYTES as u64 <= TEXT_OFFSET);

static ZERO_BLOCK: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];

/// The verified blocks that contain a requested range of the text.
struct VerifiedBlocks {
    bytes: Vec<u8>,
    /// The offset of the requested range in `bytes`.
    range_start: usize,
    /// The file offset of the checksums of these blocks.
    checksums_offset: u64,
}

/// Reads a range of the text. `file_offset` must be at least [`TEXT_OFFSET`]. Fails with
/// `InvalidData` if one of the range's blocks is damaged.
pub(super) fn read(file: &dyn File, file_offset: u64, len: usize) -> io::Result<Vec<u8>> {
    if len == 0 {
        return Ok(Vec::new());
    }
    let VerifiedBlocks { bytes, range_start, .. } = read_verified_blocks(file, file_offset, len)?;
    Ok(bytes[range_start..range_start + len].to_vec())
}

/// Writes a range of the text. `file_offset` must be at least [`TEXT_OFFSET`]. Fails with
/// `InvalidData` if an affected block is already damaged, because a new checksum would hide the
/// damage.
pub(super) fn write(file: &dyn File, file_offset: u64, data: &[u8]) -> io::Result<()> {
    if data.is_empty() {
        return Ok(());
    }
    let VerifiedBlocks { mut bytes, range_start, checksums_offset } =
        read_verified_blocks(file, file_offset, data.len())?;
    bytes[range_start..range_start + data.len()].copy_from_slice(data);
    let checksums = block_checksums(&bytes);
    file.write_at(file_offset, data)?;
    file.write_at(checksums_offset, &checksums)
}

fn read_verified_blocks(
    file: &dyn File,
    file_offset: u64,
    len: usize,
) -> io::Result<VerifiedBlocks> {
    let first_block = (file_offset - TEXT_OFFSET) / BLOCK_BYTES as u64;
    let range_start = ((file_offset - TEXT_OFFSET) % BLOCK_BYTES as u64) as usize;
    let block_count = (range_start + len).div_ceil(BLOCK_BYTES);
    let mut bytes = vec![0; block_count * BLOCK_BYTES];
    let mut checksums = vec![0; block_count * CHECKSUM_BYTES];
    let checksums_offset = CHECKSUMS_OFFSET + first_block * CHECKSUM_BYTES as u64;
    file.read_at(file_offset - range_start as u64, &mut bytes)?;
    file.read_at(checksums_offset, &mut checksums)?;
    if block_checksums(&bytes) != checksums {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "damaged: a checksum is wrong"));
    }
    Ok(VerifiedBlocks { bytes, range_start, checksums_offset })
}

fn block_checksums(blocks: &[u8]) -> Vec<u8> {
    let checksum =
        |block: &[u8]| if block == ZERO_BLOCK.as_slice() { 0 } else { crc32fast::hash(block) };
    blocks.chunks(BLOCK_BYTES).map(checksum).flat_map(u32::to_le_bytes).collect()
}
