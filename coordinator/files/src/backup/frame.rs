//! A backup file is a sequence of *parts*, each with a header and a checksum. This module writes
//! and reads the parts. After damage, reading resumes at the next *mark*, a part that precedes each
//! *item*: a code bundle, an output copy, a log replica or a page of history.

use crate::limits::{EVACUATED_FILES_MAX, OUTPUT_LISTING_BYTES_MAX};
use minicbor::{Decode, Encode};
use std::io::{self, Read};
use yard_coordinator_storage::limits::SNAPSHOT_CHUNK_BYTES;
use yard_runtime::digest::{Hash, Sha256};
use zeroize::Zeroizing;

/// The first bytes of every backup.
pub const MAGIC: [u8; 7] = *b"YARDBAK";
/// The oldest format, which contains neither job code nor sealing keys.
pub(super) const FORMAT_WITHOUT_CODE: u8 = 1;
/// The format that adds sealing keys to the job code of format 2.
pub(super) const FORMAT_WITH_SEALING_KEYS: u8 = 3;
/// The current format, which adds marks, a summary, output copies, logs, the attempt history and
/// the history database.
pub const FORMAT_CURRENT: u8 = 4;
/// The first format that has marks.
const FIRST_FORMAT_WITH_MARKS: u8 = 4;

/// The size of a part's header. It has the kind (1 byte), the length of the body (4 bytes) and a
/// CRC (4 bytes). The CRC covers the previous part's CRC, the kind, the length and the body.
const HEADER_BYTES: usize = 9;
/// The size of a mark: a part at which a reader can resume after damage. Its body is its own offset
/// in the file.
const MARK_BYTES: usize = HEADER_BYTES + 8;
/// The minimum size of a read from the file.
const READ_BYTES_MIN: usize = 64 * 1024;

/// The kinds of parts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PartKind {
    /// Describes the backup as a whole.
    BackupHeader = 1,
    /// The CA certificates and their private keys.
    CaKeys = 2,
    /// A chunk of the encoded state.
    State = 3,
    /// The last part, whose body is the `Trailer`.
    End = 4,
    /// Lists the files of a code bundle or of an output copy.
    BundleHeader = 6,
    /// A chunk of the data of those files.
    BundleData = 7,
    /// The encrypted sealing keys.
    EncryptedSealingKeys = 8,
    /// Precedes each item. After damage, a reader resumes at the next mark.
    Mark = 9,
    /// The replica of one log stream.
    Log = 10,
    /// A page of the attempt history or of the history database.
    History = 11,
    /// Lists the items that were written.
    Summary = 12,
}

impl PartKind {
    fn from_byte(byte: u8) -> Option<PartKind> {
        use PartKind::*;
        let all_kinds = [
            BackupHeader,
            CaKeys,
            State,
            End,
            BundleHeader,
            BundleData,
            EncryptedSealingKeys,
            Mark,
            Log,
            History,
            Summary,
        ];
        all_kinds.into_iter().find(|kind| *kind as u8 == byte)
    }

    fn body_bytes_max(self) -> usize {
        match self {
            PartKind::BackupHeader
            | PartKind::CaKeys
            | PartKind::End
            | PartKind::EncryptedSealingKeys => 256 << 10,
            PartKind::State | PartKind::BundleData => SNAPSHOT_CHUNK_BYTES,
            // An entry for each file takes at most 64 bytes, and 16 more entries allow for the
            // other fields. An evacuated copy may also have an output listing.
            PartKind::BundleHeader => 64 * (EVACUATED_FILES_MAX + 16) + OUTPUT_LISTING_BYTES_MAX,
            PartKind::Mark => MARK_BYTES - HEADER_BYTES,
            PartKind::Log | PartKind::History => 32 << 20,
            PartKind::Summary => 256 << 20,
        }
    }
}

/// The body of the last part. Its hash covers all preceding bytes of the file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
struct Trailer {
    /// The size of the encoded state, summed over all `State` parts.
    #[n(0)]
    state_bytes: u64,
    #[cbor(n(1), with = "minicbor::bytes")]
    sha256: Hash,
}

fn chained_crc(previous_crc: u32, kind: u8, len: u32, body: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&previous_crc.to_le_bytes());
    hasher.update(&[kind]);
    hasher.update(&len.to_le_bytes());
    hasher.update(body);
    hasher.finalize()
}

/// Encodes parts, and passes the bytes to a sink. The state is written through the `minicbor`
/// `Write` implementation, which splits it into `State` parts.
pub(super) struct Writer<'a> {
    sink: &'a mut dyn FnMut(Vec<u8>) -> io::Result<()>,
    offset: u64,
    file_hasher: Sha256,
    previous_crc: u32,
    state_bytes: u64,
    /// Bytes of the state that do not fill a part yet.
    state_buffer: Vec<u8>,
}

impl<'a> Writer<'a> {
    /// Starts a file by writing its magic and its format.
    ///
    /// # Errors
    /// Returns the sink's errors, as all writing methods do.
    pub(super) fn new(
        sink: &'a mut dyn FnMut(Vec<u8>) -> io::Result<()>,
    ) -> io::Result<Writer<'a>> {
        let file_hasher = Sha256::default();
        let state_buffer = Vec::new();
        let mut writer =
            Writer { sink, offset: 0, file_hasher, previous_crc: 0, state_bytes: 0, state_buffer };
        writer.write_bytes([&MAGIC[..], &[FORMAT_CURRENT]].concat())?;
        Ok(writer)
    }

    /// Writes one part, after any buffered bytes of the state.
    pub(super) fn write_part(&mut self, kind: PartKind, body: &[u8]) -> io::Result<()> {
        self.flush_state()?;
        self.write_part_without_flush(kind, body)
    }

    /// Encodes `value` as one part, preceded by a mark. Each item begins with such a part.
    pub(super) fn write_marked_part(
        &mut self,
        kind: PartKind,
        value: &impl Encode<()>,
    ) -> io::Result<()> {
        self.flush_state()?;
        self.write_part_without_flush(PartKind::Mark, &self.offset.to_le_bytes())?;
        self.write_part_without_flush(kind, &minicbor::to_vec(value).map_err(io::Error::other)?)
    }

    /// Writes the `End` part.
    pub(super) fn finish(mut self) -> io::Result<()> {
        self.flush_state()?;
        let trailer =
            Trailer { state_bytes: self.state_bytes, sha256: self.file_hasher.clone().finish() };
        self.write_part_without_flush(
            PartKind::End,
            &minicbor::to_vec(trailer).map_err(io::Error::other)?,
        )
    }

    fn flush_state(&mut self) -> io::Result<()> {
        let chunk = std::mem::take(&mut self.state_buffer);
        if chunk.is_empty() {
            Ok(())
        } else {
            self.write_part_without_flush(PartKind::State, &chunk)
        }
    }

    fn write_part_without_flush(&mut self, kind: PartKind, body: &[u8]) -> io::Result<()> {
        let len = u32::try_from(body.len()).ok().filter(|_| body.len() <= kind.body_bytes_max());
        let too_long_error =
            || io::Error::other(format!("a part of {} bytes is too long", body.len()));
        let len = len.ok_or_else(too_long_error)?;
        self.previous_crc = chained_crc(self.previous_crc, kind as u8, len, body);
        self.write_bytes(
            [&[kind as u8][..], &len.to_le_bytes(), &self.previous_crc.to_le_bytes(), body]
                .concat(),
        )
    }

    fn write_bytes(&mut self, bytes: Vec<u8>) -> io::Result<()> {
        self.file_hasher.update(&bytes);
        self.offset += bytes.len() as u64;
        (self.sink)(bytes)
    }
}

impl minicbor::encode::Write for Writer<'_> {
    type Error = io::Error;

    fn write_all(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        self.state_bytes += bytes.len() as u64;
        while !bytes.is_empty() {
            let free_len = SNAPSHOT_CHUNK_BYTES - self.state_buffer.len();
            let (chunk, rest) = bytes.split_at(free_len.min(bytes.len()));
            self.state_buffer.extend_from_slice(chunk);
            bytes = rest;
            if self.state_buffer.len() == SNAPSHOT_CHUNK_BYTES {
                self.flush_state()?;
            }
        }
        Ok(())
    }
}

/// Why a file cannot be read as a backup.
#[derive(Debug)]
pub(super) enum OpenError {
    /// Reading failed.
    Io(io::Error),
    /// The file does not begin with the magic.
    NotABackup,
    /// The file ends within the magic or before the format byte.
    Truncated,
    /// The file has this unknown format.
    UnknownFormat(u8),
}

/// The result of reading one part.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum ReadOutcome {
    /// A part with a valid checksum.
    Part(PartKind, Vec<u8>),
    /// A damaged range of bytes, which begins at this offset, was skipped.
    Damaged(u64),
    /// The file has no `End` part.
    Truncated,
    /// The `End` part is valid, and nothing follows it.
    End,
    /// The trailer does not match the file, although all parts were valid.
    WrongHash,
    /// Bytes follow the `End` part.
    TrailingBytes,
}

/// Reads parts in order. It never seeks, so the file may be a pipe.
pub(super) struct Reader<R> {
    source: R,
    format: u8,
    /// Zeroed on drop, because the CAs' private keys pass through it.
    buffer: Zeroizing<Vec<u8>>,
    /// The position of the next part in `buffer`.
    buffer_position: usize,
    /// The position of the next part in the file.
    offset: u64,
    file_hasher: Sha256,
    previous_crc: u32,
    state_bytes: u64,
    /// Whether any damage was found so far. If so, the trailer cannot match, and is not checked.
    is_damaged: bool,
}

impl<R: Read> Reader<R> {
    /// Reads the magic and the format.
    ///
    /// # Errors
    /// If the source is not a backup in a known format, or cannot be read.
    pub(super) fn open(source: R) -> Result<Reader<R>, OpenError> {
        let mut reader = Reader {
            source,
            format: 0,
            buffer: Zeroizing::default(),
            buffer_position: 0,
            offset: 0,
            file_hasher: Sha256::default(),
            previous_crc: 0,
            state_bytes: 0,
            is_damaged: false,
        };
        let has_magic_and_format = reader.fill_buffer(MAGIC.len() + 1).map_err(OpenError::Io)?;
        let magic_len = reader.buffer.len().min(MAGIC.len());
        if reader.buffer[..magic_len] != MAGIC[..magic_len] {
            return Err(OpenError::NotABackup);
        }
        if !has_magic_and_format {
            return Err(OpenError::Truncated);
        }
        reader.format = reader.buffer[MAGIC.len()];
        if !(FORMAT_WITHOUT_CODE..=FORMAT_CURRENT).contains(&reader.format) {
            return Err(OpenError::UnknownFormat(reader.format));
        }
        reader.consume(MAGIC.len() + 1);
        Ok(reader)
    }

    /// The format of the file.
    pub(super) fn format(&self) -> u8 {
        self.format
    }

    /// The number of bytes that have been consumed.
    pub(super) fn offset(&self) -> u64 {
        self.offset
    }

    /// Reads the next part.
    ///
    /// # Errors
    /// If the source cannot be read.
    pub(super) fn next_part(&mut self) -> io::Result<ReadOutcome> {
        let part_offset = self.offset;
        if !self.fill_buffer(HEADER_BYTES)? {
            return Ok(ReadOutcome::Truncated);
        }
        let (kind_byte, body_len, crc) = parse_header(&self.buffer[self.buffer_position..]);
        let kind = PartKind::from_byte(kind_byte)
            .filter(|kind| body_len as usize <= kind.body_bytes_max());
        let Some(kind) = kind else {
            self.skip_to_next_mark()?;
            return Ok(ReadOutcome::Damaged(part_offset));
        };
        let part_len = HEADER_BYTES + body_len as usize;
        if !self.fill_buffer(part_len)? {
            // A damaged length can point beyond the end of the file.
            return Ok(if self.skip_to_next_mark()? {
                ReadOutcome::Damaged(part_offset)
            } else {
                ReadOutcome::Truncated
            });
        }
        let body = self.buffer
            [self.buffer_position + HEADER_BYTES..self.buffer_position + part_len]
            .to_vec();
        let is_valid = chained_crc(self.previous_crc, kind_byte, body_len, &body) == crc;
        if !is_valid && self.format >= FIRST_FORMAT_WITH_MARKS {
            self.skip_to_next_mark()?;
            return Ok(ReadOutcome::Damaged(part_offset));
        }
        if is_valid && kind == PartKind::End {
            return self.verify_trailer(&body, part_len);
        }
        // Formats without marks have no other way to find the next part than this part's length, so
        // trust it even if the checksum is wrong.
        self.consume(part_len);
        self.previous_crc = crc;
        self.is_damaged |= !is_valid;
        if kind == PartKind::State {
            self.state_bytes += u64::from(body_len);
        }
        Ok(if is_valid { ReadOutcome::Part(kind, body) } else { ReadOutcome::Damaged(part_offset) })
    }

    fn verify_trailer(&mut self, body: &[u8], part_len: usize) -> io::Result<ReadOutcome> {
        let expected_trailer =
            Trailer { state_bytes: self.state_bytes, sha256: self.file_hasher.clone().finish() };
        self.consume(part_len);
        if !self.is_damaged && minicbor::decode::<Trailer>(body).ok() != Some(expected_trailer) {
            return Ok(ReadOutcome::WrongHash);
        }
        Ok(if self.fill_buffer(1)? { ReadOutcome::TrailingBytes } else { ReadOutcome::End })
    }

    /// Skips damaged bytes, up to and including the next mark. Returns false if there is no further
    /// mark.
    fn skip_to_next_mark(&mut self) -> io::Result<bool> {
        self.is_damaged = true;
        while self.fill_buffer(MARK_BYTES)? {
            let bytes = &self.buffer[self.buffer_position..self.buffer_position + MARK_BYTES];
            let (kind_byte, body_len, crc) = parse_header(bytes);
            // A real mark contains its own offset. This rules out marks inside data, which occur if
            // a job has saved another backup as its output.
            let is_mark = kind_byte == PartKind::Mark as u8
                && body_len as usize == MARK_BYTES - HEADER_BYTES
                && bytes[HEADER_BYTES..] == self.offset.to_le_bytes();
            let step = if is_mark { MARK_BYTES } else { 1 };
            self.buffer_position += step;
            self.offset += step as u64;
            if is_mark {
                self.previous_crc = crc;
                return Ok(true);
            }
        }
        self.consume(self.buffer.len() - self.buffer_position);
        Ok(false)
    }

    /// Advances past `len` buffered bytes, and adds them to the hash of the file.
    fn consume(&mut self, len: usize) {
        self.file_hasher.update(&self.buffer[self.buffer_position..self.buffer_position + len]);
        self.buffer_position += len;
        self.offset += len as u64;
    }

    /// Buffers at least `len` unconsumed bytes. Returns false if the file ends first.
    fn fill_buffer(&mut self, len: usize) -> io::Result<bool> {
        if self.buffer.len() - self.buffer_position < len {
            self.buffer.drain(..self.buffer_position);
            self.buffer_position = 0;
            let read_len = (len - self.buffer.len()).max(READ_BYTES_MIN);
            self.source.by_ref().take(read_len as u64).read_to_end(&mut self.buffer)?;
        }
        Ok(self.buffer.len() - self.buffer_position >= len)
    }
}

/// The kind, the body length and the CRC of the part that begins with these bytes.
fn parse_header(bytes: &[u8]) -> (u8, u32, u32) {
    let u32_at =
        |offset: usize| u32::from_le_bytes([0, 1, 2, 3].map(|index| bytes[offset + index]));
    let kind = bytes[0];
    let body_len = u32_at(1);
    let crc = u32_at(5);
    (kind, body_len, crc)
}
