//! JSON: its conversion to the syntax tree of [`super::tree`], and the value type that is used to
//! write a job's canonical form.
//!
//! YAML parsers accept most JSON, but not surrogate escapes or tabs. A job is stored in its
//! canonical form, which must always be readable, so JSON is not read as YAML.

use super::problem::{Issue, Problems};
use super::tree::{
    Key, Location, Node, Origin, Style, Value, duplicate_key_problem, issue_to_problem,
};
use crate::ErrorCode;
use crate::json::{self, Part};
use crate::limits::{JOB_FILE_DEPTH_MAX, JOB_FILE_SYNTAX_NODES_MAX};
use std::collections::BTreeSet;
use std::fmt;

const JSON_FIX: &str = "correct the JSON at this position; keys and strings need double quotes";

/// A JSON value for output. Keys keep their order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Json {
    Null,
    Bool(bool),
    Int(i64),
    Text(String),
    /// Text that is already a JSON or YAML value, and is written unchanged.
    Literal(String),
    List(Vec<Json>),
    Map(Vec<(String, Json)>),
}

impl fmt::Display for Json {
    /// Compact JSON.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Json::Null => f.write_str("null"),
            Json::Bool(value) => write!(f, "{value}"),
            Json::Int(value) => write!(f, "{value}"),
            Json::Text(text) => write_string(f, text),
            Json::Literal(text) => f.write_str(text),
            Json::List(items) => {
                f.write_str("[")?;
                for (index, item) in items.iter().enumerate() {
                    let comma = if index > 0 { "," } else { "" };
                    write!(f, "{comma}{item}")?;
                }
                f.write_str("]")
            }
            Json::Map(entries) => {
                f.write_str("{")?;
                for (index, (key, value)) in entries.iter().enumerate() {
                    f.write_str(if index > 0 { "," } else { "" })?;
                    write_string(f, key)?;
                    write!(f, ":{value}")?;
                }
                f.write_str("}")
            }
        }
    }
}

/// Writes a JSON string, which is also a valid double-quoted YAML string.
fn write_string(f: &mut fmt::Formatter<'_>, text: &str) -> fmt::Result {
    f.write_str("\"")?;
    for c in text.chars() {
        match c {
            '"' => f.write_str("\\\"")?,
            '\\' => f.write_str("\\\\")?,
            '\n' => f.write_str("\\n")?,
            '\t' => f.write_str("\\t")?,
            '\r' => f.write_str("\\r")?,
            // Also escape the characters that YAML treats as line breaks or as a byte-order mark.
            c if c.is_control() || matches!(c, '\u{2028}' | '\u{2029}' | '\u{feff}') => {
                write!(f, "\\u{:04x}", c as u32)?;
            }
            c => fmt::Write::write_char(f, c)?,
        }
    }
    f.write_str("\"")
}

/// Parses strict JSON. Parsing stops at the first syntax error, which is added to `problems`.
pub(crate) fn parse_json(text: &str, problems: &mut Problems) -> Option<Node> {
    parse(text, text, problems)
}

/// Skips the leading whitespace and comments.
pub(crate) fn skip_leading_comments(text: &str) -> &str {
    let mut rest = text.trim_start();
    while let Some(length) = comment_length(rest).filter(|length| *length > 0) {
        rest = rest[length..].trim_start();
    }
    rest
}

/// The length in bytes of the `//` or `/* */` comment at the start of `text`, if there is one.
fn comment_length(text: &str) -> Option<usize> {
    if text.starts_with("//") {
        return Some(text.find('\n').unwrap_or(text.len()));
    }
    let body_length = text.strip_prefix("/*")?.find("*/")?;
    Some("/*".len() + body_length + "*/".len())
}

/// Parses hand-written JSON, which may have comments and trailing commas.
pub(crate) fn parse_lenient_json(text: &str, problems: &mut Problems) -> Option<Node> {
    parse(text, &blank_comments_and_trailing_commas(text), problems)
}

/// Replaces comments and trailing commas by spaces, byte for byte. Comments also start with `#`,
/// since users know those from YAML.
fn blank_comments_and_trailing_commas(text: &str) -> String {
    let mut bytes = text.as_bytes().to_vec();
    let mut previous_token = '[';
    let mut comma_after_value = None;
    let mut rest = text;
    while let Some(first) = rest.chars().next() {
        let start = text.len() - rest.len();
        let len = match first {
            '#' => Some(rest.find('\n').unwrap_or(rest.len())),
            '/' => comment_length(rest),
            '"' => json::string_len(rest),
            _ => Some(first.len_utf8()),
        };
        // The parser reports the syntax error.
        let Some(len) = len else { break };
        if matches!(first, '#' | '/') {
            bytes[start..start + len].fill(b' ');
        } else if !first.is_whitespace() {
            if let (Some(comma), ']' | '}') = (comma_after_value, first) {
                bytes[comma] = b' ';
            }
            let follows_value = !matches!(previous_token, '[' | '{');
            comma_after_value = (first == ',' && follows_value).then_some(start);
            previous_token = first;
        }
        rest = &rest[len..];
    }
    String::from_utf8(bytes).expect("only whole characters are replaced")
}

/// Parses `standard`, which is `source` as standard JSON, with the same byte offsets.
fn parse(source: &str, standard: &str, problems: &mut Problems) -> Option<Node> {
    let location = Location { line: 1, column: 1, origin: Origin::File };
    let mut builder =
        TreeBuilder { source, standard, offset: 0, location, node_count: 0, problems };
    let root = match json::validate(standard) {
        Ok(()) => builder.build_node(standard.trim(), /* depth */ 0),
        Err(error) => {
            let lines_before = standard.split_inclusive('\n').take(error.line() - 1);
            let end = lines_before.map(str::len).sum::<usize>() + error.column();
            // The column is that of the last byte that the parser has read.
            let offset = if error.is_eof() { end } else { end.saturating_sub(1) };
            builder.move_to(source.floor_char_boundary(offset));
            Err(library_issue(&error))
        }
    };
    let report = |issue| {
        let (no_field, no_value) = (String::new(), String::new());
        builder.problems.push(issue_to_problem(issue, builder.location, no_field, no_value));
    };
    root.map_err(report).ok()
}

/// The library's message, without the position, which a problem has separately.
fn library_issue(error: &serde_json::Error) -> Issue {
    let position = format!(" at line {} column {}", error.line(), error.column());
    let message = format!("invalid JSON: {}", error.to_string().trim_end_matches(&position));
    Issue::new(ErrorCode::Syntax, message, JSON_FIX)
}

/// Builds the syntax tree of valid JSON. After an error, `location` is that of its cause.
struct TreeBuilder<'a> {
    source: &'a str,
    standard: &'a str,
    /// The byte offset of `location`. It only grows, so that locating all nodes takes linear time.
    offset: usize,
    location: Location,
    node_count: usize,
    problems: &'a mut Problems,
}

impl TreeBuilder<'_> {
    fn move_to(&mut self, offset: usize) -> Location {
        for character in self.source[self.offset..offset].chars() {
            let Location { line, column, .. } = &mut self.location;
            (*line, *column) =
                if character == '\n' { (*line + 1, 1) } else { (*line, *column + 1) };
        }
        self.offset = offset;
        self.location.clone()
    }

    /// Converts `text`, a slice of `standard`, at most [`JOB_FILE_DEPTH_MAX`] levels deep.
    fn build_node(&mut self, text: &str, depth: usize) -> Result<Node, Issue> {
        let at = self.move_to(json::offset_in(self.standard, text));
        self.node_count += 1;
        if self.node_count > JOB_FILE_SYNTAX_NODES_MAX || depth > JOB_FILE_DEPTH_MAX {
            let message = format!(
                "more than {JOB_FILE_SYNTAX_NODES_MAX} values or {JOB_FILE_DEPTH_MAX} levels"
            );
            let fix = "move the data into separate files";
            return Err(Issue::new(ErrorCode::FileTooLarge, message, fix));
        }
        let parts = || json::parse_top_level_parts(text).expect("the whole text is valid");
        let value = match text.as_bytes() {
            [b'{', ..] => Value::Map(self.build_entries(&parts(), depth)?),
            [b'[', ..] => {
                let items = parts().into_iter().map(|part| self.build_node(part.value, depth + 1));
                Value::List(items.collect::<Result<_, _>>()?)
            }
            [b'"', ..] => Value::Scalar(unquote(text)?, Style::Quoted),
            b"NaN" | b"Infinity" | b"-Infinity" => {
                let word = text.to_lowercase().replace("infinity", "inf");
                let message = format!("{text} is not valid JSON; write \"{word}\"");
                return Err(Issue::new(ErrorCode::Syntax, message, JSON_FIX));
            }
            _ => Value::Scalar(text.into(), Style::Plain),
        };
        Ok(Node { value, at })
    }

    fn build_entries(
        &mut self,
        parts: &[Part<'_>],
        depth: usize,
    ) -> Result<Vec<(Key, Node)>, Issue> {
        let mut entries = Vec::new();
        let mut seen_keys = BTreeSet::new();
        for part in parts {
            let at = self.move_to(json::offset_in(self.standard, part.key));
            let key = Key { text: unquote(part.key)?, at };
            let node = self.build_node(part.value, depth + 1)?;
            if seen_keys.insert(key.text.clone()) {
                entries.push((key, node));
            } else {
                let field = super::problem::escaped_excerpt(&key.text);
                self.problems.push(duplicate_key_problem(key.at, field, &node));
            }
        }
        Ok(entries)
    }
}

fn unquote(string: &str) -> Result<String, Issue> {
    serde_json::from_str(string).map_err(|error| library_issue(&error))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn parse_strict(text: &str) -> Result<Node, String> {
        let mut problems = Problems::default();
        parse_json(text, &mut problems).ok_or_else(|| problems.to_string())
    }

    #[test]
    fn scalars_keep_their_text_and_style() {
        let node = parse_strict(r#" {"a": [1, -2.5e3, "x\ud83d\ude00\/"], "b": null} "#).unwrap();
        let Value::List(items) = &node.get("a").unwrap().value else { panic!("{node:?}") };
        assert_eq!(items[1].value, Value::Scalar("-2.5e3".into(), Style::Plain));
        assert_eq!(items[2].value, Value::Scalar("x😀/".into(), Style::Quoted));
        assert!(node.get("b").unwrap().is_null());
    }

    #[test]
    fn a_block_comment_may_start_with_a_slash() {
        assert_eq!(skip_leading_comments("/*/ note */ /**/ {}"), "{}");
    }

    #[test]
    fn positions_count_the_characters_and_lines_of_comments() {
        let position_of_error = |text: &str| {
            let mut problems = Problems::default();
            parse_lenient_json(text, &mut problems);
            problems.list().first().map(|problem| (problem.at.line, problem.at.column))
        };
        assert_eq!(position_of_error("[\"#//,]\\\"\", /* é\n */ {\"a\": 1, # b\n},]"), None);
        assert_eq!(position_of_error("/* é\n é */ [\"é\" 1]"), Some((2, 12)));
        assert_eq!(position_of_error("/* é\n é */ [\"é\", NaN]"), Some((2, 13)));
        assert_eq!(position_of_error("[,]"), Some((1, 2)));
        assert_eq!(position_of_error("[1,\n"), Some((2, 1)));
    }

    #[test]
    fn invalid_json_is_rejected() {
        for text in [
            "",
            "{",
            "{a: 1}",
            "{\"a\": 01}",
            "{\"a\": .5}",
            "{\"a\": 1,}",
            "[1 2]",
            "nul",
            "\"\\ud83d\"",
            "\"\\ud83d\\u0041\"",
            "\"\\x\"",
            "\"a\nb\"",
            "{} x",
            "[1.]",
            "\"\\u+123\"",
        ] {
            assert!(parse_strict(text).is_err(), "{text}");
        }
        let too_deep_error =
            parse_strict(&("[".repeat(100_000) + &"]".repeat(100_000))).unwrap_err();
        assert!(too_deep_error.contains(&ErrorCode::FileTooLarge.to_string()));
    }

    proptest! {
        #[test]
        fn every_string_round_trips(text in any::<String>()) {
            let written = Json::Text(text.clone()).to_string();
            let node = parse_strict(&written).unwrap();
            prop_assert_eq!(&node.value, &Value::Scalar(text.clone(), Style::Quoted));
            // The written string must mean the same in YAML.
            let mut problems = Problems::default();
            let yaml = super::super::tree::parse_yaml(&written, &Origin::File, &mut problems);
            prop_assert_eq!(yaml.unwrap().value, Value::Scalar(text, Style::Quoted));
        }

        #[test]
        fn parsing_never_panics(text in "[\\[\\]{}\",:\\\\u0-9a-f \n.e-]{0,40}") {
            let _ = parse_strict(&text);
        }
    }
}
