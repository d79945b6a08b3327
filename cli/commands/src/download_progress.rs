//! The progress line of a download, an upload, or a slow call.

use std::io::{self, IsTerminal, Write};
use yard_present::text;
use yard_present::view::images::progress_bar;
use yard_sdk::UploadProgress;
use yard_sdk::files::DownloadProgress;

/// The control sequence that erases the rest of the terminal's line.
const ERASE_LINE: &str = "\x1b[K";

/// Rewrites the progress line if standard error is a terminal. The last report erases the line.
pub(crate) fn show_download_progress(progress: &DownloadProgress) {
    show_progress_line(&if progress.is_last { String::new() } else { progress_line(progress) });
}

/// Rewrites the progress line if standard error is a terminal. The caller erases the line.
pub(crate) fn show_upload_progress(progress: &UploadProgress) {
    let step = if progress.is_sending { "uploading" } else { "hashing" };
    show_progress_line(&format!("{step}: {}", progress_bar(progress.bytes, progress.total_bytes)));
}

/// Replaces the progress line if standard error is a terminal. An empty line erases it.
pub(crate) fn show_progress_line(line: &str) {
    let mut stderr = io::stderr().lock();
    if stderr.is_terminal() {
        // `\r` returns the cursor to the start of the line, so that a later message overwrites the
        // line. Errors are ignored, since a closed terminal must not fail the command.
        let _ = write!(stderr, "{ERASE_LINE}{line}\r");
    }
}

fn progress_line(progress: &DownloadProgress) -> String {
    let files = format!("{} of {}", progress.files, text::count(progress.total_files, "file"));
    let bytes = match progress.total_bytes {
        // The total is unknown.
        0 => text::bytes(progress.bytes),
        total_bytes => format!("{} of {}", text::bytes(progress.bytes), text::bytes(total_bytes)),
    };
    format!("downloading: {files}, {bytes}, {}/s", text::bytes(progress.bytes_per_second))
}
