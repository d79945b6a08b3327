//! A segment, which is one file of the log, and the encoding of the records in it.
//!
//! A segment is a sequence of *frames*, the units that are written and flushed. The CRC of each
//! frame also covers the CRC of the previous frame. The frame is said to *chain from* that CRC.

use super::StorageError;
use super::frame::{self, FrameScan};
use super::open::TEMPORARY_SUFFIX;
use super::record::{FORMAT_VERSION, Record, SegmentHeader, StorageIdentity};
use crate::env::{DirectoryHandle, File};
use crate::limits::{LOG_PREALLOCATION_STEP_BYTES, LOG_SEGMENT_BYTES};
use std::sync::Arc;

/// Bytes that stay free between a frame's end and the end of its file. The segment's end frame fits
/// into them, and so does the header of any other frame. That helps recovery detect a file that has
/// grown and was then truncated to its earlier length: the file ends inside a frame, whose header
/// is still readable.
const TAIL_PADDING_BYTES: u64 = 512;
/// An upper limit on the size of a segment's first frame.
const HEADER_FRAME_BYTES_MAX: usize = 512;
/// The size of each record's prefix: its length, and a CRC that lets it be verified without its
/// frame.
const RECORD_PREFIX_BYTES: usize = 8;

/// How segment files grow.
#[derive(Clone, Copy, Debug)]
pub(super) struct SegmentSizes {
    /// The log rolls over to a new segment before the current one would exceed this size.
    pub(super) rollover_bytes: u64,
    /// Bytes that are preallocated each time that the file grows.
    pub(super) growth_step_bytes: u64,
}

impl SegmentSizes {
    pub(super) const DEFAULT: SegmentSizes = SegmentSizes {
        rollover_bytes: LOG_SEGMENT_BYTES,
        growth_step_bytes: LOG_PREALLOCATION_STEP_BYTES,
    };
}

/// An open segment file.
pub(super) struct Segment {
    pub(super) number: u64,
    pub(super) name: Arc<str>,
    pub(super) file: Arc<dyn File>,
    /// The offset at which the next frame will be written.
    pub(super) end_offset: u64,
    /// The file's durable length. All bytes after `end_offset` are zero.
    allocated_bytes: u64,
    /// Whether the current value of `allocated_bytes` is stored in the file, in its `SegmentHeader`
    /// or in a `Record::FileLength`.
    is_length_recorded: bool,
    growth_step_bytes: u64,
    /// The CRC that the next frame chains from.
    pub(super) last_crc: u32,
}

/// The file name of the segment with this number.
pub(super) fn segment_file_name(number: u64) -> String {
    format!("log-{number:020}")
}

/// Parses the number from a segment's file name. Returns `None` for other files.
pub(super) fn parse_segment_number(name: &str) -> Option<u64> {
    name.strip_prefix("log-")?.parse().ok()
}

/// Appends a record to the body of a frame.
pub(super) fn encode_record(buffer: &mut Vec<u8>, record: &Record) {
    let start = buffer.len();
    buffer.resize(start + RECORD_PREFIX_BYTES, 0);
    minicbor::encode(record, &mut *buffer).expect("writing to memory does not fail");
    let len =
        u32::try_from(buffer.len() - start - RECORD_PREFIX_BYTES).expect("entries are bounded");
    let crc = crc32fast::hash(&buffer[start + RECORD_PREFIX_BYTES..]);
    buffer[start..start + 4].copy_from_slice(&len.to_le_bytes());
    buffer[start + 4..start + RECORD_PREFIX_BYTES].copy_from_slice(&crc.to_le_bytes());
}

/// Decodes the record at the start of `bytes`. Returns it with its encoded length.
pub(super) fn decode_record(bytes: &[u8]) -> Result<(Record, usize), &'static str> {
    let prefix = bytes.get(..RECORD_PREFIX_BYTES).ok_or("a record is truncated")?;
    let read_u32 = |offset: usize| {
        u32::from_le_bytes([
            prefix[offset],
            prefix[offset + 1],
            prefix[offset + 2],
            prefix[offset + 3],
        ])
    };
    let end = RECORD_PREFIX_BYTES + read_u32(0) as usize;
    let body = bytes.get(RECORD_PREFIX_BYTES..end).ok_or("a record is truncated")?;
    let expected_crc = read_u32(4);
    if crc32fast::hash(body) != expected_crc {
        return Err("a record does not match its CRC");
    }
    let record = minicbor::decode(body).map_err(|_| "a record has an unknown format")?;
    Ok((record, end))
}

/// Builds the frame that ends a segment, and returns it with its CRC. The next segment chains from
/// that CRC, even if a crash prevented the frame from being written.
fn build_end_frame(previous_crc: u32) -> (Vec<u8>, u32) {
    let mut buffer = Vec::new();
    let frame_start = frame::begin(&mut buffer);
    encode_record(&mut buffer, &Record::EndOfSegment);
    let crc = frame::finish(&mut buffer, frame_start, previous_crc);
    (buffer, crc)
}

/// The CRC that the next segment chains from, given the CRC of the last frame before the end frame.
pub(super) fn end_frame_crc(last_crc: u32) -> u32 {
    let (_, crc) = build_end_frame(last_crc);
    crc
}

impl Segment {
    /// Creates a segment file of `header.length_bytes` bytes. The file is durable under its final
    /// name when this returns.
    pub(super) fn create(
        directory: &dyn DirectoryHandle,
        header: SegmentHeader,
        previous_crc: u32,
        growth_step_bytes: u64,
    ) -> Result<Segment, StorageError> {
        let name = segment_file_name(header.number);
        let temporary_name = format!("{name}{TEMPORARY_SUFFIX}");
        let file = directory
            .create(&temporary_name)
            .map_err(StorageError::io("create", &temporary_name))?;
        let number = header.number;
        let length_bytes = header.length_bytes;
        let (mut buffer, crc) = build_header_frame(header, previous_crc);
        let end_offset = buffer.len() as u64;
        buffer.resize(usize::try_from(length_bytes).unwrap_or(buffer.len()), 0);
        let write_result =
            file.write_at(0, &buffer).map_err(StorageError::io("write", &temporary_name));
        if let Err(error) = write_result {
            // Best effort: the partial file is useless, and a retry needs its name.
            let _ = directory.remove(&temporary_name);
            return Err(error);
        }
        let segment = Segment::new(number, file, end_offset, length_bytes, crc, growth_step_bytes);
        segment.flush_and_rename(directory, &temporary_name)?;
        Ok(segment)
    }

    /// Turns the reserve file, which sets space aside for when the disk is full, into a segment.
    /// The file must consist of `header.length_bytes` zeros.
    pub(super) fn create_from_reserve(
        directory: &dyn DirectoryHandle,
        reserve_name: &str,
        header: SegmentHeader,
        previous_crc: u32,
        growth_step_bytes: u64,
    ) -> Result<Segment, StorageError> {
        let file = directory.open(reserve_name).map_err(StorageError::io("open", reserve_name))?;
        let number = header.number;
        let length_bytes = header.length_bytes;
        let (mut buffer, crc) = build_header_frame(header, previous_crc);
        let end_offset = buffer.len() as u64;
        // Pad with zeros, because a failed earlier try may have left a longer header.
        buffer.resize(buffer.len() + HEADER_FRAME_BYTES_MAX, 0);
        file.write_at(0, &buffer).map_err(StorageError::io("overwrite", reserve_name))?;
        let segment = Segment::new(number, file, end_offset, length_bytes, crc, growth_step_bytes);
        segment.flush_and_rename(directory, reserve_name)?;
        Ok(segment)
    }

    fn new(
        number: u64,
        file: Arc<dyn File>,
        end_offset: u64,
        allocated_bytes: u64,
        last_crc: u32,
        growth_step_bytes: u64,
    ) -> Segment {
        let name = segment_file_name(number).as_str().into();
        Segment {
            number,
            name,
            file,
            end_offset,
            allocated_bytes,
            is_length_recorded: true,
            growth_step_bytes,
            last_crc,
        }
    }

    /// Flushes the file, and durably renames it to its final name.
    fn flush_and_rename(
        &self,
        directory: &dyn DirectoryHandle,
        old_name: &str,
    ) -> Result<(), StorageError> {
        self.file.sync().map_err(StorageError::io("sync", old_name))?;
        directory.rename(old_name, &self.name).map_err(StorageError::io("rename", old_name))?;
        directory.sync().map_err(StorageError::io("sync the directory of", &self.name))
    }

    /// Bytes that can be appended without allocating disk space.
    pub(super) fn preallocated_bytes(&self) -> u64 {
        self.allocated_bytes.saturating_sub(self.end_offset + TAIL_PADDING_BYTES)
    }

    /// Extends the file with zeros, without flushing it.
    fn extend(&self, new_length: u64) -> Result<(), StorageError> {
        let zeros = vec![0; usize::try_from(new_length - self.allocated_bytes).unwrap_or_default()];
        let write_result = self.file.write_at(self.allocated_bytes, &zeros);
        write_result.map_err(StorageError::io("write", &self.name))
    }

    /// Finishes the frame in `buffer`, then writes and flushes it. `frame_start` is the result of
    /// `frame::begin`, and must be 0. Returns the frame's offset in the file. After a disk-full
    /// error, the frame has not been written.
    pub(super) fn append_frame(
        &mut self,
        buffer: &mut Vec<u8>,
        frame_start: usize,
    ) -> Result<u64, StorageError> {
        let needed_length = self.end_offset + buffer.len() as u64 + TAIL_PADDING_BYTES;
        if needed_length > self.allocated_bytes {
            // Extend the file durably first, so that a crash cannot leave a file that ends inside a
            // frame. Recovery can then treat any such file as damaged.
            self.extend(needed_length + self.growth_step_bytes)?;
            self.file.sync().map_err(StorageError::io("sync", &self.name))?;
            self.allocated_bytes = needed_length + self.growth_step_bytes;
            self.is_length_recorded = false;
        }
        if !self.is_length_recorded {
            encode_record(buffer, &Record::FileLength(self.allocated_bytes));
        }
        let crc = frame::finish(buffer, frame_start, self.last_crc);
        let frame_offset = self.end_offset;
        let new_end_offset = self.end_offset + buffer.len() as u64;
        self.file
            .write_at(frame_offset, buffer)
            .map_err(StorageError::io("overwrite", &self.name))?;
        // Preallocate now, because later flushes are faster if they do not change the file's
        // length. On a full disk, the existing space has to suffice.
        let grown_length = self.allocated_bytes + self.growth_step_bytes;
        let has_grown = if new_end_offset + self.growth_step_bytes / 2 > self.allocated_bytes {
            match self.extend(grown_length) {
                Err(error) if error.is_disk_full() => false,
                result => result.map(|()| true)?,
            }
        } else {
            false
        };
        self.file.sync().map_err(StorageError::io("sync", &self.name))?;
        self.end_offset = new_end_offset;
        self.last_crc = crc;
        self.is_length_recorded = !has_grown;
        if has_grown {
            self.allocated_bytes = grown_length;
        }
        Ok(frame_offset)
    }

    /// Writes the end frame, and returns the file's name. The frame records that a next segment
    /// exists, so that the loss of that segment can be detected.
    pub(super) fn close(self) -> Result<Arc<str>, StorageError> {
        let (buffer, _) = build_end_frame(self.last_crc);
        self.file
            .write_at(self.end_offset, &buffer)
            .map_err(StorageError::io("overwrite", &self.name))?;
        self.file.sync().map_err(StorageError::io("sync", &self.name))?;
        Ok(self.name)
    }

    /// Reads an existing segment, and returns it with the file's bytes and their frames.
    /// `previous_crc` is the CRC that its first frame chains from, if known. The last frame may be
    /// torn: call [`Segment::rewrite`] before appending.
    pub(super) fn open(
        directory: &dyn DirectoryHandle,
        number: u64,
        previous_crc: Option<u32>,
        growth_step_bytes: u64,
    ) -> Result<(Segment, Vec<u8>, FrameScan), StorageError> {
        let name = segment_file_name(number);
        let file = directory.open(&name).map_err(StorageError::io("open", &name))?;
        let bytes = file.read_all().map_err(StorageError::io("read", &name))?;
        let scan = frame::scan(&name, &bytes, previous_crc)?;
        let allocated_bytes = bytes.len() as u64;
        let segment = Segment::new(
            number,
            file,
            scan.end_offset as u64,
            allocated_bytes,
            scan.last_crc,
            growth_step_bytes,
        );
        Ok((segment, bytes, scan))
    }

    /// Fails if the file is shorter than a length that is recorded in it.
    pub(super) fn check_recorded_length(&self, recorded_length: u64) -> Result<(), &'static str> {
        if self.allocated_bytes < recorded_length {
            Err("the file is shorter than its recorded length")
        } else {
            Ok(())
        }
    }

    /// Makes the log's last segment durable and ready for appends: see [`rewrite_file`]. The next
    /// frame will record the file's length.
    pub(super) fn rewrite(&mut self, bytes: Vec<u8>, scan: &FrameScan) -> Result<(), StorageError> {
        self.is_length_recorded = false;
        rewrite_file(&*self.file, &self.name, bytes, scan)
    }
}

/// Writes a file's contents back, with zeros in place of a torn last frame, and flushes them.
/// Contents that were read at startup might not be durable, so they must not be relied on until
/// this function has succeeded.
///
/// A flush alone is not enough. After a failed flush, Linux marks the pages as clean: they stay
/// readable until the machine stops, but no later flush writes them. The bytes are overwritten in
/// place, so this works on a full disk, and a crash in between leaves either the old or the new
/// contents.
pub(super) fn rewrite_file(
    file: &dyn File,
    name: &str,
    mut bytes: Vec<u8>,
    scan: &FrameScan,
) -> Result<(), StorageError> {
    bytes[scan.end_offset..].fill(0);
    file.write_at(0, &bytes).map_err(StorageError::io("rewrite", name))?;
    file.sync().map_err(StorageError::io("sync", name))
}

/// Builds a segment's first frame, and returns it with its CRC.
fn build_header_frame(header: SegmentHeader, previous_crc: u32) -> (Vec<u8>, u32) {
    let mut buffer = Vec::new();
    let frame_start = frame::begin(&mut buffer);
    encode_record(&mut buffer, &Record::SegmentHeader(header));
    let crc = frame::finish(&mut buffer, frame_start, previous_crc);
    (buffer, crc)
}

/// Checks that a file has the supported format version and belongs to this coordinator.
pub(super) fn check_format_and_identity(
    file_name: &str,
    format: u32,
    actual: &StorageIdentity,
    expected: &StorageIdentity,
) -> Result<(), StorageError> {
    if format != FORMAT_VERSION {
        let file = file_name.into();
        return Err(StorageError::UnsupportedFormat {
            file,
            actual: format,
            supported: FORMAT_VERSION,
        });
    }
    if actual != expected {
        let actual = Box::new(*actual);
        let expected = Box::new(*expected);
        return Err(StorageError::IdentityMismatch { file: file_name.into(), actual, expected });
    }
    Ok(())
}
