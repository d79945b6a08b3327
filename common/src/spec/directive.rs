//! `#YARD` lines: the fields that a script sets in the comments at its head.

use super::problem::{Issue, shown};
use super::typography::plain;
use super::walk::INNER_FIELDS;
use crate::ErrorCode;
use std::borrow::Cow;

/// What a line of a script says.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Line<'a> {
    /// A field and its value.
    Set(String, Cow<'a, str>),
    /// A line that begins as a directive and is none.
    Bad(Issue),
    /// A comment that may be meant as a directive: what to write then.
    Comment(String),
    /// A directive of another system, which begins so.
    Foreign(&'static str),
    /// Anything else.
    Other,
}

/// How other systems begin theirs. `#$` is one with an option behind it: `#$HOME` is a comment.
const FOREIGN: [&str; 6] = ["#SBATCH", "#PBS", "#BSUB", "#$ -", "#COBALT", "#FLUX:"];

/// Fields whose values are the user's own texts.
pub(super) fn is_text(path: &str) -> bool {
    path.starts_with("env.") || path.starts_with("labels.")
}

pub(super) fn read(line: &str) -> Line<'_> {
    if let Some(rest) = line.strip_prefix("#YARD") {
        return match assignment(rest) {
            Ok((path, value)) => Line::Set(path, value),
            Err(issue) => Line::Bad(issue),
        };
    }
    if let Some(system) = FOREIGN.iter().find(|head| line.starts_with(**head)) {
        return Line::Foreign(system.trim_end_matches([' ', '-', ':']));
    }
    let inner = line.trim_start().strip_prefix('#').map(str::trim_start).unwrap_or_default();
    let is_ours = inner.get(..4).is_some_and(|word| word.eq_ignore_ascii_case("yard"));
    match is_ours.then(|| assignment(&inner[4..])) {
        Some(Ok((path, value))) => Line::Comment(format!("write #YARD {path}={}", shown(&value))),
        Some(Err(_)) | None => Line::Other,
    }
}

/// Reads ` nodes=2`, ` nodes: 2`, ` --nodes 2` and ` --nodes=2`, each with a remark behind it.
fn assignment(rest: &str) -> Result<(String, Cow<'_, str>), Issue> {
    let bad = || {
        let fix = "write #YARD key=value, such as #YARD nodes=2";
        Issue::new(ErrorCode::Syntax, "this line is not a valid directive", fix)
    };
    let separated = rest.strip_prefix(':').unwrap_or(rest);
    if separated.len() == rest.len() && !rest.starts_with(char::is_whitespace) {
        return Err(bad());
    }
    let text = without_remark(separated).trim();
    let is_key = |c: char| c.is_ascii_alphanumeric() || "_-.[]".contains(c);
    let end = text.find(|c: char| !is_key(c)).unwrap_or(text.len());
    let (key, tail) = text.split_at(end);
    let flag = key.strip_prefix("--");
    let tail = tail.trim_start();
    let signed = tail.strip_prefix('=').or_else(|| tail.strip_prefix(':'));
    let value = match (signed, flag) {
        (Some(value), _) => value.trim(),
        (None, Some(_)) if tail.is_empty() => "true",
        (None, Some(_)) => tail,
        (None, None) => return Err(bad()),
    };
    let path = match flag {
        // `--env LR=3` and `--set nodes=2` name the field behind them.
        Some("env") => return named("env.", value).ok_or_else(bad),
        Some("set") => return named("", value).ok_or_else(bad),
        Some(flag) => {
            let field = flag.replace('-', "_");
            let inner = INNER_FIELDS.iter().find(|(name, _)| *name == field);
            inner.map_or(field, |(_, path)| (*path).to_string())
        }
        None => key.to_string(),
    };
    if path.is_empty() {
        return Err(bad());
    }
    let is_second = |word: &str| {
        let name = word.split(['=', ':']).next().unwrap_or_default();
        word.starts_with("--")
            || (word.contains('=') && !name.is_empty() && name.chars().all(is_key))
    };
    let is_free = is_text(&path) || value.starts_with(['"', '\'', '[', '{']);
    if !is_free && value.split_whitespace().skip(1).any(is_second) {
        let fix = "write a #YARD line for each field";
        return Err(Issue::new(ErrorCode::Syntax, "this line sets two fields", fix));
    }
    let value = if is_text(&path) { without_quotes(value) } else { value.into() };
    Ok((path, value))
}

fn named<'a>(prefix: &str, assignment: &'a str) -> Option<(String, Cow<'a, str>)> {
    let (name, value) = assignment.split_once('=')?;
    Some((format!("{prefix}{}", plain(name)), without_quotes(value.trim())))
}

/// The text up to a `#` behind white space, as shells and YAML have it, unless it is in quotes.
fn without_remark(text: &str) -> &str {
    let mut before = ' ';
    let mut quote = None;
    for (at, c) in text.char_indices() {
        match quote {
            Some(open) if c == open => quote = None,
            Some(_) => {}
            None if c == '#' && before.is_whitespace() => return &text[..at],
            // A quote in a word is an apostrophe; one that nothing closes is none either.
            None if matches!(c, '"' | '\'') && !before.is_alphanumeric() => {
                quote = Some(c).filter(|c| text[at + 1..].contains(*c));
            }
            None => {}
        }
        before = c;
    }
    text
}

/// The text without quotes around the whole of it.
fn without_quotes(text: &str) -> Cow<'_, str> {
    let within = |quote: char| text.strip_prefix(quote)?.strip_suffix(quote);
    if let Some(inner) = within('\'').filter(|inner| !inner.contains('\'')) {
        return inner.into();
    }
    match within('"') {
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

    fn set(line: &str) -> Option<String> {
        match read(line) {
            Line::Set(path, value) => Some(format!("{path} {value}")),
            _ => None,
        }
    }

    #[test]
    fn fields_are_set_in_the_forms_that_people_know() {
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
            assert_eq!(set(line).as_deref(), Some(expected), "{line}");
        }
    }

    #[test]
    fn what_is_no_directive_is_told_where_it_may_be_meant_so() {
        for line in ["#YARDnodes=4", "#YARD nodes 2", "#YARD", "#YARD nodes=2 resources.cpus=4"] {
            assert!(matches!(read(line), Line::Bad(_)), "{line}");
        }
        for line in ["# YARD nodes=2", "#yard nodes=2", "  #YARD nodes=2", "# yard: nodes=2"] {
            assert_eq!(read(line), Line::Comment("write #YARD nodes=2".into()), "{line}");
        }
        for (line, system) in
            [("#PBS -l x", "#PBS"), ("#$ -l gpu=1", "#$"), ("#BSUB -n 4", "#BSUB")]
        {
            assert_eq!(read(line), Line::Foreign(system));
        }
        for line in ["", "# a yard is long", "##YARD nodes=2", "#$HOME", "echo #YARD", "# yards=3"]
        {
            assert_eq!(read(line), Line::Other, "{line}");
        }
    }
}
