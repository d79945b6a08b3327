//! Quotes and splits the words of a POSIX shell.
//!
//! `shlex` would be worse at both. Its quoter also quotes `--lr=0.1` and `a,b`, which printed
//! commands are full of. Its splitter silently drops everything from `#fff` on, removes the
//! backslashes of `C:\data`, and passes a command in backticks on as text.

/// Quotes an argument for sh, bash and zsh if necessary: `'8[6]'`. `a=b` needs no quotes, so a
/// program's name must follow `exec` or `command`, or be an absolute path.
#[must_use]
pub fn shell_quote(argument: &str) -> String {
    let is_shell_safe = |c: char| c.is_alphanumeric() || "-_./:,@%+=".contains(c);
    if !argument.is_empty() && argument.chars().all(is_shell_safe) && !argument.starts_with('=') {
        argument.into()
    } else {
        format!("'{}'", argument.replace('\'', "'\\''"))
    }
}

/// Splits a line into words, as a shell does, but without comments. Returns `None` for an unclosed
/// quote, and for a backslash or backtick that a shell would interpret. The exception is `\'`,
/// which [`shell_quote`] writes.
#[must_use]
pub fn split_shell_words(line: &str) -> Option<Vec<String>> {
    let mut words = Vec::new();
    let mut word = None::<String>;
    let mut open_quote = None;
    let mut chars = line.chars();
    while let Some(c) = chars.next() {
        match (open_quote, c) {
            (Some(opening_char), c) if c == opening_char => open_quote = None,
            (None, '\'' | '"') => {
                open_quote = Some(c);
                word.get_or_insert_default();
            }
            (None, '\\') => word.get_or_insert_default().push(chars.next().filter(|c| *c == '\'')?),
            (None, '`') | (Some('"'), '\\' | '`') => return None,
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
    use proptest::prelude::*;

    #[test]
    fn lines_are_split_into_words_as_in_a_shell() {
        for (line, expected) in [
            ("--epochs 10", Some("--epochs|10")),
            (" --name 'my run'  --x=\"a b\"c '' ", Some("--name|my run|--x=a bc|")),
            ("--color #fff", Some("--color|#fff")),
            ("", Some("")),
            ("it's", None),
            ("a\\ b", None),
            ("C:\\data", None),
            ("--day `date`", None),
        ] {
            let words = split_shell_words(line).map(|words| words.join("|"));
            assert_eq!(words.as_deref(), expected, "{line}");
        }
    }

    proptest! {
        #[test]
        fn quoted_words_are_split_into_the_same_words(
            words in prop::collection::vec("[a=#'\"\\\\`$ \né]{0,5}", 0..4),
        ) {
            let line = Vec::from_iter(words.iter().map(|word| shell_quote(word))).join(" ");
            prop_assert_eq!(split_shell_words(&line), Some(words));
        }
    }
}
