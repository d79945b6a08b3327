//! The patterns for the file names of a layout.

/// Whether a file name matches a pattern.
///
/// | pattern | matches |
/// |---|---|
/// | `#` | a decimal number without leading zeros |
/// | `<16>` | exactly 16 lowercase hexadecimal digits |
/// | `*` | any text |
/// | `a\|b` | either alternative; spaces around it are ignored |
#[must_use]
pub fn matches(pattern: &str, name: &str) -> bool {
    pattern.split('|').any(|alternative| matches_one(alternative.trim(), name.as_bytes()))
}

/// Whether a pattern lists only fixed names.
pub(super) fn is_literal(pattern: &str) -> bool {
    !pattern.contains(['#', '<', '*'])
}

fn matches_one(pattern: &str, name: &[u8]) -> bool {
    let Some((first, rest)) = pattern.split_at_checked(1) else {
        return pattern.is_empty() && name.is_empty();
    };
    match first {
        "*" => (0..=name.len()).any(|skipped_len| matches_one(rest, &name[skipped_len..])),
        "#" => {
            let digit_count = name.iter().take_while(|byte| byte.is_ascii_digit()).count();
            let is_canonical = digit_count == 1 || (digit_count > 1 && name[0] != b'0');
            is_canonical && matches_one(rest, &name[digit_count..])
        }
        "<" => {
            let (count, rest) = rest.split_once('>').expect("a pattern closes each `<`");
            let count = count.parse().expect("a pattern has a number after each `<`");
            let is_hex = |byte: &u8| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
            name.split_at_checked(count)
                .is_some_and(|(digits, name)| digits.iter().all(is_hex) && matches_one(rest, name))
        }
        literal => {
            name.strip_prefix(literal.as_bytes()).is_some_and(|name| matches_one(rest, name))
        }
    }
}
