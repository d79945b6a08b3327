//! Plain characters for what keyboards, chats, word processors and web pages make of them.

use std::borrow::Cow;

/// A typographic space, dash or quote, or a wide letter, as the plain character that was meant;
/// `None`: it is invisible.
fn meant(c: char) -> Option<char> {
    Some(match c {
        '\u{ad}' | '\u{200b}'..='\u{200f}' | '\u{2060}' | '\u{feff}' => return None,
        c if c.is_whitespace() => ' ',
        '\u{2010}'..='\u{2015}' | '\u{2212}' => '-',
        '\u{201c}'..='\u{201f}' | '«' | '»' => '"',
        '\u{2018}'..='\u{201b}' => '\'',
        '×' => 'x',
        // The wide forms of East Asian keyboards lie as far from ASCII as these from each other.
        '\u{ff01}'..='\u{ff5e}' => char::from_u32(u32::from(c) - 0xfee0).unwrap_or(c),
        c => c,
    })
}

/// A value or a name in plain characters, without quotes and space around it. For texts that mean
/// one thing only: what users write for their own programs stays as it is.
pub(crate) fn plain(text: &str) -> Cow<'_, str> {
    let text = text.trim();
    if text.is_ascii() {
        return text.into();
    }
    let text: String = text.chars().filter_map(meant).collect();
    let text = text.trim();
    let inner = ['"', '\''].iter().find_map(|q| text.strip_prefix(*q)?.strip_suffix(*q));
    inner.unwrap_or(text).trim().to_string().into()
}

/// Whether a text begins with a quote that no program takes for one.
pub(crate) fn is_typographic_quote(c: char) -> bool {
    matches!(c, '\u{2018}'..='\u{201f}' | '«' | '»')
}

/// The words of a line as a shell parts them; `None`: a shell would do more than that.
pub(crate) fn words(line: &str) -> Option<Vec<String>> {
    let mut words = Vec::new();
    let mut word = None::<String>;
    let mut quote = None;
    for c in line.chars() {
        match (quote, c) {
            (Some(open), c) if c == open => quote = None,
            (None, '\'' | '"') => {
                quote = Some(c);
                word.get_or_insert_default();
            }
            (None | Some('"'), '\\' | '`') => return None,
            (None, ' ' | '\t' | '\n') => words.extend(word.take()),
            (_, c) => word.get_or_insert_default().push(c),
        }
    }
    words.extend(word);
    quote.is_none().then_some(words)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_only_looks_plain_is_plain() {
        for (typed, meant) in [
            ("“2h”", "2h"),
            ("‘a’", "a"),
            ("«a100:2»", "a100:2"),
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
            assert_eq!(plain(typed), meant, "{typed}");
        }
    }

    #[test]
    fn lines_become_words_as_in_a_shell() {
        let list = |line| words(line).map(|words| words.join("|"));
        assert_eq!(list("--epochs 10"), Some("--epochs|10".into()));
        assert_eq!(
            list(" --name 'my run'  --x=\"a b\"c '' "),
            Some("--name|my run|--x=a bc|".into())
        );
        assert_eq!(list("it's"), None);
        assert_eq!(list("a\\ b"), None);
        assert_eq!(list(""), Some(String::new()));
    }
}
