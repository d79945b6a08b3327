//! The last lines that a failed rank wrote, from the machine that has them.

use crate::api::Api;
use crate::api::shared::attempt_location::share_locations;
use crate::api::shared::evacuated_logs::EvacuatedLogs;
use crate::api::shared::log_replicas::{ReplicaReader, is_away, last_lines_at};
use crate::limits::{FAILURE_TAIL_BYTES_MAX, FAILURE_TAIL_LINES};
use crate::sessions::ask_small;
use bytes::Bytes;
use std::time::Duration;
use tokio::time::timeout;
use yard_common::ExitCause;
use yard_common::id::{AllocationId, AttemptNumber, JobId, NodeId, TaskIndex};
use yard_proto::internal::agent_data::What;
use yard_proto::internal::{AssignmentRef, LogSource, LogWant, member_data};
use yard_proto::v1::LogStream;

/// How long an explanation waits for them. They are a help; the rest of it is not kept back.
const PATIENCE: Duration = Duration::from_secs(2);

impl Api {
    /// The last lines of stderr of the rank that failed first in an attempt, or of what its machine
    /// wrote before the ranks if that failed; empty if nobody is to blame, or the machine does not
    /// answer in time.
    pub(crate) async fn last_lines(&self, job: JobId, task: TaskIndex, attempt: u32) -> Bytes {
        let attempt = AttemptNumber(attempt);
        let found = self.attempts.find(job, task, attempt);
        let fault = found.and_then(|(id, kept)| Some((id, *kept.telling_of(task)?)));
        let Some((allocation, fault)) = fault.filter(|_| attempt.0 > 0) else {
            return Bytes::new();
        };
        let prepare =
            matches!(fault.cause, ExitCause::PrepareFailed(_) | ExitCause::InputMissing(_));
        let Some(local_rank) = fault.rank.or(prepare.then_some(0)) else { return Bytes::new() };
        let share = (fault.node, fault.group);
        self.lines_of((job, task, attempt), allocation, share, local_rank, prepare).await
    }

    /// What we have said at the end of the output of an attempt that succeeded: that something of
    /// it was ended, say.
    pub(crate) async fn final_notices(
        &self,
        job: JobId,
        task: TaskIndex,
        attempt: AttemptNumber,
    ) -> Vec<String> {
        let found = self.attempts.find(job, task, attempt);
        let first = found.and_then(|(id, kept)| Some((id, *kept.shares.first()?)));
        let Some((allocation, share)) = first else { return Vec::new() };
        let location = (job, task, attempt);
        let lines = self.lines_of(location, allocation, share, 0, false).await;
        let text = String::from_utf8_lossy(&lines);
        let ours = text.lines().rev().map_while(|line| line.strip_prefix("yard: "));
        let mut ours: Vec<String> = ours.map(str::to_string).collect();
        ours.reverse();
        ours
    }

    /// The last lines of stderr of a rank, or of what its machine wrote before the ranks.
    pub(crate) async fn lines_of(
        &self,
        (job, task, attempt): (JobId, TaskIndex, AttemptNumber),
        allocation: AllocationId,
        (node, group): (NodeId, u8),
        local_rank: u32,
        prepare: bool,
    ) -> Bytes {
        let assignment = AssignmentRef {
            allocation_id: allocation.0,
            group: group.into(),
            job_id: job.0,
            task_index: task,
            attempt: attempt.0,
        };
        let stream = LogStream::Stderr.into();
        let want = LogWant {
            assignment: Some(assignment),
            sources: vec![LogSource { local_rank, stream, offset: 0 }],
            tail_lines: FAILURE_TAIL_LINES,
            prepare,
            ..LogWant::default()
        };
        let mut tail = Vec::new();
        let read = async {
            if is_away(self, node) {
                tail = self.copied_lines((job, task, attempt), (node, group), &want).await?;
                return Some(());
            }
            let mut answer =
                ask_small(self, node, None, member_data::What::Log(want)).await.ok()?;
            loop {
                match answer.next().await.ok()?? {
                    What::Log(log) => keep_end(&mut tail, &log.data),
                    What::LogGap(_) => {}
                    _ => return Some(()),
                }
            }
        };
        // What came until then is better than nothing.
        if timeout(PATIENCE, read).await.is_err() {
            tracing::debug!(%node, %job, "timed out reading the end of stderr");
        }
        tail.into()
    }

    /// The last lines of a rank's stderr from the copies that members keep.
    async fn copied_lines(
        &self,
        (job, task, attempt): (JobId, TaskIndex, AttemptNumber),
        share: (NodeId, u8),
        want: &LogWant,
    ) -> Option<Vec<u8>> {
        let (_, state) = self.raft.state();
        let (allocation, kept) = self.attempts.find(job, task, attempt)?;
        let record = state.jobs.get(job)?;
        let shares = share_locations(record, allocation, &kept.shares, (job, task, attempt));
        let at = kept.shares.iter().position(|one| *one == share)?;
        let first_rank = shares.get(at)?.first_rank;
        let mut tail = Vec::new();
        if let Some(mut logs) = EvacuatedLogs::open(self, share.0, first_rank, want).await {
            while let Some(what) = logs.next().await.ok()? {
                if let What::Log(log) = what {
                    keep_end(&mut tail, &log.data);
                }
            }
            return Some(tail);
        }
        // What was written before the ranks has no replicas.
        let source = want.sources.first().filter(|_| !want.prepare)?;
        let rank = first_rank.saturating_add(source.local_rank);
        let mut copies = ReplicaReader::new(job, task, attempt);
        let (_, text) = copies.read_end(self, rank, LogStream::Stderr, 0).await?;
        let text = &text[last_lines_at(&text, FAILURE_TAIL_LINES)..];
        keep_end(&mut tail, text);
        Some(tail)
    }
}

/// Adds data, and keeps the end of all.
fn keep_end(tail: &mut Vec<u8>, data: &[u8]) {
    tail.extend_from_slice(&data[data.len().saturating_sub(FAILURE_TAIL_BYTES_MAX)..]);
    tail.drain(..tail.len().saturating_sub(FAILURE_TAIL_BYTES_MAX));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_end_is_kept() {
        let mut tail = Vec::new();
        keep_end(&mut tail, b"abc");
        assert_eq!(tail, b"abc");
        keep_end(&mut tail, &vec![b'x'; FAILURE_TAIL_BYTES_MAX - 1]);
        assert_eq!((tail.len(), tail[0]), (FAILURE_TAIL_BYTES_MAX, b'c'));
        keep_end(&mut tail, &vec![b'y'; 2 * FAILURE_TAIL_BYTES_MAX]);
        assert_eq!((tail.len(), tail[0]), (FAILURE_TAIL_BYTES_MAX, b'y'));
    }
}
