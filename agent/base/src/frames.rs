//! Append-only files of records: a header with magic and version, then frames.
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
pub const HEADER_LEN: usize = 16;
/// The length of a frame without its body, in bytes.
const FRAME_LEN: usize = 10;

/// Why a file cannot be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum FrameError {
    /// The header is truncated, or has the wrong magic number or checksum.
    #[error("the file header is invalid")]
    Header,
    /// The file was written by a newer release.
    #[error("the file has format version {found}, but this release supports only up to {known}")]
    Version {
        /// The version of the file.
        found: u32,
        /// The highest version that this release supports.
        known: u32,
    },
}

/// How a file ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    /// With a complete frame.
    Clean,
    /// In the middle of a frame: the writer or the machine crashed.
    Torn,
    /// With an invalid frame that is followed by a valid one.
    Damaged,
}

/// The result of parsing a file.
#[derive(Debug)]
pub struct Scan {
    /// The valid frames in order, each as its kind and the byte range of its body.
    pub frames: Vec<(u16, Range<usize>)>,
    /// How the file ends.
    pub end: End,
    /// The offset of the end of the last valid frame.
    pub len: usize,
    /// The checksum state for appending the next frame.
    pub chain: Chain,
}

/// The running checksum, which the next frame's checksum covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Chain(u32);

/// Encodes the header of a new file: the magic number, the version, and a checksum of both. Also
/// returns the checksum state for the first frame.
#[must_use]
pub fn header(magic: [u8; 8], version: u32) -> ([u8; HEADER_LEN], Chain) {
    let mut bytes = [0; HEADER_LEN];
    bytes[..8].copy_from_slice(&magic);
    bytes[8..12].copy_from_slice(&version.to_le_bytes());
    let crc = crc32fast::hash(&bytes[..12]);
    bytes[12..].copy_from_slice(&crc.to_le_bytes());
    (bytes, Chain(crc))
}

impl Chain {
    /// Appends a frame to a buffer.
    ///
    /// # Panics
    /// If the body is longer than `RECORD_BYTES_MAX`. Callers must stay within that limit.
    pub fn push(&mut self, kind: u16, body: &[u8], buffer: &mut Vec<u8>) {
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
pub fn scan(bytes: &[u8], magic: [u8; 8], version_max: u32) -> Result<Scan, FrameError> {
    let file_header = bytes.get(..HEADER_LEN).ok_or(FrameError::Header)?;
    let file_version = u32_at(file_header, 8).ok_or(FrameError::Header)?;
    let (expected_header, mut chain) = header(magic, file_version);
    if file_header != expected_header {
        return Err(FrameError::Header);
    }
    if file_version > version_max {
        return Err(FrameError::Version { found: file_version, known: version_max });
    }
    let mut frames = Vec::new();
    let mut offset = HEADER_LEN;
    while offset < bytes.len() {
        let Some((kind, body, crc)) = frame_at(bytes, offset, chain) else {
            let end = if valid_frame_follows(bytes, offset) { End::Damaged } else { End::Torn };
            return Ok(Scan { frames, end, len: offset, chain });
        };
        offset = body.end;
        chain = Chain(crc);
        frames.push((kind, body));
    }
    Ok(Scan { frames, end: End::Clean, len: offset, chain })
}

/// The kind, body range and checksum of the frame at `offset`, if it is complete and its checksum
/// is valid.
fn frame_at(bytes: &[u8], offset: usize, chain: Chain) -> Option<(u16, Range<usize>, u32)> {
    let (len, kind, crc) = frame_header_at(bytes, offset)?;
    let body = offset + FRAME_LEN..offset + FRAME_LEN + len;
    let content = bytes.get(body.clone())?;
    (checksum(chain.0, len as u32, kind, content) == crc).then_some((kind, body, crc))
}

/// Whether a valid frame follows the invalid one at `offset`, judging by the latter's length field.
fn valid_frame_follows(bytes: &[u8], offset: usize) -> bool {
    let Some((len, _, crc)) = frame_header_at(bytes, offset) else { return false };
    frame_at(bytes, offset + FRAME_LEN + len, Chain(crc)).is_some()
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
    fn file(count: u16) -> (Vec<u8>, Vec<usize>) {
        let (file_header, mut chain) = header(MAGIC, VERSION);
        let mut bytes = file_header.to_vec();
        let mut frame_ends = Vec::new();
        for kind in 0..count {
            chain.push(kind, &vec![kind as u8; 5 + kind as usize], &mut bytes);
            frame_ends.push(bytes.len());
        }
        (bytes, frame_ends)
    }

    #[test]
    fn frames_round_trip() {
        let (bytes, _) = file(4);
        let parsed = scan(&bytes, MAGIC, VERSION).unwrap();
        assert_eq!((parsed.end, parsed.len), (End::Clean, bytes.len()));
        let kinds: Vec<u16> = parsed.frames.iter().map(|(kind, _)| *kind).collect();
        assert_eq!(kinds, [0, 1, 2, 3]);
        let (_, third_body) = parsed.frames[2].clone();
        assert_eq!(bytes[third_body], [2; 7]);
    }

    #[test]
    fn a_truncated_file_keeps_its_complete_frames() {
        let (bytes, frame_ends) = file(4);
        for len in HEADER_LEN..bytes.len() {
            let complete_count = frame_ends.iter().filter(|end| **end <= len).count();
            let parsed = scan(&bytes[..len], MAGIC, VERSION).unwrap();
            assert_eq!(parsed.frames.len(), complete_count, "{len}");
            let is_clean = len == HEADER_LEN || frame_ends.contains(&len);
            assert_eq!(parsed.end, if is_clean { End::Clean } else { End::Torn }, "{len}");
        }
        assert_eq!(scan(&bytes[..9], MAGIC, VERSION).unwrap_err(), FrameError::Header);
    }

    #[test]
    fn a_flipped_bit_is_damage_if_a_valid_frame_follows() {
        let (bytes, frame_ends) = file(4);
        for bit in HEADER_LEN * 8..bytes.len() * 8 {
            let mut corrupted = bytes.clone();
            corrupted[bit / 8] ^= 1 << (bit % 8);
            let parsed = scan(&corrupted, MAGIC, VERSION).unwrap();
            assert_ne!(parsed.end, End::Clean, "bit {bit}");
            let intact_count = frame_ends.iter().filter(|end| **end <= bit / 8).count();
            assert_eq!(parsed.frames.len(), intact_count, "bit {bit}");
        }
        let mut corrupted = bytes.clone();
        let second_body_offset = frame_ends[0] + FRAME_LEN;
        corrupted[second_body_offset] ^= 1;
        assert_eq!(scan(&corrupted, MAGIC, VERSION).unwrap().end, End::Damaged);
    }

    #[test]
    fn a_missing_frame_is_detected() {
        let (mut bytes, frame_ends) = file(4);
        bytes.drain(frame_ends[0]..frame_ends[1]);
        assert_eq!(scan(&bytes, MAGIC, VERSION).unwrap().frames.len(), 1);
    }

    #[test]
    fn foreign_files_are_refused() {
        let (bytes, _) = file(1);
        assert_eq!(scan(&bytes, *b"yardelse", VERSION).unwrap_err(), FrameError::Header);
        let version_error = FrameError::Version { found: VERSION, known: VERSION - 1 };
        assert_eq!(scan(&bytes, MAGIC, VERSION - 1).unwrap_err(), version_error);
    }
}
