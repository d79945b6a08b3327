//! The file format of one log replica: the head of the stream, and a ring buffer with its tail. The
//! stored bytes of the stream are called its *text*.
//!
//! ```text
//!   0      the range record: which ranges of the stream are stored, with a checksum
//!   44     the format marker: the bitwise inverse of that checksum, if the text has checksums
//!   64     the end record: the final size of a stream that has ended, with a checksum
//!   1024   the checksums of the text
//!   4096   the head: the first 256 KiB of the stream
//!   ...    the ring, 4 MiB: each byte is stored at its stream offset modulo the ring size
//! ```
//!
//! Nothing is flushed: a replica is needed only if a node is lost, and a second coordinator has
//! another one.
//!
//! Files that were written before format 13 of the coordinator's data directory have no checksums
//! of their text. If an older version of the program writes to a newer file, it updates the range
//! record's checksum but not the format marker. The file then counts as having no text checksums.

use super::blocks;
use crate::env::File;
use minicbor::{Decode, Encode};
use std::io;
use yard_common::limits::{LOG_REPLICA_HEAD_BYTES, LOG_REPLICA_TAIL_BYTES};

/// The file offset of the stream's head.
const HEAD_OFFSET: u64 = blocks::TEXT_OFFSET;
/// The file offset of the ring buffer.
const RING_OFFSET: u64 = HEAD_OFFSET + LOG_REPLICA_HEAD_BYTES;
/// The size of the range record: the magic number, four `u64` fields and a CRC-32.
const RANGE_RECORD_BYTES: usize = 44;
const FORMAT_MARKER_BYTES: usize = 4;
/// The first bytes of every replica file, whether or not its text has checksums.
const MAGIC: u64 = u64::from_le_bytes(*b"ydcopy01");

/// The file offset of the end record.
const END_RECORD_OFFSET: u64 = 64;
/// The size of the end record: the final stream size, a flag and a CRC-32.
const END_RECORD_BYTES: usize = 13;

/// The end of a stream whose attempt has finished.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct StreamEnd {
    /// The final size of the stream.
    #[n(0)]
    pub size: u64,
    /// Whether the rank's other stream (stdout or stderr) is empty, and so has no replica.
    #[n(1)]
    pub is_other_stream_empty: bool,
}

impl StreamEnd {
    fn to_bytes(self) -> Vec<u8> {
        let mut bytes = self.size.to_le_bytes().to_vec();
        bytes.push(self.is_other_stream_empty.into());
        bytes.extend_from_slice(&crc32fast::hash(&bytes).to_le_bytes());
        bytes
    }

    pub(super) fn write(self, file: &dyn File) -> io::Result<()> {
        file.write_at(END_RECORD_OFFSET, &self.to_bytes())
    }

    /// Reads the end record. Returns `None` unless it is intact and has this `size`.
    pub(super) fn read(file: &dyn File, size: u64) -> io::Result<Option<StreamEnd>> {
        let mut bytes = [0; END_RECORD_BYTES];
        file.read_at(END_RECORD_OFFSET, &mut bytes)?;
        let candidates =
            [false, true].map(|is_other_stream_empty| StreamEnd { size, is_other_stream_empty });
        Ok(candidates.into_iter().find(|end| end.to_bytes() == bytes))
    }
}

/// The ranges of a stream that a replica stores: a head and a tail.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct StoredRanges {
    /// The number of bytes stored from the beginning of the stream.
    pub(super) head_len: u64,
    /// The stream offset at which the stored tail begins.
    pub(super) tail_start_offset: u64,
    /// The stream offset at which the stored tail ends. Equals `tail_start_offset` if there is no
    /// tail.
    pub(super) tail_end_offset: u64,
    /// The time of the last write.
    pub(super) written_wall_ms: u64,
    /// Whether the file is in the old format, without checksums of its text.
    is_legacy_format: bool,
}

impl StoredRanges {
    /// Reads the range record. Returns `None` if the file is truncated, damaged or not a replica.
    pub(super) fn read(file: &dyn File) -> io::Result<Option<StoredRanges>> {
        let mut bytes = [0; RANGE_RECORD_BYTES + FORMAT_MARKER_BYTES];
        if file.read_at(0, &mut bytes)? < RANGE_RECORD_BYTES {
            return Ok(None);
        }
        let (record, format_marker) = bytes.split_at(RANGE_RECORD_BYTES);
        let Some((field_bytes, checksum)) = record.split_last_chunk::<4>() else { return Ok(None) };
        if u32::from_le_bytes(*checksum) != crc32fast::hash(field_bytes) {
            return Ok(None);
        }
        let mut fields = [0; 5];
        for (field, le_bytes) in fields.iter_mut().zip(field_bytes.chunks_exact(8)) {
            *field = le_bytes.iter().rev().fold(0, |value, byte| value << 8 | u64::from(*byte));
        }
        let [magic, head_len, tail_start, tail_end, written_wall_ms] = fields;
        let is_valid =
            magic == MAGIC && head_len <= LOG_REPLICA_HEAD_BYTES && tail_start <= tail_end;
        // The format marker is the inverse of the checksum if the text has checksums.
        let is_legacy_format = format_marker != checksum.map(|byte| !byte).as_slice();
        Ok(is_valid.then_some(StoredRanges {
            head_len,
            tail_start_offset: tail_start,
            tail_end_offset: tail_end,
            written_wall_ms,
            is_legacy_format,
        }))
    }

    fn write(self, file: &dyn File) -> io::Result<()> {
        let mut bytes = [0; RANGE_RECORD_BYTES + FORMAT_MARKER_BYTES];
        let fields = [
            MAGIC,
            self.head_len,
            self.tail_start_offset,
            self.tail_end_offset,
            self.written_wall_ms,
        ];
        for (slot, field) in bytes.chunks_exact_mut(8).zip(fields) {
            slot.copy_from_slice(&field.to_le_bytes());
        }
        let checksum = crc32fast::hash(&bytes[..RANGE_RECORD_BYTES - 4]);
        let format_marker = if self.is_legacy_format { checksum } else { !checksum };
        bytes[RANGE_RECORD_BYTES - 4..RANGE_RECORD_BYTES].copy_from_slice(&checksum.to_le_bytes());
        bytes[RANGE_RECORD_BYTES..].copy_from_slice(&format_marker.to_le_bytes());
        file.write_at(0, &bytes)
    }

    /// The stream offset after the last stored byte.
    pub(super) fn end_offset(self) -> u64 {
        self.tail_end_offset.max(self.head_len)
    }

    /// An upper bound on the replica's size on disk.
    pub(super) fn disk_bytes(self) -> u64 {
        HEAD_OFFSET
            + self.head_len
            + (self.tail_end_offset - self.tail_start_offset).min(LOG_REPLICA_TAIL_BYTES)
    }

    /// Writes a piece of the stream, and returns the new ranges. A piece that arrives late or twice
    /// does not change the stored tail. A piece after a gap starts a new tail.
    pub(super) fn write_piece(
        mut self,
        file: &dyn File,
        mut offset: u64,
        mut data: &[u8],
        written_wall_ms: u64,
    ) -> io::Result<StoredRanges> {
        self.written_wall_ms = self.written_wall_ms.max(written_wall_ms);
        if offset <= self.head_len && self.head_len < LOG_REPLICA_HEAD_BYTES {
            let head_capacity = LOG_REPLICA_HEAD_BYTES - offset;
            let len = data.len().min(usize::try_from(head_capacity).unwrap_or(usize::MAX));
            let (head, rest) = data.split_at(len);
            self.write_text(file, HEAD_OFFSET + offset, head)?;
            offset += len as u64;
            data = rest;
            self.head_len = self.head_len.max(offset);
        }
        let stored_end = self.end_offset();
        if offset < stored_end {
            let overlap_len =
                data.len().min(usize::try_from(stored_end - offset).unwrap_or(usize::MAX));
            offset += overlap_len as u64;
            data = &data[overlap_len..];
        }
        if !data.is_empty() {
            if offset != self.tail_end_offset {
                self.tail_start_offset = offset;
                self.tail_end_offset = offset;
            }
            // Skip the bytes that the rest of this piece would overwrite in the ring.
            let skipped_len = data.len().saturating_sub(LOG_REPLICA_TAIL_BYTES as usize);
            self.write_to_ring(file, offset + skipped_len as u64, &data[skipped_len..])?;
            self.tail_end_offset = offset + data.len() as u64;
            self.tail_start_offset = self
                .tail_start_offset
                .max(self.tail_end_offset.saturating_sub(LOG_REPLICA_TAIL_BYTES));
        }
        self.write(file)?;
        Ok(self)
    }

    /// Reads up to `bytes_max` bytes at `offset`, and returns their stream offset and the bytes. If
    /// `offset` is in the gap between head and tail, the read starts at the tail. The bytes are
    /// empty at the end of the replica. Fails with `InvalidData` if they are damaged.
    pub(super) fn read_piece(
        self,
        file: &dyn File,
        offset: u64,
        bytes_max: usize,
    ) -> io::Result<(u64, Vec<u8>)> {
        let (offset, file_offset, end_offset) = if offset < self.head_len {
            (offset, HEAD_OFFSET + offset, self.head_len)
        } else {
            let offset = offset.max(self.tail_start_offset);
            let ring_offset = offset % LOG_REPLICA_TAIL_BYTES;
            let ring_wrap_offset = (offset - ring_offset).saturating_add(LOG_REPLICA_TAIL_BYTES);
            (offset, RING_OFFSET + ring_offset, self.tail_end_offset.min(ring_wrap_offset))
        };
        let len = usize::try_from(end_offset.saturating_sub(offset)).unwrap_or(usize::MAX);
        if !self.is_legacy_format {
            return Ok((offset, blocks::read(file, file_offset, len.min(bytes_max))?));
        }
        let mut bytes = vec![0; len.min(bytes_max)];
        let len = file.read_at(file_offset, &mut bytes)?;
        bytes.truncate(len);
        Ok((offset, bytes))
    }

    fn write_text(self, file: &dyn File, file_offset: u64, data: &[u8]) -> io::Result<()> {
        if self.is_legacy_format {
            file.write_at(file_offset, data)
        } else {
            blocks::write(file, file_offset, data)
        }
    }

    fn write_to_ring(self, file: &dyn File, mut offset: u64, mut data: &[u8]) -> io::Result<()> {
        while !data.is_empty() {
            let ring_offset = offset % LOG_REPLICA_TAIL_BYTES;
            let len = data.len().min((LOG_REPLICA_TAIL_BYTES - ring_offset) as usize);
            self.write_text(file, RING_OFFSET + ring_offset, &data[..len])?;
            offset += len as u64;
            data = &data[len..];
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::env::MemoryDisk;
    use std::sync::Arc;

    const HEAD_BYTES: u64 = LOG_REPLICA_HEAD_BYTES;
    const TAIL_BYTES: u64 = LOG_REPLICA_TAIL_BYTES;
    const WRITTEN_WALL_MS: u64 = 1;

    fn empty_file() -> Arc<dyn File> {
        MemoryDisk::default().open_directory().create("a").unwrap()
    }

    /// A range of a test stream, in which the value of each byte depends on its offset.
    fn stream_bytes(start: u64, end: u64) -> Vec<u8> {
        (start..end).map(|offset| (offset % 251) as u8).collect()
    }

    /// Reads and checks all stored bytes, and returns their contiguous (start, end) ranges.
    fn readable_ranges(stored: StoredRanges, file: &dyn File) -> Vec<(u64, u64)> {
        let mut next_offset = 0;
        let mut ranges = Vec::<(u64, u64)>::new();
        loop {
            let (offset, bytes) = stored.read_piece(file, next_offset, 100_000).unwrap();
            if bytes.is_empty() {
                return ranges;
            }
            let end = offset + bytes.len() as u64;
            assert_eq!(bytes, stream_bytes(offset, end), "at {offset}");
            match ranges.last_mut().filter(|(_, last_end)| *last_end == offset) {
                Some((_, last_end)) => *last_end = end,
                None => ranges.push((offset, end)),
            }
            next_offset = end;
        }
    }

    fn write_range(stored: StoredRanges, file: &dyn File, start: u64, end: u64) -> StoredRanges {
        stored.write_piece(file, start, &stream_bytes(start, end), WRITTEN_WALL_MS).unwrap()
    }

    #[test]
    fn short_stream_is_stored_completely() {
        let file = empty_file();
        let mut stored = StoredRanges::default();
        assert_eq!(readable_ranges(stored, &*file), []);
        for (start, end) in
            [(0, 10), (10, HEAD_BYTES + 7), (HEAD_BYTES + 7, HEAD_BYTES + TAIL_BYTES - 1)]
        {
            stored = write_range(stored, &*file, start, end);
            assert_eq!(readable_ranges(stored, &*file), [(0, end)]);
        }
        assert_eq!(StoredRanges::read(&*file).unwrap(), Some(stored));
    }

    #[test]
    fn long_stream_keeps_its_head_and_tail() {
        let file = empty_file();
        let mut stored = StoredRanges::default();
        let piece_len = 777_777;
        for piece_index in 0..40 {
            stored =
                write_range(stored, &*file, piece_index * piece_len, (piece_index + 1) * piece_len);
            assert!(stored.disk_bytes() <= HEAD_OFFSET + HEAD_BYTES + TAIL_BYTES);
        }
        let end = 40 * piece_len;
        assert_eq!(readable_ranges(stored, &*file), [(0, HEAD_BYTES), (end - TAIL_BYTES, end)]);
        // A single piece that is longer than the ring.
        stored = write_range(stored, &*file, end, end + 3 * TAIL_BYTES);
        assert_eq!(
            readable_ranges(stored, &*file),
            [(0, HEAD_BYTES), (end + 2 * TAIL_BYTES, end + 3 * TAIL_BYTES)]
        );
    }

    #[test]
    fn gaps_stay_missing_and_duplicate_pieces_change_nothing() {
        let file = empty_file();
        let stored = write_range(StoredRanges::default(), &*file, 0, 100);
        let stored = write_range(stored, &*file, 10 * TAIL_BYTES + 3, 10 * TAIL_BYTES + 9);
        assert_eq!(
            readable_ranges(stored, &*file),
            [(0, 100), (10 * TAIL_BYTES + 3, 10 * TAIL_BYTES + 9)]
        );
        // A restarted agent sends earlier pieces again.
        for (start, end) in [(0, 100), (50, 60), (10 * TAIL_BYTES + 3, 10 * TAIL_BYTES + 9), (5, 7)]
        {
            assert_eq!(
                readable_ranges(write_range(stored, &*file, start, end), &*file),
                readable_ranges(stored, &*file)
            );
        }
        let stored = write_range(stored, &*file, 10 * TAIL_BYTES + 5, 10 * TAIL_BYTES + 20);
        assert_eq!(
            readable_ranges(stored, &*file),
            [(0, 100), (10 * TAIL_BYTES + 3, 10 * TAIL_BYTES + 20)]
        );
    }

    #[test]
    fn damaged_range_record_is_rejected() {
        let file = empty_file();
        assert_eq!(StoredRanges::read(&*file).unwrap(), None);
        write_range(StoredRanges::default(), &*file, 0, 10);
        // Overwrite a byte of the range record's `head_len`.
        file.write_at(9, &[0xff]).unwrap();
        assert_eq!(StoredRanges::read(&*file).unwrap(), None);
    }

    #[test]
    fn damaged_text_is_neither_read_nor_hidden_by_the_next_piece() {
        for end in [100, HEAD_BYTES + 100] {
            let file = empty_file();
            let stored = write_range(StoredRanges::default(), &*file, 0, end);
            let file_end = if end < HEAD_BYTES { HEAD_OFFSET + end } else { RING_OFFSET + end };
            file.write_at(file_end - 1, &[0xff]).unwrap();
            let read_error = stored.read_piece(&*file, end - 1, 1).unwrap_err();
            let write_error =
                stored.write_piece(&*file, end, b"more", WRITTEN_WALL_MS).unwrap_err();
            assert_eq!([read_error.kind(), write_error.kind()], [io::ErrorKind::InvalidData; 2]);
        }
    }

    #[test]
    fn file_without_checksums_can_be_read_and_appended_to() {
        let file = empty_file();
        write_range(
            StoredRanges { is_legacy_format: true, ..StoredRanges::default() },
            &*file,
            0,
            10,
        );
        // Older versions wrote no format marker.
        file.write_at(RANGE_RECORD_BYTES as u64, &[0; FORMAT_MARKER_BYTES]).unwrap();
        write_range(StoredRanges::read(&*file).unwrap().unwrap(), &*file, 10, 20);
        assert_eq!(
            readable_ranges(StoredRanges::read(&*file).unwrap().unwrap(), &*file),
            [(0, 20)]
        );
    }
}
