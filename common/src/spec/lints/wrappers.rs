//! Finds a wrapper script that does not pass its arguments on to the program that it starts. Such a
//! script is called a *sink*, because the arguments are lost in it.

use super::outline::ShellOutline;
use super::shell::{self, Token};
use super::steps::{self, ReadScript};
use crate::spec::interpreter::{self, InlineCode, normalize_script};
use crate::spec::job::JobFields;
use crate::spec::run::Command;

/// The maximum number of nested scripts that are followed.
const DEPTH_MAX: usize = 4;

/// A shell script that ignores the arguments that are appended to a job's command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ArgumentSink {
    /// A script file, by its path in the command.
    File(String),
    /// The text after `-c`, as in `uv run bash -c TEXT`. A job whose whole command is
    /// `[bash, -c, TEXT]` is an exception: see [`find_argument_sink`].
    InlineScript,
}

/// The script that drops the arguments that are appended to the job's command; `None` if no such
/// script is found. `read_script` returns the text of a script, given its path in the command.
///
/// The job's own shell text is a `command` that is a string, or the `TEXT` of `[bash, -c, TEXT]`.
/// It is never reported as the sink, because the coordinator warns about it.
#[must_use]
pub fn find_argument_sink(
    job: &JobFields,
    read_script: &dyn Fn(&str) -> Option<String>,
) -> Option<ArgumentSink> {
    match job.command.as_ref()? {
        Command::Exec(words) => {
            let words: Vec<&str> =
                words.iter().chain(&job.args).map(|word| word.as_str()).collect();
            // In `[bash, -c, TEXT]`, the text is the job's own shell text.
            let text_index = 2;
            if inline_script_index(&words) == Some(text_index) {
                return sink_in_script(words[text_index], None, read_script, DEPTH_MAX);
            }
            sink_in_command(&words, read_script, DEPTH_MAX)
        }
        Command::Shell(text) => {
            let text = normalize_script(text.as_str());
            let shell = job.shell_command();
            if steps::effective_shell(&shell, &text).is_empty() {
                return None;
            }
            // A command of one line gets the arguments at its end. A script of several lines must
            // pass them on itself.
            let suffix = if text.trim().contains('\n') { "" } else { " \"$@\"" };
            sink_in_script(&format!("{}{suffix}", text.trim()), None, read_script, DEPTH_MAX)
        }
    }
}

/// The sink of the arguments that are appended to the command `words`, if there is one.
fn sink_in_command(
    words: &[&str],
    read_script: ReadScript<'_>,
    remaining_depth: usize,
) -> Option<ArgumentSink> {
    let remaining_depth = remaining_depth.checked_sub(1)?;
    if let Some(index) = inline_script_index(words) {
        // The word after the text becomes `$0`. If that word is missing, or is the forwarded
        // `"$@"`, the first appended argument becomes `$0`, and is lost.
        if words.get(index + 1).is_none_or(|word| uses_arguments(word)) {
            return Some(ArgumentSink::InlineScript);
        }
        let sink = Some(ArgumentSink::InlineScript);
        return sink_in_script(words[index], sink, read_script, remaining_depth);
    }
    let mut operands = words.iter().copied().filter(|word| !word.starts_with('-'));
    let first_operand = operands.clone().next()?;
    let operand_after_shell =
        operands.clone().skip_while(|word| !steps::is_posix_shell(word)).nth(1);
    // A runner such as `uv run` may precede the script. Only the first file name counts, because
    // `python3 a.py b.sh` does not run `b.sh`.
    let script_by_name =
        operands.find(|word| word.contains('.')).filter(|word| word.ends_with(".sh"));
    let path = operand_after_shell.or(script_by_name).unwrap_or(first_operand);
    let text = read_script(path)?;
    let text = normalize_script(&text);
    let is_shell_script = if text.starts_with("#!") {
        !steps::effective_shell(&crate::spec::run::DEFAULT_SHELL, &text).is_empty()
    } else {
        operand_after_shell.or(script_by_name).is_some()
    };
    let sink = Some(ArgumentSink::File(path.into()));
    is_shell_script.then(|| sink_in_script(&text, sink, read_script, remaining_depth))?
}

/// The sink of a script's arguments. If the script does not use them, the result is
/// `sink_if_unused`. If exactly one command gets them, the search continues in that command.
/// Otherwise the result is `None`.
fn sink_in_script(
    script: &str,
    sink_if_unused: Option<ArgumentSink>,
    read_script: ReadScript<'_>,
    remaining_depth: usize,
) -> Option<ArgumentSink> {
    let tokens = shell::tokenize(script)?;
    let ends_command = |token: &Token| token.is_operator && !token.raw.contains(['<', '>']);
    let commands = tokens.split(ends_command).map(steps::strip_command_prefixes);
    let is_consumer = |words: &&[Token]| match words {
        [program, ..] if ["echo", "printf"].contains(&program.text.as_str()) => false,
        // These read the arguments without naming them.
        [program, ..] if ["getopts", "shift"].contains(&program.text.as_str()) => true,
        // So does an option parser that the script includes, such as Kaldi's `parse_options.sh`.
        [program, file] if [".", "source"].contains(&program.text.as_str()) => {
            ["option", "args"].iter().any(|part| file.text.contains(part))
        }
        // `for NAME` without `in` iterates over the arguments.
        [keyword, _] if keyword.text == "for" => true,
        _ => words.iter().any(|word| uses_arguments(&word.raw)),
    };
    // An assignment such as `LR=$1` also uses the arguments. Search all tokens for one, because
    // `strip_command_prefixes` has removed the assignments from `commands`.
    let has_assignment =
        tokens.iter().any(|token| token.raw.contains('=') && uses_arguments(&token.raw));
    let consumers: Vec<&[Token]> = commands.filter(is_consumer).collect();
    match consumers.as_slice() {
        _ if has_assignment => None,
        [] => sink_if_unused,
        [words] => {
            let texts: Vec<&str> = words.iter().map(|word| word.text.as_str()).collect();
            sink_in_command(&texts, read_script, remaining_depth)
        }
        _ => None,
    }
}

/// The index of the text that a POSIX shell runs with `-c`.
fn inline_script_index(words: &[&str]) -> Option<usize> {
    let mut code_arguments = interpreter::find_inline_code(words).into_iter();
    code_arguments
        .find(|InlineCode { by: interpreter, .. }| steps::is_posix_shell(interpreter.name()))
        .map(|InlineCode { at: index, .. }| index)
}

/// Whether a word expands positional parameters, such as `"$@"` or `${1:-a}`.
fn uses_arguments(word: &str) -> bool {
    ShellOutline::of(word).uses_arguments
}
