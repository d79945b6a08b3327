//! Validates JSON text, and splits it into its top-level members or elements without decoding them.
//! Like Python, it accepts `NaN` and `Infinity`.

const DEPTH_MAX: usize = 128;
const WHITESPACE: [char; 4] = [' ', '\t', '\r', '\n'];

/// A member of an object, with its quoted key, or an element of an array, with an empty key.
pub struct Part<'a> {
    /// The key as JSON.
    pub key: &'a str,
    /// The value as JSON.
    pub value: &'a str,
}

/// The top-level parts of an object or array; empty for a scalar. `None` if the text is not valid
/// JSON.
pub fn parse_top_level_parts(text: &str) -> Option<Vec<Part<'_>>> {
    let mut rest = text;
    let mut parts = Vec::new();
    consume_value(&mut rest, 0, &mut parts)?;
    rest.trim_start_matches(WHITESPACE).is_empty().then_some(parts)
}

/// The first value in `text`, which holds the remaining elements of a top-level array. `None` if
/// the value is not valid JSON, or is incomplete.
pub(super) fn first_value(mut text: &str) -> Option<&str> {
    let depth_of_element = 1;
    consume_value(&mut text, depth_of_element, &mut Vec::new())
}

/// Whether valid JSON text contains `NaN` or an infinity, which strict parsers reject.
pub fn has_non_finite(text: &str) -> bool {
    if !text.contains("NaN") && !text.contains("Infinity") {
        return false;
    }
    // The word may be inside a string, so check each value separately. A text that contains the
    // word and starts with `N`, `I` or `-` is a scalar: `NaN`, `Infinity` or `-Infinity`.
    let is_non_finite_scalar = text.starts_with(['N', 'I', '-']);
    is_non_finite_scalar
        || parse_top_level_parts(text).into_iter().flatten().any(|part| has_non_finite(part.value))
}

/// Encodes a text as a JSON string.
pub fn quote(text: &str) -> String {
    let mut json = String::with_capacity(text.len() + 2);
    json.push('"');
    for character in text.chars() {
        match character {
            '"' | '\\' => json.extend(['\\', character]),
            // Escape control characters, and three more that some readers treat as line breaks.
            '\0'..' ' | '\u{85}' | '\u{2028}' | '\u{2029}' => {
                json.push_str(&format!("\\u{:04x}", u32::from(character)))
            }
            _ => json.push(character),
        }
    }
    json + "\""
}

/// Consumes one value from `rest`, and returns its text. At depth 0, adds the value's members or
/// elements to `parts`.
fn consume_value<'a>(
    rest: &mut &'a str,
    depth: usize,
    parts: &mut Vec<Part<'a>>,
) -> Option<&'a str> {
    let text = rest.trim_start_matches(WHITESPACE);
    let closing_bracket = match text.bytes().next()? {
        b'{' if depth < DEPTH_MAX => '}',
        b'[' if depth < DEPTH_MAX => ']',
        first_byte => {
            let len = if first_byte == b'"' { string_len(text) } else { literal_len(text) }?;
            *rest = &text[len..];
            return Some(&text[..len]);
        }
    };
    *rest = &text[1..];
    let mut is_first = true;
    while consume_token(rest, closing_bracket).is_none() {
        if !std::mem::take(&mut is_first) {
            consume_token(rest, ',')?;
        }
        let mut key = "";
        if closing_bracket == '}' {
            // A key must be a string. Passing `DEPTH_MAX` as the depth rejects objects and arrays.
            key = consume_value(rest, DEPTH_MAX, parts).filter(|key| key.starts_with('"'))?;
            consume_token(rest, ':')?;
        }
        let value = consume_value(rest, depth + 1, parts)?;
        if depth == 0 {
            parts.push(Part { key, value });
        }
    }
    Some(&text[..text.len() - rest.len()])
}

/// Consumes whitespace and `token`; `None` if the token does not come next.
fn consume_token(rest: &mut &str, token: char) -> Option<()> {
    rest.trim_start_matches(WHITESPACE).strip_prefix(token).map(|after_token| *rest = after_token)
}

/// The length of the JSON string that `text` starts with, including its quotes; `None` if it is
/// invalid.
fn string_len(text: &str) -> Option<usize> {
    let mut offset = 1;
    loop {
        offset += match &text.as_bytes()[offset..] {
            [b'"', ..] => return Some(offset + 1),
            [b'\\', b'u', hex @ ..] if hex.get(..4)?.iter().all(u8::is_ascii_hexdigit) => 6,
            [b'\\', escaped, ..] if br#""\/bfnrt"#.contains(escaped) => 2,
            [] | [b'\\' | 0..0x20, ..] => return None,
            _ => 1,
        };
    }
}

/// The length of the number or keyword that `text` starts with; `None` if it is invalid.
fn literal_len(text: &str) -> Option<usize> {
    let len = text
        .bytes()
        .take_while(|byte| byte.is_ascii_alphanumeric() || b"+-.".contains(byte))
        .count();
    let literal = &text[..len];
    let unsigned = literal.strip_prefix('-').unwrap_or(literal);
    let (mantissa, exponent) = unsigned.split_once(['e', 'E']).unwrap_or((unsigned, "0"));
    let (integer, fraction) = mantissa.split_once('.').unwrap_or((mantissa, "0"));
    let digit_groups = [integer, fraction, exponent.strip_prefix(['+', '-']).unwrap_or(exponent)];
    let is_digits =
        |group: &&str| !group.is_empty() && group.bytes().all(|byte| byte.is_ascii_digit());
    let has_leading_zero = integer != "0" && integer.starts_with('0');
    let is_number = digit_groups.iter().all(is_digits) && !has_leading_zero;
    let is_keyword = unsigned == "Infinity" || ["true", "false", "null", "NaN"].contains(&literal);
    (is_number || is_keyword).then_some(len)
}
