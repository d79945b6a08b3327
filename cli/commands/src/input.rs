//! Input: files, standard input, and answers of the user.

use crate::failure::{Failure, exit};
use crate::output::say;
use crate::terminal::Silent;
use std::borrow::Cow;
use std::io::{self, BufRead, IsTerminal, Read};
use std::path::Path;
use yard_common::decode::{self, NoText};
use yard_common::limits::JOB_FILE_BYTES_MAX;
use yard_runtime::files::{self, FileError};
use zeroize::Zeroizing;

/// What to do about too much of it.
const SMALLER: &str = "put data into files of their own, and name them in the job";
/// The shortest passphrase that somebody may choose.
const PASSPHRASE_BYTES_MIN: usize = 8;
/// Jobs from which on a change is asked for again.
pub(crate) const ASK_ABOVE: usize = 10;

/// All of standard input, as text: read as a file is.
pub(crate) fn all_of_standard_input() -> Result<String, Failure> {
    text(&standard_input()?, "standard input")
}

fn standard_input() -> Result<Vec<u8>, Failure> {
    let mut bytes = Vec::new();
    let mut bounded = io::stdin().lock().take(JOB_FILE_BYTES_MAX as u64 + 1);
    bounded.read_to_end(&mut bytes).map_err(|error| Failure::local(&error, ""))?;
    if bytes.len() > JOB_FILE_BYTES_MAX {
        let message = format!("standard input has more than {JOB_FILE_BYTES_MAX} bytes");
        return Err(Failure::usage(message, SMALLER));
    }
    Ok(bytes)
}

/// Bytes as text, however an editor saved them. What is none is told with its place in `name`.
pub(crate) fn text(bytes: &[u8], name: &str) -> Result<String, Failure> {
    let told = |NoText { line, column, message, fix }| {
        let place = if line == 0 { String::new() } else { format!(":{line}:{column}") };
        Failure::usage(format!("{name}{place}: {message}"), fix)
    };
    decode::text(bytes).map(Cow::into_owned).map_err(told)
}

/// The content of a file that the user named; `-` is standard input.
pub(crate) fn read(path: &Path, bytes_max: usize) -> Result<Vec<u8>, Failure> {
    if path == Path::new("-") {
        return standard_input();
    }
    files::read(path, bytes_max).map_err(|error| match error {
        FileError::TooLarge(..) => Failure::usage(error.to_string(), SMALLER),
        error => {
            let hint = "is the path right?";
            Failure::new(exit::NOT_FOUND, crate::failure::chain(&error), hint)
        }
    })
}

/// A passphrase that is chosen now: from the first line of a file, or asked for twice.
pub(crate) fn new_passphrase(file: Option<&Path>) -> Result<Zeroizing<Vec<u8>>, Failure> {
    let first = passphrase(file, "a passphrase for the keys of secrets")?;
    if first.len() < PASSPHRASE_BYTES_MIN {
        let message = format!("a passphrase has at least {PASSPHRASE_BYTES_MIN} bytes");
        return Err(Failure::usage(message, "take several words"));
    }
    if file.is_none() && passphrase(None, "the same once more")? != first {
        return Err(Failure::usage("these were two passphrases", "nothing was written"));
    }
    Ok(first)
}

/// The passphrase of a backup: from the first line of a file, or asked for.
pub(crate) fn passphrase(file: Option<&Path>, what: &str) -> Result<Zeroizing<Vec<u8>>, Failure> {
    let mut line = match file {
        // What is asked on a terminal is not shown, and from nowhere else is anything read unasked.
        None if !io::stdin().is_terminal() => {
            let message = format!("{what} is needed, and nobody is there to answer");
            return Err(Failure::usage(message, "name a file with it: --passphrase-file FILE"));
        }
        None => {
            say(&format!("{what}, which is not shown:"));
            let _silent = Silent::take();
            let mut line = Zeroizing::new(Vec::new());
            let read = io::stdin().lock().read_until(b'\n', &mut line);
            read.map_err(|error| Failure::local(&error, ""))?;
            line
        }
        Some(file) => Zeroizing::new(read(file, JOB_FILE_BYTES_MAX)?),
    };
    let end = line.iter().position(|byte| *byte == b'\n').unwrap_or(line.len());
    line.truncate(end);
    if line.ends_with(b"\r") {
        line.truncate(end - 1);
    }
    Ok(line)
}

/// Asks before a change of many jobs, unless `yes` was given.
pub(crate) fn confirm_many(what: &str, count: usize, yes: bool) -> Result<(), Failure> {
    if yes || count <= ASK_ABOVE {
        return Ok(());
    }
    confirm(&format!("{what} {count} jobs?"), yes)
}

/// Asks for a word to be typed, unless `yes` was given: for what cannot be undone.
pub(crate) fn confirm_word(question: &str, word: &str, yes: bool) -> Result<(), Failure> {
    if yes {
        return Ok(());
    }
    if !io::stdin().is_terminal() {
        return Err(Failure::usage(format!("{question} Nobody is there to answer"), "add --yes"));
    }
    say(&format!("{question} Type {word} to go on:"));
    let mut answer = String::new();
    let read = io::stdin().lock().read_line(&mut answer);
    match read.is_ok() && answer.trim() == word {
        true => Ok(()),
        false => Err(Failure::new(exit::REFUSED, "nothing was changed", "")),
    }
}

/// Asks, unless `yes` was given. Without a terminal nobody could answer: refused.
pub(crate) fn confirm(question: &str, yes: bool) -> Result<(), Failure> {
    if yes {
        return Ok(());
    }
    if !io::stdin().is_terminal() {
        return Err(Failure::usage(format!("{question} Nobody is there to answer"), "add --yes"));
    }
    say(&format!("{question} [y/N]"));
    let mut answer = String::new();
    let read = io::stdin().lock().read_line(&mut answer);
    match read.is_ok() && matches!(answer.trim(), "y" | "Y" | "yes") {
        true => Ok(()),
        false => Err(Failure::new(exit::REFUSED, "nothing was changed", "")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn standard_input_is_read_as_files_are() {
        assert_eq!(text("\u{feff}812\r\n".as_bytes(), "x").unwrap(), "812\r\n");
        assert_eq!(text(b"\xff\xfe8\x001\x00", "x").unwrap(), "81");
        let failure = text(b"a\ngr\xfc", "standard input").unwrap_err();
        assert_eq!(failure.exit, 64);
        assert!(failure.message.starts_with("standard input:2:3: "), "{}", failure.message);
        assert_eq!(failure.hint, "save the file as UTF-8");
    }
}
