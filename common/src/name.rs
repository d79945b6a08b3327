//! Validation of user-chosen names, which are compared byte for byte.
//!
//! Two different names must never look the same. So upper case, Unicode look-alikes, control
//! characters and leading dashes are rejected, as are consecutive underscores, which run together
//! on the screen.

use crate::limits::NAME_BYTES_MAX;

/// Whether a text is a valid name: `[a-z0-9][a-z0-9_-]{0,62}`, without `__`.
#[must_use]
pub fn is_name(text: &str) -> bool {
    is_name_with_separators(text, |byte| matches!(byte, b'-' | b'_'))
}

/// Whether a text is a valid user name. It may also contain `.` and `@`, so that it can match an
/// account such as `ann.smith` or `ann@corp`.
#[must_use]
pub fn is_user_name(text: &str) -> bool {
    is_name_with_separators(text, |byte| matches!(byte, b'-' | b'_' | b'.' | b'@'))
}

/// Whether a text is a valid name without `_`. This stricter rule applies to machine names. Below
/// the feature level `NODE_FAULTS`, the state machine also applies it to other names.
#[must_use]
pub fn is_name_without_underscore(text: &str) -> bool {
    is_name_with_separators(text, |byte| byte == b'-')
}

fn is_name_with_separators(text: &str, is_separator: impl Fn(u8) -> bool) -> bool {
    let is_alphanumeric = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
    text.len() <= NAME_BYTES_MAX
        && text.bytes().next().is_some_and(is_alphanumeric)
        && text.bytes().all(|byte| is_alphanumeric(byte) || is_separator(byte))
        && !text.contains("__")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_allow_only_lowercase_letters_digits_and_separators() {
        for valid in ["a", "llama-ft", "7b", "a--b", "train_v2", "a_", &"x".repeat(63)] {
            assert!(is_name(valid) && is_user_name(valid), "{valid}");
            assert_eq!(is_name_without_underscore(valid), !valid.contains('_'), "{valid}");
        }
        let cyrillic_a = "\u{430}";
        for invalid in ["", "-a", "_a", "A", "a__b", "a b", cyrillic_a, "a\n", &"x".repeat(64)] {
            assert!(
                !is_name(invalid) && !is_user_name(invalid) && !is_name_without_underscore(invalid),
                "{invalid}"
            );
        }
    }

    #[test]
    fn user_names_may_contain_dots_and_at_signs() {
        for name in ["ann.smith", "ann@corp", "ann@corp.example.com"] {
            assert!(is_user_name(name) && !is_name(name), "{name}");
        }
        for invalid in [".ann", "@corp", "ann/smith", "Ann"] {
            assert!(!is_user_name(invalid), "{invalid}");
        }
    }
}
