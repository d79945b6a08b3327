//! The names of machines.

use yard_common::limits::NAME_BYTES_MAX;

/// Crockford's base 32, which has no letters that are mistaken for digits.
const DIGITS: &[u8; 32] = b"0123456789abcdefghjkmnpqrstvwxyz";
/// The number of base-32 digits that hold 64 bits.
const RANDOM_DIGITS: usize = 13;

/// A name for a new machine of a pool, such as `gpu-3f9k2m0c7tq1x`. It holds all bits of `random`,
/// and satisfies [`is_machine_name`] whatever the pool is called.
#[must_use]
pub fn machine_name(pool: &str, random: u64) -> Box<str> {
    let words = pool.split(|c: char| !c.is_ascii_alphanumeric()).filter(|word| !word.is_empty());
    let mut stem = words.collect::<Vec<_>>().join("-").to_ascii_lowercase();
    if !stem.starts_with(|c: char| c.is_ascii_lowercase()) {
        stem.insert_str(0, "vm-");
    }
    stem.truncate(NAME_BYTES_MAX - RANDOM_DIGITS - 1);
    let digit = |position: usize| char::from(DIGITS[(random >> (5 * position)) as usize % 32]);
    let digits: String = (0..RANDOM_DIGITS).rev().map(digit).collect();
    format!("{}-{digits}", stem.trim_end_matches('-')).into()
}

/// Whether a text matches `[a-z]([-a-z0-9]*[a-z0-9])?` and has at most 63 characters. Such a name
/// is valid for a node, as a host name, and for a VM on Azure, EC2 and Google Cloud.
#[must_use]
pub fn is_machine_name(text: &str) -> bool {
    yard_common::name::is_plain_name(text)
        && text.starts_with(|c: char| c.is_ascii_lowercase())
        && !text.ends_with('-')
}

/// Whether [`machine_name`] could have returned this text.
#[must_use]
pub fn is_generated_name(text: &str) -> bool {
    let Some((_, digits)) = text.rsplit_once('-') else { return false };
    is_machine_name(text)
        && digits.len() == RANDOM_DIGITS
        && digits.bytes().all(|digit| DIGITS.contains(&digit))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_pool_name_gives_a_valid_machine_name() {
        let cut_at_hyphen = format!("{}-b", "a".repeat(48));
        for pool in ["gpu", "7b", "a_b", "a_", "a--b", "", "é", &"9".repeat(63), &cut_at_hyphen] {
            for random in [0, u64::MAX] {
                let name = machine_name(pool, random);
                assert!(is_generated_name(&name) && !name.contains("--"), "{name}");
            }
        }
        assert_eq!(&*machine_name("7b_train", 33), "vm-7b-train-0000000000011");
        assert_ne!(machine_name("gpu", 0), machine_name("gpu", 1 << 63));
        for foreign in ["head", "gpu-1", "gpu-3f9k2m0c7tq1x-copy", "my-configuration"] {
            assert!(!is_generated_name(foreign), "{foreign}");
        }
    }
}
