//! Converts 128-bit ids, which are sent as 16 big-endian bytes.

use super::ConvertError;
use bytes::Bytes;
use yard_common::id::{BootId, ClusterId, RequestId, TokenId};

/// Decodes a request id.
///
/// # Errors
/// If it is not 16 bytes long.
pub fn request_id_from_bytes(bytes: &[u8]) -> Result<RequestId, ConvertError> {
    decode_u128("request_id", bytes).map(RequestId::from_u128)
}

/// Encodes a request id.
#[must_use]
pub fn request_id_to_bytes(id: RequestId) -> Bytes {
    encode_u128(id.to_u128())
}

/// Decodes a token id, the public part of a token.
///
/// # Errors
/// If it is not 16 bytes long.
pub fn token_id_from_bytes(bytes: &[u8]) -> Result<TokenId, ConvertError> {
    decode_u128("token_id", bytes).map(TokenId::from_u128)
}

/// Encodes a token id, the public part of a token.
#[must_use]
pub fn token_id_to_bytes(id: TokenId) -> Bytes {
    encode_u128(id.to_u128())
}

/// Decodes a cluster id.
///
/// # Errors
/// If it is not 16 bytes long.
pub fn cluster_id_from_bytes(bytes: &[u8]) -> Result<ClusterId, ConvertError> {
    decode_u128("cluster_id", bytes).map(ClusterId::from_u128)
}

/// Encodes a cluster id.
#[must_use]
pub fn cluster_id_to_bytes(id: ClusterId) -> Bytes {
    encode_u128(id.to_u128())
}

/// Encodes a kernel boot id.
#[must_use]
pub fn boot_id_to_bytes(id: BootId) -> Bytes {
    encode_u128(id.to_u128())
}

fn decode_u128(field: &'static str, bytes: &[u8]) -> Result<u128, ConvertError> {
    <[u8; 16]>::try_from(bytes).map(u128::from_be_bytes).map_err(|_| ConvertError::Length {
        field,
        found: bytes.len(),
        wanted: 16,
    })
}

fn encode_u128(value: u128) -> Bytes {
    Bytes::copy_from_slice(&value.to_be_bytes())
}
