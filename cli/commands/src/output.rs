//! Writes results to standard output and messages to standard error.

use crate::failure::Failure;
use crate::message_file;
use std::io::{self, Write};
use yard_present::text::sanitize;

/// Writes a command's result to standard output. Colors are kept only on a terminal.
///
/// # Errors
/// If the write fails. A closed pipe, as with `| head`, is not an error.
pub fn print_to_stdout(text: &str) -> Result<(), Failure> {
    let mut stdout = anstream::stdout().lock();
    match stdout.write_all(text.as_bytes()).and_then(|()| stdout.flush()) {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => {
            Err(Failure::local(&error, "is the disk full?"))
        }
        Ok(()) | Err(_) => Ok(()),
    }
}

/// Prints a message for the user on standard error, or appends it to `YARD_MESSAGE_FILE`. Write
/// errors are ignored: a closed standard error must not fail the command.
pub fn print_message(text: &str) {
    if !message_file::append_messages(text) {
        let _ = writeln!(anstream::stderr().lock(), "{}", sanitize(text));
    }
}

/// Prints each text as a warning.
pub(crate) fn print_warnings<'a>(texts: impl IntoIterator<Item = &'a String>) {
    texts.into_iter().for_each(|text| print_message(&format!("warning: {text}")));
}
