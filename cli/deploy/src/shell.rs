//! Turns values into words of a POSIX shell script.

use std::fmt::Write;

pub(crate) use yard_present::text::shell_quote as quote;

/// Quotes each of `words`, and joins them with spaces.
pub(crate) fn join<S: AsRef<str>>(words: impl IntoIterator<Item = S>) -> String {
    words.into_iter().map(|word| quote(word.as_ref())).collect::<Vec<_>>().join(" ")
}

/// A command that prints `bytes`. `printf` is built into the shell, so the bytes never appear in
/// `ps`.
pub(crate) fn command_that_prints(bytes: &[u8]) -> String {
    let mut format = String::new();
    for byte in bytes {
        if byte.is_ascii_alphabetic() {
            format.push(char::from(*byte));
        } else {
            // Writing to a `String` cannot fail.
            let _ = write!(format, "\\{byte:03o}");
        }
    }
    format!("printf '{format}'")
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;

    fn output_of(script: &str) -> Vec<u8> {
        Command::new("sh").args(["-c", script]).output().unwrap().stdout
    }

    #[test]
    fn quoted_words_reach_a_program_unchanged() {
        let words = ["plain", "", "it's $HOME; `id` \\ \"x\"\n*", "~", "é"];
        let output = output_of(&format!("printf '%s|' {}", join(words)));
        assert_eq!(String::from_utf8(output).unwrap(), words.join("|") + "|");
    }

    #[test]
    fn every_byte_can_be_printed() {
        let bytes: Vec<u8> = (0..=u8::MAX).rev().collect();
        assert_eq!(output_of(&command_that_prints(&bytes)), bytes);
    }
}
