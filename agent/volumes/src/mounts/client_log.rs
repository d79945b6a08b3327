//! The log of a volume's *mount client* (the program that mounts it, such as rclone or s3fs), and
//! the errors in that log that a job's owner must see.
//!
//! A failed upload is often invisible to a job: rclone uploads after `close`, and shells and many
//! programs ignore the error of `close`. The log is on a tmpfs, so reading it cannot hang.

use super::client_record::ClientRecord;
use nix::fcntl::{FallocateFlags, fallocate};
use std::fs::{self, File, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

/// The name of the mount client's log file, within the volume's directory.
pub(super) const CLIENT_LOG_FILE: &str = "said";
/// How many bytes at the end of the log are kept.
const LOG_BYTES_MAX: u64 = 64 * 1024;
/// The length limit of a quote from the log.
const QUOTE_CHARS_MAX: usize = 300;
/// A substring of the line that rclone logs when the upload of a file has failed three times.
/// rclone keeps retrying after that.
const RCLONE_UPLOAD_FAILED_PATTERN: &str = "failed to upload try #3,";

const CAUSE_DENIED: &str =
    "the server denied a request: check that the volume's key is still valid";
const CAUSE_REQUEST_FAILED: &str = "a request to the server failed";
const CAUSE_UPLOAD_RETRYING: &str =
    "an upload keeps failing, and is retried until the final flush times out";
/// S3 limits a multipart upload to 10,000 parts.
const CAUSE_FILE_TOO_LARGE: &str =
    "a file's multipart upload exceeds 10,000 parts: raise the volume's option part_size";

/// Each entry has the name of a mount client, a substring of a line in its log, and the cause to
/// report.
const ERROR_PATTERNS: &[(&str, &str, &str)] = &[
    ("gcsfuse", "FlushFile: ", "a file could not be uploaded"),
    ("rclone", RCLONE_UPLOAD_FAILED_PATTERN, CAUSE_UPLOAD_RETRYING),
    ("s3fs", "Part count exceeds", CAUSE_FILE_TOO_LARGE),
    ("s3fs", "returning EPERM", CAUSE_DENIED),
    ("s3fs", "returning EIO", CAUSE_REQUEST_FAILED),
    ("s3fs", "### giving up", CAUSE_REQUEST_FAILED),
    ("s3fs", "###curlCode", CAUSE_REQUEST_FAILED),
];

/// An error in the log of a mount client, which means that writes may have been lost.
#[derive(Debug, PartialEq, Eq)]
pub struct ClientError {
    /// The explanation for the user. Errors with the same cause have the same text.
    pub cause: &'static str,
    /// The client's first log line about the error, without credentials.
    pub log_line: String,
    /// Whether the client retries the write. If so, nothing is lost if a later flush succeeds.
    pub is_retried: bool,
}

/// The errors, one per cause, that the client of the volume in `directory` has logged since
/// `consumer` began to use the volume. `consumer` names an assignment or a temporary mount.
#[must_use]
pub fn client_errors(directory: &str, consumer: &str) -> Vec<ClientError> {
    let directory = Path::new(directory);
    let offset_text = fs::read_to_string(start_offset_file(directory, consumer)).ok();
    let Some(start_offset) = offset_text.and_then(|text| text.parse().ok()) else {
        return Vec::new();
    };
    let log = read_from_offset(directory, start_offset);
    if log.is_empty() {
        return Vec::new();
    }
    ClientRecord::read(directory).map_or_else(Vec::new, |record| find_errors(&record.program, &log))
}

/// rclone's messages about files whose upload keeps failing, oldest first.
#[must_use]
pub fn failed_upload_messages(directory: &str) -> Vec<String> {
    let log = read_from_offset(Path::new(directory), 0);
    log.lines()
        .filter(|line| line.contains(RCLONE_UPLOAD_FAILED_PATTERN))
        .map(quote_last_lines)
        .collect()
}

/// The file that holds the length that the log had when `consumer` began to use the volume.
pub(super) fn start_offset_file(directory: &Path, consumer: &str) -> PathBuf {
    directory.join(format!("log-start.{consumer}"))
}

/// Frees the memory of all but the end of the log, by punching a hole. The offsets of later lines
/// do not change.
pub(super) fn trim_log(directory: &Path) {
    let Ok(file) = OpenOptions::new().write(true).open(directory.join(CLIENT_LOG_FILE)) else {
        return;
    };
    let excess_bytes =
        file.metadata().map_or(0, |metadata| metadata.len().saturating_sub(LOG_BYTES_MAX));
    if let Ok(excess_bytes @ 1..) = i64::try_from(excess_bytes) {
        let flags = FallocateFlags::FALLOC_FL_PUNCH_HOLE | FallocateFlags::FALLOC_FL_KEEP_SIZE;
        // If this fails, the volume's next health probe trims the log again.
        let _ = fallocate(&file, flags, 0, excess_bytes);
    }
}

/// Quotes the last two informative lines of a client's output, without credentials. Two are needed
/// because the cause usually precedes the last line.
pub(super) fn quote_last_lines(output: &str) -> String {
    let is_useful = |line: &&str| {
        !line.is_empty() && !line.contains("[INF]") && !line.starts_with("Refer to the ")
    };
    let lines: Vec<&str> = output.lines().map(extract_message).filter(is_useful).collect();
    let last_lines = lines[lines.len().saturating_sub(2)..].join("; ");
    let redacted = mask_url_logins(&remove_url_queries(&last_lines));
    let printable: String =
        redacted.chars().filter(|c| !c.is_control()).take(QUOTE_CHARS_MAX).collect();
    if printable.is_empty() { "failed without any output".into() } else { printable }
}

fn find_errors(client: &str, log: &str) -> Vec<ClientError> {
    let mut errors: Vec<ClientError> = Vec::new();
    for &(_, pattern, cause) in ERROR_PATTERNS.iter().filter(|(program, ..)| *program == client) {
        if let Some(line) = log.lines().find(|line| line.contains(pattern))
            && errors.iter().all(|error| error.cause != cause)
        {
            errors.push(ClientError {
                cause,
                log_line: format!("{client}: {}", quote_last_lines(line)),
                is_retried: pattern == RCLONE_UPLOAD_FAILED_PATTERN,
            });
        }
    }
    errors
}

/// Reads the log from `start_offset`, or from the oldest byte that is still kept.
pub(super) fn read_from_offset(directory: &Path, start_offset: u64) -> String {
    let Ok(file) = File::open(directory.join(CLIENT_LOG_FILE)) else { return String::new() };
    let end_offset = file.metadata().map_or(0, |metadata| metadata.len());
    let start_offset = start_offset.max(end_offset.saturating_sub(LOG_BYTES_MAX));
    let mut bytes = vec![0; usize::try_from(end_offset.saturating_sub(start_offset)).unwrap_or(0)];
    let read_len = file.read_at(&mut bytes, start_offset).unwrap_or(0);
    String::from_utf8_lossy(&bytes[..read_len]).into_owned()
}

/// A line without its timestamp, and without the source location and the response body that s3fs
/// adds. The body must not be shown: the response to a rejected request repeats its signature.
fn extract_message(line: &str) -> &str {
    let line = line.split(" Body Text:").next().unwrap_or_default().trim();
    if let Some((_, message)) =
        line.split_once("[ERR] ").and_then(|(_, rest)| rest.split_once("): "))
    {
        return message;
    }
    // rclone begins its lines with a timestamp such as `2026/12/24 16:01:46`.
    let has_timestamp = line.as_bytes().get(4) == Some(&b'/');
    let is_timestamp_char = |c: char| c.is_ascii_digit() || "/:. ".contains(c);
    if has_timestamp { line.trim_start_matches(is_timestamp_char) } else { line }
}

/// Removes the query strings of URLs, which may contain tokens.
fn remove_url_queries(text: &str) -> String {
    let mut is_in_query = false;
    let chars_outside_queries = text.chars().filter(|character| {
        is_in_query &= !character.is_whitespace() && !"\"'".contains(*character);
        let is_outside_query = !is_in_query;
        is_in_query |= *character == '?';
        is_outside_query
    });
    chars_outside_queries.collect()
}

/// Masks the user name and password of URLs, such as that of a proxy.
fn mask_url_logins(text: &str) -> String {
    let mask = |word: &str| {
        let (scheme, rest) = word.split_once("://")?;
        let (_login, host_and_path) = rest.rsplit_once('@')?;
        Some(format!("{scheme}://***@{host_and_path}"))
    };
    let words = text.split(' ').map(|word| mask(word).unwrap_or_else(|| word.to_string()));
    words.collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_are_found_once_per_cause_and_quoted_without_credentials() {
        let log = "2026-12-26T19:00:00.000Z [ERR] curl.cpp:RequestPerform(2324): HTTP response \
                   code 403, returning EPERM. Body Text: <SignatureProvided>sesame\n\
                   2026-12-26T19:00:01.000Z [ERR] curl.cpp:RequestPerform(2324): returning EPERM\n\
                   2026-12-26T19:00:02.000Z [ERR] curl.cpp:RequestPerform(2370): ### CURLE_SEND\n\
                   2026-12-26T19:00:03.000Z [ERR] fdcache_entity.cpp:RowFlush(1490): Part count \
                   exceeds 10000.\n";
        let errors = find_errors("s3fs", log);
        let causes: Vec<&str> = errors.iter().map(|error| error.cause).collect();
        assert_eq!(causes, [CAUSE_FILE_TOO_LARGE, CAUSE_DENIED]);
        assert_eq!(errors[1].log_line, "s3fs: HTTP response code 403, returning EPERM.");
        assert_eq!(find_errors("sshfs", log), []);
        let proxy_quote =
            quote_last_lines("invalid proxy \"http://ann:s@same@proxy:3128\": no route");
        assert_eq!(proxy_quote, "invalid proxy \"http://***@proxy:3128\": no route");
    }

    #[test]
    fn trimming_keeps_the_end_of_the_log_at_its_offset() {
        let directory = tempfile::tempdir().unwrap();
        let old_text = "x".repeat(4 * usize::try_from(LOG_BYTES_MAX).unwrap());
        fs::write(directory.path().join(CLIENT_LOG_FILE), format!("{old_text}new")).unwrap();
        trim_log(directory.path());
        assert_eq!(fs::read(directory.path().join(CLIENT_LOG_FILE)).unwrap()[0], 0);
        assert_eq!(read_from_offset(directory.path(), 4 * LOG_BYTES_MAX), "new");
        assert_eq!(read_from_offset(directory.path(), 5 * LOG_BYTES_MAX), "");
    }
}
