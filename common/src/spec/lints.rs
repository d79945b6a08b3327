//! Lints: what a valid job does that its author may not expect. It is told, and never refused: the
//! texts of users are their own.

pub(super) mod commands;
mod launchers;
mod shell;
mod steps;
mod variables;

use super::job::JobFields;
use super::run::Command;
use super::tree::{Node, Style, Value};
use super::typography::is_typographic_quote;
use super::walk::{MapView, Walk};

pub(super) fn tell(job: &JobFields, map: &MapView<'_>, walk: &mut Walk<'_>) {
    if let Some(env) = map.get("env") {
        walk.within("env", |walk| variables(env, walk));
    }
    for (key, command) in [("command", &job.command), ("prepare", &job.prepare)] {
        let (Some(node), Some(command)) = (map.get(key), command) else { continue };
        walk.within(key, |walk| match command {
            Command::Shell(line) => of_line(node, line.as_str(), walk),
            Command::Exec(_) => {
                program(node, walk);
                words(node, walk);
            }
        });
    }
    if let Some(args) = map.get("args") {
        walk.within("args", |walk| words(args, walk));
    }
    if let (Some(node), [shell]) = (map.get("shell"), job.shell.as_slice()) {
        let message = format!("{shell} will treat the command as a file name");
        walk.within("shell", |walk| walk.warn(&node.at, message, format!("write [{shell}, -c]")));
    }
}

/// Values that a shell would have changed.
fn variables(env: &Node, walk: &mut Walk<'_>) {
    let Value::Map(entries) = &env.value else { return };
    let text = |node: &Node| match &node.value {
        Value::Scalar(text, _) => text.clone(),
        Value::List(_) | Value::Map(_) => String::new(),
    };
    let expected: Vec<_> = entries.iter().filter(|(_, node)| expects_shell(&text(node))).collect();
    if let Some((_, first)) = expected.first() {
        let names: Vec<&str> = expected.iter().take(3).map(|(key, _)| key.text.as_str()).collect();
        let name = names[0];
        let value = text(first);
        let message = format!("~ and variables are not replaced in env: {}", names.join(", "));
        let fix = if value.contains(['"', '`', '\\', '\n']) {
            "set it in the command, where a shell replaces them".into()
        } else {
            format!("set it in the command: export {name}={}", for_shell(&value))
        };
        walk.warn(&first.at, message, fix);
    }
    if let Some((key, node)) =
        entries.iter().find(|(_, n)| text(n).starts_with(is_typographic_quote))
    {
        let message = format!("typographic quotes become part of the value of {}", key.text);
        walk.warn(&node.at, message, "write plain quotes: \"");
    }
}

/// `~/data` loses its meaning in quotes.
fn for_shell(value: &str) -> String {
    match value.strip_prefix("~/") {
        Some(rest) => format!("~/\"{rest}\""),
        None => format!("\"{value}\""),
    }
}

/// Whether a value begins with `~/`, or names a variable as shells do: `$PATH`, `${HOME}`.
fn expects_shell(value: &str) -> bool {
    let is_variable = |rest: &str| {
        let name = rest.split(|c: char| !c.is_ascii_alphanumeric() && c != '_').next();
        let name = name.unwrap_or_default();
        let is_capital = name.starts_with(|c: char| c.is_ascii_uppercase() || c == '_');
        let is_whole = !name.bytes().any(|b| b.is_ascii_lowercase());
        is_capital && is_whole || rest.starts_with('{') && rest.contains('}')
    };
    value == "~" || value.starts_with("~/") || value.split('$').skip(1).any(is_variable)
}

/// A character that no shell and no program takes for what it looks like.
fn look_alike(line: &str) -> Option<(&'static str, &'static str)> {
    let mut before = ' ';
    let mut quote = None;
    let mut rest = line.chars().peekable();
    while let Some(c) = rest.next() {
        let begins = before.is_whitespace() || before == '=';
        let next = rest.peek().copied().unwrap_or(' ');
        match (quote, c) {
            (Some(open), _) => quote = Some(open).filter(|open| *open != c),
            (None, '"' | '\'') => quote = Some(c),
            (None, '#') if begins => return None,
            (None, '\u{a0}' | '\u{202f}' | '\u{2007}' | '\u{3000}') => {
                return Some((
                    "a no-break space does not separate arguments",
                    "write a plain space",
                ));
            }
            (None, c) if begins && is_typographic_quote(c) => {
                return Some((
                    "a shell does not treat typographic quotes as quotes",
                    "write plain quotes: \"",
                ));
            }
            (None, '\u{2010}'..='\u{2015}' | '\u{2212}') if begins && next.is_alphabetic() => {
                return Some((
                    "a typographic dash does not start an option",
                    "write plain dashes: --",
                ));
            }
            _ => {}
        }
        before = c;
    }
    None
}

fn of_line(node: &Node, text: &str, walk: &mut Walk<'_>) {
    if let Some((message, fix)) = text.lines().find_map(look_alike) {
        walk.warn(&node.at, message, fix);
    }
    // Lines that YAML has folded into one keep the backslashes of their ends.
    if !text.trim_end().contains('\n') && text.contains(" \\ ") {
        let message =
            "YAML joins these lines, so the backslash turns the next space into an argument";
        walk.warn(
            &node.at,
            message,
            "leave the backslashes out, or write the lines below command: |",
        );
    }
}

/// The items of a list that are single values.
fn texts(node: &Node) -> impl Iterator<Item = (&Node, &str, Style)> {
    let items = match &node.value {
        Value::List(items) => items.as_slice(),
        Value::Scalar(..) | Value::Map(_) => &[],
    };
    items.iter().filter_map(|item| match &item.value {
        Value::Scalar(text, style) => Some((item, text.as_str(), *style)),
        Value::List(_) | Value::Map(_) => None,
    })
}

/// A program whose name has its arguments in it.
fn program(node: &Node, walk: &mut Walk<'_>) {
    let Some((first, text, _)) = texts(node).next() else { return };
    let Some((name, rest)) = text.trim().split_once(char::is_whitespace) else { return };
    // A path may have spaces.
    if name.contains('/') && !rest.trim_start().starts_with('-') {
        return;
    }
    let are_lines = texts(node).count() > 1 && texts(node).all(|(_, text, _)| text.contains(' '));
    let fix = if are_lines {
        "write the lines below command: |, each on its own".to_string()
    } else {
        format!("write each argument as its own item: [{name}, ...], or the command as one line")
    };
    let message =
        format!("the first item is the program, so \"{text}\" is treated as one program name");
    walk.warn(&first.at, message, fix);
}

/// Words that look like several, or like others.
fn words(node: &Node, walk: &mut Walk<'_>) {
    for (item, text, style) in texts(node) {
        let pair = text.split_once(' ').filter(|(option, _)| !option.contains('='));
        if let Some((option, value)) =
            pair.filter(|_| text.starts_with('-') && style == Style::Plain)
        {
            let message = format!("\"{text}\" is passed as one argument");
            let fix = format!("write two: {option}, \"{}\"", value.trim());
            return walk.warn(&item.at, message, fix);
        }
        let first = text.chars().next().unwrap_or(' ');
        if is_typographic_quote(first) || matches!(first, '\u{2010}'..='\u{2015}' | '\u{2212}') {
            let message = "this argument starts with a typographic quote or dash";
            return walk.warn(&item.at, message, "write a plain quote or dash");
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::spec::{Draft, Features};

    /// What is told of a job that is taken.
    fn told(yaml: &str) -> Vec<String> {
        let draft = Draft::read(yaml.as_bytes(), None);
        draft.validate(&Features::all()).unwrap_or_else(|problems| panic!("{yaml}\n{problems}"));
        draft.warnings().iter().map(ToString::to_string).collect()
    }

    #[test]
    fn what_may_be_meant_otherwise_is_told_with_its_place_and_fix() {
        for (yaml, place, fix) in [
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
            let found = told(yaml);
            assert_eq!(found.len(), 1, "{yaml}: {found:?}");
            assert!(found[0].starts_with(place) && found[0].contains(fix), "{yaml}: {}", found[0]);
        }
    }

    #[test]
    fn ordinary_jobs_are_told_nothing() {
        for yaml in [
            "command: python3 train.py --name \"it’s – mine\"",
            "command: |\n  set -e\n  make \\\n    all\n  echo “done”x # –x",
            "command: [/opt/my program, \"--title My run\", --a=b c]",
            "command: a\nenv: { A: 'pa$word', B: 'a$', C: '$1', D: a~b }",
            "command: a\nsweep: { seed: 0..9, opt: [adam, sgd], day: [2024-05] }",
        ] {
            let found = told(yaml);
            let expected = usize::from(yaml.contains("“done”"));
            assert_eq!(found.len(), expected, "{yaml}: {found:?}");
        }
    }
}
