//! Input: files, standard input, and answers of the user.

use crate::failure::{Failure, exit};
use crate::output::say;
use crate::terminal::Silent;
use std::io::{self, BufRead, IsTerminal, Read};
use std::path::Path;
use yard_common::limits::JOB_FILE_BYTES_MAX;
use yard_sdk::Error;
use yard_sdk::input::{TOO_LARGE_FIX, text};
use zeroize::Zeroizing;

/// The shortest passphrase that somebody may choose.
const PASSPHRASE_BYTES_MIN: usize = 8;
/// Jobs from which on a change is asked for again.
pub(crate) const ASK_ABOVE: usize = 10;

/// All of standard input, as text: read as a file is.
///
/// # Errors
/// If it cannot be read, is too large, or is not text.
pub fn all_of_standard_input() -> Result<String, Error> {
    text(&standard_input()?, "standard input")
}

fn standard_input() -> Result<Vec<u8>, Error> {
    let mut bytes = Vec::new();
    let mut bounded = io::stdin().lock().take(JOB_FILE_BYTES_MAX as u64 + 1);
    bounded.read_to_end(&mut bytes).map_err(|error| Error::local(&error, ""))?;
    if bytes.len() > JOB_FILE_BYTES_MAX {
        let message = format!("standard input has more than {JOB_FILE_BYTES_MAX} bytes");
        return Err(Error::invalid(message, TOO_LARGE_FIX));
    }
    Ok(bytes)
}

/// The content of a file that the user named; `-` is standard input.
pub(crate) fn read(path: &Path, bytes_max: usize) -> Result<Vec<u8>, Error> {
    if path == Path::new("-") {
        return standard_input();
    }
    yard_sdk::input::read(path, bytes_max)
}

/// A passphrase that is chosen now: from the first line of a file, or asked for twice.
///
/// # Errors
/// If it cannot be read, is too short, or is repeated differently.
pub fn new_passphrase(file: Option<&Path>) -> Result<Zeroizing<Vec<u8>>, Failure> {
    let first = passphrase(file, "a passphrase for the secret encryption keys")?;
    if first.len() < PASSPHRASE_BYTES_MIN {
        let message = format!("the passphrase must have at least {PASSPHRASE_BYTES_MIN} bytes");
        return Err(Failure::usage(message, "use several words"));
    }
    if file.is_none() && passphrase(None, "the passphrase again")? != first {
        return Err(Failure::usage(
            "the passphrases do not match",
            "run the command again; nothing was written",
        ));
    }
    Ok(first)
}

/// The passphrase of a backup: from the first line of a file, or asked for.
///
/// # Errors
/// If it cannot be read, or there is neither a file nor a terminal.
pub fn passphrase(file: Option<&Path>, what: &str) -> Result<Zeroizing<Vec<u8>>, Failure> {
    let mut line = match file {
        // What is asked on a terminal is not shown, and from nowhere else is anything read unasked.
        None if !io::stdin().is_terminal() => {
            let message = format!("cannot prompt for {what}: standard input is not a terminal");
            return Err(Failure::usage(message, "pass it in a file: --passphrase-file FILE"));
        }
        None => {
            say(&format!("enter {what} (input is hidden):"));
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
///
/// # Errors
/// If the user declines, or there is no terminal.
pub fn confirm_word(question: &str, word: &str, yes: bool) -> Result<(), Failure> {
    if yes {
        return Ok(());
    }
    if !io::stdin().is_terminal() {
        return Err(Failure::usage(
            format!("{question} Cannot confirm without a terminal"),
            "add --yes",
        ));
    }
    say(&format!("{question} Type {word} to continue:"));
    let mut answer = String::new();
    let read = io::stdin().lock().read_line(&mut answer);
    if read.is_ok() && answer.trim() == word {
        Ok(())
    } else {
        Err(Failure::new(exit::REFUSED, "nothing was changed", ""))
    }
}

/// Asks, unless `yes` was given. Without a terminal nobody could answer: refused.
///
/// # Errors
/// If the user declines, or there is no terminal.
pub fn confirm(question: &str, yes: bool) -> Result<(), Failure> {
    if yes {
        return Ok(());
    }
    if !io::stdin().is_terminal() {
        return Err(Failure::usage(
            format!("{question} Cannot confirm without a terminal"),
            "add --yes",
        ));
    }
    say(&format!("{question} [y/N]"));
    let mut answer = String::new();
    let read = io::stdin().lock().read_line(&mut answer);
    if read.is_ok() && matches!(answer.trim(), "y" | "Y" | "yes") {
        Ok(())
    } else {
        Err(Failure::new(exit::REFUSED, "nothing was changed", ""))
    }
}
