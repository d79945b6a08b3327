//! Writes the strings of a job file, so that the job file parser, YAML 1.1 and YAML 1.2 all read
//! them back unchanged.
//!
//! `serde-saphyr` does the quoting. The callers arrange the lines, because serde cannot keep the
//! spelling of a number such as `3.10`, on which the arguments of a sweep depend.

use super::scalar::check_unambiguous;
use serde_saphyr::DoubleQuoted;

const CANNOT_FAIL: &str = "every string has a YAML form";

/// Whether a job file reads this text as a keyword, such as `null`, unless it is in quotes.
#[must_use]
pub fn is_keyword(text: &str) -> bool {
    matches!(text, "null" | "none" | "true" | "false")
}

/// Writes a string on one line, in quotes if necessary. The result is also valid inside brackets.
#[must_use]
pub fn inline(text: &str) -> String {
    // The job file parser refuses more unquoted texts than other parsers misread, such as `08:30`.
    // It also refuses the lone dash in `[cat -]`.
    if is_keyword(text) || check_unambiguous(text).is_err() || text.ends_with(" -") {
        return quoted(text);
    }
    serde_saphyr::quote_scalar(text).into_owned()
}

/// Writes a string on one line, in double quotes.
#[must_use]
pub fn quoted(text: &str) -> String {
    serde_saphyr::to_string(&DoubleQuoted(text)).expect(CANNOT_FAIL).trim_end().into()
}

/// Writes a string with several lines as the value of an unindented key: as a `|` block if
/// possible, and otherwise in quotes. The result ends with a newline.
#[must_use]
pub fn multi_line(text: &str) -> String {
    // White space around a block is easily lost in an editor. And the job file parser blanks the
    // lines of a Markdown code fence, since a file may be pasted with one.
    if text.trim() != text.strip_suffix('\n').unwrap_or(text) || text.contains("```") {
        return quoted(text) + "\n";
    }
    serde_saphyr::to_string(&[text].as_slice()).expect(CANNOT_FAIL).split_off("- ".len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_strings_that_a_parser_could_misread_are_quoted() {
        let texts = "no,1e3,010,12:30,08:30,1.50,none,Null,~,2027-01-31,99999999999999999999,a #b";
        for text in texts.split(',').chain(["cat -"]) {
            assert_eq!(inline(text), format!("\"{text}\""));
        }
        for text in ["python3 train.py", "--lr=0.1", "h100:8", "/data/größe"] {
            assert_eq!(inline(text), text);
        }
        assert_eq!(inline("a\x1b\u{85}\n"), r#""a\e\N\n""#);
    }

    #[test]
    fn several_lines_are_a_block_unless_it_would_change_them() {
        assert_eq!(multi_line("a\n\n b\n"), "|\n  a\n\n   b\n");
        assert_eq!(multi_line("a\r\nb"), "\"a\\r\\nb\"\n");
        assert_eq!(multi_line("a\n```\nb"), "\"a\\n```\\nb\"\n");
    }
}
