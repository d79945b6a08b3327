//! Detects truncated files by the structure of their format. Tensor data is never read: a check
//! must stay cheap for checkpoints of hundreds of gigabytes.

use serde_json::Value;
use std::fs::{File, OpenOptions};
use std::io::{self, BufReader, Read};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

/// The signature of each entry of a zip archive, the format that `torch.save` writes.
const ZIP_ENTRY_SIGNATURE: &[u8] = b"PK\x03\x04";
/// The signature of the record that ends a zip archive.
const ZIP_END_SIGNATURE: &[u8] = b"PK\x05\x06";
/// The length of a zip archive's end record, without the comment that may follow it. The record's
/// last two bytes are the comment's length.
const ZIP_END_RECORD_BYTES: usize = 22;
/// The size of the field at the start of a safetensors file that gives the header's length.
const SAFETENSORS_PREFIX_BYTES: u64 = 8;
/// The most JSON that is read, which is the safetensors library's limit for a header. A longer
/// safetensors header is invalid, and a longer JSON file is not checked.
const JSON_BYTES_MAX: u64 = 100_000_000;
/// How much of the pickle at the start of a `torch.save` file is searched.
const PICKLE_BYTES_MAX: u64 = 4 << 20;

/// Opens a file for reading, without blocking if it is a named pipe.
pub(super) fn open_nonblocking(path: &Path) -> io::Result<File> {
    OpenOptions::new().read(true).custom_flags(nix::libc::O_NONBLOCK).open(path)
}

/// Checks the structure of an open file with this length.
type StructureCheck = fn(&File, u64) -> io::Result<bool>;

/// The check for the format that a file's extension names, if there is one.
fn structure_check_for(path: &Path) -> Option<StructureCheck> {
    match path.extension()?.to_str()? {
        "pt" | "pth" | "ckpt" | "bin" | "npz" | "keras" | "zip" => Some(is_complete_zip),
        "safetensors" => Some(is_complete_safetensors),
        "json" => Some(is_complete_json),
        _ => None,
    }
}

/// Whether a file's extension names a format that [`is_complete`] checks. Unlike a log, a file of
/// such a format is useless until it is fully written.
pub(super) fn has_known_format(path: &Path) -> bool {
    structure_check_for(path).is_some()
}

/// Whether a file is complete. A file of an unknown format counts as complete.
pub(super) fn is_complete(path: &Path) -> io::Result<bool> {
    let Some(is_complete_in_format) = structure_check_for(path) else {
        return path.metadata().map(|_| true);
    };
    let file = open_nonblocking(path)?;
    let len = file.metadata()?.len();
    Ok(len > 0 && is_complete_in_format(&file, len)?)
}

fn read_at(file: &File, offset: u64, len: u64) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; len as usize];
    file.read_exact_at(&mut bytes, offset).map(|()| bytes)
}

fn is_complete_zip(file: &File, len: u64) -> io::Result<bool> {
    let first_bytes = read_at(file, 0, len.min(ZIP_ENTRY_SIGNATURE.len() as u64))?;
    if !ZIP_ENTRY_SIGNATURE.starts_with(&first_bytes) {
        // Not a zip archive but a plain pickle or raw data, which cannot be checked.
        return Ok(true);
    }
    let tail_len = len.min(ZIP_END_RECORD_BYTES as u64 + u64::from(u16::MAX));
    let tail = read_at(file, len - tail_len, tail_len)?;
    // Search backwards for an end record whose comment length equals the number of bytes after it.
    Ok(tail.windows(ZIP_END_RECORD_BYTES).rev().enumerate().any(|(comment_len, record)| {
        record.starts_with(ZIP_END_SIGNATURE)
            && record.ends_with(&(comment_len as u16).to_le_bytes())
    }))
}

/// A safetensors file consists of the length of a header, that header in JSON, and the data that
/// the header describes.
fn is_complete_safetensors(file: &File, len: u64) -> io::Result<bool> {
    let length_prefix = read_at(file, 0, len.min(SAFETENSORS_PREFIX_BYTES))?;
    let Ok(length_prefix) = length_prefix.try_into() else { return Ok(false) };
    let header_len = u64::from_le_bytes(length_prefix);
    if header_len > JSON_BYTES_MAX.min(len - SAFETENSORS_PREFIX_BYTES) {
        return Ok(false);
    }
    let header = read_at(file, SAFETENSORS_PREFIX_BYTES, header_len)?;
    let Ok(Value::Object(tensors)) = serde_json::from_slice(&header) else { return Ok(false) };
    // `data_offsets` is `[start, end]`.
    let end_offsets = tensors.values().filter_map(|tensor| tensor["data_offsets"][1].as_u64());
    let data_len = len - SAFETENSORS_PREFIX_BYTES - header_len;
    Ok(end_offsets.max().unwrap_or(0) <= data_len)
}

/// Checks only that all brackets and strings are closed: a JSON parser would reject the `NaN` and
/// `Infinity` that Python writes for a loss or a gradient norm.
fn is_complete_json(file: &File, len: u64) -> io::Result<bool> {
    if len > JSON_BYTES_MAX {
        return Ok(true);
    }
    let mut depth = 0_i64;
    let mut is_in_string = false;
    let mut is_escaped = false;
    for byte in BufReader::new(file.take(len)).bytes() {
        match byte? {
            // A NUL byte is never valid JSON. It marks a part of the file that was never written,
            // and therefore reads as zeros.
            0 => return Ok(false),
            _ if is_escaped => is_escaped = false,
            b'\\' => is_escaped = true,
            b'"' => is_in_string = !is_in_string,
            b'{' | b'[' if !is_in_string => depth += 1,
            b'}' | b']' if !is_in_string => depth -= 1,
            _ => {}
        }
    }
    Ok(depth == 0 && !is_in_string)
}

/// The start of the pickle in a file that `torch.save` wrote. It is searched, never executed.
pub(super) struct PicklePrefix {
    bytes: Vec<u8>,
    /// Whether `bytes` holds the whole pickle.
    is_whole: bool,
}

impl PicklePrefix {
    /// Reads the start of the pickle, which is the first entry of the archive and is not
    /// compressed.
    pub(super) fn read(path: &Path) -> io::Result<PicklePrefix> {
        let mut bytes = Vec::new();
        open_nonblocking(path)?.take(PICKLE_BYTES_MAX).read_to_end(&mut bytes)?;
        let second_entry_offset = occurrence_offsets(&bytes, ZIP_ENTRY_SIGNATURE).nth(1);
        bytes.truncate(second_entry_offset.unwrap_or(bytes.len()));
        Ok(PicklePrefix { bytes, is_whole: second_entry_offset.is_some() })
    }

    /// Whether it is certain that no dictionary in the pickle has this key. Returns false if only a
    /// part of the pickle was read.
    pub(super) fn lacks_key(&self, key: &str) -> bool {
        self.is_whole && occurrence_offsets(&self.bytes, key.as_bytes()).next().is_none()
    }

    /// The first string that is stored under this key.
    pub(super) fn find_string(&self, key: &str) -> Option<String> {
        self.values_of(key).find_map(|value_bytes| {
            // The opcode BINUNICODE (`X`).
            let (len_bytes, rest) = value_bytes.strip_prefix(b"X")?.split_first_chunk()?;
            String::from_utf8(rest.get(..u32::from_le_bytes(*len_bytes) as usize)?.to_vec()).ok()
        })
    }

    /// The first integer that is stored under this key. Opcodes are named as in Python's
    /// `pickletools`.
    pub(super) fn find_integer(&self, key: &str) -> Option<u64> {
        self.values_of(key).find_map(|value_bytes| {
            // The opcodes BININT1 (`K`), BININT2 (`M`) and BININT (`J`).
            match *value_bytes {
                [b'K', byte0, ..] => Some(byte0.into()),
                [b'M', byte0, byte1, ..] => Some(u16::from_le_bytes([byte0, byte1]).into()),
                [b'J', byte0, byte1, byte2, byte3, ..] => {
                    i32::from_le_bytes([byte0, byte1, byte2, byte3]).try_into().ok()
                }
                _ => None,
            }
        })
    }

    /// For each occurrence of a key, the bytes that start with its value.
    fn values_of(&self, key: &str) -> impl Iterator<Item = &[u8]> {
        // The opcode `X` is BINUNICODE, which is followed by the string's length and its bytes.
        let encoded_key = [b"X", &(key.len() as u32).to_le_bytes()[..], key.as_bytes()].concat();
        let offsets: Vec<usize> = occurrence_offsets(&self.bytes, &encoded_key).collect();
        offsets.into_iter().map(move |offset| match &self.bytes[offset + encoded_key.len()..] {
            // Skip a BINPUT (`q`) or LONG_BINPUT (`r`), which stores the key in pickle's memo.
            [b'q', _, rest @ ..] | [b'r', _, _, _, _, rest @ ..] => rest,
            rest => rest,
        })
    }
}

fn occurrence_offsets<'a>(bytes: &'a [u8], needle: &'a [u8]) -> impl Iterator<Item = usize> + 'a {
    bytes
        .windows(needle.len())
        .enumerate()
        .filter(move |(_, window)| *window == needle)
        .map(|(offset, _)| offset)
}
