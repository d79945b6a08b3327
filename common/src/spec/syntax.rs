//! Explains YAML syntax errors. A YAML parser reports where it stopped, which is often not where
//! the mistake is.
//!
//! The heuristics here scan the text line by line for common mistakes. If they find none, the user
//! gets a generic message.

use super::problem::Issue;
use super::tree::{Location, Node, Origin, Style, Value, issue_to_problem};
use crate::{Diagnostic, ErrorCode};
use std::borrow::Cow;

/// The maximum length of user text that is quoted in a fix.
const FIX_TEXT_CHARS_MAX: usize = 60;

/// The likely cause of a syntax error, with its position and fix.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Diagnosis {
    /// Counted from 1.
    pub(super) line: usize,
    /// Counted in characters, from 1.
    pub(super) column: usize,
    pub(super) message: String,
    pub(super) fix: String,
}

/// Removes the Markdown code fence around a text that was pasted from a chat or a web page.
pub(super) fn strip_code_fence(text: &str) -> Cow<'_, str> {
    let is_fence = |line: &str| line.trim_start().starts_with("```");
    if !text.lines().find(|line| !line.trim().is_empty()).is_some_and(is_fence) {
        return text.into();
    }
    // Fences become empty lines, so that the other lines keep their numbers.
    let lines = text.lines().map(|line| if is_fence(line) { "" } else { line });
    lines.collect::<Vec<&str>>().join("\n").into()
}

/// Finds the likely cause of an error that the YAML parser reported at `error_line` and
/// `error_column`. `subject` is the noun for what the file describes, such as `job`.
pub(super) fn diagnose(
    subject: &str,
    text: &str,
    error_line: usize,
    error_column: usize,
) -> Diagnosis {
    /// How many `key: value` lines, at or before the error's line, are checked for a mistake.
    const SUSPECT_FIELDS_MAX: usize = 3;

    let lines: Vec<&str> = text.lines().collect();
    let diagnosis = |line, column, message: &str, fix: &str| Diagnosis {
        line,
        column,
        message: message.into(),
        fix: fix.into(),
    };
    if let Some(toml_line) = toml_line_number(&lines) {
        let message = format!("this is TOML; a {subject} file is YAML or JSON");
        return diagnosis(toml_line, 1, &message, "write key: value");
    }
    for (index, line) in lines.iter().enumerate().take(error_line) {
        if let Some((column, c)) = find_invalid_whitespace(line) {
            let (message, fix) = match c {
                '\t' => ("the indentation contains a tab", "indent with spaces"),
                _ => ("this line contains a no-break space", "write a plain space"),
            };
            return diagnosis(index + 1, column, message, fix);
        }
    }
    let line = lines.get(error_line.saturating_sub(1)).unwrap_or(&"");
    if line.chars().skip(error_column.saturating_sub(2)).take(2).eq("${".chars()) {
        let message = "inside { } or [ ], YAML reads the braces of ${NAME} as a mapping";
        let fix = "put the whole value in quotes, as in '--flag ${NAME}'";
        return diagnosis(error_line, error_column, message, fix);
    }
    let fields = find_field_lines(&lines);
    let suspect_fields = fields
        .iter()
        .rev()
        .filter(|field| field.line_number <= error_line)
        .take(SUSPECT_FIELDS_MAX);
    for field in suspect_fields {
        if let Some((message, fix)) = field.find_mistake() {
            return Diagnosis { line: field.line_number, column: field.value_column, message, fix };
        }
    }
    let fix =
        "align the keys of a mapping in one column, and quote strings with special characters";
    diagnosis(error_line, error_column, "this cannot be read as YAML", fix)
}

/// Explains why a file is not a job if its YAML tree, `root`, is one unquoted scalar instead of a
/// mapping. Returns `None` if `root` is null or is not an unquoted scalar.
pub(super) fn scalar_root_problem(root: &Node, text: &str) -> Option<Diagnostic> {
    let Value::Scalar(root_text, Style::Plain) = &root.value else { return None };
    if root.is_null() {
        return None;
    }
    let lines: Vec<&str> = text.lines().collect();
    let (line_number, message, fix) = match toml_line_number(&lines) {
        Some(line_number) => (
            line_number,
            "this is TOML; a job file is YAML or JSON".to_string(),
            "write key: value".into(),
        ),
        None => {
            let first_line = root_text.lines().next().unwrap_or_default();
            let is_key = |key: &&str| !key.is_empty() && key.chars().all(is_key_char);
            let key_and_value =
                first_line.split_once([':', '=']).map(|(key, value)| (key.trim(), value.trim()));
            let (key, value) =
                key_and_value.filter(|(key, _)| is_key(key)).unwrap_or(("command", first_line));
            let fix = format!("write {key}: {}", truncate_for_fix(value));
            let root_line = root.at.line as usize;
            (root_line, "a field is a key, a colon, a space and a value".into(), fix)
        }
    };
    let location = Location { line: line_number as u32, column: 1, origin: Origin::File };
    let issue = Issue::new(ErrorCode::WrongType, message, fix);
    let no_field = String::new();
    let no_value = String::new();
    Some(issue_to_problem(issue, location, no_field, no_value))
}

fn is_key_char(c: char) -> bool {
    c.is_ascii_alphanumeric() || matches!(c, '_' | '-' | '.' | '$')
}

fn truncate_for_fix(text: &str) -> String {
    let truncated: String = text.chars().take(FIX_TEXT_CHARS_MAX).collect();
    if truncated.len() < text.len() { format!("{truncated}...") } else { truncated }
}

/// The number of the first line that is neither empty nor a comment, if that line looks like TOML:
/// `[section]` or `key = "text"`.
fn toml_line_number(lines: &[&str]) -> Option<usize> {
    let has_content = |line: &&str| !line.is_empty() && !line.starts_with('#');
    let (index, first_line) =
        lines.iter().map(|line| line.trim()).enumerate().find(|(_, line)| has_content(line))?;
    let section = first_line.trim_start_matches('[').trim_end_matches(']');
    let is_name = |text: &str| !text.is_empty() && text.chars().all(is_key_char);
    let is_section = first_line.starts_with('[') && first_line.ends_with(']') && is_name(section);
    let looks_like_toml_value = |value: &str| {
        value.starts_with(|c: char| c.is_ascii_digit() || matches!(c, '"' | '\'' | '[' | '{'))
            || matches!(value, "true" | "false")
    };
    let is_assignment = first_line
        .split_once('=')
        .is_some_and(|(key, value)| is_name(key.trim()) && looks_like_toml_value(value.trim()));
    (is_section || is_assignment).then_some(index + 1)
}

/// Finds whitespace that YAML does not accept as a separator: a tab or a non-ASCII space in the
/// indentation, or a non-ASCII space after `:` or `-`. Returns the column and the character.
fn find_invalid_whitespace(line: &str) -> Option<(usize, char)> {
    let mut text_before = String::new();
    for (index, c) in line.chars().enumerate() {
        let is_indentation = text_before.trim().is_empty();
        let is_indenting_tab = c == '\t' && is_indentation;
        let is_non_ascii_space = !c.is_ascii() && c.is_whitespace();
        let is_separator = is_indentation || text_before.ends_with([':', '-']);
        if is_indenting_tab || (is_non_ascii_space && is_separator) {
            return Some((index + 1, c)).filter(|_| !line.trim().is_empty());
        }
        text_before.push(c);
    }
    None
}

/// A line that looks like `key: value`, found without a YAML parser.
struct FieldLine<'a> {
    /// The line number, counted from 1.
    line_number: usize,
    /// The column at which the value begins, counted from 1.
    value_column: usize,
    key: &'a str,
    value: &'a str,
}

/// Finds the `key: value` lines of a text. Skips block scalars, which may contain anything.
fn find_field_lines<'a>(lines: &[&'a str]) -> Vec<FieldLine<'a>> {
    let mut fields = Vec::new();
    // Inside a block scalar: the indentation of the block's key.
    let mut block_key_indent = None;
    for (index, line) in lines.iter().enumerate() {
        let indent = line.len() - line.trim_start_matches(' ').len();
        if line.trim().is_empty() || block_key_indent.is_some_and(|key_indent| indent > key_indent)
        {
            continue;
        }
        block_key_indent = None;
        let text = line.trim_start_matches([' ', '-']);
        let Some((key, value)) = text.split_once(": ") else { continue };
        if key.is_empty() || !key.chars().all(is_key_char) {
            continue;
        }
        let value = value.trim();
        if value.starts_with(['|', '>']) {
            block_key_indent = Some(indent);
            continue;
        }
        let column = line.trim_end().chars().count() - value.chars().count() + 1;
        fields.push(FieldLine { line_number: index + 1, value_column: column, key, value });
    }
    fields
}

impl FieldLine<'_> {
    /// Checks the value for common quoting mistakes. Returns the message and the fix.
    fn find_mistake(&self) -> Option<(String, String)> {
        let value = self.value;
        let first_char = value.chars().next()?;
        let message = match first_char {
            '*' | '&' | '!' | '%' | '@' | '`' => {
                format!("a string that begins with {first_char} needs quotes")
            }
            '"' | '\'' => match scan_quoted_string(value) {
                QuoteScanResult::InvalidEscape(c) => {
                    // A backslash before a symbol, as in `\$`, was meant as a shell escape, so drop
                    // it. Keep a backslash before a letter or digit, as in `C:\data`.
                    let quoted_text = value.trim_matches('"');
                    let backslash = if c.is_alphanumeric() { "\\" } else { "" };
                    let unescaped =
                        quoted_text.replace(&format!("\\{c}"), &format!("{backslash}{c}"));
                    let message = format!("\\{c} is not a valid escape in double quotes");
                    return Some((message, self.quoting_fix(&unescaped)));
                }
                QuoteScanResult::TrailingText => "unexpected text after the closing quote".into(),
                QuoteScanResult::Unclosed => {
                    return Some((
                        "the quote is not closed".into(),
                        format!("close it with {first_char}"),
                    ));
                }
                QuoteScanResult::Closed => return None,
            },
            '[' | '{' => {
                let closing_bracket = if first_char == '[' { ']' } else { '}' };
                match value.rfind(closing_bracket) {
                    Some(end) if end + 1 < value.len() => {
                        "unexpected text after the bracket".into()
                    }
                    Some(_) => return None,
                    None => {
                        let fix = format!("close it with {closing_bracket}, or quote the string");
                        return Some(("the bracket is not closed".into(), fix));
                    }
                }
            }
            _ if value.contains(": ") || value.ends_with(':') => {
                "a string with a colon and a space needs quotes".into()
            }
            _ => return None,
        };
        Some((message, self.quoting_fix(value)))
    }

    /// The fix that puts `text` in single quotes.
    fn quoting_fix(&self, text: &str) -> String {
        if text.chars().count() > FIX_TEXT_CHARS_MAX {
            let key = self.key;
            return format!("put it into single quotes, or on a line of its own below {key}: |");
        }
        format!("write {}: '{}'", self.key, text.replace('\'', "''"))
    }
}

/// The result of scanning a quoted string for its closing quote.
enum QuoteScanResult {
    /// The quote is closed, and at most a comment follows.
    Closed,
    Unclosed,
    /// More text follows the closing quote.
    TrailingText,
    /// A backslash is followed by this character, which is not a valid escape.
    InvalidEscape(char),
}

fn scan_quoted_string(value: &str) -> QuoteScanResult {
    let mut chars = value.chars();
    let quote = chars.next();
    while let Some(c) = chars.next() {
        if c == '\\' && quote == Some('"') {
            match chars.next() {
                Some(escape) if !"0abtnvfre \"/\\N_LPxuU\t".contains(escape) => {
                    return QuoteScanResult::InvalidEscape(escape);
                }
                _ => continue,
            }
        }
        if Some(c) == quote {
            let rest = chars.as_str();
            // Inside single quotes, `''` is an escaped quote.
            if quote == Some('\'') && rest.starts_with('\'') {
                chars.next();
                continue;
            }
            let is_value_complete = rest.is_empty() || rest.trim_start().starts_with('#');
            return if is_value_complete {
                QuoteScanResult::Closed
            } else {
                QuoteScanResult::TrailingText
            };
        }
    }
    QuoteScanResult::Unclosed
}

#[cfg(test)]
mod tests {
    use crate::spec::{Draft, JobSpec};

    #[test]
    fn syntax_errors_report_their_location_and_a_valid_fix() {
        for (text, location, message, fix) in [
            ("command: echo \"loss: 3\"", "1:10", "colon", "write command: 'echo \"loss: 3\"'"),
            ("a: 1\ncommand: *.sh\n", "2:10", "begins with *", "write command: '*.sh'"),
            ("command: @job", "1:10", "begins with @", "write command: '@job'"),
            ("command: `date`", "1:10", "begins with `", "write command: '`date`'"),
            ("command: %h", "1:10", "begins with %", "write command: '%h'"),
            (
                "command: \"echo \\$HOME\"",
                "1:10",
                "\\$ is not a valid escape",
                "write command: 'echo $HOME'",
            ),
            (
                "workdir: \"C:\\data\"",
                "1:10",
                "\\d is not a valid escape",
                "write workdir: 'C:\\data'",
            ),
            ("command: \"/a b/c\" --x", "1:10", "text after", "write command: '\"/a b/c\" --x'"),
            ("command: 'a' it", "1:10", "text after", "write command: '''a'' it'"),
            ("command: [ -f x ] && y", "1:10", "text after", "write command: '[ -f x ] && y'"),
            ("command: \"a\nnodes: 2\n", "1:10", "not closed", "close it"),
            ("nodes: 1\ncommand:\u{a0}a\n", "2:9", "no-break space", "plain space"),
            ("resources:\n\tgpus: 1\n", "2:1", "tab", "spaces"),
            ("[job]\nnodes = 2\n", "1:1", "TOML", "key: value"),
            ("# mine\nnodes = 2\ncommand = \"a\"\n", "2:1", "TOML", "key: value"),
            ("command:echo x", "1:1", "a space", "write command: echo x"),
            ("command= echo x", "1:1", "a space", "write command: echo x"),
            ("python3 train.py", "1:1", "a space", "write command: python3 train.py"),
            ("checkpoint: {resume_args: -r ${A} }", "1:31", "braces", "quotes"),
            ("args: [a, ${A}]", "1:12", "braces", "quotes"),
            ("env: {\n  A: ${B}\n }", "2:7", "braces", "quotes"),
            ("a: 1\n  b: 2\n", "2:4", "cannot be read", "one column"),
        ] {
            let problems = JobSpec::from_yaml(text).unwrap_err();
            let problem = &problems.list()[0];
            assert_eq!(problem.at.to_string(), location, "{text}\n{problems}");
            assert!(problem.message.contains(message), "{text}: {}", problem.message);
            assert!(problem.fix.contains(fix), "{text}: {}", problem.fix);
            if let Some(fixed_line) =
                problem.fix.strip_prefix("write ").filter(|fix| fix.starts_with("command"))
            {
                let job = JobSpec::from_yaml(fixed_line)
                    .unwrap_or_else(|problems| panic!("{fixed_line}\n{problems}"));
                assert!(job.command.is_some());
            }
        }
    }

    #[test]
    fn markdown_fences_are_stripped_and_line_numbers_are_kept() {
        let parse_job = |text: &str| Draft::read(text.as_bytes(), None).validate();
        assert_eq!(parse_job("```yaml\ncommand: a\n```\n").unwrap().name(), "a");
        let problems = parse_job("\n```\nnodes: x\ncommand: a\n```").unwrap_err();
        assert_eq!(problems.list()[0].at.line, 3);
        let job_with_block = parse_job("command: |\n  cat <<E\n  ```\n  E\n").unwrap();
        assert!(job_with_block.to_json().contains("```"));
    }

    #[test]
    fn json_files_may_have_comments_and_trailing_commas() {
        let text = "{\n  // how many\n  \"nodes\": 2, /* so\n many */\n  \
            \"args\": [\"//\", \"#\",],\n  # x\n  \"command\": \"a\",\n}";
        let job = JobSpec::from_yaml(text).unwrap_or_else(|problems| panic!("{problems}"));
        assert_eq!((job.nodes.min(), job.args.len()), (2, 2));
        assert!(JobSpec::from_yaml("// mine\n/* all */ {\"command\": \"a\"}\n").is_ok());
        let problems = JobSpec::from_yaml("{\n\"nodes\": 2 // two\n\"command\": 1}").unwrap_err();
        assert_eq!(problems.list()[0].at.to_string(), "3:1");
        assert!(
            JobSpec::from_json("{\"command\": \"a\",}").is_err(),
            "stored JSON is parsed strictly"
        );
    }
}
