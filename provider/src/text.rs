//! Redacts tokens from driver errors and boot logs, and truncates such text to the size limits of
//! the cluster's state.

/// The prefixes of the tokens that are redacted: all kinds except single sign-on. After its prefix,
/// a token has its id, secret and fingerprint in hexadecimal, with dots between them.
const TOKEN_PREFIXES: [&str; 4] = ["yard-join-", "yard-login-", "yard-member-", "yard-renew-"];
/// The fewest hexadecimal digits and dots after a prefix that count as a token. A shorter run is
/// part of an ordinary name.
const TOKEN_BODY_LEN_MIN: usize = 16;

/// Replaces the part of each token after its prefix with `***`. Tokens are recognized by their
/// format, since a restarted service does not know the token of a machine that was created earlier.
pub(crate) fn redact_tokens(text: &str) -> String {
    TOKEN_PREFIXES.iter().fold(text.to_string(), |text, prefix| {
        let mut parts = text.split(prefix);
        let mut redacted = parts.next().unwrap_or_default().to_string();
        for part in parts {
            let after_body = part.trim_start_matches(|c: char| c.is_ascii_hexdigit() || c == '.');
            redacted.push_str(prefix);
            if part.len() - after_body.len() >= TOKEN_BODY_LEN_MIN {
                redacted.extend(["***", after_body])
            } else {
                redacted.push_str(part)
            }
        }
        redacted
    })
}

/// The start of `text`: at most `bytes_max` bytes, cut at a character boundary.
pub(crate) fn head(text: &str, bytes_max: usize) -> &str {
    &text[..text.floor_char_boundary(bytes_max)]
}

/// The end of `text`: at most `bytes_max` bytes, cut at a character boundary.
pub(crate) fn tail(text: &str, bytes_max: usize) -> &str {
    &text[text.ceil_char_boundary(text.len().saturating_sub(bytes_max))..]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_are_removed_and_names_are_kept() {
        let token = format!("yard-join-{}.{}.{}", "1".repeat(32), "a".repeat(64), "b".repeat(64));
        let text = format!("\"{token}\" yard-join-failed.service {}", &token[..60]);
        assert_eq!(
            redact_tokens(&text),
            "\"yard-join-***\" yard-join-failed.service yard-join-***"
        );
    }

    #[test]
    fn truncation_keeps_whole_characters() {
        assert_eq!((head("aéb", 2), tail("aéb", 2)), ("a", "b"));
        assert_eq!((head("ab", 9), tail("ab", 9)), ("ab", "ab"));
    }
}
