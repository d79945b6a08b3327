//! Writes results to standard output and messages to standard error.

use crate::failure::Failure;
use crate::message_file;
use std::io::{self, Write};
use yard_present::text::harmless;

/// Writes results to standard output, without colours unless it is a terminal.
///
/// # Errors
/// If it cannot be written. A reader that has gone away (`| head`) is no error.
pub fn put(text: &str) -> Result<(), Failure> {
    let mut out = anstream::stdout().lock();
    match out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => {
            Err(Failure::local(&error, "is the disk full?"))
        }
        Ok(()) | Err(_) => Ok(()),
    }
}

/// Says something to the user, on standard error. Nobody fails because nobody listens.
pub fn say(text: &str) {
    if !message_file::send(text) {
        let _ = writeln!(anstream::stderr().lock(), "{}", harmless(text));
    }
}

/// Prints each text as a warning.
pub(crate) fn warn<'a>(texts: impl IntoIterator<Item = &'a String>) {
    texts.into_iter().for_each(|text| say(&format!("warning: {text}")));
}
