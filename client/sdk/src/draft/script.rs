//! Scripts as jobs: detects script files, and selects their interpreters.

use crate::error::Error;
use yard_common::spec::Draft;
use yard_common::spec::interpreter::{find_inline_code, normalize_script};
use yard_common::spec::run::DEFAULT_SHELL;

/// The supported interpreters, each with the option that takes a whole script as one argument.
const INTERPRETERS: [(&str, &str); 12] = [
    ("bash", "-c"),
    ("sh", "-c"),
    ("dash", "-c"),
    ("zsh", "-c"),
    ("ksh", "-c"),
    ("fish", "-c"),
    ("python", "-c"),
    ("perl", "-e"),
    ("ruby", "-e"),
    ("node", "-e"),
    ("julia", "-e"),
    ("Rscript", "-e"),
];

/// File extensions, each with the interpreter for a script that has no shebang line. Scripts with
/// other extensions run under bash.
const INTERPRETERS_BY_EXTENSION: [(&str, &str); 10] = [
    ("py", "python3"),
    ("pl", "perl"),
    ("rb", "ruby"),
    ("js", "node"),
    ("jl", "julia"),
    ("R", "Rscript"),
    ("r", "Rscript"),
    ("zsh", "zsh"),
    ("ksh", "ksh"),
    ("fish", "fish"),
];

fn file_extension(file_name: Option<&str>) -> Option<&str> {
    file_name.and_then(|file_name| file_name.rsplit_once('.')).map(|(_, extension)| extension)
}

/// Whether a file is a script, judging by its extension, a shebang, or a `#YARD` or `#SBATCH`
/// directive in its first 100 lines.
pub(super) fn is_script(file_name: Option<&str>, bytes: &[u8]) -> bool {
    let is_directive = |line: &[u8]| line.starts_with(b"#YARD") || line.starts_with(b"#SBATCH");
    match file_extension(file_name) {
        Some("yaml" | "yml" | "json") => false,
        Some("sh" | "bash") => true,
        Some(extension)
            if INTERPRETERS_BY_EXTENSION
                .iter()
                .any(|(known_extension, _)| *known_extension == extension) =>
        {
            true
        }
        _ => {
            bytes.starts_with(b"#!")
                || bytes.split(|byte| *byte == b'\n').take(100).any(is_directive)
        }
    }
}

/// Makes the whole script the job's command, and sets `shell` to the script's interpreter.
pub(super) fn set_script_as_command(
    draft: &mut Draft,
    file_name: Option<&str>,
    bytes: &[u8],
) -> Result<(), Error> {
    let text = String::from_utf8_lossy(bytes);
    let text = &*normalize_script(&text);
    let interpreter_line = text.lines().next().and_then(|first_line| first_line.strip_prefix("#!"));
    let interpreter_line =
        interpreter_line.map_or_else(|| default_interpreter(file_name), str::to_string);
    // Drop `-` and `--`, which end the options: the `-c` or `-e` that is appended below would no
    // longer be read as an option.
    let is_not_end_of_options = |word: &&str| !matches!(*word, "-" | "--");
    let mut words: Vec<&str> =
        interpreter_line.split_whitespace().filter(is_not_end_of_options).collect();
    // Find the last word that starts the command of a supported interpreter. Search from the end,
    // since the interpreter may follow another program, such as `env`. If there is no such word,
    // use the last word without a dash. That is less reliable, because it may be an option's value,
    // as in `bash -o pipefail`.
    let program_index = (0..words.len())
        .rfind(|index| accepts_inline_code(&words[*index..]))
        .or_else(|| words.iter().rposition(|word| !word.starts_with('-')));
    let program = program_index.map_or("", |index| program_name(words[index]));
    let Some(inline_code_option) = inline_code_option_of(program) else {
        let fix = format!("run it as a command: yard submit -- {program} SCRIPT");
        return Err(Error::invalid(format!("cannot pass a script to {program:?}"), fix));
    };
    words.push(inline_code_option);
    let origin = "script";
    // A shell script without `#!` names no shell, so it stops at its first failure.
    if text.starts_with("#!") || words != DEFAULT_SHELL {
        draft.set_words("shell", &words, origin);
    }
    draft.set_text("command", text, origin);
    Ok(())
}

fn program_name(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or_default()
}

/// The option with which a supported interpreter takes a whole script.
fn inline_code_option_of(program: &str) -> Option<&'static str> {
    let matches_program = |(interpreter, _): &&(&str, &str)| {
        let version = program.strip_prefix(interpreter);
        // python3 and python3.11 are python; pythonista is not.
        version.is_some_and(|version| version.chars().all(|c| c.is_ascii_digit() || c == '.'))
    };
    INTERPRETERS.iter().find(matches_program).map(|(_, option)| *option)
}

/// Whether `words` are a supported interpreter and its options, so that inline code may follow.
fn accepts_inline_code(words: &[&str]) -> bool {
    let option = words.first().and_then(|path| inline_code_option_of(program_name(path)));
    option.is_some_and(|option| {
        let command: Vec<&str> = words.iter().copied().chain([option, "CODE"]).collect();
        find_inline_code(&command).iter().any(|code| code.at == command.len() - 1)
    })
}

/// The interpreter command for a script without a shebang line: by its extension, or else bash.
fn default_interpreter(file_name: Option<&str>) -> String {
    let extension = file_extension(file_name);
    let entry = INTERPRETERS_BY_EXTENSION
        .iter()
        .find(|(known_extension, _)| Some(*known_extension) == extension);
    entry.map_or("/bin/bash".into(), |(_, program)| format!("/usr/bin/env {program}"))
}
