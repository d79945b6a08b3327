//! Reads and decodes the files that a user names.

use crate::error::{Error, ErrorKind, format_error_chain};
use std::borrow::Cow;
use std::path::Path;
use yard_common::decode::{self, TextDecodeError};
use yard_runtime::files::{self, FileError};

/// The fix that an error message suggests for a file that exceeds its size limit.
pub const TOO_LARGE_FIX: &str = "put data in separate files, and refer to them in the job";

/// Reads the content of a file.
///
/// # Errors
/// If the file cannot be read, or is larger than `bytes_max`.
pub fn read(path: &Path, bytes_max: usize) -> Result<Vec<u8>, Error> {
    files::read(path, bytes_max).map_err(|error| match error {
        FileError::TooLarge(..) => Error::invalid(error.to_string(), TOO_LARGE_FIX),
        error => Error::new(ErrorKind::NotFound, format_error_chain(&error), "check the path"),
    })
}

/// Decodes UTF-8 or UTF-16 text, and removes a byte order mark. `name` identifies the source in
/// errors.
///
/// # Errors
/// If the bytes are not text.
pub fn decode_text(bytes: &[u8], name: &str) -> Result<String, Error> {
    let invalid_text_error = |TextDecodeError { line, column, message, fix }| {
        Error::invalid(format!("{name}:{line}:{column}: {message}"), fix)
    };
    decode::to_text(bytes).map(Cow::into_owned).map_err(invalid_text_error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn utf8_and_utf16_are_decoded_and_invalid_bytes_are_located() {
        assert_eq!(decode_text("\u{feff}812\r\n".as_bytes(), "x").unwrap(), "812\r\n");
        assert_eq!(decode_text(b"\xff\xfe8\x001\x00", "x").unwrap(), "81");
        let error = decode_text(b"a\ngr\xfc", "standard input").unwrap_err();
        assert_eq!(error.kind, ErrorKind::Invalid);
        assert!(error.message.starts_with("standard input:2:3: "), "{}", error.message);
        assert_eq!(error.fix, "save the file as UTF-8");
    }
}
