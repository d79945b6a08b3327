//! Decodes the start of a file for display. Unlike the decoder of job files, it tolerates errors.

use yard_common::decode;
use yard_present::text;
use yard_present::view::escapes::EscapeFilter;

/// Data is binary if more than one in this many characters cannot be shown.
const CHARACTERS_PER_ERROR_MIN: usize = 5;

/// Returns text with Unix line breaks, and without a byte-order mark, escape sequences and control
/// characters; `None` for binary data.
pub(super) fn to_text(bytes: &[u8], is_truncated: bool) -> Option<String> {
    let decoded = decode::to_text_lossy(bytes);
    let mut source = &*decoded;
    if is_truncated {
        // The truncation may have split the last character.
        source = source.trim_end_matches(char::REPLACEMENT_CHARACTER);
    }
    if is_binary(source) {
        return None;
    }
    let filtered = EscapeFilter::default().filter(source.as_bytes());
    let unix_text = decode::with_unix_line_breaks(&String::from_utf8_lossy(&filtered));
    Some(text::sanitize(&unix_text))
}

fn is_binary(source: &str) -> bool {
    let is_error = |c: &char| {
        *c == char::REPLACEMENT_CHARACTER || c.is_control() && !"\t\n\r\x08\x1b".contains(*c)
    };
    let error_count = source.chars().filter(is_error).count();
    source.contains('\0') || error_count * CHARACTERS_PER_ERROR_MIN > source.chars().count()
}
