//! The content of a file that holds one value: a little-endian CRC-32, then the CBOR that it
//! covers. Agents and shims of other versions read these files, so the format must not change.

use minicbor::{Decode, Encode};
use thiserror::Error;

/// Why a file's content cannot be decoded.
#[derive(Debug, Error)]
pub enum DecodeError {
    /// The file is shorter than a checksum.
    #[error("the file is empty")]
    Empty,
    /// The checksum does not match.
    #[error("the file is corrupt (checksum mismatch)")]
    ChecksumMismatch,
    /// The file is intact, but holds another type, or is from an incompatible release.
    #[error(transparent)]
    Cbor(minicbor::decode::Error),
}

/// Encodes a value with its checksum.
pub fn encode(value: &impl Encode<()>) -> Vec<u8> {
    let body = minicbor::to_vec(value).expect("writing to memory does not fail");
    [&crc32fast::hash(&body).to_le_bytes()[..], &body].concat()
}

/// Verifies the checksum, and decodes the value.
pub fn decode<T: for<'b> Decode<'b, ()>>(bytes: &[u8]) -> Result<T, DecodeError> {
    let (checksum, body) = bytes.split_first_chunk().ok_or(DecodeError::Empty)?;
    if u32::from_le_bytes(*checksum) != crc32fast::hash(body) {
        return Err(DecodeError::ChecksumMismatch);
    }
    minicbor::decode(body).map_err(DecodeError::Cbor)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The string `yard`, in the format of all released versions.
    const RELEASED_BYTES: &[u8] = b"\xa4\xd6\x64\xa2\x64yard";

    #[test]
    fn the_format_is_that_of_released_versions() {
        assert_eq!(encode(&"yard"), RELEASED_BYTES);
        assert_eq!(decode::<String>(RELEASED_BYTES).unwrap(), "yard");
    }

    #[test]
    fn a_truncated_or_changed_file_is_rejected() {
        for offset in 0..RELEASED_BYTES.len() {
            assert!(decode::<String>(&RELEASED_BYTES[..offset]).is_err(), "cut at {offset}");
            let mut bytes = RELEASED_BYTES.to_vec();
            bytes[offset] ^= 1;
            assert!(matches!(decode::<String>(&bytes), Err(DecodeError::ChecksumMismatch)));
        }
    }
}
