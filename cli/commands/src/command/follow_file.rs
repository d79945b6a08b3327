//! `files follow`: prints the end of a file and all data that is appended, like `tail -F`, and
//! continues with each new attempt of the task.

use crate::args::FilesFollowArgs;
use crate::failure::{Failure, exit};
use crate::output::print_message;
use crate::output_writer::{OutputWriter, StdStream};
use crate::session::Session;
use std::time::Duration;
use tokio::time::sleep;
use yard_proto::v1;
use yard_sdk::files::FileLocation;
use yard_sdk::follow::{next_attempt, read_task_status};

/// Only this many bytes at the end of a file are searched for its last lines.
const TAIL_SCAN_BYTES: u64 = 256 * 1024;
/// The time between two checks of whether a missing file has been created.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The value of `tail_lines` that prints a file from its start.
const ALL_LINES: usize = usize::MAX;

/// Follows a job's file until its task finishes, or a volume's file until the user interrupts.
pub(super) async fn follow(session: &Session, args: &FilesFollowArgs) -> Result<u8, Failure> {
    let scope = args.scope.to_file_scope();
    let location = FileLocation::parse(&args.remote_path)?;
    let remote_file = location.resolve(session, &scope).await?;
    let mut follower =
        FileFollower { session, writer: OutputWriter::open()?, has_noted_missing_file: false };
    let is_job_file = remote_file.volume.is_empty();
    let result = if is_job_file {
        follower.follow_across_attempts(remote_file, args.tail).await
    } else {
        follower.wait_and_follow(&remote_file, args.tail).await.map(drop)
    };
    follower.writer.flush().await?;
    result.map(|()| 0)
}

/// Why following a file stopped.
enum FollowOutcome {
    /// The file was printed completely, and will not grow any more.
    EndOfFile,
    /// The reader of stdout closed the pipe.
    StdoutClosed,
}

/// Prints a remote file as it grows.
struct FileFollower<'a> {
    session: &'a Session,
    writer: OutputWriter,
    /// Whether the note about waiting for a missing file has been printed.
    has_noted_missing_file: bool,
}

impl FileFollower<'_> {
    /// Follows the file in the attempt that `remote_file` names, or else in each attempt in turn.
    async fn follow_across_attempts(
        &mut self,
        remote_file: v1::FilePlace,
        mut tail_lines: usize,
    ) -> Result<(), Failure> {
        let is_single_attempt = remote_file.attempt > 0;
        let mut attempt_to_follow = if is_single_attempt {
            Some(remote_file.attempt)
        } else {
            let after_attempt = 0;
            next_attempt(self.session, remote_file.job_id, remote_file.task, after_attempt).await?
        };
        // A missing file is an error only if no attempt has it.
        let mut has_found_file = false;
        let mut not_found_failure = None;
        while let Some(attempt) = attempt_to_follow {
            let attempt_file = v1::FilePlace { attempt, ..remote_file.clone() };
            match self.wait_and_follow(&attempt_file, tail_lines).await {
                Ok(FollowOutcome::EndOfFile) => has_found_file = true,
                Ok(FollowOutcome::StdoutClosed) => return Ok(()),
                Err(failure) if failure.exit_code == exit::NOT_FOUND => {
                    not_found_failure = Some(failure)
                }
                Err(failure) => return Err(failure),
            }
            if is_single_attempt {
                break;
            }
            self.writer.flush().await?;
            attempt_to_follow =
                next_attempt(self.session, remote_file.job_id, remote_file.task, attempt).await?;
            if let Some(new_attempt) = attempt_to_follow {
                print_message(&format!("note: following attempt {new_attempt}"));
            }
            // `--tail` applies only to the first attempt that is followed.
            tail_lines = ALL_LINES;
        }
        not_found_failure.filter(|_| !has_found_file).map_or(Ok(()), Err)
    }

    /// Follows one file to its end. If the file does not exist yet, waits while it may still be
    /// created.
    async fn wait_and_follow(
        &mut self,
        remote_file: &v1::FilePlace,
        tail_lines: usize,
    ) -> Result<FollowOutcome, Failure> {
        let mut should_retry = true;
        loop {
            match self.stream_file(remote_file, tail_lines).await {
                Err(failure) if failure.exit_code == exit::NOT_FOUND && should_retry => {
                    // Even if the attempt is over, retry once more: the job may have created the
                    // file just before it finished.
                    should_retry = self.may_still_be_created(remote_file).await?;
                    if should_retry {
                        if !std::mem::replace(&mut self.has_noted_missing_file, true) {
                            print_message(&format!(
                                "note: waiting for the file: {}",
                                failure.message
                            ));
                        }
                        sleep(POLL_INTERVAL).await;
                    }
                }
                outcome => return outcome,
            }
        }
    }

    /// Returns whether a missing file may still be created: always on a volume, and for a job only
    /// while the attempt is preparing or running.
    async fn may_still_be_created(&self, remote_file: &v1::FilePlace) -> Result<bool, Failure> {
        if !remote_file.volume.is_empty() {
            return Ok(true);
        }
        let task_status =
            read_task_status(self.session, remote_file.job_id, remote_file.task).await?.run;
        let is_active =
            matches!(task_status.state(), v1::TaskState::Preparing | v1::TaskState::Running);
        Ok(task_status.attempt == remote_file.attempt && is_active)
    }

    /// Follows one file to its end. Fails with `exit::NOT_FOUND` if the file does not exist.
    async fn stream_file(
        &mut self,
        remote_file: &v1::FilePlace,
        tail_lines: usize,
    ) -> Result<FollowOutcome, Failure> {
        let offset = if tail_lines == ALL_LINES {
            0
        } else {
            self.find_tail_offset(remote_file, tail_lines).await?
        };
        // A length of 0 means no limit.
        let request =
            v1::ReadFileRequest { place: Some(remote_file.clone()), offset, len: 0, follow: true };
        let mut file = self.session.client.read_file(request);
        let mut expected_offset = offset;
        while !self.writer.is_closed(StdStream::Out) {
            self.writer.wait_for_space().await;
            self.writer.check_write_errors()?;
            let Some(chunk) = file.next().await? else { return Ok(FollowOutcome::EndOfFile) };
            if chunk.offset < expected_offset {
                print_message(
                    "note: the file was replaced or truncated; following it from the start",
                );
            }
            expected_offset = chunk.offset + chunk.data.len() as u64;
            self.writer.push(StdStream::Out, chunk.data);
        }
        Ok(FollowOutcome::StdoutClosed)
    }

    /// Returns the byte offset at which the last `line_count` lines of a file start.
    async fn find_tail_offset(
        &self,
        remote_file: &v1::FilePlace,
        line_count: usize,
    ) -> Result<u64, Failure> {
        let read_range = |offset, len| {
            let place = Some(remote_file.clone());
            self.session.client.read_file(v1::ReadFileRequest { place, offset, len, follow: false })
        };
        // Read one byte, because each chunk also reports the size of the file.
        let size_bytes = read_range(0, 1).next().await?.map_or(0, |chunk| chunk.size_bytes);
        let scan_offset = size_bytes.saturating_sub(TAIL_SCAN_BYTES);
        let mut file = read_range(scan_offset, TAIL_SCAN_BYTES);
        let mut tail_bytes = Vec::new();
        while let Some(chunk) = file.next().await? {
            tail_bytes.extend_from_slice(&chunk.data);
        }
        Ok(scan_offset + start_of_last_lines(&tail_bytes, line_count) as u64)
    }
}

/// Returns the offset at which the last `line_count` lines of `text` start. A trailing newline does
/// not start another line.
fn start_of_last_lines(text: &[u8], line_count: usize) -> usize {
    if line_count == 0 {
        return text.len();
    }
    let newlines = text.iter().enumerate().rev().filter(|(_, byte)| **byte == b'\n');
    let mut line_starts =
        newlines.map(|(offset, _)| offset + 1).filter(|offset| *offset < text.len());
    line_starts.nth(line_count - 1).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tail_starts_at_a_line_boundary() {
        for (text, line_count, expected) in [
            ("a\nb\nc\n", 1, "c\n"),
            ("a\nb\nc", 2, "b\nc"),
            ("a\nb\n", 9, "a\nb\n"),
            ("a\nb\n", 0, ""),
            ("", 3, ""),
        ] {
            assert_eq!(
                &text[start_of_last_lines(text.as_bytes(), line_count)..],
                expected,
                "{text:?} {line_count}"
            );
        }
    }
}
