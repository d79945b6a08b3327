//! The parts of a backup file: their framing, their checksums, and the recovery after damage.

use crate::limits::{EVACUATED_FILES_MAX, LISTING_BYTES_MAX};
use minicbor::{Decode, Encode};
use std::io::{self, Read};
use yard_coordinator_storage::limits::SNAPSHOT_CHUNK_BYTES;
use yard_runtime::digest::{Hash, Sha256};
use zeroize::Zeroizing;

/// Begins every backup.
pub const MAGIC: [u8; 7] = *b"YARDBAK";
/// The format without code and without sealing keys.
pub const FORMAT_PLAIN: u8 = 1;
/// The format with code.
pub const FORMAT_WITH_CODE: u8 = 2;
/// The format with sealing keys, and possibly code.
pub const FORMAT_WITH_KEYS: u8 = 3;
/// The current format.
pub const FORMAT: u8 = 4;

/// The kind, the length of the body, and a CRC of both, the body and the previous CRC.
const HEADER_BYTES: usize = 9;
/// A mark's body is its own offset in the file.
const MARK_BYTES: usize = HEADER_BYTES + 8;
/// The least that is requested from the file at a time.
const READ_BYTES: usize = 64 * 1024;

/// The kinds of parts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// Describes the backup.
    Head = 1,
    /// The CAs.
    Keys = 2,
    /// A piece of the state.
    State = 3,
    /// The last part.
    End = 4,
    /// Lists the contents of code or of an output copy.
    Pack = 6,
    /// A piece of those contents.
    PackData = 7,
    /// The encrypted sealing keys.
    SealedKeys = 8,
    /// Begins an item. A reader continues here after damage.
    Mark = 9,
    /// The replica of one log stream.
    Log = 10,
    /// A page of the attempt history.
    History = 11,
    /// Lists the items.
    Summary = 12,
}

impl Kind {
    fn of(byte: u8) -> Option<Kind> {
        use Kind::*;
        let all = [Head, Keys, State, End, Pack, PackData, SealedKeys, Mark, Log, History, Summary];
        all.into_iter().find(|kind| *kind as u8 == byte)
    }

    fn bytes_max(self) -> usize {
        match self {
            Kind::Head | Kind::Keys | Kind::End | Kind::SealedKeys => 256 << 10,
            Kind::State | Kind::PackData => SNAPSHOT_CHUNK_BYTES,
            Kind::Pack => 64 * (EVACUATED_FILES_MAX + 16) + LISTING_BYTES_MAX,
            Kind::Mark => MARK_BYTES - HEADER_BYTES,
            Kind::Log | Kind::History => 32 << 20,
            Kind::Summary => 256 << 20,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
struct End {
    #[n(0)]
    state_bytes: u64,
    #[cbor(n(1), with = "minicbor::bytes")]
    sha256: Hash,
}

fn crc_of(before: u32, kind: u8, len: u32, body: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&before.to_le_bytes());
    hasher.update(&[kind]);
    hasher.update(&len.to_le_bytes());
    hasher.update(body);
    hasher.finalize()
}

/// Frames parts and passes them to a sink. Bytes that are encoded into it become the state.
pub(super) struct Writer<'a> {
    sink: &'a mut dyn FnMut(Vec<u8>) -> io::Result<()>,
    format: u8,
    offset: u64,
    sha: Sha256,
    crc: u32,
    state_bytes: u64,
    /// Bytes of the state that do not fill a part yet.
    piece: Vec<u8>,
}

impl<'a> Writer<'a> {
    /// Begins a file.
    ///
    /// # Errors
    /// Those of the sink, here and in all other methods.
    pub(super) fn new(
        format: u8,
        sink: &'a mut dyn FnMut(Vec<u8>) -> io::Result<()>,
    ) -> io::Result<Writer<'a>> {
        let sha = Sha256::default();
        let piece = Vec::new();
        let mut writer = Writer { sink, format, offset: 0, sha, crc: 0, state_bytes: 0, piece };
        writer.put([&MAGIC[..], &[format]].concat())?;
        Ok(writer)
    }

    /// The format of the file.
    #[must_use]
    pub(super) fn format(&self) -> u8 {
        self.format
    }

    /// Writes one part, after the rest of the state.
    pub(super) fn part(&mut self, kind: Kind, body: &[u8]) -> io::Result<()> {
        self.flush_state()?;
        self.frame(kind, body)
    }

    /// Begins an item with this part.
    pub(super) fn item(&mut self, kind: Kind, value: &impl Encode<()>) -> io::Result<()> {
        self.flush_state()?;
        if self.format >= FORMAT {
            self.frame(Kind::Mark, &self.offset.to_le_bytes())?;
        }
        self.frame(kind, &minicbor::to_vec(value).map_err(io::Error::other)?)
    }

    /// Writes the last part.
    pub(super) fn end(mut self) -> io::Result<()> {
        self.flush_state()?;
        let end = End { state_bytes: self.state_bytes, sha256: self.sha.clone().finish() };
        self.frame(Kind::End, &minicbor::to_vec(end).map_err(io::Error::other)?)
    }

    fn flush_state(&mut self) -> io::Result<()> {
        let piece = std::mem::take(&mut self.piece);
        if piece.is_empty() { Ok(()) } else { self.frame(Kind::State, &piece) }
    }

    fn frame(&mut self, kind: Kind, body: &[u8]) -> io::Result<()> {
        let len = u32::try_from(body.len()).ok().filter(|_| body.len() <= kind.bytes_max());
        let too_long = || io::Error::other(format!("a part of {} bytes is too long", body.len()));
        let len = len.ok_or_else(too_long)?;
        self.crc = crc_of(self.crc, kind as u8, len, body);
        self.put([&[kind as u8][..], &len.to_le_bytes(), &self.crc.to_le_bytes(), body].concat())
    }

    fn put(&mut self, bytes: Vec<u8>) -> io::Result<()> {
        self.sha.update(&bytes);
        self.offset += bytes.len() as u64;
        (self.sink)(bytes)
    }
}

impl minicbor::encode::Write for Writer<'_> {
    type Error = io::Error;

    fn write_all(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        self.state_bytes += bytes.len() as u64;
        while !bytes.is_empty() {
            let space = SNAPSHOT_CHUNK_BYTES - self.piece.len();
            let (now, later) = bytes.split_at(space.min(bytes.len()));
            self.piece.extend_from_slice(now);
            bytes = later;
            if self.piece.len() == SNAPSHOT_CHUNK_BYTES {
                self.flush_state()?;
            }
        }
        Ok(())
    }
}

/// Why a file cannot be read as a backup.
#[derive(Debug)]
pub(super) enum OpenError {
    /// The file system.
    Io(io::Error),
    /// It begins with other bytes.
    Foreign,
    /// It ends within its first bytes.
    Truncated,
    /// It has this unknown format.
    Format(u8),
}

/// The result of reading one part.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Next {
    /// A part with a valid checksum.
    Part(Kind, Vec<u8>),
    /// Damaged bytes from this offset on were skipped.
    Damaged(u64),
    /// The file ends before its end marker.
    Truncated,
    /// The end marker is valid, and nothing follows it.
    End,
    /// The end marker does not match the file, although all parts were valid.
    WrongHash,
    /// Bytes follow the end marker.
    Trailing,
}

/// Reads parts in order. It never seeks, so the file may be a pipe.
pub(super) struct Reader<R> {
    from: R,
    format: u8,
    /// The keys of the CAs pass through it.
    buffer: Zeroizing<Vec<u8>>,
    /// The position of the next part in the buffer, and in the file.
    at: usize,
    offset: u64,
    sha: Sha256,
    crc: u32,
    state_bytes: u64,
    is_damaged: bool,
}

impl<R: Read> Reader<R> {
    /// Reads the first bytes.
    ///
    /// # Errors
    /// If they are not those of a backup in a known format.
    pub(super) fn open(from: R) -> Result<Reader<R>, OpenError> {
        let mut reader = Reader {
            from,
            format: 0,
            buffer: Zeroizing::default(),
            at: 0,
            offset: 0,
            sha: Sha256::default(),
            crc: 0,
            state_bytes: 0,
            is_damaged: false,
        };
        let is_whole = reader.fill(MAGIC.len() + 1).map_err(OpenError::Io)?;
        let seen = reader.buffer.len().min(MAGIC.len());
        if reader.buffer[..seen] != MAGIC[..seen] {
            return Err(OpenError::Foreign);
        }
        if !is_whole {
            return Err(OpenError::Truncated);
        }
        reader.format = reader.buffer[MAGIC.len()];
        if !(FORMAT_PLAIN..=FORMAT).contains(&reader.format) {
            return Err(OpenError::Format(reader.format));
        }
        reader.consume(MAGIC.len() + 1);
        Ok(reader)
    }

    /// The format of the file.
    pub(super) fn format(&self) -> u8 {
        self.format
    }

    /// The number of bytes that were read.
    pub(super) fn offset(&self) -> u64 {
        self.offset
    }

    /// Reads the next part.
    ///
    /// # Errors
    /// Those of the file system.
    pub(super) fn next_part(&mut self) -> io::Result<Next> {
        let begin = self.offset;
        if !self.fill(HEADER_BYTES)? {
            return Ok(Next::Truncated);
        }
        let (byte, len, crc) = header(&self.buffer[self.at..]);
        let kind = Kind::of(byte).filter(|kind| len as usize <= kind.bytes_max());
        let Some(kind) = kind else {
            self.find_mark()?;
            return Ok(Next::Damaged(begin));
        };
        let size = HEADER_BYTES + len as usize;
        if !self.fill(size)? {
            // A damaged length can point beyond the end of the file.
            return Ok(if self.find_mark()? { Next::Damaged(begin) } else { Next::Truncated });
        }
        let body = self.buffer[self.at + HEADER_BYTES..self.at + size].to_vec();
        let is_valid = crc_of(self.crc, byte, len, &body) == crc;
        if !is_valid && self.format >= FORMAT {
            self.find_mark()?;
            return Ok(Next::Damaged(begin));
        }
        if is_valid && kind == Kind::End {
            return self.end(&body, size);
        }
        // Without marks, the length is the only way to the next part.
        self.consume(size);
        self.crc = crc;
        self.is_damaged |= !is_valid;
        if kind == Kind::State {
            self.state_bytes += u64::from(len);
        }
        Ok(if is_valid { Next::Part(kind, body) } else { Next::Damaged(begin) })
    }

    fn end(&mut self, body: &[u8], size: usize) -> io::Result<Next> {
        let end = End { state_bytes: self.state_bytes, sha256: self.sha.clone().finish() };
        self.consume(size);
        if !self.is_damaged && minicbor::decode::<End>(body).ok() != Some(end) {
            return Ok(Next::WrongHash);
        }
        Ok(if self.fill(1)? { Next::Trailing } else { Next::End })
    }

    /// Skips damage up to and including the next mark. False: the file has no further mark.
    fn find_mark(&mut self) -> io::Result<bool> {
        self.is_damaged = true;
        while self.fill(MARK_BYTES)? {
            let bytes = &self.buffer[self.at..self.at + MARK_BYTES];
            // The offset rules out the marks of a backup that a job has saved as its output.
            let is_mark = bytes[0] == Kind::Mark as u8
                && bytes[1..5] == 8u32.to_le_bytes()
                && bytes[HEADER_BYTES..] == self.offset.to_le_bytes();
            let step = if is_mark { MARK_BYTES } else { 1 };
            if is_mark {
                self.crc = header(bytes).2;
            }
            self.at += step;
            self.offset += step as u64;
            if is_mark {
                return Ok(true);
            }
        }
        self.consume(self.buffer.len() - self.at);
        Ok(false)
    }

    fn consume(&mut self, len: usize) {
        self.sha.update(&self.buffer[self.at..self.at + len]);
        self.at += len;
        self.offset += len as u64;
    }

    /// Makes so many bytes available. False: the file ends before.
    fn fill(&mut self, len: usize) -> io::Result<bool> {
        if self.buffer.len() - self.at < len {
            self.buffer.drain(..self.at);
            self.at = 0;
            let wanted = (len - self.buffer.len()).max(READ_BYTES);
            self.from.by_ref().take(wanted as u64).read_to_end(&mut self.buffer)?;
        }
        Ok(self.buffer.len() - self.at >= len)
    }
}

/// The kind, the length and the CRC of the part that begins with these bytes.
fn header(bytes: &[u8]) -> (u8, u32, u32) {
    let number = |at: usize| u32::from_le_bytes([0, 1, 2, 3].map(|nth| bytes[at + nth]));
    (bytes[0], number(1), number(5))
}
