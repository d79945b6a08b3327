//! Derives keys from passphrases with Argon2id (RFC 9106), so that each guess costs memory and
//! time.

use crate::seal::SealingKey;
use argon2::{Algorithm, Argon2, Params, Version};
use data_encoding::HEXLOWER;
use std::fmt;
use std::str::FromStr;
use thiserror::Error;
use zeroize::Zeroizing;

const SALT_BYTES: usize = 16;
// Limits on the cost parameters, which are read from an untrusted file.
const MEMORY_KIB_MAX: u32 = 1 << 20;
const PASSES_MAX: u32 = 100;
const LANES_MAX: u32 = 64;

/// The parameters and salt of a key derivation function (KDF). `FromStr` parses the `Display`
/// output.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KdfParams {
    memory_kib: u32,
    passes: u32,
    lanes: u32,
    salt: [u8; SALT_BYTES],
}

/// The key derivation parameters are malformed, exceed the limits, or need more memory than is
/// available.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error(
    "the key derivation parameters are missing or invalid, or need a newer version of \
     Trainyard"
)]
pub struct KdfParamsError;

impl KdfParams {
    /// Generates a new salt, with the second recommended parameters of RFC 9106: 64 MiB, three
    /// passes and four lanes.
    #[must_use]
    pub fn generate() -> KdfParams {
        KdfParams { memory_kib: 64 << 10, passes: 3, lanes: 4, salt: rand::random() }
    }

    /// Derives the key. This is slow by design.
    ///
    /// # Errors
    /// If Argon2 rejects the parameters, or there is not enough memory.
    pub fn derive_key(&self, passphrase: &[u8]) -> Result<SealingKey, KdfParamsError> {
        let mut key = Zeroizing::new([0; 32]);
        let params = Params::new(self.memory_kib, self.passes, self.lanes, Some(key.len()));
        let params = params.map_err(|_| KdfParamsError)?;
        let argon2 = Argon2::new(Algorithm::Argon2id, Version::V0x13, params);
        let result = argon2.hash_password_into(passphrase, &self.salt, key.as_mut());
        result.map_err(|_| KdfParamsError)?;
        Ok(SealingKey::from_bytes(key))
    }
}

impl fmt::Display for KdfParams {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let KdfParams { memory_kib, passes, lanes, salt } = self;
        write!(f, "argon2id {memory_kib} {passes} {lanes} {}", HEXLOWER.encode(salt))
    }
}

impl FromStr for KdfParams {
    type Err = KdfParamsError;

    fn from_str(text: &str) -> Result<KdfParams, KdfParamsError> {
        let fields: Vec<&str> = text.split(' ').collect();
        let ["argon2id", memory_kib, passes, lanes, salt] = fields[..] else {
            return Err(KdfParamsError);
        };
        let parse_at_most = |text: &str, max: u32| {
            let number = text.parse::<u32>().ok();
            number.filter(|number| *number <= max).ok_or(KdfParamsError)
        };
        let salt = HEXLOWER.decode(salt.as_bytes()).map_err(|_| KdfParamsError)?;
        Ok(KdfParams {
            memory_kib: parse_at_most(memory_kib, MEMORY_KIB_MAX)?,
            passes: parse_at_most(passes, PASSES_MAX)?,
            lanes: parse_at_most(lanes, LANES_MAX)?,
            salt: salt.try_into().map_err(|_| KdfParamsError)?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_key_depends_on_the_passphrase_and_the_salt() {
        let cheap_params =
            KdfParams { memory_kib: 64, passes: 1, lanes: 1, ..KdfParams::generate() };
        let parsed_params: KdfParams = cheap_params.to_string().parse().unwrap();
        assert_eq!(parsed_params, cheap_params);
        let key_id = |params: &KdfParams, passphrase: &str| {
            params.derive_key(passphrase.as_bytes()).unwrap().id()
        };
        assert_eq!(key_id(&cheap_params, "correct horse"), key_id(&parsed_params, "correct horse"));
        assert_ne!(key_id(&cheap_params, "correct horse"), key_id(&cheap_params, "correct house"));
        let other_salt_params = KdfParams { salt: [1; SALT_BYTES], ..cheap_params };
        assert_ne!(
            key_id(&parsed_params, "correct horse"),
            key_id(&other_salt_params, "correct horse")
        );
    }

    #[test]
    fn excessive_or_malformed_parameters_are_rejected() {
        let salt = "00".repeat(SALT_BYTES);
        for (invalid_text, invalid_part) in [
            (format!("argon2id 4294967295 3 4 {salt}"), "memory"),
            (format!("argon2id 65536 4000000 4 {salt}"), "passes"),
            (format!("scrypt 65536 3 4 {salt}"), "algorithm"),
            ("argon2id 65536 3 4 00".to_string(), "salt"),
            (String::new(), "empty"),
        ] {
            assert_eq!(invalid_text.parse::<KdfParams>(), Err(KdfParamsError), "{invalid_part}");
        }
    }
}
