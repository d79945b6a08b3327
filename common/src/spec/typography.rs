//! Converts typographic characters, such as dashes pasted from a chat or a word processor, to
//! ASCII. Also splits a line into shell words.

use std::borrow::Cow;

/// Maps any whitespace, a typographic dash, `×` or a fullwidth character to ASCII. Other
/// characters are returned unchanged, except that invisible ones yield `None`.
fn normalize_char(c: char) -> Option<char> {
    Some(match c {
        '\u{ad}' | '\u{200b}'..='\u{200f}' | '\u{2060}' | '\u{feff}' => return None,
        c if c.is_whitespace() => ' ',
        '\u{2010}'..='\u{2015}' | '\u{2212}' => '-',
        '×' => 'x',
        // The fullwidth forms of East Asian keyboards are at a fixed offset from ASCII.
        '\u{ff01}'..='\u{ff5e}' => char::from_u32(u32::from(c) - 0xfee0).unwrap_or(c),
        c => c,
    })
}

/// Trims `text`, and converts its typographic characters, except quotes. Use this only for names
/// and structured values: text for the user's own program must stay unchanged.
pub(crate) fn normalize_typography(text: &str) -> Cow<'_, str> {
    let text = text.trim();
    if text.is_ascii() {
        return text.into();
    }
    let text: String = text.chars().filter_map(normalize_char).collect();
    text.trim().to_string().into()
}

/// Whether `c` is a typographic quote, which shells do not treat as a quote.
pub(crate) fn is_typographic_quote(c: char) -> bool {
    matches!(c, '\u{2018}'..='\u{201f}' | '«' | '»')
}

/// Splits a line into words, as a shell does. Returns `None` for an unclosed quote, and for a
/// backslash or backtick that a shell would interpret.
#[must_use]
pub fn split_shell_words(line: &str) -> Option<Vec<String>> {
    let mut words = Vec::new();
    let mut word = None::<String>;
    let mut open_quote = None;
    for c in line.chars() {
        match (open_quote, c) {
            (Some(opening_char), c) if c == opening_char => open_quote = None,
            (None, '\'' | '"') => {
                open_quote = Some(c);
                word.get_or_insert_default();
            }
            (None | Some('"'), '\\' | '`') => return None,
            (None, ' ' | '\t' | '\n') => words.extend(word.take()),
            (_, c) => word.get_or_insert_default().push(c),
        }
    }
    words.extend(word);
    open_quote.is_none().then_some(words)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn typographic_characters_become_ascii() {
        for (input, expected) in [
            ("“2h”", "“2h”"),
            ("1–10", "1-10"),
            ("−05:00", "-05:00"),
            ("64\u{a0}GiB", "64 GiB"),
            ("\u{feff}8\u{200b}", "8"),
            ("２", "2"),
            ("2×a100", "2xa100"),
            (" 8 ", "8"),
            ("\"8\"", "\"8\""),
            ("größe", "größe"),
        ] {
            assert_eq!(normalize_typography(input), expected, "{input}");
        }
    }

    #[test]
    fn lines_are_split_into_words_as_in_a_shell() {
        let split = |line| split_shell_words(line).map(|words| words.join("|"));
        assert_eq!(split("--epochs 10"), Some("--epochs|10".into()));
        assert_eq!(
            split(" --name 'my run'  --x=\"a b\"c '' "),
            Some("--name|my run|--x=a bc|".into())
        );
        assert_eq!(split("it's"), None);
        assert_eq!(split("a\\ b"), None);
        assert_eq!(split(""), Some(String::new()));
    }
}
