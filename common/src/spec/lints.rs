//! Lints of a valid job that may not do what its author expects. If the job could then succeed with
//! a wrong result, a new one is refused: see [`super::checks`]. Otherwise it gets a warning.
//!
//! A [`Node`] here is a node of the job file's syntax tree. A [`Walk`] tracks the current field of
//! that tree, and collects the warnings.

pub(super) mod commands;
mod launchers;
pub(super) mod outline;
mod parameters;
mod shell;
mod steps;
mod variables;
pub(super) mod wrappers;

use super::checks::Check;
use super::job::JobFields;
use super::run::Command;
use super::tree::{Node, Style, Value};
use super::typography::is_typographic_quote;
use super::walk::{MapView, Walk};

/// The words of a shell script, without their quotes. `None` stands for an operator, such as `;`.
pub(super) fn shell_words_and_operators(script: &str) -> impl Iterator<Item = Option<String>> {
    shell::scan(script).tokens.into_iter().map(|token| (!token.is_operator).then_some(token.text))
}

/// Warns about likely mistakes in `env`, `command`, `prepare`, `args` and `shell`.
pub(super) fn lint_job(job: &JobFields, map: &MapView<'_>, walk: &mut Walk) {
    // A client has checked the text that the user wrote, and has added inherited variables since.
    if walk.is_canonical {
        return;
    }
    if let Some(env) = map.get("env") {
        walk.within("env", |walk| lint_env(env, walk));
    }
    for (key, command) in [("command", &job.command), ("prepare", &job.prepare)] {
        let (Some(node), Some(command)) = (map.get(key), command) else { continue };
        walk.within(key, |walk| match command {
            Command::Shell(line) => lint_shell_command(node, line.as_str(), walk),
            Command::Exec(_) => {
                lint_program(node, walk);
                lint_arguments(node, walk);
            }
        });
    }
    if let Some(args) = map.get("args") {
        walk.within("args", |walk| lint_arguments(args, walk));
    }
    if let (Some(node), Some([shell])) = (map.get("shell"), job.shell.as_deref()) {
        let message = format!("{shell} will treat the command as a file name");
        walk.within("shell", |walk| walk.warn(&node.at, message, format!("write [{shell}, -c]")));
    }
}

/// Warns about `env` values that rely on shell expansion, or that start with a typographic quote.
fn lint_env(env: &Node, walk: &mut Walk) {
    let Value::Map(entries) = &env.value else { return };
    let text_of = |node: &Node| match &node.value {
        Value::Scalar(text, _) => text.clone(),
        Value::List(_) | Value::Map(_) => String::new(),
    };
    let unexpanded_entries: Vec<_> =
        entries.iter().filter(|(_, node)| needs_shell_expansion(&text_of(node))).collect();
    if let Some((_, first_node)) = unexpanded_entries.first() {
        // The message names only the first three variables.
        let names: Vec<&str> =
            unexpanded_entries.iter().take(3).map(|(key, _)| key.text.as_str()).collect();
        let first_name = names[0];
        let value = text_of(first_node);
        let message = format!("~ and variables are not replaced in env: {}", names.join(", "));
        let fix = if value.contains(['"', '`', '\\', '\n']) {
            "set it in the command, where a shell replaces them".into()
        } else {
            format!("set it in the command: export {first_name}={}", quote_for_shell(&value))
        };
        walk.fail_check(Check::Variables, &first_node.at, (message, fix));
    }
    if let Some((key, node)) =
        entries.iter().find(|(_, node)| text_of(node).starts_with(is_typographic_quote))
    {
        let message = format!("typographic quotes become part of the value of {}", key.text);
        walk.fail_check(Check::Variables, &node.at, (message, "write plain quotes: \""));
    }
}

/// Quotes a value for a shell. A leading `~/` stays outside the quotes, where it is expanded.
fn quote_for_shell(value: &str) -> String {
    match value.strip_prefix("~/") {
        Some(rest) => format!("~/\"{rest}\""),
        None => format!("\"{value}\""),
    }
}

/// Whether a value is `~`, starts with `~/`, or refers to a shell variable such as `$PATH` or
/// `${HOME}`.
fn needs_shell_expansion(value: &str) -> bool {
    let is_variable = |after_dollar: &str| {
        let name = after_dollar.split(|c: char| !c.is_ascii_alphanumeric() && c != '_').next();
        let name = name.unwrap_or_default();
        let has_uppercase_start = name.starts_with(|c: char| c.is_ascii_uppercase() || c == '_');
        let has_no_lowercase = !name.bytes().any(|byte| byte.is_ascii_lowercase());
        has_uppercase_start && has_no_lowercase
            || after_dollar.starts_with('{') && after_dollar.contains('}')
    };
    value == "~" || value.starts_with("~/") || value.split('$').skip(1).any(is_variable)
}

/// The message and the fix for the first unquoted character in a shell line that resembles an ASCII
/// space, quote or dash, but is a different Unicode character.
fn unicode_lookalike_warning(line: &str) -> Option<(&'static str, &'static str)> {
    let mut previous_char = ' ';
    let mut open_quote = None;
    let mut chars = line.chars().peekable();
    while let Some(c) = chars.next() {
        let is_word_start = previous_char.is_whitespace() || previous_char == '=';
        let next_char = chars.peek().copied().unwrap_or(' ');
        match (open_quote, c) {
            (Some(open), _) => open_quote = Some(open).filter(|open| *open != c),
            (None, '"' | '\'') => open_quote = Some(c),
            (None, '#') if is_word_start => return None,
            (None, '\u{a0}' | '\u{202f}' | '\u{2007}' | '\u{3000}') => {
                return Some((
                    "a no-break space does not separate arguments",
                    "write a plain space",
                ));
            }
            (None, c) if is_word_start && is_typographic_quote(c) => {
                return Some((
                    "a shell does not treat typographic quotes as quotes",
                    "write plain quotes: \"",
                ));
            }
            (None, '\u{2010}'..='\u{2015}' | '\u{2212}')
                if is_word_start && next_char.is_alphabetic() =>
            {
                return Some((
                    "a typographic dash does not start an option",
                    "write plain dashes: --",
                ));
            }
            _ => {}
        }
        previous_char = c;
    }
    None
}

fn lint_shell_command(node: &Node, text: &str, walk: &mut Walk) {
    if let Some(problem) = text.lines().find_map(unicode_lookalike_warning) {
        walk.fail_check(Check::Arguments, &node.at, problem);
    }
    // When YAML folds lines into one, their continuation backslashes remain.
    if !text.trim_end().contains('\n') && text.contains(" \\ ") {
        let message =
            "YAML joins these lines, so the backslash turns the next space into an argument";
        let fix = "leave the backslashes out, or write the lines below command: |";
        walk.fail_check(Check::Arguments, &node.at, (message, fix));
    }
}

/// The scalar items of a list, each with its text and style.
fn scalar_items(node: &Node) -> impl Iterator<Item = (&Node, &str, Style)> {
    let items = match &node.value {
        Value::List(items) => items.as_slice(),
        Value::Scalar(..) | Value::Map(_) => &[],
    };
    items.iter().filter_map(|item| match &item.value {
        Value::Scalar(text, style) => Some((item, text.as_str(), *style)),
        Value::List(_) | Value::Map(_) => None,
    })
}

/// Warns if the first item of an argument list seems to contain arguments as well as the program.
fn lint_program(node: &Node, walk: &mut Walk) {
    let Some((first_item, text, _)) = scalar_items(node).next() else { return };
    let Some((name, rest)) = text.trim().split_once(char::is_whitespace) else { return };
    // A path may contain spaces, so there is no warning unless an option follows the space.
    if name.contains('/') && !rest.trim_start().starts_with('-') {
        return;
    }
    let items_look_like_lines =
        scalar_items(node).count() > 1 && scalar_items(node).all(|(_, text, _)| text.contains(' '));
    let fix = if items_look_like_lines {
        "write the lines below command: |, each on its own".to_string()
    } else {
        format!("write each argument as its own item: [{name}, ...], or the command as one line")
    };
    let message =
        format!("the first item is the program, so \"{text}\" is treated as one program name");
    walk.warn(&first_item.at, message, fix);
}

/// Warns about the first argument that looks like two arguments, or starts with a typographic quote
/// or dash.
fn lint_arguments(node: &Node, walk: &mut Walk) {
    for (item, text, style) in scalar_items(node) {
        let option_and_value = text.split_once(' ').filter(|(option, _)| !option.contains('='));
        if let Some((option, value)) =
            option_and_value.filter(|_| text.starts_with('-') && style == Style::Plain)
        {
            let message = format!("\"{text}\" is passed as one argument");
            let fix = format!("write two: {option}, \"{}\"", value.trim());
            return walk.fail_check(Check::Arguments, &item.at, (message, fix));
        }
        let first_char = text.chars().next().unwrap_or(' ');
        if is_typographic_quote(first_char)
            || matches!(first_char, '\u{2010}'..='\u{2015}' | '\u{2212}')
        {
            let message = "this argument starts with a typographic quote or dash";
            let fix = "write a plain quote or dash";
            return walk.fail_check(Check::Arguments, &item.at, (message, fix));
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::spec::Draft;

    /// The warnings of a job, which must be valid.
    fn warnings_of(yaml: &str) -> Vec<String> {
        let draft = Draft::read(yaml.as_bytes(), None);
        draft.validate().unwrap_or_else(|problems| panic!("{yaml}\n{problems}"));
        draft.warnings().iter().map(ToString::to_string).collect()
    }

    #[test]
    fn likely_mistakes_get_a_warning_with_location_and_fix() {
        for (yaml, location, fix) in [
            ("command: a\nenv: { DATA: ~/data }", "line 2: env: ", "export DATA=~/\"data\""),
            ("command: a\nenv: { PATH: '/x:$PATH' }", "line 2: env: ", "export PATH=\"/x:$PATH\""),
            ("command: a\nenv: { A: '${HOME}/x' }", "line 2: env: ", "export A=\"${HOME}/x\""),
            ("command: a\nenv: { A: “x y” }", "line 2: env: ", "plain quotes"),
            ("command: “echo x”", "line 1: command: ", "plain quotes"),
            ("command: a –lr 3", "line 1: command: ", "plain dashes"),
            ("command: a\u{a0}b", "line 1: command: ", "plain space"),
            ("command: a \\\n  --lr 1", "line 1: command: ", "command: |"),
            ("command: [cd /tmp, make all]", "line 1: command: ", "command: |"),
            ("command: [python3 a.py, --lr]", "line 1: command: ", "[python3, ...]"),
            ("command: [a, --lr 1]", "line 1: command: ", "--lr, \"1\""),
            ("command: a\nargs: [--epochs 10]", "line 2: args: ", "--epochs, \"10\""),
            ("command: a\nshell: [/bin/zsh]", "line 2: shell: ", "[/bin/zsh, -c]"),
            ("command: a\nsweep: { seed: [0-9] }", "line 2: sweep.seed: ", "write 0..9"),
        ] {
            let warnings = warnings_of(yaml);
            assert_eq!(warnings.len(), 1, "{yaml}: {warnings:?}");
            assert!(
                warnings[0].starts_with(location) && warnings[0].contains(fix),
                "{yaml}: {}",
                warnings[0]
            );
        }
    }

    #[test]
    fn special_characters_get_a_warning_only_where_they_may_do_harm() {
        for yaml in [
            "command: python3 train.py --name \"it’s – mine\"",
            "command: |\n  set -e\n  make \\\n    all\n  echo “done”x # –x",
            "command: [/opt/my program, \"--title My run\", --a=b c]",
            "command: a\nenv: { A: 'pa$word', B: 'a$', C: '$1', D: a~b }",
            "command: a\nsweep: { seed: 0..9, opt: [adam, sgd], day: [2024-05] }",
        ] {
            let warnings = warnings_of(yaml);
            // The exception: `“done”` has a typographic quote at the start of a word, and gets a
            // warning.
            let expected_count = usize::from(yaml.contains("“done”"));
            assert_eq!(warnings.len(), expected_count, "{yaml}: {warnings:?}");
        }
    }
}
