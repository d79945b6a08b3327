//! Append-only files of records: a header with magic and version, then frames.
//!
//! A frame is `length u32 | kind u16 | crc u32 | body`, little endian. Each checksum covers the
//! previous frame's checksum, so a frame missing from the middle is detected. Readers skip unknown
//! kinds, so that a newer release can add kinds without changing the version.
//!
//! A torn tail, which a crash leaves, is distinguished from damage: an invalid frame that is
//! followed by a valid one.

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
        /// The highest version that is understood.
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

/// The header of a new file, and the checksum state for its first frame.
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
    pub fn push(&mut self, kind: u16, body: &[u8], out: &mut Vec<u8>) {
        assert!(body.len() <= RECORD_BYTES_MAX, "a record of {} bytes is too long", body.len());
        let len = body.len() as u32;
        self.0 = checksum(self.0, len, kind, body);
        out.extend_from_slice(&len.to_le_bytes());
        out.extend_from_slice(&kind.to_le_bytes());
        out.extend_from_slice(&self.0.to_le_bytes());
        out.extend_from_slice(body);
    }
}

/// Parses the contents of a file.
///
/// # Errors
/// If the header does not have this magic number, or its version is higher than `known`.
pub fn scan(bytes: &[u8], magic: [u8; 8], known: u32) -> Result<Scan, FrameError> {
    let head = bytes.get(..HEADER_LEN).ok_or(FrameError::Header)?;
    let found = u32_at(head, 8).ok_or(FrameError::Header)?;
    let (expected, mut chain) = header(magic, found);
    if head != expected {
        return Err(FrameError::Header);
    }
    if found > known {
        return Err(FrameError::Version { found, known });
    }
    let mut frames = Vec::new();
    let mut offset = HEADER_LEN;
    while offset < bytes.len() {
        let Some((kind, body, crc)) = frame_at(bytes, offset, chain) else {
            let end = if valid_frame_follows(bytes, offset) { End::Damaged } else { End::Torn };
            return Ok(Scan { frames, end, len: offset, chain });
        };
        (offset, chain) = (body.end, Chain(crc));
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

fn frame_header_at(bytes: &[u8], offset: usize) -> Option<(usize, u16, u32)> {
    let len = u32_at(bytes, offset)? as usize;
    let kind = u16::from_le_bytes(bytes.get(offset + 4..offset + 6)?.try_into().ok()?);
    (len <= RECORD_BYTES_MAX).then_some((len, kind, u32_at(bytes, offset + 6)?))
}

fn u32_at(bytes: &[u8], offset: usize) -> Option<u32> {
    Some(u32::from_le_bytes(bytes.get(offset..offset + 4)?.try_into().ok()?))
}

fn checksum(previous: u32, len: u32, kind: u16, body: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&previous.to_le_bytes());
    hasher.update(&len.to_le_bytes());
    hasher.update(&kind.to_le_bytes());
    hasher.update(body);
    hasher.finalize()
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAGIC: [u8; 8] = *b"yardtest";

    /// A file of `count` frames, and where each of them ends.
    fn file(count: u16) -> (Vec<u8>, Vec<usize>) {
        let (head, mut chain) = header(MAGIC, 3);
        let mut bytes = head.to_vec();
        let mut ends = Vec::new();
        for kind in 0..count {
            chain.push(kind, &vec![kind as u8; 5 + kind as usize], &mut bytes);
            ends.push(bytes.len());
        }
        (bytes, ends)
    }

    #[test]
    fn frames_round_trip() {
        let (bytes, _) = file(4);
        let scan = scan(&bytes, MAGIC, 3).unwrap();
        assert_eq!((scan.end, scan.len), (End::Clean, bytes.len()));
        let kinds: Vec<u16> = scan.frames.iter().map(|(kind, _)| *kind).collect();
        assert_eq!(kinds, [0, 1, 2, 3]);
        assert_eq!(bytes[scan.frames[2].1.clone()], [2; 7]);
    }

    #[test]
    fn a_truncated_file_keeps_its_complete_frames() {
        let (bytes, ends) = file(4);
        for len in HEADER_LEN..bytes.len() {
            let complete = ends.iter().filter(|end| **end <= len).count();
            let scan = scan(&bytes[..len], MAGIC, 3).unwrap();
            assert_eq!(scan.frames.len(), complete, "{len}");
            let clean = len == HEADER_LEN || ends.contains(&len);
            assert_eq!(scan.end, if clean { End::Clean } else { End::Torn }, "{len}");
        }
        assert_eq!(scan(&bytes[..9], MAGIC, 3).unwrap_err(), FrameError::Header);
    }

    #[test]
    fn a_flipped_bit_is_damage_if_a_valid_frame_follows() {
        let (bytes, ends) = file(4);
        for bit in HEADER_LEN * 8..bytes.len() * 8 {
            let mut bad = bytes.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            let scan = scan(&bad, MAGIC, 3).unwrap();
            assert_ne!(scan.end, End::Clean, "bit {bit}");
            let before = ends.iter().filter(|end| **end <= bit / 8).count();
            assert_eq!(scan.frames.len(), before, "bit {bit}");
        }
        let mut bad = bytes.clone();
        let body = ends[0] + FRAME_LEN;
        bad[body] ^= 1;
        assert_eq!(scan(&bad, MAGIC, 3).unwrap().end, End::Damaged);
    }

    #[test]
    fn a_missing_frame_is_detected() {
        let (mut bytes, ends) = file(4);
        bytes.drain(ends[0]..ends[1]);
        assert_eq!(scan(&bytes, MAGIC, 3).unwrap().frames.len(), 1);
    }

    #[test]
    fn foreign_files_are_refused() {
        let (bytes, _) = file(1);
        assert_eq!(scan(&bytes, *b"yardelse", 3).unwrap_err(), FrameError::Header);
        let newer = FrameError::Version { found: 3, known: 2 };
        assert_eq!(scan(&bytes, MAGIC, 2).unwrap_err(), newer);
    }
}
