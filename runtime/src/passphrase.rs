//! Keys that are made of a passphrase, by Argon2id (RFC 9106): each guess costs memory and time.

use crate::seal::SealingKey;
use argon2::{Algorithm, Argon2, Params, Version};
use data_encoding::HEXLOWER;
use std::fmt;
use std::str::FromStr;
use thiserror::Error;
use zeroize::Zeroizing;

const SALT_BYTES: usize = 16;
/// What a recipe may ask for: it comes from a file, which may be anybody's.
const MEMORY_KIB_MAX: u32 = 1 << 20;
const PASSES_MAX: u32 = 100;
const LANES_MAX: u32 = 64;

/// How a key is made of a passphrase. Displays as a text that reads back.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Recipe {
    memory_kib: u32,
    passes: u32,
    lanes: u32,
    salt: [u8; SALT_BYTES],
}

/// A text that is no recipe, or one that asks for too much.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error(
    "the key derivation parameters are missing or invalid, or need a newer version of \
     Trainyard"
)]
pub struct RecipeError;

impl Recipe {
    /// A new one: 64 MiB and three passes, which is the RFC's second recommendation.
    #[must_use]
    pub fn generate() -> Recipe {
        Recipe { memory_kib: 64 << 10, passes: 3, lanes: 4, salt: rand::random() }
    }

    /// The key. Takes its time.
    ///
    /// # Errors
    /// If the machine has too little memory for it.
    pub fn key(&self, passphrase: &[u8]) -> Result<SealingKey, RecipeError> {
        let mut key = Zeroizing::new([0; 32]);
        let params = Params::new(self.memory_kib, self.passes, self.lanes, Some(key.len()));
        let params = params.map_err(|_| RecipeError)?;
        let argon2 = Argon2::new(Algorithm::Argon2id, Version::V0x13, params);
        let made = argon2.hash_password_into(passphrase, &self.salt, key.as_mut());
        made.map_err(|_| RecipeError)?;
        Ok(SealingKey::from_bytes(key))
    }
}

impl fmt::Display for Recipe {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Recipe { memory_kib, passes, lanes, salt } = self;
        write!(f, "argon2id {memory_kib} {passes} {lanes} {}", HEXLOWER.encode(salt))
    }
}

impl FromStr for Recipe {
    type Err = RecipeError;

    fn from_str(text: &str) -> Result<Recipe, RecipeError> {
        let words: Vec<&str> = text.split(' ').collect();
        let ["argon2id", memory, passes, lanes, salt] = words[..] else { return Err(RecipeError) };
        let number = |text: &str, most: u32| {
            let number = text.parse::<u32>().ok();
            number.filter(|number| *number <= most).ok_or(RecipeError)
        };
        let salt = HEXLOWER.decode(salt.as_bytes()).map_err(|_| RecipeError)?;
        Ok(Recipe {
            memory_kib: number(memory, MEMORY_KIB_MAX)?,
            passes: number(passes, PASSES_MAX)?,
            lanes: number(lanes, LANES_MAX)?,
            salt: salt.try_into().map_err(|_| RecipeError)?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_passphrase_makes_the_same_key_again_and_another_one_does_not() {
        let quick = Recipe { memory_kib: 64, passes: 1, lanes: 1, ..Recipe::generate() };
        let again: Recipe = quick.to_string().parse().unwrap();
        assert_eq!(again, quick);
        let id =
            |recipe: &Recipe, passphrase: &str| recipe.key(passphrase.as_bytes()).unwrap().id();
        assert_eq!(id(&quick, "correct horse"), id(&again, "correct horse"));
        assert_ne!(id(&quick, "correct horse"), id(&quick, "correct house"));
        let other = Recipe { salt: [1; SALT_BYTES], ..quick };
        assert_ne!(id(&again, "correct horse"), id(&other, "correct horse"));
    }

    #[test]
    fn no_file_makes_a_machine_work_for_ever() {
        let salt = "00".repeat(SALT_BYTES);
        for (bad, why) in [
            (format!("argon2id 4294967295 3 4 {salt}"), "memory"),
            (format!("argon2id 65536 4000000 4 {salt}"), "passes"),
            (format!("scrypt 65536 3 4 {salt}"), "another way"),
            ("argon2id 65536 3 4 00".to_string(), "salt"),
            (String::new(), "nothing"),
        ] {
            assert_eq!(bad.parse::<Recipe>(), Err(RecipeError), "{why}");
        }
    }
}
