//! The log of a volume's client, and the errors in it that a job's owner must see.
//!
//! A failed upload is often invisible to a job: rclone uploads after `close`, and shells and many
//! programs ignore the error of `close`. The log is in memory, so reading it cannot hang.

use super::running::Running;
use nix::fcntl::{FallocateFlags, fallocate};
use std::fs::{self, File, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

/// The name of the log in a volume's directory.
pub(super) const LOG: &str = "said";
/// How much of the end of the log is kept.
const LOG_BYTES_MAX: u64 = 64 * 1024;
/// The length limit of a quote from the log.
const QUOTE_CHARS_MAX: usize = 300;
/// Part of rclone's line for the third failed upload of a file. It keeps retrying.
const UPLOAD_FAILED: &str = "failed to upload try #3,";

const DENIED: &str = "the server denied a request: check that the volume's key is still valid";
const FAILED: &str = "a request to the server failed";
const RETRIED: &str = "an upload keeps failing, and is retried until the final flush times out";
const TOO_LARGE: &str = "a file has more than 10,000 parts: raise the volume's option part_size";

/// A client, a part of a line in its log, and the meaning of that line.
const ERRORS: &[(&str, &str, &str)] = &[
    ("gcsfuse", "FlushFile: ", "a file could not be uploaded"),
    ("rclone", UPLOAD_FAILED, RETRIED),
    ("s3fs", "Part count exceeds", TOO_LARGE),
    ("s3fs", "returning EPERM", DENIED),
    ("s3fs", "returning EIO", FAILED),
    ("s3fs", "### giving up", FAILED),
    ("s3fs", "###curlCode", FAILED),
];

/// An error in the log of a client, after which writes may be missing.
#[derive(Debug, PartialEq, Eq)]
pub struct ClientError {
    /// What happened. Errors with the same cause have the same text.
    pub cause: &'static str,
    /// The client's first line about it, without credentials.
    pub quote: String,
}

impl ClientError {
    /// Whether the client retries the write, so that nothing is lost if a later flush succeeds.
    #[must_use]
    pub fn is_retried(&self) -> bool {
        self.cause == RETRIED
    }
}

/// The errors that a volume's client has logged since `user` mounted it, one per cause.
#[must_use]
pub fn client_errors(directory: &str, user: &str) -> Vec<ClientError> {
    let directory = Path::new(directory);
    let start = fs::read_to_string(start_file(directory, user)).ok();
    let Some(start) = start.and_then(|text| text.parse().ok()) else { return Vec::new() };
    let text = read_from(directory, start);
    if text.is_empty() {
        return Vec::new();
    }
    Running::read(directory).map_or_else(Vec::new, |running| find_errors(&running.client, &text))
}

/// rclone's messages about files that the server keeps refusing, the latest last.
#[must_use]
pub fn failed_uploads(directory: &str) -> Vec<String> {
    let text = read_from(Path::new(directory), 0);
    text.lines().filter(|line| line.contains(UPLOAD_FAILED)).map(quote).collect()
}

/// The file that holds the length of the log when `user` mounted the volume.
pub(super) fn start_file(directory: &Path, user: &str) -> PathBuf {
    directory.join(format!("log-start.{user}"))
}

/// Frees the memory of all but the end of the log. The offsets of later lines do not change.
pub(super) fn trim(directory: &Path) {
    let Ok(file) = OpenOptions::new().write(true).open(directory.join(LOG)) else { return };
    let excess = file.metadata().map_or(0, |metadata| metadata.len().saturating_sub(LOG_BYTES_MAX));
    if let Ok(excess @ 1..) = i64::try_from(excess) {
        let flags = FallocateFlags::FALLOC_FL_PUNCH_HOLE | FallocateFlags::FALLOC_FL_KEEP_SIZE;
        // The next probe retries.
        let _ = fallocate(&file, flags, 0, excess);
    }
}

/// The last two lines of a client's output, without credentials: the cause usually precedes the
/// last line.
pub(super) fn quote(output: &str) -> String {
    let is_useful = |line: &&str| {
        !line.is_empty() && !line.contains("[INF]") && !line.starts_with("Refer to the ")
    };
    let lines: Vec<&str> = output.lines().map(message_of).filter(is_useful).collect();
    let last = without_queries(&lines[lines.len().saturating_sub(2)..].join("; "));
    let last = without_logins(&last);
    let visible: String = last.chars().filter(|c| !c.is_control()).take(QUOTE_CHARS_MAX).collect();
    if visible.is_empty() { "failed without any output".into() } else { visible }
}

fn find_errors(client: &str, text: &str) -> Vec<ClientError> {
    let mut errors: Vec<ClientError> = Vec::new();
    for &(_, pattern, cause) in ERRORS.iter().filter(|(program, ..)| *program == client) {
        if let Some(line) = text.lines().find(|line| line.contains(pattern))
            && errors.iter().all(|error| error.cause != cause)
        {
            errors.push(ClientError { cause, quote: format!("{client}: {}", quote(line)) });
        }
    }
    errors
}

/// Reads the log from an offset, or from the oldest byte that is still kept.
pub(super) fn read_from(directory: &Path, start: u64) -> String {
    let Ok(file) = File::open(directory.join(LOG)) else { return String::new() };
    let end = file.metadata().map_or(0, |metadata| metadata.len());
    let start = start.max(end.saturating_sub(LOG_BYTES_MAX));
    let mut bytes = vec![0; usize::try_from(end.saturating_sub(start)).unwrap_or(0)];
    let read = file.read_at(&mut bytes, start).unwrap_or(0);
    String::from_utf8_lossy(&bytes[..read]).into_owned()
}

/// A line without its timestamp, and without the source location and the response body that s3fs
/// adds. The body of a rejected request repeats its signature.
fn message_of(line: &str) -> &str {
    let line = line.split(" Body Text:").next().unwrap_or_default().trim();
    if let Some((_, message)) =
        line.split_once("[ERR] ").and_then(|(_, rest)| rest.split_once("): "))
    {
        return message;
    }
    let is_time = |c: char| c.is_ascii_digit() || "/:. ".contains(c);
    if line.as_bytes().get(4) == Some(&b'/') { line.trim_start_matches(is_time) } else { line }
}

/// Removes the queries of URLs, which may be tokens.
fn without_queries(text: &str) -> String {
    let mut is_query = false;
    let visible = text.chars().filter(|c| {
        is_query &= !c.is_whitespace() && !"\"'".contains(*c);
        let is_shown = !is_query;
        is_query |= *c == '?';
        is_shown
    });
    visible.collect()
}

/// Masks the user name and password of URLs, such as that of a proxy.
fn without_logins(text: &str) -> String {
    let mask = |word: &str| {
        let (scheme, rest) = word.split_once("://")?;
        Some(format!("{scheme}://***@{}", rest.rsplit_once('@')?.1))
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
        assert_eq!(causes, [TOO_LARGE, DENIED]);
        assert_eq!(errors[1].quote, "s3fs: HTTP response code 403, returning EPERM.");
        assert_eq!(find_errors("sshfs", log), []);
        let proxy = quote("invalid proxy \"http://ann:s@same@proxy:3128\": no route");
        assert_eq!(proxy, "invalid proxy \"http://***@proxy:3128\": no route");
    }

    #[test]
    fn trimming_keeps_the_end_of_the_log_at_its_offset() {
        let directory = tempfile::tempdir().unwrap();
        let old = "x".repeat(4 * usize::try_from(LOG_BYTES_MAX).unwrap());
        fs::write(directory.path().join(LOG), format!("{old}new")).unwrap();
        trim(directory.path());
        assert_eq!(fs::read(directory.path().join(LOG)).unwrap()[0], 0);
        assert_eq!(read_from(directory.path(), 4 * LOG_BYTES_MAX), "new");
        assert_eq!(read_from(directory.path(), 5 * LOG_BYTES_MAX), "");
    }
}
