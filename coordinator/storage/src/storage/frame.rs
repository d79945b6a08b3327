//! Frames: the checksummed units in which storage files are written and flushed.
//!
//! ```text
//! magic (4 bytes) | body length (4) | previous frame's CRC (4) | body CRC (4) | header CRC (4)
//! body
//! end mark (1)
//! ```
//! Integers are little-endian. The header CRC covers the 16 bytes before it. "A frame's CRC" means
//! its body CRC. That CRC also covers the previous frame's CRC, so frames form a chain.
//!
//! Each frame is durable before the next is written, and a file is extended with zeros before a
//! frame is written to it. A crash can therefore *tear* (partly write) only the last frame. A torn
//! frame can be distinguished from damage: one of its sectors was never written and reads as zeros.
//! Everything else is damage: any other failed check, a file that ends inside a frame, and an
//! invalid frame that is followed by a valid one. Damaged data has been acknowledged, so it must
//! never be dropped.
//!
//! A sector boundary can fall so that a frame has nothing but bytes of its magic in its first
//! sector, or nothing but its end mark in its last. Losing such a sector loses no data. So zeros
//! are accepted in place of the magic and the end mark, and the frame counts as complete.

use super::StorageError;
use std::ops::Range;

/// Starts every frame. It cannot occur in UTF-8 text.
const MAGIC: [u8; 4] = [0xff, b'Y', b'F', 0xfe];
/// Ends every frame, so that the frame's part of its last sector is never all zeros.
const END_MARK: u8 = 0xe5;
const HEADER_BYTES: usize = 20;
/// The size of a frame without its body: the header and the end mark.
pub(super) const FRAME_OVERHEAD_BYTES: usize = HEADER_BYTES + 1;
/// The unit that a disk writes atomically.
const SECTOR_BYTES: usize = 512;

/// The result of scanning a file for frames.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct FrameScan {
    /// The byte range of each valid frame's body.
    pub(super) body_ranges: Vec<Range<usize>>,
    /// The offset after the last valid frame, where the next frame will be written.
    pub(super) end_offset: usize,
    /// The CRC that the next frame must chain from.
    pub(super) last_crc: u32,
    /// Whether a torn frame starts at `end_offset`.
    pub(super) has_torn_frame: bool,
}

/// The fields of a valid frame header.
struct Header {
    body_len: usize,
    previous_crc: u32,
    body_crc: u32,
}

fn read_u32(bytes: &[u8], offset: usize) -> u32 {
    u32::from_le_bytes([bytes[offset], bytes[offset + 1], bytes[offset + 2], bytes[offset + 3]])
}

fn chained_crc(previous_crc: u32, body: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&previous_crc.to_le_bytes());
    hasher.update(body);
    hasher.finalize()
}

/// Appends space for a frame header to `buffer`, and returns the frame's offset. The caller then
/// appends the body and calls [`finish`].
pub(super) fn begin(buffer: &mut Vec<u8>) -> usize {
    let start = buffer.len();
    buffer.resize(start + HEADER_BYTES, 0);
    start
}

/// Fills in the header of the frame at `start`, and appends its end mark. Returns the body CRC.
pub(super) fn finish(buffer: &mut Vec<u8>, start: usize, previous_crc: u32) -> u32 {
    let body = &buffer[start + HEADER_BYTES..];
    let body_len = u32::try_from(body.len()).expect("frames are bounded far below 4 GiB");
    let body_crc = chained_crc(previous_crc, body);
    buffer[start..start + 4].copy_from_slice(&MAGIC);
    buffer[start + 4..start + 8].copy_from_slice(&body_len.to_le_bytes());
    buffer[start + 8..start + 12].copy_from_slice(&previous_crc.to_le_bytes());
    buffer[start + 12..start + 16].copy_from_slice(&body_crc.to_le_bytes());
    let header_crc = crc32fast::hash(&buffer[start..start + 16]);
    buffer[start + 16..start + 20].copy_from_slice(&header_crc.to_le_bytes());
    buffer.push(END_MARK);
    body_crc
}

/// Whether `byte` is the expected byte of the magic or the end mark, or zero because its sector was
/// never written.
fn is_expected_or_zero(byte: u8, expected: u8) -> bool {
    byte == expected || byte == 0
}

/// Parses the header at the start of `bytes`. Returns `None` if it is truncated or invalid.
fn parse_header(bytes: &[u8]) -> Option<Header> {
    let mut header_bytes: [u8; HEADER_BYTES] = bytes.get(..HEADER_BYTES)?.try_into().ok()?;
    if !header_bytes.iter().zip(MAGIC).all(|(byte, expected)| is_expected_or_zero(*byte, expected))
    {
        return None;
    }
    header_bytes[..4].copy_from_slice(&MAGIC);
    if crc32fast::hash(&header_bytes[..16]) != read_u32(&header_bytes, 16) {
        return None;
    }
    let body_len = read_u32(&header_bytes, 4) as usize;
    Some(Header {
        body_len,
        previous_crc: read_u32(&header_bytes, 8),
        body_crc: read_u32(&header_bytes, 12),
    })
}

/// Returns the header of the frame at the start of `bytes`, if the whole frame is valid.
fn verify_frame(bytes: &[u8]) -> Option<Header> {
    let header = parse_header(bytes)?;
    let body_end = HEADER_BYTES + header.body_len;
    let is_body_valid = bytes
        .get(HEADER_BYTES..body_end)
        .is_some_and(|body| chained_crc(header.previous_crc, body) == header.body_crc);
    let has_end_mark = bytes.get(body_end).is_some_and(|byte| is_expected_or_zero(*byte, END_MARK));
    (is_body_valid && has_end_mark).then_some(header)
}

/// Whether an interrupted write can explain the invalid frame at `start`.
fn is_torn(bytes: &[u8], start: usize) -> bool {
    // The frame is torn if its part of some sector is all zeros, as after a lost write. Without a
    // valid header the frame's length is unknown. Then only the header's sectors are checked, and a
    // sector counts as lost only if it is zero up to its end, even beyond the header.
    let (checked_len, is_header_invalid) = match parse_header(&bytes[start..]) {
        Some(header) => (HEADER_BYTES + header.body_len + 1, false),
        None => (HEADER_BYTES, true),
    };
    let checked_end = start + checked_len;
    if checked_end > bytes.len() {
        return false;
    }
    let zero_check_end = if is_header_invalid { bytes.len() } else { checked_end };
    let mut offset = start;
    while offset < checked_end {
        let sector_end = (offset / SECTOR_BYTES + 1) * SECTOR_BYTES;
        if is_all_zeros(&bytes[offset..zero_check_end.min(sector_end)]) {
            return true;
        }
        offset = sector_end;
    }
    false
}

/// Whether all bytes are zero. Compares a sector at a time for speed, because most of a
/// preallocated file is zero.
fn is_all_zeros(bytes: &[u8]) -> bool {
    bytes.chunks(SECTOR_BYTES).all(|chunk| chunk == &[0; SECTOR_BYTES][..chunk.len()])
}

/// Whether a valid frame starts anywhere in `bytes`.
fn contains_valid_frame(bytes: &[u8]) -> bool {
    bytes.windows(MAGIC.len()).enumerate().any(|(offset, window)| {
        // Compare the magic first: that is cheap, and it rarely matches.
        window == MAGIC && verify_frame(&bytes[offset..]).is_some()
    })
}

/// Given `bytes` that start with an invalid frame, returns the part in which a later frame could
/// begin. If the invalid frame's header is intact, its body is skipped, because a body may contain
/// bytes that look like a frame.
fn bytes_after_invalid_frame(bytes: &[u8]) -> &[u8] {
    let skip_len = parse_header(bytes).map_or(1, |header| HEADER_BYTES + header.body_len);
    bytes.get(skip_len..).unwrap_or_default()
}

/// Finds the frames of a file. `previous_crc` is the CRC that the first frame must chain from, if
/// known.
///
/// # Errors
/// If the file is damaged. `name` is the file name for the error.
pub(super) fn scan(
    name: &str,
    bytes: &[u8],
    previous_crc: Option<u32>,
) -> Result<FrameScan, StorageError> {
    let mut scan = FrameScan {
        body_ranges: Vec::new(),
        end_offset: 0,
        last_crc: previous_crc.unwrap_or(0),
        has_torn_frame: false,
    };
    let damage_error = |offset: usize, problem: &'static str| {
        Err(StorageError::Damaged { file: name.into(), offset: offset as u64, problem })
    };
    loop {
        let offset = scan.end_offset;
        let rest = &bytes[offset..];
        if is_all_zeros(rest) {
            return Ok(scan);
        }
        match verify_frame(rest) {
            Some(header) => {
                let is_previous_crc_unknown = offset == 0 && previous_crc.is_none();
                if header.previous_crc != scan.last_crc && !is_previous_crc_unknown {
                    return damage_error(offset, "a frame does not continue the one before it");
                }
                let body_start = offset + HEADER_BYTES;
                let body_end = body_start + header.body_len;
                scan.body_ranges.push(body_start..body_end);
                scan.end_offset = body_end + 1; // After the end mark.
                scan.last_crc = header.body_crc;
            }
            None if contains_valid_frame(bytes_after_invalid_frame(rest)) => {
                return damage_error(offset, "a frame is corrupt, and valid frames follow it");
            }
            None if is_torn(bytes, offset) => {
                scan.has_torn_frame = true;
                return Ok(scan);
            }
            None => {
                return damage_error(
                    offset,
                    "the last frame is corrupt in a way that a crash cannot explain",
                );
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a file of frames with these bodies. Returns its bytes, and the end offset of each
    /// frame.
    fn build_file(bodies: &[&[u8]]) -> (Vec<u8>, Vec<usize>) {
        let mut bytes = Vec::new();
        let mut crc = 0;
        let mut end_offsets = Vec::new();
        for body in bodies {
            let start = begin(&mut bytes);
            bytes.extend_from_slice(body);
            crc = finish(&mut bytes, start, crc);
            end_offsets.push(bytes.len());
        }
        (bytes, end_offsets)
    }

    fn scan_undamaged(bytes: &[u8]) -> FrameScan {
        scan("f", bytes, Some(0)).unwrap()
    }

    #[test]
    fn frames_are_found_with_and_without_trailing_zeros() {
        let (mut bytes, end_offsets) = build_file(&[b"one", b"", &[7; 2_000]]);
        for padding_len in [0, 1, 4_096] {
            bytes.resize(end_offsets[2] + padding_len, 0);
            let frames = scan_undamaged(&bytes);
            assert_eq!(
                (frames.body_ranges.len(), frames.end_offset, frames.has_torn_frame),
                (3, end_offsets[2], false)
            );
            assert_eq!(&bytes[frames.body_ranges[0].clone()], b"one");
        }
    }

    #[test]
    fn a_file_that_ends_within_a_frame_is_damaged() {
        let (bytes, end_offsets) = build_file(&[b"one", &[1; 700], b"three"]);
        for file_len in 0..bytes.len() {
            let complete_frame_count = end_offsets.iter().filter(|end| **end <= file_len).count();
            match scan("f", &bytes[..file_len], Some(0)) {
                Ok(frames) => {
                    assert_eq!(
                        (frames.body_ranges.len(), frames.has_torn_frame),
                        (complete_frame_count, false),
                        "length {file_len}"
                    );
                    assert!(file_len == 0 || end_offsets.contains(&file_len), "length {file_len}");
                }
                Err(error) => {
                    assert!(!end_offsets.contains(&file_len), "length {file_len}: {error}")
                }
            }
        }
    }

    #[test]
    fn byte_overwritten_with_00_or_ff_is_never_mistaken_for_a_torn_frame() {
        // Shift the frames to every offset in a sector, so that their first and last bytes are
        // sometimes alone in a sector.
        for shift in 0..SECTOR_BYTES {
            let (mut bytes, end_offsets) = build_file(&[&vec![7; shift], &[1; 700], b"last"]);
            bytes.resize(bytes.len() + SECTOR_BYTES, 0);
            for offset in (0..HEADER_BYTES)
                .flat_map(|distance| [end_offsets[1] + distance, end_offsets[2] - 1 - distance])
            {
                for bad_byte in [0, 0xff] {
                    let mut bytes = bytes.clone();
                    bytes[offset] = bad_byte;
                    if let Ok(frames) = scan("f", &bytes, Some(0)) {
                        assert_eq!(
                            (frames.body_ranges.len(), frames.has_torn_frame),
                            (3, false),
                            "{shift} {offset}"
                        );
                    }
                }
            }
        }
    }

    #[test]
    fn frame_embedded_in_a_torn_frame_does_not_count_as_a_later_frame() {
        let (inner_frame, _) = build_file(&[b"inner"]);
        let mut body = vec![9; 1_200];
        body[1_000..1_000 + inner_frame.len()].copy_from_slice(&inner_frame);
        let (mut bytes, end_offsets) = build_file(&[b"one", &body]);
        bytes.resize(bytes.len() + SECTOR_BYTES, 0);
        bytes[SECTOR_BYTES..2 * SECTOR_BYTES].fill(0);
        let frames = scan_undamaged(&bytes);
        assert_eq!((frames.end_offset, frames.has_torn_frame), (end_offsets[0], true));
    }

    #[test]
    fn lost_sector_is_a_tear_in_the_last_frame_and_damage_in_others() {
        let (bytes, end_offsets) = build_file(&[&[1; 1_500], &[2; 1_500]]);
        for sector in 0..bytes.len().div_ceil(SECTOR_BYTES) {
            // Lose the part of the sector that belongs to the last frame.
            let mut corrupted_bytes = bytes.clone();
            let end = corrupted_bytes.len().min((sector + 1) * SECTOR_BYTES);
            let start = (sector * SECTOR_BYTES).max(end_offsets[0]).min(end);
            corrupted_bytes[start..end].fill(0);
            if start < end {
                assert_eq!(
                    scan_undamaged(&corrupted_bytes).body_ranges.len(),
                    1,
                    "sector {sector}"
                );
            }
            // Lose the part that belongs to the first frame.
            let mut corrupted_bytes = bytes.clone();
            let end = end_offsets[0].min((sector + 1) * SECTOR_BYTES);
            if sector * SECTOR_BYTES < end {
                corrupted_bytes[sector * SECTOR_BYTES..end].fill(0);
                let error = scan("f", &corrupted_bytes, Some(0)).unwrap_err();
                assert!(error.to_string().contains("valid frames follow"), "{error}");
            }
        }
    }

    #[test]
    fn flipped_bit_is_never_mistaken_for_a_torn_frame() {
        let (mut bytes, _) = build_file(&[b"one", &[1; 700], b"three"]);
        for offset in 0..bytes.len() {
            for bit in 0..8 {
                bytes[offset] ^= 1 << bit;
                let result = scan("f", &bytes, Some(0));
                assert!(matches!(result, Err(StorageError::Damaged { .. })), "{offset} {bit}");
                bytes[offset] ^= 1 << bit;
            }
        }
    }

    #[test]
    fn frames_that_chain_from_another_crc_are_rejected() {
        let (bytes, _) = build_file(&[b"one"]);
        assert!(scan("f", &bytes, Some(7)).is_err());
        assert_eq!(scan("f", &bytes, None).unwrap().body_ranges.len(), 1);
    }
}
