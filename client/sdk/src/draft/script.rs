//! Scripts as jobs: which files are scripts, and what runs them.

use crate::error::Error;
use yard_common::spec::Draft;
use yard_common::spec::interpreter::plain_text;

/// What interprets scripts, and how it is handed a whole script as one word.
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

/// What runs scripts with such names. None of them begins as bash would have it.
const EXTENSIONS: [(&str, &str); 10] = [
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

fn extension(name: Option<&str>) -> Option<&str> {
    name.and_then(|name| name.rsplit_once('.')).map(|(_, extension)| extension)
}

/// Whether a file is a script: it is named as one, says so in its first two bytes, or has lines of
/// one.
pub(super) fn is_script(name: Option<&str>, bytes: &[u8]) -> bool {
    let marked = |line: &[u8]| line.starts_with(b"#YARD") || line.starts_with(b"#SBATCH");
    match extension(name) {
        Some("yaml" | "yml" | "json") => false,
        Some("sh" | "bash") => true,
        Some(other) if EXTENSIONS.iter().any(|(known, _)| *known == other) => true,
        _ => bytes.starts_with(b"#!") || bytes.split(|b| *b == b'\n').take(100).any(marked),
    }
}

/// Makes the whole script the command, run by the interpreter that its first line names.
pub(super) fn add_script(draft: &mut Draft, name: Option<&str>, bytes: &[u8]) -> Result<(), Error> {
    let text = String::from_utf8_lossy(bytes);
    let text = &*plain_text(&text);
    let shebang = text.lines().next().and_then(|first| first.strip_prefix("#!"));
    let shebang = shebang.map_or_else(|| without_shebang(name), str::to_string);
    // What ends the options would end them before ours.
    let ends = |word: &&str| !matches!(*word, "-" | "--");
    let mut words: Vec<&str> = shebang.split_whitespace().filter(ends).collect();
    let program = words.iter().rev().find(|word| !word.starts_with('-')).copied();
    let program = program.unwrap_or_default().rsplit('/').next().unwrap_or_default();
    let known = |(name, _): &&(&str, &str)| {
        let rest = program.strip_prefix(name);
        // python3 and python3.11 are python; pythonista is not.
        rest.is_some_and(|rest| rest.chars().all(|c| c.is_ascii_digit() || c == '.'))
    };
    let Some((_, flag)) = INTERPRETERS.iter().find(known) else {
        let fix = format!("run it as a command: yard submit -- {program} SCRIPT");
        return Err(Error::invalid(format!("cannot pass a script to {program:?}"), fix));
    };
    words.push(flag);
    draft.set_words("shell", &words, "script");
    draft.set_text("command", text, "script");
    Ok(())
}

/// What runs a script that does not say it, as `sh` itself does; what its name says goes before.
fn without_shebang(name: Option<&str>) -> String {
    let extension = extension(name);
    let known = EXTENSIONS.iter().find(|(known, _)| Some(*known) == extension);
    known.map_or("/bin/bash".into(), |(_, program)| format!("/usr/bin/env {program}"))
}
