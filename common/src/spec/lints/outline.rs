//! The facts about a job's shell text that decide how it is run. Comments and quoted text do not
//! count.

use super::shell::{self, Expansion, Token};
use super::steps::ShellOptions;

/// How many times the length of a text is read, including the commands that are nested in it.
const READINGS_MAX: usize = 8;
/// Words after which a command begins.
const COMMAND_PREFIXES: [&str; 12] =
    ["!", "{", "builtin", "command", "do", "elif", "else", "if", "then", "time", "until", "while"];
/// Commands that only prepare the environment, and are never the training program.
const SETUP_COMMANDS: [&str; 11] =
    [".", "cd", "conda", "echo", "export", "mkdir", "module", "pip", "set", "source", "ulimit"];

/// What a shell text does, including its substitutions and the code that it passes to `eval` or
/// `trap`. A part that the parser cannot read is assumed to need every check: it counts as steps,
/// a substitution, an `exec` and a `wait`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ShellOutline {
    /// Whether it has a pipeline, a `||`, or commands on several lines or with `;` between them.
    pub has_steps: bool,
    /// Whether it has a `$(...)`, a `<(...)` or backquotes.
    pub has_substitution: bool,
    /// Whether it runs `set +e`.
    pub disables_errexit: bool,
    /// Whether it runs `exec`.
    pub has_exec: bool,
    /// Whether it runs `wait` with arguments.
    pub waits_for_processes: bool,
    /// Whether it expands `PIPESTATUS`.
    pub reads_pipe_status: bool,
    /// Whether it expands `$@`.
    pub places_arguments: bool,
    /// Whether it expands any positional parameter, such as `$@` or `$1`.
    pub uses_arguments: bool,
}

impl ShellOutline {
    /// Reads a shell text.
    #[must_use]
    pub fn of(text: &str) -> ShellOutline {
        let mut outline = ShellOutline::default();
        let mut pending = vec![text.to_string()];
        let mut remaining_bytes = READINGS_MAX * text.len();
        while let Some(text) = pending.pop() {
            let Some(bytes) = remaining_bytes.checked_sub(text.len()) else {
                outline.add_unread_text();
                break;
            };
            remaining_bytes = bytes;
            outline.add_text(&text, &mut pending);
        }
        outline
    }

    /// Adds the facts of a text, and appends the texts that are nested in it to `nested`.
    fn add_text(&mut self, text: &str, nested: &mut Vec<String>) {
        let shell::Scan { tokens, expanded_documents, unread } = shell::scan(text);
        if !unread.is_empty() {
            self.add_unread_text();
        }
        let lines = tokens.split(|token| token.raw == "\n").filter(|line| !line.is_empty());
        self.has_steps |= lines.count() > 1
            || tokens.iter().any(|token| token.is_operator && token.raw.contains([';', '|']));
        for command in tokens.split(ends_command) {
            self.add_command(&words_of(command), nested);
        }
        let words = tokens.iter().map(|token| token.raw.as_str()).chain([unread]);
        let in_words = words.flat_map(|word| shell::expansions(word, false));
        let in_documents = expanded_documents.iter().flat_map(|text| shell::expansions(text, true));
        for expansion in in_words.chain(in_documents) {
            match expansion {
                Expansion::Substitution(commands) => {
                    self.has_substitution = true;
                    nested.push(commands.into());
                }
                Expansion::Parameter(name) => {
                    self.reads_pipe_status |= name.starts_with("PIPESTATUS");
                    self.places_arguments |= name.starts_with('@');
                    self.uses_arguments |=
                        name.starts_with(|first| matches!(first, '@' | '*' | '1'..='9'));
                }
            }
        }
    }

    fn add_command(&mut self, words: &[&str], nested: &mut Vec<String>) {
        match words {
            ["set", arguments @ ..] => {
                let mut options = ShellOptions::default();
                options.apply(arguments.iter().copied());
                self.disables_errexit |= options.errexit == Some(false);
            }
            ["exec", ..] => self.has_exec = true,
            ["wait", _, ..] => self.waits_for_processes = true,
            ["eval", arguments @ ..] => nested.push(arguments.join(" ")),
            ["trap", code, ..] => nested.push((*code).into()),
            _ => {}
        }
    }

    fn add_unread_text(&mut self) {
        self.has_steps = true;
        self.has_substitution = true;
        self.has_exec = true;
        self.waits_for_processes = true;
    }
}

/// Whether a job's shell text may fail to pass the job's arguments to the training program.
#[must_use]
pub fn script_may_drop_arguments(script: &str) -> bool {
    let script = script.trim();
    if ShellOutline::of(script).uses_arguments {
        return false;
    }
    if let Some((first_line, _)) = script.split_once('\n') {
        // A shell script of several lines gets the arguments only as `$@`, which it does not use. A
        // Python script is the training program itself.
        return !(first_line.starts_with("#!") && first_line.contains("python"));
    }
    // The arguments are appended to the line, so only its last command gets them, unless the line
    // ends with a comment.
    let line = format!("{script} \"$@\"");
    let tokens = shell::scan(&line).tokens;
    let may_be_program = |command: &[Token]| match command.split_last() {
        Some((end, _)) if end.is_operator && end.raw.contains('|') => true,
        Some((end, words)) if end.raw == ";" || end.raw == "&&" => {
            words_of(words).first().is_some_and(|name| !SETUP_COMMANDS.contains(name))
        }
        Some(_) | None => false,
    };
    !ShellOutline::of(&line).places_arguments
        || tokens.split_inclusive(ends_command).any(may_be_program)
}

fn ends_command(token: &Token) -> bool {
    token.is_operator && !token.is_redirection()
}

/// The name and the arguments of a command, without keywords, assignments and redirections.
fn words_of(command: &[Token]) -> Vec<&str> {
    let mut words = Vec::new();
    let mut tokens = command.iter();
    while let Some(token) = tokens.next() {
        let is_prefix = token.is_assignment() || COMMAND_PREFIXES.contains(&token.raw.as_str());
        if token.is_redirection() || words.is_empty() && token.raw == "function" {
            // Skip the target, or the function's name.
            tokens.next();
        } else if !(words.is_empty() && is_prefix) {
            words.push(token.text.as_str());
        }
    }
    words
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_are_dropped_unless_the_program_gets_them() {
        let cases = [
            ("t", false),
            ("cd a && . env/bin/activate; A=1 t >log 2>&1", false),
            ("monitor & t", false),
            ("t --note 'a | b; c # d'", false),
            ("t \"$@\" | tee log", false),
            ("cd a\nt --lr \"$2\"", false),
            ("#!/usr/bin/python3\nprint('it')", false),
            ("t && evaluate", true),
            ("t;evaluate", true),
            ("t|tee log", true),
            ("t # \"$@\"", true),
            ("t | awk '{print $1}'", true),
            ("cd a\n# t \"$@\"\nt", true),
        ];
        let is_wrong =
            |(text, may_drop): &(&str, bool)| script_may_drop_arguments(text) != *may_drop;
        let wrong: Vec<(&str, bool)> = cases.into_iter().filter(is_wrong).collect();
        assert_eq!(wrong, []);
    }
}
