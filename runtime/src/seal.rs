//! Sealing (encryption) of small secrets. Sealed data can be stored and replicated safely, since it
//! is useless without the sealing key, which is stored separately.
//!
//! Each value has its own key, derived by HKDF from the sealing key and a random salt of 16 bytes,
//! and is encrypted with AES-256-GCM. A *context* identifies the object that the value belongs to.
//! It is authenticated as associated data, so that one value cannot be substituted for another. No
//! derived key is used twice, even after a restore from a backup, because the salt is random and
//! not a counter that a restore would reset.
//!
//! The layout of sealed data, with sizes in bytes:
//!
//! ```text
//! format (1) | id of the sealing key (8) | salt (16) | ciphertext and tag
//! ```

use data_encoding::HEXLOWER;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use ring::hkdf::{HKDF_SHA256, Salt};
use ring::hmac;
use ring::rand::{SecureRandom, SystemRandom};
use std::fmt;
use thiserror::Error;
use zeroize::Zeroizing;

const KEY_BYTES: usize = 32;
const KEY_ID_BYTES: usize = 8;
const SALT_BYTES: usize = 16;
/// The length of the format version, the key id and the salt.
const HEADER_BYTES: usize = 1 + KEY_ID_BYTES + SALT_BYTES;
/// The first byte of sealed data. There is only one format so far.
const FORMAT_VERSION: u8 = 1;
/// The length of the authentication tag of AES-GCM.
const TAG_BYTES: usize = 16;
/// The bytes that sealing adds to a value: the header and the authentication tag.
pub const SEAL_OVERHEAD_BYTES: usize = HEADER_BYTES + TAG_BYTES;

/// Why a key could not be parsed, or sealed data could not be decrypted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum SealError {
    /// The text is not a sealing key.
    #[error("this is not a valid sealing key")]
    InvalidKey,
    /// The data was sealed by a newer version, or is damaged.
    #[error("the sealed data is damaged, or was sealed by a newer version")]
    UnknownFormat,
    /// The data was sealed with another key or for another context, or is damaged.
    #[error("cannot decrypt the sealed data: it is damaged, or belongs to another key or object")]
    DecryptionFailed,
}

/// A key that seals secrets.
pub struct SealingKey {
    bytes: Zeroizing<[u8; KEY_BYTES]>,
    id: u64,
}

impl fmt::Debug for SealingKey {
    /// Shows only the id, never the key.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SealingKey({:016x})", self.id)
    }
}

impl SealingKey {
    /// Generates a random key.
    ///
    /// # Panics
    /// If the kernel gives no random bytes.
    #[must_use]
    pub fn generate() -> SealingKey {
        let mut bytes = Zeroizing::new([0; KEY_BYTES]);
        SystemRandom::new().fill(bytes.as_mut()).expect("the kernel gives random bytes");
        SealingKey::new(bytes)
    }

    /// Wraps existing key material.
    #[must_use]
    pub fn from_bytes(bytes: Zeroizing<[u8; KEY_BYTES]>) -> SealingKey {
        SealingKey::new(bytes)
    }

    /// Parses the output of [`SealingKey::to_text`].
    ///
    /// # Errors
    /// If the text is not a key.
    pub fn from_text(text: &str) -> Result<SealingKey, SealError> {
        let decoded = HEXLOWER.decode(text.trim().as_bytes()).map(Zeroizing::new);
        let decoded = decoded.map_err(|_| SealError::InvalidKey)?;
        let mut bytes = Zeroizing::new([0; KEY_BYTES]);
        if decoded.len() != KEY_BYTES {
            return Err(SealError::InvalidKey);
        }
        bytes.copy_from_slice(&decoded);
        Ok(SealingKey::new(bytes))
    }

    /// The key in hexadecimal. Write it only to a private file, and send it only to other
    /// coordinators.
    #[must_use]
    pub fn to_text(&self) -> Zeroizing<String> {
        Zeroizing::new(HEXLOWER.encode(self.bytes.as_ref()))
    }

    /// The id of the key. It is derived from the key, but reveals nothing about it.
    #[must_use]
    pub fn id(&self) -> u64 {
        self.id
    }

    fn new(bytes: Zeroizing<[u8; KEY_BYTES]>) -> SealingKey {
        let id_mac = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, bytes.as_ref()), b"yard key id");
        let mut id = [0; KEY_ID_BYTES];
        id.copy_from_slice(&id_mac.as_ref()[..KEY_ID_BYTES]);
        SealingKey { bytes, id: u64::from_be_bytes(id) }
    }

    /// Encrypts a value. `context` identifies the object that the value belongs to.
    ///
    /// # Panics
    /// If the kernel gives no random bytes.
    #[must_use]
    pub fn seal(&self, value: &[u8], context: &[u8]) -> Vec<u8> {
        let mut salt = [0; SALT_BYTES];
        SystemRandom::new().fill(&mut salt).expect("the kernel gives random bytes");
        let mut sealed = Vec::with_capacity(value.len() + SEAL_OVERHEAD_BYTES);
        sealed.push(FORMAT_VERSION);
        sealed.extend_from_slice(&self.id.to_be_bytes());
        sealed.extend_from_slice(&salt);
        let aad = Aad::from([&sealed[..], context].concat());
        let mut body = value.to_vec();
        let key = self.derive_value_key(&salt);
        key.seal_in_place_append_tag(fixed_nonce(), aad, &mut body).expect("a secret is short");
        sealed.append(&mut body);
        sealed
    }

    /// Decrypts a value that was sealed with the same `context`.
    ///
    /// # Errors
    /// If the data is damaged, or was sealed with another key or context.
    pub fn unseal(&self, sealed: &[u8], context: &[u8]) -> Result<Zeroizing<Vec<u8>>, SealError> {
        if sealing_key_id_of(sealed)? != self.id {
            return Err(SealError::DecryptionFailed);
        }
        let (header, body) = sealed.split_at(HEADER_BYTES);
        let aad = Aad::from([header, context].concat());
        let salt = &header[1 + KEY_ID_BYTES..];
        let key = self.derive_value_key(salt);
        let mut body = Zeroizing::new(body.to_vec());
        let plaintext = key
            .open_in_place(fixed_nonce(), aad, &mut body)
            .map_err(|_| SealError::DecryptionFailed)?;
        let plaintext_len = plaintext.len();
        body.truncate(plaintext_len);
        Ok(body)
    }

    /// Derives the encryption key of one value.
    fn derive_value_key(&self, salt: &[u8]) -> LessSafeKey {
        let pseudorandom_key = Salt::new(HKDF_SHA256, salt).extract(self.bytes.as_ref());
        let key = pseudorandom_key.expand(&[b"yard secret"], &AES_256_GCM);
        LessSafeKey::new(UnboundKey::from(key.expect("a key is shorter than HKDF's limit")))
    }
}

/// Each derived key encrypts only one value, so a fixed nonce is safe.
fn fixed_nonce() -> Nonce {
    Nonce::assume_unique_for_key([0; 12])
}

/// The id of the key that `sealed` was encrypted with.
///
/// # Errors
/// If the data is not in a format that this version knows.
pub fn sealing_key_id_of(sealed: &[u8]) -> Result<u64, SealError> {
    let key_id = sealed.get(1..=KEY_ID_BYTES).and_then(|key_id| key_id.try_into().ok());
    match (sealed.first(), key_id) {
        (Some(&FORMAT_VERSION), Some(key_id)) if sealed.len() >= SEAL_OVERHEAD_BYTES => {
            Ok(u64::from_be_bytes(key_id))
        }
        _ => Err(SealError::UnknownFormat),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tampered_data_does_not_decrypt() {
        let key = SealingKey::generate();
        let sealed = key.seal(b"hunter2", b"default/db/1");
        assert_eq!(&**key.unseal(&sealed, b"default/db/1").unwrap(), b"hunter2");
        assert_eq!(sealing_key_id_of(&sealed), Ok(key.id()));
        assert_eq!(sealed.len(), b"hunter2".len() + SEAL_OVERHEAD_BYTES);
        for offset in 0..sealed.len() {
            let mut tampered = sealed.clone();
            tampered[offset] ^= 1;
            assert!(key.unseal(&tampered, b"default/db/1").is_err(), "byte {offset}");
            assert!(key.unseal(&sealed[..offset], b"default/db/1").is_err(), "{offset} bytes");
        }
        assert!(key.unseal(&sealed, b"default/db/2").is_err());
        assert!(SealingKey::generate().unseal(&sealed, b"default/db/1").is_err());
        assert_ne!(
            key.seal(b"hunter2", b"default/db/1"),
            sealed,
            "equal values are sealed differently"
        );
    }

    #[test]
    fn a_key_round_trips_and_is_hidden_in_debug_output() {
        let key = SealingKey::generate();
        let text = key.to_text();
        let parsed = SealingKey::from_text(&format!("{}\n", *text)).unwrap();
        assert_eq!(parsed.id(), key.id());
        assert!(!format!("{key:?}").contains(&text[..8]));
        assert_eq!(SealingKey::from_text("ab").unwrap_err(), SealError::InvalidKey);
    }
}
