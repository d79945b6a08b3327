//! Why a text is no job file, in words that help: what a reader of YAML reports is where it gave
//! up, and not what the author did.
//!
//! The text is looked at line by line, in the way in which people write it. What is not recognised
//! gets a general message.

use super::problem::{Issue, Problem};
use super::tree::{At, Node, Origin, Style, Value, place};
use crate::ErrorCode;
use std::borrow::Cow;

/// Characters of a text that is written out in a fix.
const TEXT_CHARS_MAX: usize = 60;

/// What an author did, and where.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Slip {
    /// From 1.
    pub(super) line: usize,
    /// In characters from 1.
    pub(super) column: usize,
    pub(super) message: String,
    pub(super) fix: String,
}

/// The text without the lines ``` that chats and pages in Markdown put around it.
pub(super) fn without_fence(text: &str) -> Cow<'_, str> {
    let is_fence = |line: &str| line.trim_start().starts_with("```");
    if !text.lines().find(|line| !line.trim().is_empty()).is_some_and(is_fence) {
        return text.into();
    }
    // Empty lines in their place: the others keep their numbers.
    let lines = text.lines().map(|line| if is_fence(line) { "" } else { line });
    lines.collect::<Vec<&str>>().join("\n").into()
}

/// Why a reader of YAML gave up at this place.
pub(super) fn explain(text: &str, line: usize, column: usize) -> Slip {
    let lines: Vec<&str> = text.lines().collect();
    let slip = |line, column, message: &str, fix: &str| Slip {
        line,
        column,
        message: message.into(),
        fix: fix.into(),
    };
    if let Some(line) = toml_line(&lines) {
        return slip(line, 1, "this is TOML; a job file is YAML or JSON", "write key: value");
    }
    for (index, line) in lines.iter().enumerate().take(line) {
        if let Some((column, c)) = odd_space(line) {
            let (message, fix) = match c {
                '\t' => ("the indentation contains a tab", "indent with spaces"),
                _ => ("this line contains a no-break space", "write a plain space"),
            };
            return slip(index + 1, column, message, fix);
        }
    }
    let fields = fields(&lines);
    let before = fields.iter().rev().filter(|field| field.line <= line).take(3);
    for field in before {
        if let Some((message, fix)) = field.slip() {
            return Slip { line: field.line, column: field.column, message, fix };
        }
    }
    let fix =
        "align the keys of a mapping in one column, and quote strings with special characters";
    slip(line, column, "this cannot be read as YAML", fix)
}

/// Why a file that is one text or list is no job.
pub(super) fn of_root(root: &Node, text: &str) -> Option<Problem> {
    let Value::Scalar(whole, Style::Plain) = &root.value else { return None };
    if root.is_null() {
        return None;
    }
    let lines: Vec<&str> = text.lines().collect();
    let (line, message, fix) = match toml_line(&lines) {
        Some(line) => (
            line,
            "this is TOML; a job file is YAML or JSON".to_string(),
            "write key: value".into(),
        ),
        None => {
            let first = whole.lines().next().unwrap_or_default();
            let is_key = |key: &&str| !key.is_empty() && key.chars().all(is_key_char);
            let sign = first.split_once([':', '=']).map(|(key, value)| (key.trim(), value.trim()));
            let (key, value) = sign.filter(|(key, _)| is_key(key)).unwrap_or(("command", first));
            let fix = format!("write {key}: {}", shortened(value));
            (root.at.line as usize, "a field is a key, a colon, a space and a value".into(), fix)
        }
    };
    let at = At { line: line as u32, column: 1, origin: Origin::File };
    let issue = Issue::new(ErrorCode::WrongType, message, fix);
    Some(place(issue, at, String::new(), String::new()))
}

fn is_key_char(c: char) -> bool {
    c.is_ascii_alphanumeric() || matches!(c, '_' | '-' | '.' | '$')
}

fn shortened(text: &str) -> String {
    let short: String = text.chars().take(TEXT_CHARS_MAX).collect();
    if short.len() < text.len() { format!("{short}...") } else { short }
}

/// The first line that says something, if it is one of TOML: `[section]` or `key = "text"`.
fn toml_line(lines: &[&str]) -> Option<usize> {
    let says = |line: &&str| !line.is_empty() && !line.starts_with('#');
    let (index, first) = lines.iter().map(|line| line.trim()).enumerate().find(|(_, l)| says(l))?;
    let section = first.trim_start_matches('[').trim_end_matches(']');
    let is_name = |text: &str| !text.is_empty() && text.chars().all(is_key_char);
    let is_section = first.starts_with('[') && first.ends_with(']') && is_name(section);
    let is_value = |value: &str| {
        value.starts_with(|c: char| c.is_ascii_digit() || matches!(c, '"' | '\'' | '[' | '{'))
            || matches!(value, "true" | "false")
    };
    let is_field = first
        .split_once('=')
        .is_some_and(|(key, value)| is_name(key.trim()) && is_value(value.trim()));
    (is_section || is_field).then_some(index + 1)
}

/// White space that YAML does not take for any, where it would part keys and values.
fn odd_space(line: &str) -> Option<(usize, char)> {
    let mut before = String::new();
    for (index, c) in line.chars().enumerate() {
        let is_head = before.trim().is_empty();
        if c == '\t' && is_head
            || !c.is_ascii() && c.is_whitespace() && (is_head || before.ends_with([':', '-']))
        {
            return Some((index + 1, c)).filter(|_| !line.trim().is_empty());
        }
        before.push(c);
    }
    None
}

/// A line `key: value`, as far as it can be told without reading YAML.
struct Field<'a> {
    line: usize,
    /// Where the value begins.
    column: usize,
    key: &'a str,
    value: &'a str,
}

/// The fields of a text but for what stands in blocks, which may look like anything.
fn fields<'a>(lines: &[&'a str]) -> Vec<Field<'a>> {
    let mut fields = Vec::new();
    let mut block = None;
    for (index, line) in lines.iter().enumerate() {
        let indent = line.len() - line.trim_start_matches(' ').len();
        if line.trim().is_empty() || block.is_some_and(|outer| indent > outer) {
            continue;
        }
        block = None;
        let text = line.trim_start_matches([' ', '-']);
        let Some((key, value)) = text.split_once(": ") else { continue };
        if key.is_empty() || !key.chars().all(is_key_char) {
            continue;
        }
        let value = value.trim();
        if value.starts_with(['|', '>']) {
            block = Some(indent);
            continue;
        }
        let column = line.chars().count() - line.trim_end().chars().count();
        let column = line.chars().count() - column - value.chars().count() + 1;
        fields.push(Field { line: index + 1, column, key, value });
    }
    fields
}

impl Field<'_> {
    fn slip(&self) -> Option<(String, String)> {
        let value = self.value;
        let first = value.chars().next()?;
        let slip = match first {
            '*' | '&' | '!' | '%' | '@' | '`' => {
                format!("a string that begins with {first} needs quotes")
            }
            '"' | '\'' => match end_of_quote(value) {
                End::Escape(c) => {
                    // A shell needs \$ in double quotes; `C:\data` has its backslashes.
                    let inner = value.trim_matches('"');
                    let backslash = if c.is_alphanumeric() { "\\" } else { "" };
                    let plain = inner.replace(&format!("\\{c}"), &format!("{backslash}{c}"));
                    let message = format!("\\{c} is not a valid escape in double quotes");
                    return Some((message, self.in_quotes(&plain)));
                }
                End::Behind => "unexpected text after the closing quote".into(),
                End::Missing => {
                    return Some((
                        "the quote is not closed".into(),
                        format!("close it with {first}"),
                    ));
                }
                End::Whole => return None,
            },
            '[' | '{' => {
                let last = if first == '[' { ']' } else { '}' };
                match value.rfind(last) {
                    Some(end) if end + 1 < value.len() => {
                        "unexpected text after the bracket".into()
                    }
                    Some(_) => return None,
                    None => {
                        let fix = format!("close it with {last}, or quote the string");
                        return Some(("the bracket is not closed".into(), fix));
                    }
                }
            }
            _ if value.contains(": ") || value.ends_with(':') => {
                "a string with a colon and a space needs quotes".into()
            }
            _ => return None,
        };
        Some((slip, self.in_quotes(value)))
    }

    fn in_quotes(&self, text: &str) -> String {
        if text.chars().count() > TEXT_CHARS_MAX {
            let key = self.key;
            return format!("put it into single quotes, or on a line of its own below {key}: |");
        }
        format!("write {}: '{}'", self.key, text.replace('\'', "''"))
    }
}

/// How a text in quotes ends.
enum End {
    Whole,
    Missing,
    /// With text behind the quote.
    Behind,
    /// Before that is something that is not a valid escape.
    Escape(char),
}

fn end_of_quote(value: &str) -> End {
    let mut chars = value.chars();
    let quote = chars.next();
    while let Some(c) = chars.next() {
        if c == '\\' && quote == Some('"') {
            match chars.next() {
                Some(escape) if !"0abtnvfre \"/\\N_LPxuU\t".contains(escape) => {
                    return End::Escape(escape);
                }
                _ => continue,
            }
        }
        if Some(c) == quote {
            let rest = chars.as_str();
            if quote == Some('\'') && rest.starts_with('\'') {
                chars.next();
                continue;
            }
            let is_end = rest.is_empty() || rest.trim_start().starts_with('#');
            return if is_end { End::Whole } else { End::Behind };
        }
    }
    End::Missing
}

#[cfg(test)]
mod tests {
    use crate::spec::{Draft, Features, JobSpec};

    #[test]
    fn what_is_no_yaml_is_told_at_its_place_with_what_to_write() {
        for (text, place, message, fix) in [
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
            ("a: 1\n  b: 2\n", "2:4", "cannot be read", "one column"),
        ] {
            let found = JobSpec::from_yaml(text).unwrap_err();
            let first = &found.list()[0];
            assert_eq!(first.at.to_string(), place, "{text}\n{found}");
            assert!(first.message.contains(message), "{text}: {}", first.message);
            assert!(first.fix.contains(fix), "{text}: {}", first.fix);
            if let Some(line) =
                first.fix.strip_prefix("write ").filter(|fix| fix.starts_with("command"))
            {
                let job =
                    JobSpec::from_yaml(line).unwrap_or_else(|found| panic!("{line}\n{found}"));
                assert!(job.command.is_some());
            }
        }
    }

    #[test]
    fn fences_of_markdown_are_left_out_and_lines_keep_their_numbers() {
        let job = |text: &str| Draft::read(text.as_bytes(), None).validate(&Features::all());
        assert_eq!(job("```yaml\ncommand: a\n```\n").unwrap().name(), "a");
        let found = job("\n```\nnodes: x\ncommand: a\n```").unwrap_err();
        assert_eq!(found.list()[0].at.line, 3);
        let block = job("command: |\n  cat <<E\n  ```\n  E\n").unwrap();
        assert!(block.to_json().contains("```"));
    }

    #[test]
    fn json_may_have_comments_and_a_last_comma() {
        let text = "{\n  // how many\n  \"nodes\": 2, /* so\n many */\n  \
            \"args\": [\"//\", \"#\",],\n  # x\n  \"command\": \"a\",\n}";
        let job = JobSpec::from_yaml(text).unwrap_or_else(|found| panic!("{found}"));
        assert_eq!((job.nodes.min(), job.args.len()), (2, 2));
        assert!(JobSpec::from_yaml("// mine\n/* all */ {\"command\": \"a\"}\n").is_ok());
        let found = JobSpec::from_yaml("{\n\"nodes\": 2 // two\n\"command\": 1}").unwrap_err();
        assert_eq!(found.list()[0].at.to_string(), "3:1");
        assert!(JobSpec::from_json("{\"command\": \"a\",}").is_err(), "what is stored is strict");
    }
}
