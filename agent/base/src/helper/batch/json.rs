//! Validates JSON and splits it into its parts, which are passed on as text. Like Python, it
//! accepts `NaN` and `Infinity`.

const DEPTH_MAX: usize = 128;
const SPACE: [char; 4] = [' ', '\t', '\r', '\n'];

/// A member of an object, with its quoted key, or an element of an array, with an empty key.
pub(super) struct Part<'a> {
    pub(super) key: &'a str,
    pub(super) value: &'a str,
}

/// The parts of an object or array; a scalar has none. `None` if the text is not valid JSON.
pub(super) fn parts(text: &str) -> Option<Vec<Part<'_>>> {
    let mut rest = text;
    let mut parts = Vec::new();
    value(&mut rest, 0, &mut parts)?;
    rest.trim_start_matches(SPACE).is_empty().then_some(parts)
}

/// Whether a valid text has a number that strict parsers reject.
pub(super) fn has_non_finite(text: &str) -> bool {
    (text.contains("NaN") || text.contains("Infinity"))
        && (text.starts_with(['N', 'I', '-'])
            || parts(text).into_iter().flatten().any(|part| has_non_finite(part.value)))
}

/// Encodes a text as a JSON string.
pub(super) fn quote(text: &str) -> String {
    let mut json = String::with_capacity(text.len() + 2);
    json.push('"');
    for c in text.chars() {
        match c {
            '"' | '\\' => json.extend(['\\', c]),
            // Some readers treat the last three as line breaks.
            '\0'..' ' | '\u{85}' | '\u{2028}' | '\u{2029}' => {
                json.push_str(&format!("\\u{:04x}", u32::from(c)))
            }
            _ => json.push(c),
        }
    }
    json + "\""
}

/// Consumes one value, and returns its text.
fn value<'a>(rest: &mut &'a str, depth: usize, parts: &mut Vec<Part<'a>>) -> Option<&'a str> {
    let start = rest.trim_start_matches(SPACE);
    let close = match start.bytes().next()? {
        b'{' if depth < DEPTH_MAX => '}',
        b'[' if depth < DEPTH_MAX => ']',
        first => {
            let len = if first == b'"' { string_len(start) } else { literal_len(start) }?;
            *rest = &start[len..];
            return Some(&start[..len]);
        }
    };
    *rest = &start[1..];
    let mut is_first = true;
    while consume(rest, close).is_none() {
        if !std::mem::take(&mut is_first) {
            consume(rest, ',')?;
        }
        let mut key = "";
        if close == '}' {
            key = value(rest, DEPTH_MAX, parts).filter(|key| key.starts_with('"'))?;
            consume(rest, ':')?;
        }
        let value = value(rest, depth + 1, parts)?;
        parts.extend((depth == 0).then_some(Part { key, value }));
    }
    Some(&start[..start.len() - rest.len()])
}

fn consume(rest: &mut &str, token: char) -> Option<()> {
    rest.trim_start_matches(SPACE).strip_prefix(token).map(|after| *rest = after)
}

fn string_len(text: &str) -> Option<usize> {
    let mut at = 1;
    loop {
        at += match &text.as_bytes()[at..] {
            [b'"', ..] => return Some(at + 1),
            [b'\\', b'u', hex @ ..] if hex.get(..4)?.iter().all(u8::is_ascii_hexdigit) => 6,
            [b'\\', escaped, ..] if br#""\/bfnrt"#.contains(escaped) => 2,
            [] | [b'\\' | 0..0x20, ..] => return None,
            _ => 1,
        };
    }
}

fn literal_len(text: &str) -> Option<usize> {
    let len = text
        .bytes()
        .take_while(|byte| byte.is_ascii_alphanumeric() || b"+-.".contains(byte))
        .count();
    let literal = &text[..len];
    let unsigned = literal.strip_prefix('-').unwrap_or(literal);
    let (mantissa, exponent) = unsigned.split_once(['e', 'E']).unwrap_or((unsigned, "0"));
    let (integer, fraction) = mantissa.split_once('.').unwrap_or((mantissa, "0"));
    let groups = [integer, fraction, exponent.strip_prefix(['+', '-']).unwrap_or(exponent)];
    let is_number = groups
        .iter()
        .all(|digits| !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit()))
        && (integer == "0" || !integer.starts_with('0'));
    (is_number || unsigned == "Infinity" || ["true", "false", "null", "NaN"].contains(&literal))
        .then_some(len)
}
