//! Sealing of small secrets: what is stored and replicated is of no use without a key that lies
//! elsewhere.
//!
//! Each value has a key of its own, derived by HKDF from the sealing key and 16 random bytes, and
//! is encrypted with AES-256-GCM. What it belongs to is authenticated with it, so that nobody can
//! put one value in the place of another. No key is used twice, whatever happens to counters when a
//! backup is restored.
//!
//! ```text
//! format (1) | id of the sealing key (8) | random (16) | ciphertext and tag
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
const ID_BYTES: usize = 8;
const RANDOM_BYTES: usize = 16;
const HEAD_BYTES: usize = 1 + ID_BYTES + RANDOM_BYTES;
/// The only format so far.
const FORMAT: u8 = 1;
/// What sealing adds to a value, in bytes.
pub const SEAL_BYTES: usize = HEAD_BYTES + 16;

/// Why something is not sealed or opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum SealError {
    /// A text that is no key.
    #[error("this is not a valid sealing key")]
    Key,
    /// It was sealed by a later version, or is damaged.
    #[error("the sealed data is damaged, or was sealed by a newer version")]
    Format,
    /// It was sealed with another key, for something else, or is damaged.
    #[error("cannot decrypt the sealed data: it is damaged, or belongs to another key or object")]
    Refused,
}

/// A key that seals secrets.
pub struct SealingKey {
    bytes: Zeroizing<[u8; KEY_BYTES]>,
    id: u64,
}

impl fmt::Debug for SealingKey {
    /// Shows nothing of the key.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SealingKey({:016x})", self.id)
    }
}

impl SealingKey {
    /// A new one.
    ///
    /// # Panics
    /// If the kernel gives no random bytes.
    #[must_use]
    pub fn generate() -> SealingKey {
        let mut bytes = Zeroizing::new([0; KEY_BYTES]);
        SystemRandom::new().fill(bytes.as_mut()).expect("the kernel gives random bytes");
        SealingKey::of(bytes)
    }

    /// One that somebody else has made.
    #[must_use]
    pub fn from_bytes(bytes: Zeroizing<[u8; KEY_BYTES]>) -> SealingKey {
        SealingKey::of(bytes)
    }

    /// The key of a text that [`SealingKey::to_text`] gave.
    ///
    /// # Errors
    /// If it is none.
    pub fn from_text(text: &str) -> Result<SealingKey, SealError> {
        let found = HEXLOWER.decode(text.trim().as_bytes()).map(Zeroizing::new);
        let found = found.map_err(|_| SealError::Key)?;
        let mut bytes = Zeroizing::new([0; KEY_BYTES]);
        if found.len() != KEY_BYTES {
            return Err(SealError::Key);
        }
        bytes.copy_from_slice(&found);
        Ok(SealingKey::of(bytes))
    }

    /// As a text: for a file that nobody else can read, and for the other coordinators.
    #[must_use]
    pub fn to_text(&self) -> Zeroizing<String> {
        Zeroizing::new(HEXLOWER.encode(self.bytes.as_ref()))
    }

    /// What it is known by. It follows from the key, and tells nothing of it.
    #[must_use]
    pub fn id(&self) -> u64 {
        self.id
    }

    fn of(bytes: Zeroizing<[u8; KEY_BYTES]>) -> SealingKey {
        let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, bytes.as_ref()), b"yard key id");
        let mut id = [0; ID_BYTES];
        id.copy_from_slice(&tag.as_ref()[..ID_BYTES]);
        SealingKey { bytes, id: u64::from_be_bytes(id) }
    }

    /// Seals a value. `of`: what it belongs to.
    ///
    /// # Panics
    /// If the kernel gives no random bytes.
    #[must_use]
    pub fn seal(&self, value: &[u8], of: &[u8]) -> Vec<u8> {
        let mut random = [0; RANDOM_BYTES];
        SystemRandom::new().fill(&mut random).expect("the kernel gives random bytes");
        let mut sealed = Vec::with_capacity(value.len() + SEAL_BYTES);
        sealed.push(FORMAT);
        sealed.extend_from_slice(&self.id.to_be_bytes());
        sealed.extend_from_slice(&random);
        let aad = Aad::from([&sealed[..], of].concat());
        let mut body = value.to_vec();
        let key = self.key_of(&random);
        key.seal_in_place_append_tag(nonce(), aad, &mut body).expect("a secret is short");
        sealed.append(&mut body);
        sealed
    }

    /// Opens what was sealed for the same.
    ///
    /// # Errors
    /// If it is damaged, of another key, or of something else.
    pub fn open(&self, sealed: &[u8], of: &[u8]) -> Result<Zeroizing<Vec<u8>>, SealError> {
        if sealing_key_of(sealed)? != self.id {
            return Err(SealError::Refused);
        }
        let (head, body) = sealed.split_at(HEAD_BYTES);
        let aad = Aad::from([head, of].concat());
        let key = self.key_of(&head[1 + ID_BYTES..]);
        let mut body = Zeroizing::new(body.to_vec());
        let opened = key.open_in_place(nonce(), aad, &mut body).map_err(|_| SealError::Refused)?;
        let len = opened.len();
        body.truncate(len);
        Ok(body)
    }

    /// The key of one value.
    fn key_of(&self, random: &[u8]) -> LessSafeKey {
        let derived = Salt::new(HKDF_SHA256, random).extract(self.bytes.as_ref());
        let key = derived.expand(&[b"yard secret"], &AES_256_GCM);
        LessSafeKey::new(UnboundKey::from(key.expect("a key is shorter than HKDF's limit")))
    }
}

/// Each key seals one value, so that there is one nonce.
fn nonce() -> Nonce {
    Nonce::assume_unique_for_key([0; 12])
}

/// The id of the key that something was sealed with.
///
/// # Errors
/// If it is of no format that this version knows.
pub fn sealing_key_of(sealed: &[u8]) -> Result<u64, SealError> {
    let id = sealed.get(1..=ID_BYTES).and_then(|id| id.try_into().ok());
    match (sealed.first(), id) {
        (Some(&FORMAT), Some(id)) if sealed.len() >= SEAL_BYTES => Ok(u64::from_be_bytes(id)),
        _ => Err(SealError::Format),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_opens_that_was_changed_anywhere() {
        let key = SealingKey::generate();
        let sealed = key.seal(b"hunter2", b"default/db/1");
        assert_eq!(&**key.open(&sealed, b"default/db/1").unwrap(), b"hunter2");
        assert_eq!(sealing_key_of(&sealed), Ok(key.id()));
        assert_eq!(sealed.len(), b"hunter2".len() + SEAL_BYTES);
        for at in 0..sealed.len() {
            let mut other = sealed.clone();
            other[at] ^= 1;
            assert!(key.open(&other, b"default/db/1").is_err(), "byte {at}");
            assert!(key.open(&sealed[..at], b"default/db/1").is_err(), "{at} bytes");
        }
        assert!(key.open(&sealed, b"default/db/2").is_err());
        assert!(SealingKey::generate().open(&sealed, b"default/db/1").is_err());
        assert_ne!(key.seal(b"hunter2", b"default/db/1"), sealed, "equal values do not show");
    }

    #[test]
    fn a_key_reads_back_and_shows_nothing() {
        let key = SealingKey::generate();
        let text = key.to_text();
        let again = SealingKey::from_text(&format!("{}\n", *text)).unwrap();
        assert_eq!(again.id(), key.id());
        assert!(!format!("{key:?}").contains(&text[..8]));
        assert_eq!(SealingKey::from_text("ab").unwrap_err(), SealError::Key);
    }
}
