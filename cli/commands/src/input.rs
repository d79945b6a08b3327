//! Reads files and standard input, and prompts for passphrases and confirmations.

use crate::failure::{Failure, exit};
use crate::output::print_message;
use crate::terminal::EchoGuard;
use std::io::{self, BufRead, IsTerminal, Read};
use std::path::Path;
use yard_common::limits::JOB_FILE_BYTES_MAX;
use yard_sdk::Error;
use yard_sdk::input::TOO_LARGE_FIX;
use zeroize::Zeroizing;

/// The minimum length of a new passphrase.
const PASSPHRASE_BYTES_MIN: usize = 8;
/// A change to more jobs than this needs confirmation.
pub(crate) const JOBS_WITHOUT_CONFIRMATION_MAX: usize = 10;

/// Reads all of standard input, and decodes it like a text file.
///
/// # Errors
/// If it cannot be read, is too large, or is not text.
pub fn read_stdin_text() -> Result<String, Error> {
    yard_sdk::input::decode_text(&read_stdin_bytes()?, "standard input")
}

fn read_stdin_bytes() -> Result<Vec<u8>, Error> {
    let mut bytes = Vec::new();
    let mut limited_stdin = io::stdin().lock().take(JOB_FILE_BYTES_MAX as u64 + 1);
    limited_stdin.read_to_end(&mut bytes).map_err(|error| Error::local(&error, ""))?;
    if bytes.len() > JOB_FILE_BYTES_MAX {
        let message = format!("standard input has more than {JOB_FILE_BYTES_MAX} bytes");
        return Err(Error::invalid(message, TOO_LARGE_FIX));
    }
    Ok(bytes)
}

/// Reads a file of at most `bytes_max` bytes. The path `-` means standard input, whose limit is
/// [`JOB_FILE_BYTES_MAX`] instead.
pub(crate) fn read_file_or_stdin(path: &Path, bytes_max: usize) -> Result<Vec<u8>, Error> {
    if path == Path::new("-") {
        return read_stdin_bytes();
    }
    yard_sdk::input::read(path, bytes_max)
}

/// Reads a new passphrase from the first line of `file`, or else prompts for it twice.
///
/// # Errors
/// If it cannot be read, is too short, or the two entries differ.
pub fn read_new_passphrase(file: Option<&Path>) -> Result<Zeroizing<Vec<u8>>, Failure> {
    let first_entry = read_passphrase(file, "a passphrase for the backup")?;
    if first_entry.len() < PASSPHRASE_BYTES_MIN {
        let message = format!("the passphrase must have at least {PASSPHRASE_BYTES_MIN} bytes");
        return Err(Failure::usage(message, "use several words"));
    }
    if file.is_none() && read_passphrase(None, "the passphrase again")? != first_entry {
        return Err(Failure::usage(
            "the passphrases do not match",
            "run the command again; nothing was written",
        ));
    }
    Ok(first_entry)
}

/// Reads a passphrase from the first line of `file`, or else prompts for it. `description` names it
/// in the prompt.
///
/// # Errors
/// If it cannot be read, or there is neither a file nor a terminal.
pub fn read_passphrase(
    file: Option<&Path>,
    description: &str,
) -> Result<Zeroizing<Vec<u8>>, Failure> {
    let mut line = match file {
        // Never consume piped standard input unless the user asked for that.
        None if !io::stdin().is_terminal() => {
            let message =
                format!("cannot prompt for {description}: standard input is not a terminal");
            return Err(Failure::usage(message, "pass it in a file: --passphrase-file FILE"));
        }
        None => {
            print_message(&format!("enter {description} (input is hidden):"));
            let _echo_guard = EchoGuard::disable_echo();
            let mut line = Zeroizing::new(Vec::new());
            let result = io::stdin().lock().read_until(b'\n', &mut line);
            result.map_err(|error| Failure::local(&error, ""))?;
            line
        }
        Some(file) => Zeroizing::new(read_file_or_stdin(file, JOB_FILE_BYTES_MAX)?),
    };
    let line_end = line.iter().position(|byte| *byte == b'\n').unwrap_or(line.len());
    line.truncate(line_end);
    if line.ends_with(b"\r") {
        line.truncate(line_end - 1);
    }
    Ok(line)
}

/// Asks for confirmation before `verb` is applied to more than [`JOBS_WITHOUT_CONFIRMATION_MAX`]
/// jobs.
pub(crate) fn confirm_if_many_jobs(
    verb: &str,
    job_count: usize,
    skip_confirmation: bool,
) -> Result<(), Failure> {
    if skip_confirmation || job_count <= JOBS_WITHOUT_CONFIRMATION_MAX {
        return Ok(());
    }
    confirm(&format!("{verb} {job_count} jobs?"), skip_confirmation)
}

/// Confirms an irreversible action by having the user type `word`. `skip_confirmation` is the value
/// of `--yes`.
///
/// # Errors
/// If the user declines, or there is no terminal.
pub fn confirm_by_typing(
    question: &str,
    word: &str,
    skip_confirmation: bool,
) -> Result<(), Failure> {
    if skip_confirmation {
        return Ok(());
    }
    if !io::stdin().is_terminal() {
        return Err(Failure::usage(
            format!("{question} Cannot confirm without a terminal"),
            "add --yes",
        ));
    }
    print_message(&format!("{question} Type {word} to continue:"));
    let mut answer = String::new();
    let result = io::stdin().lock().read_line(&mut answer);
    if result.is_ok() && answer.trim() == word {
        Ok(())
    } else {
        Err(Failure::new(exit::FAILED, "nothing was changed", ""))
    }
}

/// Asks a yes-or-no question. `skip_confirmation` is the value of `--yes`.
///
/// # Errors
/// If the user declines, or there is no terminal.
pub fn confirm(question: &str, skip_confirmation: bool) -> Result<(), Failure> {
    if skip_confirmation {
        return Ok(());
    }
    if !io::stdin().is_terminal() {
        return Err(Failure::usage(
            format!("{question} Cannot confirm without a terminal"),
            "add --yes",
        ));
    }
    print_message(&format!("{question} [y/N]"));
    let mut answer = String::new();
    let result = io::stdin().lock().read_line(&mut answer);
    if result.is_ok() && matches!(answer.trim(), "y" | "Y" | "yes") {
        Ok(())
    } else {
        Err(Failure::new(exit::FAILED, "nothing was changed", ""))
    }
}
