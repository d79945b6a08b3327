//! Reads the text files that list packages, and rewrites the job's copies so that uv accepts them.

use super::PackageFailure;
use crate::limits::PACKAGE_FILE_BYTES_MAX;
use std::fs;
use std::path::Path;
use yard_common::decode::{self, TextDecodeError};

/// Reads a file in any common encoding. The job's copy becomes plain UTF-8, with the same line
/// numbers.
pub(super) fn read_and_convert_to_utf8(
    code_directory: &Path,
    path: &Path,
) -> Result<String, PackageFailure> {
    let file = path.strip_prefix(code_directory).unwrap_or(path).display();
    if path.metadata().is_ok_and(|metadata| metadata.len() > PACKAGE_FILE_BYTES_MAX) {
        return Err(PackageFailure::job_error(format!("{file} is too large for a package list")));
    }
    let bytes = fs::read(path).map_err(|error| {
        PackageFailure::job_error(format!(
            "cannot read {file}: {error}; check that `yard submit --dry-run` uploads it"
        ))
    })?;
    let text =
        decode::to_text(&bytes).map_err(|TextDecodeError { line, message, fix, .. }| {
            PackageFailure::job_error(format!("{file} line {line}: {message}; {fix}"))
        })?;
    let text = decode::without_inner_marks(&decode::with_unix_line_breaks(&text));
    if text.as_bytes() != bytes {
        replace_file(code_directory, path, &text)?;
    }
    Ok(text)
}

/// Replaces a file if it is in the job's code. A symlink is replaced rather than followed, since
/// its target may not belong to the job.
pub(super) fn replace_file(
    code_directory: &Path,
    path: &Path,
    text: &str,
) -> Result<(), PackageFailure> {
    if !path.starts_with(code_directory) {
        return Ok(());
    }
    let temporary_path = path.with_extension("yard");
    fs::write(&temporary_path, text)
        .and_then(|()| fs::rename(&temporary_path, path))
        .map_err(PackageFailure::write_error_at(path))
}
