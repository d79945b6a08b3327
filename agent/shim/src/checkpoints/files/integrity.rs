//! Detects truncated files by the structure of their format. Tensor data is never read: a check
//! must stay cheap for checkpoints of hundreds of gigabytes.

use nix::libc::{O_NOATIME, O_NONBLOCK};
use serde_json::Value;
use std::ffi::OsStr;
use std::fs::{File, OpenOptions};
use std::io::{self, BufReader, Read};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

/// The signature of each entry of a zip archive, the format that `torch.save` writes.
pub(crate) const ZIP_ENTRY_SIGNATURE: &[u8] = b"PK\x03\x04";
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
/// The opcode that ends a pickle.
const PICKLE_STOP: u8 = b'.';
/// How much of a file is read to recognize its format.
const START_BYTES_MAX: u64 = 512;
/// The first bytes of each format that has a fixed signature.
const SIGNATURES: [(&[u8], FileFormat); 5] = [
    (ZIP_ENTRY_SIGNATURE, FileFormat::Zip),
    (b"\x89HDF\r\n\x1a\n", FileFormat::Hdf5),
    (b"\x93NUMPY", FileFormat::Npy),
    // The opcodes PROTO and FRAME. Before protocol 4, the start is too short to be a signature.
    (b"\x80\x04\x95", FileFormat::Pickle),
    (b"\x80\x05\x95", FileFormat::Pickle),
];
/// The extensions of binary files that are written whole, and of those that may be appended to. An
/// empty file has no signature, so only its extension shows that it is truncated.
const WHOLE_FILE_EXTENSIONS: [&str; 7] = ["pt", "pth", "ckpt", "bin", "npz", "keras", "zip"];
const APPENDABLE_EXTENSIONS: [&str; 5] = ["pkl", "pickle", "h5", "hdf5", "npy"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FileFormat {
    Zip,
    Safetensors,
    Hdf5,
    Npy,
    Pickle,
    Json,
}

/// An open regular file, with its first bytes.
struct OpenFile {
    file: File,
    len: u64,
    start: Vec<u8>,
}

impl OpenFile {
    /// Returns `None` if the path is not a regular file.
    fn open(path: &Path) -> io::Result<Option<OpenFile>> {
        if !path.metadata()?.is_file() {
            return Ok(None);
        }
        let file = open_nonblocking(path)?;
        let len = file.metadata()?.len();
        let start = read_at(&file, 0, len.min(START_BYTES_MAX))?;
        Ok(Some(OpenFile { file, len, start }))
    }
}

/// Opens a file for reading, without blocking if it is a named pipe. Reading keeps the access time
/// of the user's own files, since it shows whether the job has loaded them.
pub(crate) fn open_nonblocking(path: &Path) -> io::Result<File> {
    let open = |flags| OpenOptions::new().read(true).custom_flags(O_NONBLOCK | flags).open(path);
    open(O_NOATIME).or_else(|_| open(0))
}

/// Whether a file is complete. A file of an unknown format counts as complete.
pub(crate) fn is_complete(path: &Path) -> io::Result<bool> {
    let Some(OpenFile { file, len, start }) = OpenFile::open(path)? else { return Ok(true) };
    let ends_in_signature = || SIGNATURES.iter().any(|(bytes, _)| bytes.starts_with(&start));
    match recognize(path, &start) {
        Some(FileFormat::Zip) => is_complete_zip(&file, len),
        Some(FileFormat::Safetensors) => is_complete_safetensors(&file, len),
        Some(FileFormat::Hdf5) => Ok(is_complete_hdf5(&start, len)),
        Some(FileFormat::Npy) => Ok(npy_len(&start).is_some_and(|needed_len| needed_len <= len)),
        Some(FileFormat::Pickle) => is_complete_pickle(&file, len, &start),
        Some(FileFormat::Json) => Ok(len > 0 && is_complete_json(&file, len)?),
        None => Ok(!(has_binary_extension(path) && ends_in_signature())),
    }
}

/// Whether a file's own structure shows that its writer has finished, unless [`is_complete`] finds
/// otherwise. Arrays and unknown formats may be written in place, at their full length.
pub(crate) fn shows_its_end(path: &Path) -> bool {
    use FileFormat::{Hdf5, Json, Npy, Pickle, Safetensors, Zip};
    // The safetensors library extends a file first, and then fills it.
    let has_no_hole = |file: File| {
        let len = file.metadata().map(|metadata| metadata.len()).ok();
        rustix::fs::seek(&file, rustix::fs::SeekFrom::Hole(0)).ok() == len
    };
    match format_of(path) {
        Some(Zip | Hdf5 | Pickle | Json) => true,
        Some(Safetensors) => open_nonblocking(path).is_ok_and(has_no_hole),
        Some(Npy) | None => false,
    }
}

/// Whether a file has a format that is useless until it is fully written. Programs also append to
/// files of other formats, such as logs, pickles and HDF5 tables.
pub(crate) fn is_written_whole(path: &Path) -> bool {
    use FileFormat::{Json, Safetensors, Zip};
    WHOLE_FILE_EXTENSIONS.contains(&extension(path))
        || matches!(format_of(path), Some(Zip | Safetensors | Json))
}

/// Whether a file is valid while its writer keeps it open. An archive is not, and neither is a
/// safetensors file, which is extended first and then filled.
pub(crate) fn may_be_updated_in_place(path: &Path) -> bool {
    !matches!(format_of(path), Some(FileFormat::Zip | FileFormat::Safetensors))
        && is_complete(path).unwrap_or(false)
}

/// Whether a file has the content or the extension of a format in which programs save models.
pub(crate) fn is_model_file(path: &Path) -> bool {
    has_binary_extension(path) || format_of(path).is_some_and(|format| format != FileFormat::Json)
}

fn format_of(path: &Path) -> Option<FileFormat> {
    let file = OpenFile::open(path).ok().flatten();
    recognize(path, &file.map(|file| file.start).unwrap_or_default())
}

/// Recognizes a format by the file's first bytes, since a name such as `model.pth.tar` or
/// `snapshot_iter_20` says nothing about it. JSON needs its extension: logs start with `{` too.
fn recognize(path: &Path, start: &[u8]) -> Option<FileFormat> {
    if let Some((_, format)) = SIGNATURES.iter().find(|(bytes, _)| start.starts_with(bytes)) {
        return Some(*format);
    }
    let header = start.get(SAFETENSORS_PREFIX_BYTES as usize..).unwrap_or_default();
    let header = String::from_utf8_lossy(header);
    let is_safetensors = header.starts_with("{\"__metadata__\":")
        || header.starts_with("{\"") && header.contains("\"data_offsets\":");
    let has_header_len = integer_at(start, 0).is_some_and(|len| len <= JSON_BYTES_MAX);
    match extension(path) {
        "json" => Some(FileFormat::Json),
        "safetensors" => Some(FileFormat::Safetensors),
        _ => (is_safetensors && has_header_len).then_some(FileFormat::Safetensors),
    }
}

/// A file's extension. PyTorch programs add `.tar` to files that are no tar archives, as in
/// `checkpoint.pth.tar`.
fn extension(path: &Path) -> &str {
    let name = path.file_name().and_then(OsStr::to_str).unwrap_or_default();
    if name.ends_with(".pth.tar") {
        return "pth";
    }
    path.extension().and_then(OsStr::to_str).unwrap_or_default()
}

/// Whether a file has the extension of a format in which programs save models.
pub(crate) fn has_model_extension(path: &Path) -> bool {
    has_binary_extension(path) || recognize(path, &[]) == Some(FileFormat::Safetensors)
}

fn has_binary_extension(path: &Path) -> bool {
    let extension = extension(path);
    WHOLE_FILE_EXTENSIONS.contains(&extension) || APPENDABLE_EXTENSIONS.contains(&extension)
}

fn read_at(file: &File, offset: u64, len: u64) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; len as usize];
    file.read_exact_at(&mut bytes, offset).map(|()| bytes)
}

/// The little-endian 64-bit integer at `offset`.
fn integer_at(bytes: &[u8], offset: usize) -> Option<u64> {
    bytes.get(offset..)?.first_chunk().copied().map(u64::from_le_bytes)
}

/// The superblock of an HDF5 file has the file's length at the last flush, and a flag that is set
/// while a writer has the file open. See "Format Signature and Superblock" in the HDF5 File Format
/// Specification.
fn is_complete_hdf5(start: &[u8], len: u64) -> bool {
    const WRITE_ACCESS: u8 = 1;
    let (address_size_offset, flags_offset, end_offset) = match start.get(8) {
        None => return false,
        Some(0) => (13, 20, 40),
        Some(1) => (13, 20, 44),
        Some(2 | 3) => (9, 11, 28),
        Some(_) => return true,
    };
    let Some(flushed_len) = integer_at(start, end_offset) else { return false };
    let is_closed = start[flags_offset] & WRITE_ACCESS == 0;
    // The offsets above are those for addresses of 8 bytes, which is the library's default.
    start[address_size_offset] != 8 || flushed_len == len || is_closed && flushed_len < len
}

/// The length that a `.npy` file must have at least; `None` if even its header is truncated. See
/// `numpy.lib.format`.
fn npy_len(start: &[u8]) -> Option<u64> {
    let header_end = match *start.get(6..12)? {
        [1, _, low, high, ..] => 10 + u64::from(u16::from_le_bytes([low, high])),
        [_, _, a, b, c, d] => 12 + u64::from(u32::from_le_bytes([a, b, c, d])),
        _ => return None,
    };
    let header = String::from_utf8_lossy(&start[..start.len().min(header_end as usize)]);
    Some(header_end.saturating_add(npy_data_len(&header).unwrap_or(0)))
}

/// The size of the array that a header such as `{'descr': '<f4', 'shape': (3, 4), }` describes;
/// `None` unless its elements are numbers.
fn npy_data_len(header: &str) -> Option<u64> {
    let (descr, _) = header.split_once("'descr': '")?.1.split_once('\'')?;
    let element_bytes = descr.get(1..)?.strip_prefix(['b', 'i', 'u', 'f', 'c'])?.parse().ok()?;
    let (shape, _) = header.split_once("'shape': (")?.1.split_once(')')?;
    let mut dimensions = shape.split(',').map(str::trim).filter(|text| !text.is_empty());
    dimensions.try_fold(element_bytes, |bytes: u64, text| bytes.checked_mul(text.parse().ok()?))
}

/// Checks only the last byte, since the opcodes are mixed with the data. So about one truncated
/// file in 256 passes. If the first frame already ends a pickle, the file may continue with raw
/// data, which cannot be checked.
fn is_complete_pickle(file: &File, len: u64, start: &[u8]) -> io::Result<bool> {
    const FIRST_FRAME_OFFSET: u64 = 11;
    let first_frame_end = integer_at(start, 3).and_then(|len| len.checked_add(FIRST_FRAME_OFFSET));
    let Some(first_frame_end) = first_frame_end.filter(|end| *end <= len) else { return Ok(false) };
    let has_stop_before = |end: u64| read_at(file, end - 1, 1).map(|byte| byte == [PICKLE_STOP]);
    Ok(has_stop_before(len)? || has_stop_before(first_frame_end)?)
}

fn is_complete_zip(file: &File, len: u64) -> io::Result<bool> {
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
