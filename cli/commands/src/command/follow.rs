//! `files follow`: the end of a file and what is appended, as `tail -F`, over all attempts.

use crate::args::FilesFollowArgs;
use crate::failure::{Failure, exit};
use crate::output::say;
use crate::output_writer::{OutputWriter, Pipe};
use crate::session::Session;
use std::time::Duration;
use tokio::time::sleep;
use yard_proto::v1;
use yard_sdk::files::Place;
use yard_sdk::follow::{last_run, next_attempt};

/// How far back the last lines are looked for.
const TAIL_BYTES: u64 = 256 * 1024;
/// Between two looks whether a file is there.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Prints until the job has ended; of a volume, until somebody stops it.
pub(super) async fn follow(session: &Session, args: &FilesFollowArgs) -> Result<u8, Failure> {
    let place = Place::read_all(&args.place)?.find(session, &args.spot.scope()).await?;
    let mut follower =
        Follower { session, writer: OutputWriter::open()?, has_noted_absence: false };
    let followed = if place.volume.is_empty() {
        follower.over_attempts(place, args.tail).await
    } else {
        follower.one(&place, args.tail).await.map(drop)
    };
    follower.writer.flush().await?;
    followed.map(|()| 0)
}

struct Follower<'a> {
    session: &'a Session,
    writer: OutputWriter,
    /// Whether it was told that the file is not there.
    has_noted_absence: bool,
}

impl Follower<'_> {
    async fn over_attempts(&mut self, place: v1::FilePlace, tail: usize) -> Result<(), Failure> {
        let is_one = place.attempt > 0;
        let first = if is_one {
            Some(place.attempt)
        } else {
            next_attempt(self.session, place.job_id, place.task, 0).await?
        };
        let mut next = first;
        let mut tail = tail;
        // Some attempts may have no such file, but not all.
        let mut is_found = false;
        let mut missing = None;
        while let Some(attempt) = next {
            let place = v1::FilePlace { attempt, ..place.clone() };
            match self.one(&place, tail).await {
                Ok(true) => is_found = true,
                Ok(false) => return Ok(()),
                Err(failure) if failure.exit == exit::NOT_FOUND => missing = Some(failure),
                Err(failure) => return Err(failure),
            }
            if is_one {
                break;
            }
            self.writer.flush().await?;
            next = next_attempt(self.session, place.job_id, place.task, attempt).await?;
            next.iter().for_each(|next| say(&format!("note: following attempt {next}")));
            // Of what is new, all is wanted.
            tail = usize::MAX;
        }
        missing.filter(|_| !is_found).map_or(Ok(()), Err)
    }

    /// Prints one file to its end. Returns whether somebody still reads.
    async fn one(&mut self, place: &v1::FilePlace, tail: usize) -> Result<bool, Failure> {
        let mut may_come = true;
        loop {
            match self.try_one(place, tail).await {
                Err(failure) if failure.exit == exit::NOT_FOUND && may_come => {
                    // If not, it may have come just before the end.
                    may_come = self.may_come(place).await?;
                    if may_come {
                        if !std::mem::replace(&mut self.has_noted_absence, true) {
                            say(&format!("note: waiting for the file: {}", failure.message));
                        }
                        sleep(POLL_INTERVAL).await;
                    }
                }
                outcome => return outcome,
            }
        }
    }

    /// Whether a file that is not there may still be written.
    async fn may_come(&self, place: &v1::FilePlace) -> Result<bool, Failure> {
        if !place.volume.is_empty() {
            return Ok(true);
        }
        let run = last_run(self.session, place.job_id, place.task).await?.run;
        let is_live = matches!(run.state(), v1::TaskState::Preparing | v1::TaskState::Running);
        Ok(run.attempt == place.attempt && is_live)
    }

    async fn try_one(&mut self, place: &v1::FilePlace, tail: usize) -> Result<bool, Failure> {
        let offset = if tail == usize::MAX { 0 } else { self.tail_at(place, tail).await? };
        let place = Some(place.clone());
        let len = 0;
        let follow = true;
        let request = v1::ReadFileRequest { place, offset, len, follow };
        let mut file = self.session.client.read_file(request);
        let mut next = offset;
        while !self.writer.is_closed(Pipe::Out) {
            self.writer.ready().await;
            self.writer.check()?;
            let Some(piece) = file.next().await? else { return Ok(true) };
            if piece.offset < next {
                say("note: the file was replaced or truncated; following it from the start");
            }
            next = piece.offset + piece.data.len() as u64;
            self.writer.push(Pipe::Out, piece.data);
        }
        Ok(false)
    }

    /// Where the last lines of a file begin.
    async fn tail_at(&self, place: &v1::FilePlace, lines: usize) -> Result<u64, Failure> {
        let read = |offset, len| {
            let place = Some(place.clone());
            self.session.client.read_file(v1::ReadFileRequest { place, offset, len, follow: false })
        };
        let size = read(0, 1).next().await?.map_or(0, |piece| piece.size_bytes);
        let from = size.saturating_sub(TAIL_BYTES);
        let mut file = read(from, TAIL_BYTES);
        let mut end = Vec::new();
        while let Some(piece) = file.next().await? {
            end.extend_from_slice(&piece.data);
        }
        Ok(from + begin_of(&end, lines) as u64)
    }
}

/// Where the last lines of a text begin. The end of the last one begins no other.
fn begin_of(text: &[u8], lines: usize) -> usize {
    if lines == 0 {
        return text.len();
    }
    let breaks = text.iter().enumerate().rev().filter(|(_, byte)| **byte == b'\n');
    let mut begins = breaks.map(|(at, _)| at + 1).filter(|at| *at < text.len());
    begins.nth(lines - 1).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_lines_begin_behind_a_line() {
        for (text, lines, expected) in [
            ("a\nb\nc\n", 1, "c\n"),
            ("a\nb\nc", 2, "b\nc"),
            ("a\nb\n", 9, "a\nb\n"),
            ("a\nb\n", 0, ""),
            ("", 3, ""),
        ] {
            assert_eq!(&text[begin_of(text.as_bytes(), lines)..], expected, "{text:?} {lines}");
        }
    }
}
