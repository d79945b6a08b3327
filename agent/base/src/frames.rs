//! Append-only files of records: a header with a magic number and a version, then one *frame* for
//! each record.
//!
//! A frame is `length u32 | kind u16 | crc u32 | body`, little endian. Each checksum covers the
//! previous frame's checksum, so a frame missing from the middle is detected. Readers skip unknown
//! kinds, so that a newer release can add kinds without changing the version.
//!
//! A crash may leave an incomplete last frame, a *torn tail*. That is distinguished from *damage*:
//! an invalid frame that is followed by a valid one.

use crate::limits::RECORD_BYTES_MAX;
use std::ops::Range;
use thiserror::Error;

/// The length of the file header, in bytes.
pub const FILE_HEADER_LEN: usize = 16;
/// The length of a frame without its body, in bytes.
const FRAME_HEADER_LEN: usize = 10;

/// Why a file cannot be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum FrameError {
    /// The header is truncated, or has the wrong magic number or checksum.
    #[error("the file header is invalid")]
    InvalidHeader,
    /// The file was written by a newer release.
    #[error(
        "the file has format version {file_version}, but this release supports only up to \
         {version_max}"
    )]
    UnsupportedVersion {
        /// The version of the file.
        file_version: u32,
        /// The highest version that this release supports.
        version_max: u32,
    },
}

/// Whether a file is valid up to its end, and if not, why parsing stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileIntegrity {
    /// The file ends with a complete frame.
    Clean,
    /// The file ends with an incomplete or invalid frame: the writer or the machine crashed.
    Torn,
    /// Parsing stopped at an invalid frame that is followed by a valid one.
    Damaged,
}

/// The result of parsing a file.
#[derive(Debug)]
pub struct ParsedFile {
    /// The valid frames in order, each as its kind and the byte range of its body.
    pub frames: Vec<(u16, Range<usize>)>,
    /// Whether the file is valid up to its end.
    pub integrity: FileIntegrity,
    /// The length of the valid part of the file, up to the end of the last valid frame.
    pub valid_len: usize,
    /// The checksum state for appending the next frame.
    pub checksum_chain: ChecksumChain,
}

/// The running checksum, which the next frame's checksum covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChecksumChain(u32);

/// Encodes the header of a new file: the magic number, the version, and a checksum of both. Also
/// returns the checksum state for the first frame.
#[must_use]
pub fn encode_header(magic: [u8; 8], version: u32) -> ([u8; FILE_HEADER_LEN], ChecksumChain) {
    let mut bytes = [0; FILE_HEADER_LEN];
    bytes[..8].copy_from_slice(&magic);
    bytes[8..12].copy_from_slice(&version.to_le_bytes());
    let crc = crc32fast::hash(&bytes[..12]);
    bytes[12..].copy_from_slice(&crc.to_le_bytes());
    (bytes, ChecksumChain(crc))
}

impl ChecksumChain {
    /// Appends a frame to a buffer.
    ///
    /// # Panics
    /// If the body is longer than `RECORD_BYTES_MAX`. Callers must stay within that limit.
    pub fn append_frame(&mut self, kind: u16, body: &[u8], buffer: &mut Vec<u8>) {
        assert!(body.len() <= RECORD_BYTES_MAX, "a record of {} bytes is too long", body.len());
        let len = body.len() as u32;
        self.0 = checksum(self.0, len, kind, body);
        buffer.extend_from_slice(&len.to_le_bytes());
        buffer.extend_from_slice(&kind.to_le_bytes());
        buffer.extend_from_slice(&self.0.to_le_bytes());
        buffer.extend_from_slice(body);
    }
}

/// Parses the contents of a file.
///
/// # Errors
/// If the header does not have this magic number, or its version is higher than `version_max`.
pub fn parse_file(
    bytes: &[u8],
    magic: [u8; 8],
    version_max: u32,
) -> Result<ParsedFile, FrameError> {
    let file_header = bytes.get(..FILE_HEADER_LEN).ok_or(FrameError::InvalidHeader)?;
    let file_version = u32_at(file_header, magic.len()).ok_or(FrameError::InvalidHeader)?;
    let (expected_header, mut checksum_chain) = encode_header(magic, file_version);
    if file_header != expected_header {
        return Err(FrameError::InvalidHeader);
    }
    if file_version > version_max {
        return Err(FrameError::UnsupportedVersion { file_version, version_max });
    }
    let mut frames = Vec::new();
    let mut offset = FILE_HEADER_LEN;
    while offset < bytes.len() {
        let Some((kind, body, crc)) = frame_at(bytes, offset, checksum_chain) else {
            let integrity = if is_followed_by_valid_frame(bytes, offset) {
                FileIntegrity::Damaged
            } else {
                FileIntegrity::Torn
            };
            return Ok(ParsedFile { frames, integrity, valid_len: offset, checksum_chain });
        };
        offset = body.end;
        checksum_chain = ChecksumChain(crc);
        frames.push((kind, body));
    }
    Ok(ParsedFile { frames, integrity: FileIntegrity::Clean, valid_len: offset, checksum_chain })
}

/// The kind, body range and checksum of the frame at `offset`, if it is complete and its checksum
/// is valid.
fn frame_at(
    bytes: &[u8],
    offset: usize,
    checksum_chain: ChecksumChain,
) -> Option<(u16, Range<usize>, u32)> {
    let (len, kind, crc) = frame_header_at(bytes, offset)?;
    let body_range = offset + FRAME_HEADER_LEN..offset + FRAME_HEADER_LEN + len;
    let body = bytes.get(body_range.clone())?;
    (checksum(checksum_chain.0, len as u32, kind, body) == crc).then_some((kind, body_range, crc))
}

/// Whether a valid frame follows the invalid frame at `offset`. Locates the next frame by the
/// invalid frame's length field.
fn is_followed_by_valid_frame(bytes: &[u8], offset: usize) -> bool {
    let Some((len, _, crc)) = frame_header_at(bytes, offset) else { return false };
    frame_at(bytes, offset + FRAME_HEADER_LEN + len, ChecksumChain(crc)).is_some()
}

/// The body length, kind and checksum in the frame header at `offset`.
fn frame_header_at(bytes: &[u8], offset: usize) -> Option<(usize, u16, u32)> {
    let len = u32_at(bytes, offset)? as usize;
    let kind = u16::from_le_bytes(bytes.get(offset + 4..offset + 6)?.try_into().ok()?);
    (len <= RECORD_BYTES_MAX).then_some((len, kind, u32_at(bytes, offset + 6)?))
}

fn u32_at(bytes: &[u8], offset: usize) -> Option<u32> {
    Some(u32::from_le_bytes(bytes.get(offset..offset + 4)?.try_into().ok()?))
}

fn checksum(previous_crc: u32, len: u32, kind: u16, body: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&previous_crc.to_le_bytes());
    hasher.update(&len.to_le_bytes());
    hasher.update(&kind.to_le_bytes());
    hasher.update(body);
    hasher.finalize()
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAGIC: [u8; 8] = *b"yardtest";
    const VERSION: u32 = 3;

    /// The bytes of a file with `count` frames, and the end offset of each frame.
    fn file_with_frames(count: u16) -> (Vec<u8>, Vec<usize>) {
        let (file_header, mut checksum_chain) = encode_header(MAGIC, VERSION);
        let mut bytes = file_header.to_vec();
        let mut frame_ends = Vec::new();
        for kind in 0..count {
            checksum_chain.append_frame(kind, &vec![kind as u8; 5 + kind as usize], &mut bytes);
            frame_ends.push(bytes.len());
        }
        (bytes, frame_ends)
    }

    #[test]
    fn frames_round_trip() {
        let (bytes, _) = file_with_frames(4);
        let parsed = parse_file(&bytes, MAGIC, VERSION).unwrap();
        assert_eq!((parsed.integrity, parsed.valid_len), (FileIntegrity::Clean, bytes.len()));
        let kinds: Vec<u16> = parsed.frames.iter().map(|(kind, _)| *kind).collect();
        assert_eq!(kinds, [0, 1, 2, 3]);
        let (_, third_body) = parsed.frames[2].clone();
        assert_eq!(bytes[third_body], [2; 7]);
    }

    #[test]
    fn a_truncated_file_keeps_its_complete_frames() {
        let (bytes, frame_ends) = file_with_frames(4);
        for len in FILE_HEADER_LEN..bytes.len() {
            let complete_count = frame_ends.iter().filter(|end| **end <= len).count();
            let parsed = parse_file(&bytes[..len], MAGIC, VERSION).unwrap();
            assert_eq!(parsed.frames.len(), complete_count, "{len}");
            let is_clean = len == FILE_HEADER_LEN || frame_ends.contains(&len);
            assert_eq!(
                parsed.integrity,
                if is_clean { FileIntegrity::Clean } else { FileIntegrity::Torn },
                "{len}"
            );
        }
        assert_eq!(parse_file(&bytes[..9], MAGIC, VERSION).unwrap_err(), FrameError::InvalidHeader);
    }

    #[test]
    fn a_flipped_bit_is_damage_if_a_valid_frame_follows() {
        let (bytes, frame_ends) = file_with_frames(4);
        for bit in FILE_HEADER_LEN * 8..bytes.len() * 8 {
            let mut corrupted = bytes.clone();
            corrupted[bit / 8] ^= 1 << (bit % 8);
            let parsed = parse_file(&corrupted, MAGIC, VERSION).unwrap();
            assert_ne!(parsed.integrity, FileIntegrity::Clean, "bit {bit}");
            let intact_count = frame_ends.iter().filter(|end| **end <= bit / 8).count();
            assert_eq!(parsed.frames.len(), intact_count, "bit {bit}");
        }
        let mut corrupted = bytes.clone();
        let second_body_offset = frame_ends[0] + FRAME_HEADER_LEN;
        corrupted[second_body_offset] ^= 1;
        assert_eq!(
            parse_file(&corrupted, MAGIC, VERSION).unwrap().integrity,
            FileIntegrity::Damaged
        );
    }

    #[test]
    fn a_missing_frame_is_detected() {
        let (mut bytes, frame_ends) = file_with_frames(4);
        bytes.drain(frame_ends[0]..frame_ends[1]);
        assert_eq!(parse_file(&bytes, MAGIC, VERSION).unwrap().frames.len(), 1);
    }

    #[test]
    fn a_wrong_magic_number_or_a_newer_version_is_refused() {
        let (bytes, _) = file_with_frames(1);
        assert_eq!(
            parse_file(&bytes, *b"yardelse", VERSION).unwrap_err(),
            FrameError::InvalidHeader
        );
        let version_error =
            FrameError::UnsupportedVersion { file_version: VERSION, version_max: VERSION - 1 };
        assert_eq!(parse_file(&bytes, MAGIC, VERSION - 1).unwrap_err(), version_error);
    }
}
