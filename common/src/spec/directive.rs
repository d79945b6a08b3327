//! `#YARD` directives: comment lines at the top of a script that set job fields.

use super::problem::{Issue, escaped_excerpt};
use super::typography::normalize_typography;
use super::walk::NESTED_FIELD_PATHS;
use crate::ErrorCode;
use std::borrow::Cow;

/// The meaning of one line of a script.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum ScriptLine<'a> {
    /// A valid directive, with the path of the field that it sets, and the value.
    Set(String, Cow<'a, str>),
    /// A line that starts with `#YARD`, but is not a valid directive.
    Invalid(Issue),
    /// A comment that may be meant as a directive, with the suggested fix.
    SuspectedDirective(String),
    /// A directive of another scheduler, with its prefix, such as `#SBATCH`.
    Foreign(&'static str),
    /// Anything else.
    Other,
}

/// The directive prefixes of other schedulers. `#$` counts only if an option follows, because
/// `#$HOME` is a comment.
const FOREIGN_PREFIXES: [&str; 6] = ["#SBATCH", "#PBS", "#BSUB", "#$ -", "#COBALT", "#FLUX:"];

/// Whether the field's value is free text, which is never parsed as YAML.
pub(super) fn is_free_text_field(path: &str) -> bool {
    path.starts_with("env.") || path.starts_with("labels.")
}

pub(super) fn classify_line(line: &str) -> ScriptLine<'_> {
    if let Some(rest) = line.strip_prefix("#YARD") {
        return match parse_directive(rest) {
            Ok((path, value)) => ScriptLine::Set(path, value),
            Err(issue) => ScriptLine::Invalid(issue),
        };
    }
    if let Some(foreign_prefix) = FOREIGN_PREFIXES.iter().find(|prefix| line.starts_with(**prefix))
    {
        return ScriptLine::Foreign(foreign_prefix.trim_end_matches([' ', '-', ':']));
    }
    let comment = line.trim_start().strip_prefix('#').map(str::trim_start).unwrap_or_default();
    let keyword = "yard";
    let starts_with_yard =
        comment.get(..keyword.len()).is_some_and(|word| word.eq_ignore_ascii_case(keyword));
    match starts_with_yard.then(|| parse_directive(&comment[keyword.len()..])) {
        Some(Ok((path, value))) => ScriptLine::SuspectedDirective(format!(
            "write #YARD {path}={}",
            escaped_excerpt(&value)
        )),
        Some(Err(_)) | None => ScriptLine::Other,
    }
}

/// Parses the text after `#YARD` into a field path and a value. After whitespace or a colon, it
/// accepts `nodes=2`, `nodes: 2`, `--nodes 2` and `--nodes=2`, each with an optional trailing
/// comment.
fn parse_directive(after_prefix: &str) -> Result<(String, Cow<'_, str>), Issue> {
    let invalid_directive = || {
        let fix = "write #YARD key=value, such as #YARD nodes=2";
        Issue::new(ErrorCode::Syntax, "this line is not a valid directive", fix)
    };
    let without_colon = after_prefix.strip_prefix(':').unwrap_or(after_prefix);
    let has_separator =
        after_prefix.starts_with(':') || after_prefix.starts_with(char::is_whitespace);
    if !has_separator {
        return Err(invalid_directive());
    }
    let text = without_comment(without_colon).trim();
    let is_key_char = |c: char| c.is_ascii_alphanumeric() || "_-.[]".contains(c);
    let key_end = text.find(|c: char| !is_key_char(c)).unwrap_or(text.len());
    let (key, after_key) = text.split_at(key_end);
    let flag = key.strip_prefix("--");
    let after_key = after_key.trim_start();
    let explicit_value = after_key.strip_prefix('=').or_else(|| after_key.strip_prefix(':'));
    let value = match (explicit_value, flag) {
        (Some(value), _) => value.trim(),
        (None, Some(_)) if after_key.is_empty() => "true",
        (None, Some(_)) => after_key,
        (None, None) => return Err(invalid_directive()),
    };
    let path = match flag {
        // In `--env LR=3` and `--set nodes=2`, the flag's value names the field.
        Some("env") => return parse_name_and_value("env.", value).ok_or_else(invalid_directive),
        Some("set") => return parse_name_and_value("", value).ok_or_else(invalid_directive),
        Some(flag) => {
            let field = flag.replace('-', "_");
            // A flag may be short for a nested field: `--gpus` sets `resources.gpus`.
            let nested_field = NESTED_FIELD_PATHS.iter().find(|(name, _)| *name == field);
            nested_field.map_or(field, |(_, path)| (*path).to_string())
        }
        None => key.to_string(),
    };
    if path.is_empty() {
        return Err(invalid_directive());
    }
    let sets_another_field = |word: &str| {
        let name = word.split(['=', ':']).next().unwrap_or_default();
        word.starts_with("--")
            || (word.contains('=') && !name.is_empty() && name.chars().all(is_key_char))
    };
    let may_contain_any_text =
        is_free_text_field(&path) || value.starts_with(['"', '\'', '[', '{']);
    if !may_contain_any_text && value.split_whitespace().skip(1).any(sets_another_field) {
        let fix = "write a #YARD line for each field";
        return Err(Issue::new(ErrorCode::Syntax, "this line sets two fields", fix));
    }
    let value = if is_free_text_field(&path) { without_quotes(value) } else { value.into() };
    Ok((path, value))
}

/// Parses `NAME=VALUE` into the field path `{prefix}NAME` and the unquoted value.
fn parse_name_and_value<'a>(prefix: &str, text: &'a str) -> Option<(String, Cow<'a, str>)> {
    let (name, value) = text.split_once('=')?;
    Some((format!("{prefix}{}", normalize_typography(name)), without_quotes(value.trim())))
}

/// Strips a trailing comment. As in shells and YAML, it starts at an unquoted `#` after whitespace.
fn without_comment(text: &str) -> &str {
    let mut previous_char = ' ';
    let mut open_quote = None;
    for (offset, c) in text.char_indices() {
        match open_quote {
            Some(open) if c == open => open_quote = None,
            Some(_) => {}
            None if c == '#' && previous_char.is_whitespace() => return &text[..offset],
            // A quote inside a word is an apostrophe, so it opens no string. Neither does an
            // unclosed quote.
            None if matches!(c, '"' | '\'') && !previous_char.is_alphanumeric() => {
                open_quote = Some(c).filter(|c| text[offset + 1..].contains(*c));
            }
            None => {}
        }
        previous_char = c;
    }
    text
}

/// Strips the quotes that enclose the whole text, if there are any.
fn without_quotes(text: &str) -> Cow<'_, str> {
    let inside_quotes = |quote: char| text.strip_prefix(quote)?.strip_suffix(quote);
    if let Some(inner) = inside_quotes('\'').filter(|inner| !inner.contains('\'')) {
        return inner.into();
    }
    match inside_quotes('"') {
        Some(inner) if !inner.contains('"') => inner.into(),
        Some(inner) if !inner.replace("\\\"", "").contains('"') => {
            inner.replace("\\\"", "\"").into()
        }
        _ => text.into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The path and value that a line sets, separated by a space.
    fn path_and_value(line: &str) -> Option<String> {
        match classify_line(line) {
            ScriptLine::Set(path, value) => Some(format!("{path} {value}")),
            _ => None,
        }
    }

    #[test]
    fn all_directive_notations_set_their_field() {
        for (line, expected) in [
            ("#YARD nodes=2", "nodes 2"),
            ("#YARD nodes = 2", "nodes 2"),
            ("#YARD nodes: 2", "nodes 2"),
            ("#YARD: nodes=2", "nodes 2"),
            ("#YARD\u{a0}nodes=2", "nodes 2"),
            ("#YARD nodes=2 # two", "nodes 2"),
            ("#YARD --nodes 2", "nodes 2"),
            ("#YARD --nodes=2", "nodes 2"),
            ("#YARD --gpus=a100:2", "resources.gpus a100:2"),
            ("#YARD --time-limit 2h", "time_limit 2h"),
            ("#YARD --hold", "hold true"),
            ("#YARD --env LR=3e-4", "env.LR 3e-4"),
            ("#YARD env.LR=3e-4 # small", "env.LR 3e-4"),
            ("#YARD env.TITLE=\"My run\"", "env.TITLE My run"),
            ("#YARD env.TITLE='My # run' # one", "env.TITLE My # run"),
            ("#YARD env.TITLE=\"a \\\"b\\\"\"", "env.TITLE a \"b\""),
            ("#YARD env.TITLE=it's mine # one", "env.TITLE it's mine"),
            ("#YARD env.COLOR=#fff", "env.COLOR #fff"),
            ("#YARD env.A=x --b=c", "env.A x --b=c"),
            ("#YARD workdir=/tmp # scratch", "workdir /tmp"),
            ("#YARD sweep.lr=[1, 2]", "sweep.lr [1, 2]"),
        ] {
            assert_eq!(path_and_value(line).as_deref(), Some(expected), "{line}");
        }
    }

    #[test]
    fn lines_that_resemble_directives_are_classified() {
        for line in ["#YARDnodes=4", "#YARD nodes 2", "#YARD", "#YARD nodes=2 resources.cpus=4"] {
            assert!(matches!(classify_line(line), ScriptLine::Invalid(_)), "{line}");
        }
        for line in ["# YARD nodes=2", "#yard nodes=2", "  #YARD nodes=2", "# yard: nodes=2"] {
            assert_eq!(
                classify_line(line),
                ScriptLine::SuspectedDirective("write #YARD nodes=2".into()),
                "{line}"
            );
        }
        for (line, prefix) in
            [("#PBS -l x", "#PBS"), ("#$ -l gpu=1", "#$"), ("#BSUB -n 4", "#BSUB")]
        {
            assert_eq!(classify_line(line), ScriptLine::Foreign(prefix));
        }
        for line in ["", "# a yard is long", "##YARD nodes=2", "#$HOME", "echo #YARD", "# yards=3"]
        {
            assert_eq!(classify_line(line), ScriptLine::Other, "{line}");
        }
    }
}
