//! The names of machines.

use yard_common::limits::NAME_BYTES_MAX;

/// Crockford's base 32, which has no letters that are mistaken for digits.
const BASE32_DIGITS: &[u8; 32] = b"0123456789abcdefghjkmnpqrstvwxyz";
/// The number of base-32 digits that hold 64 bits.
const RANDOM_DIGIT_COUNT: usize = 13;

/// A name for a new machine of a pool, such as `gpu-3f9k2m0c7tq1x`. It holds all bits of
/// `random_bits`, and satisfies [`is_valid_machine_name`] whatever the pool is called.
#[must_use]
pub fn generate_machine_name(pool_name: &str, random_bits: u64) -> Box<str> {
    let name_parts =
        pool_name.split(|c: char| !c.is_ascii_alphanumeric()).filter(|part| !part.is_empty());
    let mut prefix = name_parts.collect::<Vec<_>>().join("-").to_ascii_lowercase();
    if !prefix.starts_with(|c: char| c.is_ascii_lowercase()) {
        prefix.insert_str(0, "vm-");
    }
    prefix.truncate(NAME_BYTES_MAX - RANDOM_DIGIT_COUNT - 1);
    let digit_at =
        |position: usize| char::from(BASE32_DIGITS[(random_bits >> (5 * position)) as usize % 32]);
    let suffix: String = (0..RANDOM_DIGIT_COUNT).rev().map(digit_at).collect();
    format!("{}-{suffix}", prefix.trim_end_matches('-')).into()
}

/// Whether a text matches `[a-z]([-a-z0-9]*[a-z0-9])?` and has at most 63 characters. Such a name
/// is valid for a node, as a host name, and for a VM on Azure, EC2 and Google Cloud.
#[must_use]
pub fn is_valid_machine_name(text: &str) -> bool {
    yard_common::name::is_name_without_underscore(text)
        && text.starts_with(|c: char| c.is_ascii_lowercase())
        && !text.ends_with('-')
}

/// Whether [`generate_machine_name`] could have returned this text.
#[must_use]
pub fn is_generated_name(text: &str) -> bool {
    let Some((_, suffix)) = text.rsplit_once('-') else { return false };
    is_valid_machine_name(text)
        && suffix.len() == RANDOM_DIGIT_COUNT
        && suffix.bytes().all(|digit| BASE32_DIGITS.contains(&digit))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_pool_name_gives_a_valid_machine_name() {
        let truncated_at_hyphen = format!("{}-b", "a".repeat(48));
        for pool_name in
            ["gpu", "7b", "a_b", "a_", "a--b", "", "é", &"9".repeat(63), &truncated_at_hyphen]
        {
            for random_bits in [0, u64::MAX] {
                let name = generate_machine_name(pool_name, random_bits);
                assert!(is_generated_name(&name) && !name.contains("--"), "{name}");
            }
        }
        assert_eq!(&*generate_machine_name("7b_train", 33), "vm-7b-train-0000000000011");
        assert_ne!(generate_machine_name("gpu", 0), generate_machine_name("gpu", 1 << 63));
        for foreign_name in ["head", "gpu-1", "gpu-3f9k2m0c7tq1x-copy", "my-configuration"] {
            assert!(!is_generated_name(foreign_name), "{foreign_name}");
        }
    }
}
