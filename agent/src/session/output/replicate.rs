//! Log replicas: sends the beginning and the end of each stream to the coordinators that store
//! them.
//!
//! **Invariants:** replication has its own connections, and delays nothing else. An offset advances
//! only to the end of a chunk that the coordinator has accepted, and resent data is identical. A
//! stream that grows faster than it is replicated loses its middle, never its end.

use super::flush::{FlushedStreams, flush_logs};
use super::monitor::TaskAttempt;
use crate::cluster::link;
use crate::limits::{
    LOG_READ_BYTES_MAX, LOG_REPLICA_CHUNKS_MAX, LOG_REPLICA_HEAD_BYTES,
    LOG_REPLICA_MESSAGE_BYTES_MAX, LOG_REPLICA_ROUND_BYTES_MAX, LOG_REPLICA_TAIL_BYTES,
    REPLICA_COUNT, UNREPLICATED_ATTEMPTS_MAX,
};
use crate::session::SessionState;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{Instant, timeout};
use yard_agent_base::logs::{AttemptLogs, LogPiece, LogStreamReader, StreamKind, WriterId};
use yard_agent_base::paths::Paths;
use yard_common::id::MemberId;
use yard_core::agent::coordinators_by_log_replica_preference;
use yard_proto::internal::{CopyLogsRequest, LogReplicaChunk};
use yard_proto::v1::LogStream;
use yard_runtime::identity::Principal;
use yard_runtime::tls::{ClientTls, ExpectedServer};

/// How long a coordinator may take to accept one message.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long replication of a finished attempt is retried.
const FINAL_RETRY_PERIOD: Duration = Duration::from_secs(60);
/// If the round's remaining byte budget is below this, a stream is sent only if all its new data
/// fits.
const PARTIAL_SEND_BYTES_MIN: u64 = 64 * 1024;

/// A stream of a rank: the attempt, the rank, and stdout or stderr.
type RankStreamId = (TaskAttempt, u32, StreamKind);

/// Sends log replicas in rounds.
pub(super) struct LogReplicator {
    session: Arc<SessionState>,
    progress_by_coordinator: BTreeMap<MemberId, CoordinatorProgress>,
    /// The finished attempts whose replicas might still be incomplete, each with the deadline for
    /// retries.
    retry_deadlines: BTreeMap<TaskAttempt, Instant>,
    /// The streams as the last round flushed them.
    flushed_streams: Arc<FlushedStreams>,
    round_count: usize,
}

/// How far replication to one coordinator has progressed, and the connection to it.
#[derive(Debug, Default)]
struct CoordinatorProgress {
    /// How far each stream was sent.
    sent_offsets: BTreeMap<RankStreamId, u64>,
    /// The cached connection, with the address that it leads to.
    client: Option<(String, link::Client)>,
}

/// The work of one round for one coordinator.
struct Transfer {
    member: MemberId,
    address: String,
    progress: CoordinatorProgress,
    attempts: Vec<TaskAttempt>,
    /// Attempts whose logs no longer grow.
    finished_attempts: BTreeSet<TaskAttempt>,
    /// The result: attempts for which the coordinator has accepted all new data.
    up_to_date_attempts: BTreeSet<TaskAttempt>,
}

impl LogReplicator {
    pub(super) fn new(session: &Arc<SessionState>) -> LogReplicator {
        LogReplicator {
            session: session.clone(),
            progress_by_coordinator: BTreeMap::new(),
            retry_deadlines: BTreeMap::new(),
            flushed_streams: Arc::default(),
            round_count: 0,
        }
    }

    /// The number of finished attempts that are still being sent.
    pub(super) fn backlog_len(&self) -> usize {
        self.retry_deadlines.len()
    }

    /// Sends the new data of each attempt to the coordinators that store its replicas.
    pub(super) async fn run_round(
        mut self,
        running_attempts: Vec<TaskAttempt>,
        newly_finished_attempts: BTreeSet<TaskAttempt>,
    ) -> LogReplicator {
        let now = Instant::now();
        let free_slot_count = UNREPLICATED_ATTEMPTS_MAX.saturating_sub(self.retry_deadlines.len());
        self.retry_deadlines.extend(
            newly_finished_attempts
                .into_iter()
                .take(free_slot_count)
                .map(|attempt| (attempt, now + FINAL_RETRY_PERIOD)),
        );
        // Two assignments of a gang can share a node, so an attempt may be listed twice, or as both
        // running and finished. It then counts as running.
        let running_attempts: BTreeSet<TaskAttempt> = running_attempts.into_iter().collect();
        let finished_attempts =
            self.retry_deadlines.keys().filter(|attempt| !running_attempts.contains(attempt));
        let finished_attempts: BTreeSet<TaskAttempt> = finished_attempts.copied().collect();
        let running_or_finished_attempts: BTreeSet<TaskAttempt> =
            running_attempts.into_iter().chain(self.retry_deadlines.keys().copied()).collect();
        let attempts: Vec<TaskAttempt> = running_or_finished_attempts.iter().copied().collect();
        self.flush(attempts.clone(), finished_attempts.clone()).await;
        if attempts.is_empty() {
            return self;
        }
        self.round_count = self.round_count.wrapping_add(1);
        let transfers = self.build_transfers(&attempts, &finished_attempts);
        let mut missing_replica_counts: BTreeMap<TaskAttempt, usize> =
            self.retry_deadlines.keys().map(|attempt| (*attempt, 0)).collect();
        for attempt in transfers.iter().flat_map(|transfer| &transfer.attempts) {
            missing_replica_counts.entry(*attempt).and_modify(|count| *count += 1);
        }
        let mut tokio_tasks = JoinSet::new();
        for transfer in transfers {
            let (paths, tls) = (self.session.paths.clone(), self.session.cluster.tls.clone());
            tokio_tasks.spawn(transfer.send(paths, Arc::clone(&self.flushed_streams), tls));
        }
        while let Some(result) = tokio_tasks.join_next().await {
            // An interrupted transfer loses its offsets, and restarts in the next round.
            let Ok(transfer) = result else { continue };
            for attempt in &transfer.up_to_date_attempts {
                if let Some(count) = missing_replica_counts.get_mut(attempt) {
                    *count -= 1;
                }
            }
            self.progress_by_coordinator.insert(transfer.member, transfer.progress);
        }
        self.retry_deadlines.retain(|attempt, deadline| {
            *deadline > now && missing_replica_counts.get(attempt) != Some(&0)
        });
        let retry_deadlines = &self.retry_deadlines;
        for progress in self.progress_by_coordinator.values_mut() {
            // Forget the offsets of the finished attempts that were just removed from
            // `retry_deadlines`, because they are replicated or have timed out.
            let has_left_backlog = |attempt: &TaskAttempt| {
                missing_replica_counts.contains_key(attempt)
                    && !retry_deadlines.contains_key(attempt)
            };
            progress.sent_offsets.retain(|(attempt, ..), _| {
                running_or_finished_attempts.contains(attempt) && !has_left_backlog(attempt)
            });
        }
        self
    }

    async fn flush(&mut self, attempts: Vec<TaskAttempt>, finished: BTreeSet<TaskAttempt>) {
        let paths = self.session.paths.clone();
        let previous = Arc::clone(&self.flushed_streams);
        let flush = move || flush_logs(&paths, &previous, &attempts, &finished);
        self.flushed_streams = Arc::new(spawn_blocking(flush).await.unwrap_or_default());
    }

    /// Assigns attempts to coordinators. Each round starts with a different attempt, so that the
    /// same attempts do not always use up the round's byte budget.
    fn build_transfers(
        &mut self,
        attempts: &[TaskAttempt],
        finished_attempts: &BTreeSet<TaskAttempt>,
    ) -> Vec<Transfer> {
        let roster = self.session.cluster.roster_store.subscribe().borrow().clone();
        let members: Vec<MemberId> = roster.members.iter().map(|(member, _)| *member).collect();
        self.progress_by_coordinator.retain(|member, _| members.contains(member));
        let mut attempts_by_member: BTreeMap<MemberId, Vec<TaskAttempt>> = BTreeMap::new();
        let first_index = self.round_count % attempts.len().max(1);
        for attempt in attempts[first_index..].iter().chain(&attempts[..first_index]) {
            let preferred_members =
                coordinators_by_log_replica_preference(attempt.job, members.iter().copied());
            for member in preferred_members.into_iter().take(REPLICA_COUNT) {
                attempts_by_member.entry(member).or_default().push(*attempt);
            }
        }
        let mut transfers = Vec::new();
        for (member, address) in roster.members {
            if let Some(attempts) = attempts_by_member.remove(&member) {
                let progress = self.progress_by_coordinator.remove(&member).unwrap_or_default();
                let finished_attempts = finished_attempts.clone();
                let up_to_date_attempts = BTreeSet::new();
                transfers.push(Transfer {
                    member,
                    address,
                    progress,
                    attempts,
                    finished_attempts,
                    up_to_date_attempts,
                });
            }
        }
        transfers
    }
}

impl Transfer {
    /// Sends the new data. Holds no reference to `SessionState`, since the agent does not wait for
    /// this Tokio task at shutdown.
    async fn send(
        mut self,
        paths: Paths,
        streams: Arc<FlushedStreams>,
        tls: Arc<ClientTls>,
    ) -> Transfer {
        let sent_offsets = std::mem::take(&mut self.progress.sent_offsets);
        let attempts = self.attempts.clone();
        let finished_attempts = std::mem::take(&mut self.finished_attempts);
        let read_logs = move || {
            let unsent_logs =
                read_unsent(&paths, &streams, &sent_offsets, &attempts, &finished_attempts);
            (sent_offsets, unsent_logs)
        };
        let Ok((sent_offsets, unsent_logs)) = spawn_blocking(read_logs).await else { return self };
        self.progress.sent_offsets = sent_offsets;
        let mut incomplete_attempts = BTreeSet::new();
        let mut messages = unsent_logs.messages.into_iter();
        for message in messages.by_ref() {
            let chunk_ends: Vec<(RankStreamId, u64)> = message.iter().map(stream_and_end).collect();
            match self.send_message(&tls, message.clone()).await {
                Ok(refused_indexes) => {
                    for (index, (stream, end_offset)) in chunk_ends.into_iter().enumerate() {
                        if refused_indexes.contains(&(index as u32)) {
                            let (attempt, ..) = stream;
                            incomplete_attempts.insert(attempt);
                        } else {
                            // If an earlier chunk of this stream was refused, the offset skips it,
                            // which leaves a gap in the replica.
                            self.progress.sent_offsets.insert(stream, end_offset);
                        }
                    }
                }
                Err(error) => {
                    tracing::debug!(
                        member = %self.member,
                        error,
                        "cannot replicate logs to a coordinator"
                    );
                    self.progress.client = None;
                    incomplete_attempts
                        .extend(chunk_ends.into_iter().map(|((attempt, ..), _)| attempt));
                    break;
                }
            }
        }
        let unsent_chunks = messages.flatten().map(|chunk| stream_and_end(&chunk));
        incomplete_attempts.extend(unsent_chunks.map(|((attempt, ..), _)| attempt));
        self.up_to_date_attempts =
            unsent_logs.up_to_date_attempts.difference(&incomplete_attempts).copied().collect();
        self
    }

    /// Sends one message. Returns the indexes of the chunks that the coordinator refused.
    async fn send_message(
        &mut self,
        tls: &Arc<ClientTls>,
        chunks: Vec<LogReplicaChunk>,
    ) -> Result<Vec<u32>, String> {
        let cached_client =
            self.progress.client.take().filter(|(address, _)| *address == self.address);
        let mut client = match cached_client {
            Some((_, client)) => client,
            None => {
                let expected_server = ExpectedServer::Only(Principal::Member(self.member));
                link::direct_client(&self.address, tls, expected_server)
                    .map_err(|error| error.to_string())?
            }
        };
        let response =
            timeout(RESPONSE_TIMEOUT, client.copy_logs(CopyLogsRequest { chunks })).await;
        let response = response.map_err(|_| "the coordinator does not respond".to_string())?;
        let response = response.map_err(|status| link::describe_status(&status))?;
        self.progress.client = Some((self.address.clone(), client));
        Ok(response.into_inner().refused)
    }
}

/// The messages that a round has to send.
#[derive(Debug, Default)]
struct UnsentLogs {
    messages: Vec<Vec<LogReplicaChunk>>,
    /// Attempts that are up to date once these messages are accepted.
    up_to_date_attempts: BTreeSet<TaskAttempt>,
}

impl UnsentLogs {
    fn push(&mut self, chunk: LogReplicaChunk) {
        let fits = self.messages.last().is_some_and(|message| {
            let bytes: usize = message.iter().map(|chunk| chunk.data.len()).sum();
            message.len() < LOG_REPLICA_CHUNKS_MAX
                && bytes + chunk.data.len() <= LOG_REPLICA_MESSAGE_BYTES_MAX
        });
        if !fits {
            self.messages.push(Vec::new());
        }
        if let Some(message) = self.messages.last_mut() {
            message.push(chunk);
        }
    }
}

/// Reads new log data that is on disk, up to the byte budget of one round.
fn read_unsent(
    paths: &Paths,
    flushed_streams: &FlushedStreams,
    sent_offsets: &BTreeMap<RankStreamId, u64>,
    attempts: &[TaskAttempt],
    finished_attempts: &BTreeSet<TaskAttempt>,
) -> UnsentLogs {
    let mut unsent_logs = UnsentLogs::default();
    let mut budget_bytes = LOG_REPLICA_ROUND_BYTES_MAX;
    for attempt in attempts {
        let logs = AttemptLogs::new(paths, attempt.job, attempt.task, attempt.number);
        let mut is_up_to_date = true;
        let mut stream_sizes = BTreeMap::new();
        for stream in flushed_streams.get(attempt).into_iter().flatten() {
            let WriterId::Rank(rank) = stream.writer else { continue };
            let stream_id = (*attempt, rank, stream.kind);
            if stream.size > 0 {
                stream_sizes.insert(stream_id, stream.size);
            }
            let sent_offset = sent_offsets.get(&stream_id).copied().unwrap_or(0);
            if stream.size <= sent_offset {
                continue;
            }
            if budget_bytes < PARTIAL_SEND_BYTES_MIN && budget_bytes < stream.size - sent_offset {
                is_up_to_date = false;
                continue;
            }
            // The stream may have been removed meanwhile.
            let Ok(reader) = logs.open(stream.writer, stream.kind) else { continue };
            let ranges = ranges_to_send(sent_offset, stream.size, budget_bytes);
            // The stream's head may use up the budget, which leaves its tail for the next round.
            is_up_to_date &= ranges.last().is_some_and(|(_, end)| *end == stream.size);
            for (start, end) in ranges {
                budget_bytes = budget_bytes.saturating_sub(end - start);
                read_range(&reader, stream_id, (start, end), &mut unsent_logs);
            }
        }
        if is_up_to_date {
            unsent_logs.up_to_date_attempts.insert(*attempt);
        }
        // After a power failure, the end of the log is unknown.
        if is_up_to_date && finished_attempts.contains(attempt) && !logs.is_interrupted() {
            end_markers(&stream_sizes).for_each(|marker| unsent_logs.push(marker));
        }
    }
    unsent_logs
}

/// Chunks without data that give the final size of each non-empty stream. A coordinator needs them
/// to know that its replica is complete. `sizes` must list only non-empty streams.
fn end_markers(sizes: &BTreeMap<RankStreamId, u64>) -> impl Iterator<Item = LogReplicaChunk> {
    sizes.iter().map(|(&(attempt, rank, kind), size)| {
        let has_data = |kind| sizes.contains_key(&(attempt, rank, kind));
        let is_other_stream_empty = !(has_data(StreamKind::Stdout) && has_data(StreamKind::Stderr));
        LogReplicaChunk {
            is_end: true,
            is_other_stream_empty,
            ..empty_chunk((attempt, rank, kind), *size)
        }
    })
}

/// A chunk of a stream, without data.
fn empty_chunk((attempt, rank, kind): RankStreamId, offset: u64) -> LogReplicaChunk {
    let stream = match kind {
        StreamKind::Stdout => LogStream::Stdout,
        StreamKind::Stderr => LogStream::Stderr,
    };
    LogReplicaChunk {
        job_id: attempt.job.0,
        task_index: attempt.task,
        attempt: attempt.number.0,
        rank,
        stream: stream.into(),
        offset,
        ..LogReplicaChunk::default()
    }
}

/// The byte ranges of a stream to send: the unsent parts of its head and of its tail, as far as the
/// budget allows. Any data between the two is skipped.
fn ranges_to_send(sent_offset: u64, size: u64, budget_bytes: u64) -> Vec<(u64, u64)> {
    let head_end = LOG_REPLICA_HEAD_BYTES.min(sent_offset.saturating_add(budget_bytes)).min(size);
    let head_len = head_end.saturating_sub(sent_offset);
    let tail_len = LOG_REPLICA_TAIL_BYTES.min(budget_bytes - head_len);
    let tail_start = size.saturating_sub(tail_len).max(head_end).max(sent_offset);
    [(sent_offset, head_end), (tail_start, size)]
        .into_iter()
        .filter(|(start, end)| start < end)
        .collect()
}

/// Adds the bytes of a range to `unsent_logs`, and skips any deleted parts.
fn read_range(
    reader: &LogStreamReader,
    stream_id: RankStreamId,
    (mut start, end): (u64, u64),
    unsent_logs: &mut UnsentLogs,
) {
    while start < end {
        let len = usize::try_from(end - start).unwrap_or(usize::MAX).min(LOG_READ_BYTES_MAX);
        match reader.read(start, len) {
            Ok(LogPiece::Bytes(bytes)) if !bytes.is_empty() => {
                let offset = start;
                start += bytes.len() as u64;
                unsent_logs
                    .push(LogReplicaChunk { data: bytes.into(), ..empty_chunk(stream_id, offset) });
            }
            Ok(LogPiece::Gap { resume_offset, .. }) if resume_offset > start => {
                start = resume_offset
            }
            // The stream was truncated or cannot be read. If its attempt is still running, the next
            // round checks the stream again.
            Ok(_) | Err(_) => return,
        }
    }
}

/// The stream of a chunk, and the offset at which the chunk ends.
fn stream_and_end(chunk: &LogReplicaChunk) -> (RankStreamId, u64) {
    let attempt = TaskAttempt {
        job: yard_common::id::JobId(chunk.job_id),
        task: chunk.task_index,
        number: yard_common::id::AttemptNumber(chunk.attempt),
    };
    let kind = match chunk.stream() {
        LogStream::Stderr => StreamKind::Stderr,
        LogStream::Stdout | LogStream::Unspecified => StreamKind::Stdout,
    };
    ((attempt, chunk.rank, kind), chunk.offset + chunk.data.len() as u64)
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_common::id::{AttemptNumber, JobId};

    const HEAD_BYTES: u64 = LOG_REPLICA_HEAD_BYTES;
    const TAIL_BYTES: u64 = LOG_REPLICA_TAIL_BYTES;
    const BUDGET_BYTES: u64 = LOG_REPLICA_ROUND_BYTES_MAX;

    fn flush_and_read(
        paths: &Paths,
        sent_offsets: &BTreeMap<RankStreamId, u64>,
        attempts: &[TaskAttempt],
        finished: &BTreeSet<TaskAttempt>,
    ) -> UnsentLogs {
        let streams = flush_logs(paths, &FlushedStreams::new(), attempts, finished);
        read_unsent(paths, &streams, sent_offsets, attempts, finished)
    }

    #[test]
    fn bytes_that_were_written_after_the_flush_are_not_sent() {
        let directory = tempfile::tempdir().unwrap();
        let paths = Paths::new(directory.path());
        let attempt = TaskAttempt { job: JobId(8), task: 0, number: AttemptNumber(1) };
        std::fs::create_dir_all(attempt.directory(&paths)).unwrap();
        let log = attempt.directory(&paths).join("0.out");
        std::fs::write(&log, "flushed").unwrap();
        let none = BTreeSet::new();
        let streams = flush_logs(&paths, &FlushedStreams::new(), &[attempt], &none);
        std::fs::write(&log, "flushed, and more").unwrap();
        let unsent_logs = read_unsent(&paths, &streams, &BTreeMap::new(), &[attempt], &none);
        assert_eq!(unsent_logs.messages.concat()[0].data, "flushed");
    }

    #[test]
    fn only_the_unsent_head_and_tail_are_sent() {
        for (sent_offset, size, budget_bytes, expected) in [
            (0, 10, BUDGET_BYTES, vec![(0, 10)]),
            (10, 10, BUDGET_BYTES, vec![]),
            (0, HEAD_BYTES + 5, BUDGET_BYTES, vec![(0, HEAD_BYTES), (HEAD_BYTES, HEAD_BYTES + 5)]),
            (HEAD_BYTES + 5, HEAD_BYTES + 9, BUDGET_BYTES, vec![(HEAD_BYTES + 5, HEAD_BYTES + 9)]),
            (
                7,
                9 * TAIL_BYTES,
                BUDGET_BYTES,
                vec![(7, HEAD_BYTES), (8 * TAIL_BYTES, 9 * TAIL_BYTES)],
            ),
            (TAIL_BYTES, 9 * TAIL_BYTES, 100, vec![(9 * TAIL_BYTES - 100, 9 * TAIL_BYTES)]),
            (0, 9 * TAIL_BYTES, 100, vec![(0, 100)]),
        ] {
            assert_eq!(
                ranges_to_send(sent_offset, size, budget_bytes),
                expected,
                "{sent_offset} {size} {budget_bytes}"
            );
        }
    }

    #[test]
    fn an_attempt_is_not_up_to_date_if_the_budget_ends_within_a_head() {
        let directory = tempfile::tempdir().unwrap();
        let paths = Paths::new(directory.path());
        let attempt = TaskAttempt { job: JobId(8), task: 0, number: AttemptNumber(1) };
        let log_dir = paths.attempt_logs(attempt.job, attempt.task, attempt.number);
        std::fs::create_dir_all(&log_dir).unwrap();
        // The budget suffices for only a part of the last rank's stream.
        let size = 250 * 1024;
        let last_rank = BUDGET_BYTES / size;
        assert!((PARTIAL_SEND_BYTES_MIN..HEAD_BYTES).contains(&(BUDGET_BYTES % size)));
        for rank in 0..=last_rank {
            std::fs::write(log_dir.join(format!("{rank}.out")), vec![b'x'; size as usize]).unwrap();
        }
        let finished_attempts = BTreeSet::from([attempt]);
        let mut sent_offsets = BTreeMap::new();
        let first_round = flush_and_read(&paths, &sent_offsets, &[attempt], &finished_attempts);
        assert!(first_round.up_to_date_attempts.is_empty());
        assert!(first_round.messages.iter().flatten().all(|chunk| !chunk.is_end));
        sent_offsets.extend(first_round.messages.iter().flatten().map(stream_and_end));
        let second_round = flush_and_read(&paths, &sent_offsets, &[attempt], &finished_attempts);
        assert_eq!(second_round.up_to_date_attempts, finished_attempts);
        let chunks = [first_round.messages, second_round.messages].into_iter().flatten().flatten();
        let sent_bytes: usize = chunks.map(|chunk| chunk.data.len()).sum();
        assert_eq!(sent_bytes as u64, (last_rank + 1) * size);
    }

    #[test]
    fn the_replica_of_an_interrupted_log_gets_no_end() {
        let directory = tempfile::tempdir().unwrap();
        let paths = Paths::new(directory.path());
        let attempt = TaskAttempt { job: JobId(8), task: 0, number: AttemptNumber(1) };
        let log_dir = attempt.directory(&paths);
        std::fs::create_dir_all(&log_dir).unwrap();
        for (file, is_complete) in [("0.out", true), (".interrupted", false)] {
            std::fs::write(log_dir.join(file), "1\n").unwrap();
            let round = flush_and_read(&paths, &BTreeMap::new(), &[attempt], &[attempt].into());
            assert_eq!(round.messages.iter().flatten().any(|chunk| chunk.is_end), is_complete);
        }
    }

    #[test]
    fn a_round_respects_its_budget_and_reports_up_to_date_attempts() {
        let directory = tempfile::tempdir().unwrap();
        let paths = Paths::new(directory.path());
        let attempt = |task| TaskAttempt { job: JobId(8), task, number: AttemptNumber(1) };
        let write_log = |task, name: &str, len: u64| {
            let log_dir = paths.attempt_logs(JobId(8), task, AttemptNumber(1));
            std::fs::create_dir_all(&log_dir).unwrap();
            std::fs::write(log_dir.join(name), vec![b'x'; len as usize]).unwrap();
        };
        for name in ["0.out", "1.out", "2.err"] {
            write_log(0, name, 2 * TAIL_BYTES);
        }
        write_log(1, "0.out", 5);
        write_log(1, "launcher.err", 5);
        let attempts = [attempt(1), attempt(0), attempt(2)];
        let mut sent_offsets = BTreeMap::new();
        let unsent_logs = flush_and_read(&paths, &sent_offsets, &attempts, &BTreeSet::new());
        let bytes: usize =
            unsent_logs.messages.iter().flatten().map(|chunk| chunk.data.len()).sum();
        assert!(
            bytes as u64 <= BUDGET_BYTES && bytes as u64 > BUDGET_BYTES - TAIL_BYTES,
            "{bytes}"
        );
        assert_eq!(unsent_logs.up_to_date_attempts, [attempt(1), attempt(2)].into());
        for message in &unsent_logs.messages {
            let bytes: usize = message.iter().map(|chunk| chunk.data.len()).sum();
            assert!(
                bytes <= LOG_REPLICA_MESSAGE_BYTES_MAX && message.len() <= LOG_REPLICA_CHUNKS_MAX
            );
        }
        sent_offsets.extend(unsent_logs.messages.iter().flatten().map(stream_and_end));
        // The next round sends the rest.
        let unsent_logs = flush_and_read(&paths, &sent_offsets, &attempts, &BTreeSet::new());
        assert_eq!(unsent_logs.up_to_date_attempts.len(), 3);
        sent_offsets.extend(unsent_logs.messages.iter().flatten().map(stream_and_end));
        assert!(
            flush_and_read(&paths, &sent_offsets, &attempts, &BTreeSet::new()).messages.is_empty()
        );
    }
}
