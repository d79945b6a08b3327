//! CBOR helpers: encoding to bytes, streaming hashes of the encoding, and decoding of lists.
//!
//! `State::apply` hashes the reply and the events of every command, and some records of the state.
//! Their bytes go into a small buffer on the stack, which is hashed whenever it is full. The hash
//! depends only on the bytes, and not on how they were split into writes.

use minicbor::decode::{Decode, Decoder, Error as DecodeError};
use minicbor::encode::{Encode, Encoder, Write};
use std::convert::Infallible;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// The number of bytes that are hashed at a time.
const BLOCK_BYTES: usize = 1024;

/// Hashes the encoding of a value, chained to the earlier hash `seed`.
pub(crate) fn chained_hash<T: Encode<()>>(seed: u64, value: &T) -> u64 {
    let mut writer = HashWriter { hash: seed, block_len: 0, block: [0; BLOCK_BYTES] };
    Encoder::new(&mut writer).encode(value).expect("writing to memory does not fail");
    xxh3_64_with_seed(&writer.block[..writer.block_len], writer.hash)
}

/// The CBOR encoding of a value.
pub(crate) fn encode_to_vec<T: Encode<()>>(value: &T) -> Vec<u8> {
    let mut bytes = Vec::new();
    Encoder::new(VecWriter(&mut bytes)).encode(value).expect("writing to memory does not fail");
    bytes
}

/// Appends bytes to a vector. It is faster than minicbor's own writer, which costs a function call
/// for every encoded number because it is not inlined.
struct VecWriter<'a>(&'a mut Vec<u8>);

impl Write for VecWriter<'_> {
    type Error = Infallible;

    #[inline]
    fn write_all(&mut self, bytes: &[u8]) -> Result<(), Infallible> {
        self.0.extend_from_slice(bytes);
        Ok(())
    }
}

/// Decodes a list, and leaves no unused capacity in the vector if the list is short. minicbor's
/// default decoder allocates at least four elements, while most jobs have only one group of nodes
/// in their list. With that decoder, a million jobs would use more memory after a restart than
/// before it.
pub(crate) fn decode_list_with_exact_capacity<'b, C, T: Decode<'b, C>>(
    decoder: &mut Decoder<'b>,
    context: &mut C,
) -> Result<Vec<T>, DecodeError> {
    // CBOR allows lists without a declared length.
    let unknown_length_error = || DecodeError::message("a list must have a length");
    let len = decoder.array()?.ok_or_else(unknown_length_error)?;
    // The declared length may be corrupt, so limit the preallocation.
    let preallocated_max = 16;
    let mut list = Vec::with_capacity(len.min(preallocated_max) as usize);
    for _ in 0..len {
        list.push(T::decode(decoder, context)?);
    }
    Ok(list)
}

/// Hashes the bytes that are written to it.
struct HashWriter {
    /// The hash of the completed blocks, or the seed if there are none.
    hash: u64,
    /// The number of bytes in `block`.
    block_len: usize,
    block: [u8; BLOCK_BYTES],
}

impl HashWriter {
    /// Hashes each block that `bytes` completes, and buffers the remainder.
    #[cold]
    fn write_across_blocks(&mut self, mut bytes: &[u8]) {
        while self.block_len + bytes.len() >= BLOCK_BYTES {
            let (head, rest) = bytes.split_at(BLOCK_BYTES - self.block_len);
            self.block[self.block_len..].copy_from_slice(head);
            self.hash = xxh3_64_with_seed(&self.block, self.hash);
            self.block_len = 0;
            bytes = rest;
        }
        self.block[..bytes.len()].copy_from_slice(bytes);
        self.block_len = bytes.len();
    }
}

impl Write for HashWriter {
    type Error = Infallible;

    #[inline]
    fn write_all(&mut self, bytes: &[u8]) -> Result<(), Infallible> {
        let end = self.block_len + bytes.len();
        if end < BLOCK_BYTES {
            self.block[self.block_len..end].copy_from_slice(bytes);
            self.block_len = end;
        } else {
            self.write_across_blocks(bytes);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A simple implementation of the same hash, over the complete encoding.
    fn reference_hash(seed: u64, bytes: &[u8]) -> u64 {
        let mut blocks = bytes.chunks_exact(BLOCK_BYTES);
        let hash = blocks.by_ref().fold(seed, |hash, block| xxh3_64_with_seed(block, hash));
        xxh3_64_with_seed(blocks.remainder(), hash)
    }

    #[test]
    fn the_hash_does_not_depend_on_how_writes_are_split() {
        for len in [0, 1, 100, 500, 1_022, 1_023, 1_024, 1_025, 2_047, 2_048, 5_000] {
            let text = "x".repeat(len);
            let value = (1_u8, &*text, vec![7_u64; len / 3], u64::MAX);
            let bytes = minicbor::to_vec(&value).unwrap();
            assert_eq!(chained_hash(9, &value), reference_hash(9, &bytes), "{len}");
        }
    }

    #[test]
    fn the_hash_depends_on_every_byte_and_on_the_seed() {
        let zeros = vec![0_u8; 3_000];
        let fewer_zeros = vec![0_u8; 2_999];
        let mut hashes =
            vec![chained_hash(0, &zeros), chained_hash(1, &zeros), chained_hash(0, &fewer_zeros)];
        for index in [0, 1_500, 2_999] {
            let mut changed_bytes = zeros.clone();
            changed_bytes[index] = 1;
            hashes.push(chained_hash(0, &changed_bytes));
        }
        hashes.sort_unstable();
        hashes.dedup();
        assert_eq!(hashes.len(), 6, "all six hashes differ");
    }
}
