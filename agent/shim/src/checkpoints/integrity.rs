//! Detects truncated files by the structure of their format. Tensor data is never read: a check
//! must stay cheap for checkpoints of hundreds of gigabytes.

use serde_json::Value;
use std::fs::{File, OpenOptions};
use std::io::{self, BufReader, Read};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

/// The signature of each entry of a zip archive, which is what `torch.save` writes.
const ZIP_ENTRY: &[u8] = b"PK\x03\x04";
/// The signature and the length of the record that ends a zip archive, before its comment.
const ZIP_END: (&[u8], usize) = (b"PK\x05\x06", 22);
/// The longest header that the safetensors library accepts. Longer JSON files are not checked.
const JSON_BYTES_MAX: u64 = 100_000_000;
/// How much of the pickle at the start of a `torch.save` file is searched.
const PICKLE_BYTES_MAX: u64 = 4 << 20;

/// Opens a file for reading. A named pipe in its place does not block.
pub(super) fn open(path: &Path) -> io::Result<File> {
    OpenOptions::new().read(true).custom_flags(nix::libc::O_NONBLOCK).open(path)
}

/// Whether a file is complete. A file of an unknown format counts as complete.
pub(super) fn is_complete(path: &Path) -> io::Result<bool> {
    let check = match path.extension().and_then(|extension| extension.to_str()) {
        Some("pt" | "pth" | "ckpt" | "bin" | "npz" | "keras" | "zip") => is_complete_archive,
        Some("safetensors") => is_complete_safetensors,
        Some("json") => is_complete_json,
        _ => return path.metadata().map(|_| true),
    };
    let file = open(path)?;
    let len = file.metadata()?.len();
    Ok(len > 0 && check(&file, len)?)
}

fn read_at(file: &File, offset: u64, len: u64) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; len as usize];
    file.read_exact_at(&mut bytes, offset).map(|()| bytes)
}

fn is_complete_archive(file: &File, len: u64) -> io::Result<bool> {
    if !ZIP_ENTRY.starts_with(&read_at(file, 0, len.min(4))?) {
        // A plain pickle, or raw data.
        return Ok(true);
    }
    let (signature, record_len) = ZIP_END;
    let tail_len = len.min(record_len as u64 + u64::from(u16::MAX));
    let tail = read_at(file, len - tail_len, tail_len)?;
    Ok(tail.windows(record_len).rev().enumerate().any(|(comment_len, record)| {
        record.starts_with(signature) && record.ends_with(&(comment_len as u16).to_le_bytes())
    }))
}

/// The file is the length of a header, that header in JSON, and the data that it describes.
fn is_complete_safetensors(file: &File, len: u64) -> io::Result<bool> {
    let Ok(prefix) = read_at(file, 0, len.min(8))?.try_into() else { return Ok(false) };
    let header_len = u64::from_le_bytes(prefix);
    if header_len > JSON_BYTES_MAX.min(len - 8) {
        return Ok(false);
    }
    let Ok(Value::Object(tensors)) = serde_json::from_slice(&read_at(file, 8, header_len)?) else {
        return Ok(false);
    };
    let ends = tensors.values().filter_map(|tensor| tensor["data_offsets"][1].as_u64());
    Ok(ends.max().unwrap_or(0) <= len - 8 - header_len)
}

/// Checks that all brackets are closed. A parser would reject the `NaN` and `Infinity` that Python
/// writes for a loss or a gradient norm.
fn is_complete_json(file: &File, len: u64) -> io::Result<bool> {
    if len > JSON_BYTES_MAX {
        return Ok(true);
    }
    let mut depth = 0_i64;
    let mut in_string = false;
    let mut is_escaped = false;
    for byte in BufReader::new(file.take(len)).bytes() {
        match byte? {
            0 => return Ok(false),
            _ if is_escaped => is_escaped = false,
            b'\\' => is_escaped = true,
            b'"' => in_string = !in_string,
            b'{' | b'[' if !in_string => depth += 1,
            b'}' | b']' if !in_string => depth -= 1,
            _ => {}
        }
    }
    Ok(depth == 0 && !in_string)
}

/// The start of the pickle in a file that `torch.save` wrote. It is searched, never executed.
pub(super) struct Pickle {
    bytes: Vec<u8>,
    /// Whether `bytes` holds the whole pickle.
    is_whole: bool,
}

impl Pickle {
    /// The pickle is the first entry of the archive, and is not compressed.
    pub(super) fn read(path: &Path) -> io::Result<Pickle> {
        let mut bytes = Vec::new();
        open(path)?.take(PICKLE_BYTES_MAX).read_to_end(&mut bytes)?;
        let end = positions(&bytes, ZIP_ENTRY).nth(1);
        bytes.truncate(end.unwrap_or(bytes.len()));
        Ok(Pickle { bytes, is_whole: end.is_some() })
    }

    /// Whether it is certain that no dictionary has this key.
    pub(super) fn lacks(&self, key: &str) -> bool {
        self.is_whole && positions(&self.bytes, key.as_bytes()).next().is_none()
    }

    /// The first integer that is stored under this key. The opcodes are those of `pickletools`.
    pub(super) fn integer(&self, key: &str) -> Option<u64> {
        let string = [b"X", &(key.len() as u32).to_le_bytes()[..], key.as_bytes()].concat();
        positions(&self.bytes, &string).find_map(|offset| {
            let value = match &self.bytes[offset + string.len()..] {
                // BINPUT and LONG_BINPUT store the key in the memo.
                [b'q', _, rest @ ..] | [b'r', _, _, _, _, rest @ ..] => rest,
                rest => rest,
            };
            match *value {
                [b'K', a, ..] => Some(a.into()),
                [b'M', a, b, ..] => Some(u16::from_le_bytes([a, b]).into()),
                [b'J', a, b, c, d, ..] => i32::from_le_bytes([a, b, c, d]).try_into().ok(),
                _ => None,
            }
        })
    }
}

fn positions<'a>(bytes: &'a [u8], needle: &'a [u8]) -> impl Iterator<Item = usize> + 'a {
    bytes
        .windows(needle.len())
        .enumerate()
        .filter(move |(_, window)| *window == needle)
        .map(|(offset, _)| offset)
}
