//! JSON: a parser that produces the syntax tree of [`super::tree`], and the value type that is used
//! to write a job's canonical form.
//!
//! YAML parsers accept most JSON, but not surrogate escapes or tabs. A job is stored in its
//! canonical form, which must always be readable, so JSON has its own parser.

use super::problem::{Issue, Problems};
use super::tree::{
    Key, Location, Node, Origin, Style, Value, duplicate_key_problem, issue_to_problem,
};
use crate::ErrorCode;
use crate::limits::{JOB_FILE_DEPTH_MAX, JOB_FILE_SYNTAX_NODES_MAX};
use std::collections::BTreeSet;
use std::fmt;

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
    let is_lenient = false;
    parse(text, is_lenient, problems)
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
    let is_lenient = true;
    parse(text, is_lenient, problems)
}

fn parse(text: &str, is_lenient: bool, problems: &mut Problems) -> Option<Node> {
    let mut parser = Parser {
        text,
        is_lenient,
        position: 0,
        line: 1,
        column_cache: ColumnCache { position: 0, preceding_chars: 0 },
        node_count: 0,
        problems,
    };
    let root_depth = 0;
    let result = parser.parse_value(root_depth).and_then(|node| {
        parser.skip_space_and_comments();
        if parser.position == text.len() {
            Ok(node)
        } else {
            Err("unexpected text after the JSON value".into())
        }
    });
    match result {
        Ok(node) => Some(node),
        Err(ParseError { code, message }) => {
            let location = parser.location();
            let issue = Issue::new(code, message, "correct the JSON at this position");
            let no_field = String::new();
            let no_value = String::new();
            parser.problems.push(issue_to_problem(issue, location, no_field, no_value));
            None
        }
    }
}

struct ParseError {
    code: ErrorCode,
    message: String,
}

impl From<&str> for ParseError {
    fn from(message: &str) -> ParseError {
        ParseError { code: ErrorCode::Syntax, message: message.into() }
    }
}

struct Parser<'a> {
    text: &'a str,
    /// Whether comments and trailing commas are allowed.
    is_lenient: bool,
    /// The byte offset of the next unread byte.
    position: usize,
    line: u32,
    column_cache: ColumnCache,
    node_count: usize,
    problems: &'a mut Problems,
}

/// The last position on the current line whose column is known.
#[derive(Clone, Copy)]
struct ColumnCache {
    /// The byte offset in the text.
    position: usize,
    /// The number of characters before that offset on its line.
    preceding_chars: u32,
}

impl Parser<'_> {
    /// The location of the next byte. The column is counted from the last cached location, so that
    /// a file with one long line takes linear time.
    fn location(&mut self) -> Location {
        let cache = self.column_cache;
        let preceding_chars =
            cache.preceding_chars + self.text[cache.position..self.position].chars().count() as u32;
        self.column_cache = ColumnCache { position: self.position, preceding_chars };
        Location { line: self.line, column: preceding_chars + 1, origin: Origin::File }
    }

    fn peek(&self) -> Option<u8> {
        self.text.as_bytes().get(self.position).copied()
    }

    fn skip_space_and_comments(&mut self) {
        loop {
            let end = match self.peek() {
                Some(b' ' | b'\t' | b'\r' | b'\n') => self.position + 1,
                _ if self.is_lenient => self.comment_end(),
                _ => return,
            };
            if end == self.position {
                return;
            }
            for position in self.position..end {
                if self.text.as_bytes()[position] == b'\n' {
                    self.line += 1;
                    self.column_cache = ColumnCache { position: position + 1, preceding_chars: 0 };
                }
            }
            self.position = end;
        }
    }

    /// The byte offset at which the comment at the current position ends; the current position if
    /// no comment starts there.
    fn comment_end(&self) -> usize {
        let rest = &self.text[self.position..];
        // Also accept YAML's `#` comments, since users know them from job files.
        let yaml_comment_length =
            || rest.starts_with('#').then(|| rest.find('\n').unwrap_or(rest.len()));
        self.position + comment_length(rest).or_else(yaml_comment_length).unwrap_or(0)
    }

    /// Skips whitespace and any allowed comments, and consumes the next byte if it is `byte`.
    /// Returns whether it did.
    fn consume(&mut self, byte: u8) -> bool {
        self.skip_space_and_comments();
        let is_match = self.peek() == Some(byte);
        self.position += usize::from(is_match);
        is_match
    }

    /// Parses a value recursively, at most [`JOB_FILE_DEPTH_MAX`] levels deep.
    fn parse_value(&mut self, depth: usize) -> Result<Node, ParseError> {
        self.skip_space_and_comments();
        let location = self.location();
        self.node_count += 1;
        if self.node_count > JOB_FILE_SYNTAX_NODES_MAX || depth > JOB_FILE_DEPTH_MAX {
            let message = format!(
                "more than {JOB_FILE_SYNTAX_NODES_MAX} values or {JOB_FILE_DEPTH_MAX} levels"
            );
            return Err(ParseError { code: ErrorCode::FileTooLarge, message });
        }
        let value = match self.peek() {
            Some(b'{') => self.parse_map(depth)?,
            Some(b'[') => self.parse_list(depth)?,
            Some(b'"') => Value::Scalar(self.parse_string()?, Style::Quoted),
            Some(b'-' | b'0'..=b'9' | b'a'..=b'z' | b'A'..=b'Z') => {
                Value::Scalar(self.parse_literal()?, Style::Plain)
            }
            _ => return Err("a value is expected here".into()),
        };
        Ok(Node { value, at: location })
    }

    fn parse_list(&mut self, depth: usize) -> Result<Value, ParseError> {
        // Skip the opening bracket.
        self.position += 1;
        let mut items = Vec::new();
        if self.consume(b']') {
            return Ok(Value::List(items));
        }
        loop {
            // Lenient JSON allows a trailing comma.
            if self.is_lenient && !items.is_empty() && self.consume(b']') {
                return Ok(Value::List(items));
            }
            items.push(self.parse_value(depth + 1)?);
            if self.consume(b']') {
                return Ok(Value::List(items));
            }
            if !self.consume(b',') {
                return Err("a comma or ] is expected here".into());
            }
        }
    }

    fn parse_map(&mut self, depth: usize) -> Result<Value, ParseError> {
        // Skip the opening brace.
        self.position += 1;
        let mut entries = Vec::new();
        let mut seen_keys = BTreeSet::new();
        if self.consume(b'}') {
            return Ok(Value::Map(entries));
        }
        loop {
            // Lenient JSON allows a trailing comma.
            if self.is_lenient && !entries.is_empty() && self.consume(b'}') {
                return Ok(Value::Map(entries));
            }
            self.skip_space_and_comments();
            let location = self.location();
            if self.peek() != Some(b'"') {
                return Err("a key in double quotes is expected here".into());
            }
            let key = Key { text: self.parse_string()?, at: location };
            if !self.consume(b':') {
                return Err("a colon is expected here".into());
            }
            let node = self.parse_value(depth + 1)?;
            if seen_keys.insert(key.text.clone()) {
                entries.push((key, node));
            } else {
                let field = super::problem::escaped_excerpt(&key.text);
                self.problems.push(duplicate_key_problem(key.at, field, &node));
            }
            if self.consume(b'}') {
                return Ok(Value::Map(entries));
            }
            if !self.consume(b',') {
                return Err("a comma or } is expected here".into());
            }
        }
    }

    /// Parses a number, `true`, `false` or `null`.
    fn parse_literal(&mut self) -> Result<String, ParseError> {
        let rest = &self.text[self.position..];
        let end = rest
            .find(|c: char| !c.is_ascii_alphanumeric() && !matches!(c, '-' | '+' | '.'))
            .unwrap_or(rest.len());
        let word = &rest[..end];
        // Python's `json` module writes these words.
        if matches!(word, "NaN" | "Infinity" | "-Infinity") {
            let text = word.to_lowercase().replace("infinity", "inf");
            let message = format!("{word} is not valid JSON; write \"{text}\"");
            return Err(ParseError { code: ErrorCode::Syntax, message });
        }
        if !matches!(word, "true" | "false" | "null") && !is_number(word) {
            return Err("this is not a number, true, false or null; a string needs quotes".into());
        }
        self.position += end;
        Ok(word.to_string())
    }

    fn parse_string(&mut self) -> Result<String, ParseError> {
        // Skip the opening quote.
        self.position += 1;
        let mut string = String::new();
        loop {
            let rest = &self.text[self.position..];
            let end = rest.find(['"', '\\', '\n']).ok_or("the string has no closing quote")?;
            string.push_str(&rest[..end]);
            self.position += end;
            match rest.as_bytes()[end] {
                b'"' => {
                    self.position += 1;
                    return Ok(string);
                }
                b'\\' => string.push(self.parse_escape()?),
                _ => return Err("the string has no closing quote on its line".into()),
            }
        }
    }

    fn parse_escape(&mut self) -> Result<char, ParseError> {
        let escape_letter = self.text.as_bytes().get(self.position + 1).copied();
        let unescaped = match escape_letter {
            Some(b'n') => '\n',
            Some(b't') => '\t',
            Some(b'r') => '\r',
            Some(b'b') => '\u{8}',
            Some(b'f') => '\u{c}',
            Some(byte @ (b'"' | b'\\' | b'/')) => byte.into(),
            Some(b'u') => return self.parse_unicode_escape(),
            _ => return Err("invalid escape sequence".into()),
        };
        self.position += 2;
        Ok(unescaped)
    }

    /// Parses `\uXXXX`, or a surrogate pair of two such escapes.
    fn parse_unicode_escape(&mut self) -> Result<char, ParseError> {
        let mut parse_code_unit = || -> Result<u32, ParseError> {
            // An escape has six bytes: `\u` and four hexadecimal digits.
            let digits = self.text.get(self.position + 2..self.position + 6);
            let is_hex = |text: &&str| text.bytes().all(|byte| byte.is_ascii_hexdigit());
            let is_escape = self.text[self.position..].starts_with("\\u");
            let digits =
                digits.filter(|digits| is_escape && is_hex(digits)).ok_or("invalid \\u escape")?;
            self.position += 6;
            u32::from_str_radix(digits, 16).map_err(|_| "invalid \\u escape".into())
        };
        let mut code_point = parse_code_unit()?;
        if (0xd800..0xdc00).contains(&code_point) {
            let low_surrogate = parse_code_unit()?;
            if !(0xdc00..0xe000).contains(&low_surrogate) {
                return Err("half of a surrogate pair".into());
            }
            code_point = 0x10000 + ((code_point - 0xd800) << 10) + (low_surrogate - 0xdc00);
        }
        char::from_u32(code_point).ok_or_else(|| "half of a surrogate pair".into())
    }
}

/// Whether `text` is a number in JSON's grammar.
fn is_number(text: &str) -> bool {
    let is_digits = |part: &str| !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_digit());
    let text = text.strip_prefix('-').unwrap_or(text);
    let (mantissa, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
    let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, "0"));
    let exponent = exponent.strip_prefix(['+', '-']).unwrap_or(exponent);
    is_digits(whole)
        && (whole == "0" || !whole.starts_with('0'))
        && is_digits(fraction)
        && is_digits(exponent)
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
        let too_deep_error = parse_strict(&"[".repeat(100_000)).unwrap_err();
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
