//! Finds values in a file that `torch.save` wrote, without Python.

use super::integrity::{ZIP_ENTRY_SIGNATURE, open_nonblocking};
use std::io::{self, Read};
use std::path::Path;

/// How much of the pickle at the start of a `torch.save` file is searched.
const PICKLE_BYTES_MAX: u64 = 4 << 20;

/// The start of the pickle in a file that `torch.save` wrote. It is searched, never executed.
pub(crate) struct PicklePrefix {
    bytes: Vec<u8>,
    /// Whether `bytes` holds the whole pickle.
    is_whole: bool,
}

impl PicklePrefix {
    /// Reads the start of the pickle, which is the first entry of the archive and is not
    /// compressed.
    pub(crate) fn read(path: &Path) -> io::Result<PicklePrefix> {
        let mut bytes = Vec::new();
        open_nonblocking(path)?.take(PICKLE_BYTES_MAX).read_to_end(&mut bytes)?;
        let second_entry_offset = occurrence_offsets(&bytes, ZIP_ENTRY_SIGNATURE).nth(1);
        bytes.truncate(second_entry_offset.unwrap_or(bytes.len()));
        Ok(PicklePrefix { bytes, is_whole: second_entry_offset.is_some() })
    }

    /// Whether it is certain that no dictionary in the pickle has this key. Returns false if only a
    /// part of the pickle was read.
    pub(crate) fn lacks_key(&self, key: &str) -> bool {
        self.is_whole && !self.contains(key)
    }

    pub(crate) fn contains(&self, text: &str) -> bool {
        occurrence_offsets(&self.bytes, text.as_bytes()).next().is_some()
    }

    /// Whether the value `True` is stored under this key.
    pub(crate) fn is_true(&self, key: &str) -> bool {
        // The opcode NEWTRUE.
        self.values_of(key).any(|value_bytes| value_bytes.starts_with(&[0x88]))
    }

    /// The first string that is stored under this key.
    pub(crate) fn find_string(&self, key: &str) -> Option<String> {
        self.values_of(key).find_map(|value_bytes| {
            // The opcode BINUNICODE (`X`).
            let (len_bytes, rest) = value_bytes.strip_prefix(b"X")?.split_first_chunk()?;
            String::from_utf8(rest.get(..u32::from_le_bytes(*len_bytes) as usize)?.to_vec()).ok()
        })
    }

    /// The first integer that is stored under this key. Opcodes are named as in Python's
    /// `pickletools`.
    pub(crate) fn find_integer(&self, key: &str) -> Option<u64> {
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
