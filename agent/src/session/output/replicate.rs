//! Log replicas: sends the beginning and the end of each stream to the coordinators that store
//! them.
//!
//! **Invariants:** replication has its own connections, and delays nothing else. An offset advances
//! only after the coordinator has accepted the data, and resent data is identical. A stream that
//! grows faster than it is replicated loses its middle, never its end.

use super::monitor::Attempt;
use crate::cluster::link;
use crate::limits::{
    LOG_READ_BYTES_MAX, LOG_REPLICA_BYTES_MAX, LOG_REPLICA_FINISHED_MAX, LOG_REPLICA_HEAD_BYTES,
    LOG_REPLICA_PIECES_MAX, LOG_REPLICA_ROUND_BYTES, LOG_REPLICA_TAIL_BYTES, LOG_REPLICAS,
};
use crate::session::Shared;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{Instant, timeout};
use yard_agent_base::logs::{AttemptLogs, Kind, Piece, Reader, Writer};
use yard_agent_base::paths::Paths;
use yard_common::id::MemberId;
use yard_core::agent::log_replica_members;
use yard_proto::internal::{CopyLogsRequest, LogCopy};
use yard_proto::v1::LogStream;
use yard_runtime::identity::Principal;
use yard_runtime::tls::{ClientTls, Expect};

/// How long a coordinator may take to accept one message.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long replication of a finished attempt is retried.
const FINAL_RETRY_PERIOD: Duration = Duration::from_secs(60);
/// The smallest remaining budget for which part of a larger stream is sent.
const PIECE_BYTES_MIN: u64 = 64 * 1024;

/// A stream of a rank: the attempt, the rank, and stdout or stderr.
type StreamId = (Attempt, u32, Kind);

/// Sends log replicas in rounds.
pub(super) struct LogReplicator {
    shared: Arc<Shared>,
    /// The replication state of each coordinator.
    replicas: BTreeMap<MemberId, Replica>,
    /// Finished attempts that may not be completely replicated, with the deadline for retries.
    finishing: BTreeMap<Attempt, Instant>,
    rounds: usize,
}

/// The replication state of one coordinator.
#[derive(Debug, Default)]
struct Replica {
    /// How far each stream was sent.
    sent: BTreeMap<StreamId, u64>,
    /// The cached connection, with the address that it leads to.
    client: Option<(String, link::Client)>,
}

/// The work of one round for one coordinator.
struct Transfer {
    member: MemberId,
    address: String,
    replica: Replica,
    attempts: Vec<Attempt>,
    /// Attempts whose logs no longer grow.
    finished: BTreeSet<Attempt>,
    /// The result: attempts for which the coordinator has accepted all new data.
    complete: BTreeSet<Attempt>,
}

impl LogReplicator {
    pub(super) fn new(shared: &Arc<Shared>) -> LogReplicator {
        LogReplicator {
            shared: shared.clone(),
            replicas: BTreeMap::new(),
            finishing: BTreeMap::new(),
            rounds: 0,
        }
    }

    /// The number of finished attempts that are still being sent.
    pub(super) fn backlog(&self) -> usize {
        self.finishing.len()
    }

    /// Sends the new data of each attempt to the coordinators that store its replicas.
    pub(super) async fn round(
        mut self,
        running: Vec<Attempt>,
        newly_finished: BTreeSet<Attempt>,
    ) -> LogReplicator {
        let now = Instant::now();
        let capacity = LOG_REPLICA_FINISHED_MAX.saturating_sub(self.finishing.len());
        self.finishing.extend(
            newly_finished
                .into_iter()
                .take(capacity)
                .map(|attempt| (attempt, now + FINAL_RETRY_PERIOD)),
        );
        // An attempt may be listed twice: two assignments of a gang can share a node.
        let running: BTreeSet<Attempt> = running.into_iter().collect();
        let finished = self.finishing.keys().filter(|attempt| !running.contains(attempt));
        let finished: BTreeSet<Attempt> = finished.copied().collect();
        let active_attempts: BTreeSet<Attempt> =
            running.into_iter().chain(self.finishing.keys().copied()).collect();
        let attempts: Vec<Attempt> = active_attempts.iter().copied().collect();
        if attempts.is_empty() {
            return self;
        }
        self.rounds = self.rounds.wrapping_add(1);
        let transfers = self.plan_transfers(&attempts, &finished);
        let mut missing_replicas: BTreeMap<Attempt, usize> =
            self.finishing.keys().map(|attempt| (*attempt, 0)).collect();
        for attempt in transfers.iter().flat_map(|transfer| &transfer.attempts) {
            missing_replicas.entry(*attempt).and_modify(|count| *count += 1);
        }
        let mut work = JoinSet::new();
        for transfer in transfers {
            work.spawn(transfer.send(self.shared.paths.clone(), self.shared.cluster.tls.clone()));
        }
        while let Some(result) = work.join_next().await {
            // An interrupted transfer loses its offsets, and restarts in the next round.
            let Ok(transfer) = result else { continue };
            for attempt in &transfer.complete {
                if let Some(count) = missing_replicas.get_mut(attempt) {
                    *count -= 1;
                }
            }
            self.replicas.insert(transfer.member, transfer.replica);
        }
        self.finishing.retain(|attempt, deadline| {
            *deadline > now && missing_replicas.get(attempt) != Some(&0)
        });
        let finishing = &self.finishing;
        for replica in self.replicas.values_mut() {
            let is_done = |attempt: &Attempt| {
                missing_replicas.contains_key(attempt) && !finishing.contains_key(attempt)
            };
            replica
                .sent
                .retain(|(attempt, ..), _| active_attempts.contains(attempt) && !is_done(attempt));
        }
        self
    }

    /// Assigns attempts to coordinators. Each round starts with a different attempt, so that none
    /// is starved.
    fn plan_transfers(
        &mut self,
        attempts: &[Attempt],
        finished: &BTreeSet<Attempt>,
    ) -> Vec<Transfer> {
        let roster = self.shared.cluster.rosters.watch().borrow().clone();
        let members: Vec<MemberId> = roster.members.iter().map(|(member, _)| *member).collect();
        self.replicas.retain(|member, _| members.contains(member));
        let mut attempts_by_member: BTreeMap<MemberId, Vec<Attempt>> = BTreeMap::new();
        let first_index = self.rounds % attempts.len().max(1);
        for attempt in attempts[first_index..].iter().chain(&attempts[..first_index]) {
            let preferred_members = log_replica_members(attempt.job, members.iter().copied());
            for member in preferred_members.into_iter().take(LOG_REPLICAS) {
                attempts_by_member.entry(member).or_default().push(*attempt);
            }
        }
        let mut transfers = Vec::new();
        for (member, address) in roster.members {
            if let Some(attempts) = attempts_by_member.remove(&member) {
                let replica = self.replicas.remove(&member).unwrap_or_default();
                let finished = finished.clone();
                let up_to_date = BTreeSet::new();
                transfers.push(Transfer {
                    member,
                    address,
                    replica,
                    attempts,
                    finished,
                    complete: up_to_date,
                });
            }
        }
        transfers
    }
}

impl Transfer {
    /// Sends the new data. Holds no reference to `Shared`, since the agent does not wait for this
    /// Tokio task when it stops.
    async fn send(mut self, paths: Paths, tls: Arc<ClientTls>) -> Transfer {
        let sent_offsets = std::mem::take(&mut self.replica.sent);
        let attempts = self.attempts.clone();
        let finished = std::mem::take(&mut self.finished);
        let read_logs = move || {
            let unsent = collect(&paths, &sent_offsets, &attempts, &finished);
            (sent_offsets, unsent)
        };
        let Ok((sent_offsets, unsent)) = spawn_blocking(read_logs).await else { return self };
        self.replica.sent = sent_offsets;
        let mut incomplete_attempts = BTreeSet::new();
        let mut messages = unsent.messages.into_iter();
        for message in messages.by_ref() {
            let pieces: Vec<(StreamId, u64)> = message.iter().map(stream_and_end).collect();
            match self.send_message(&tls, message.clone()).await {
                Ok(refused_positions) => {
                    for (index, (stream, end_offset)) in pieces.into_iter().enumerate() {
                        if refused_positions.contains(&(index as u32)) {
                            let (attempt, ..) = stream;
                            incomplete_attempts.insert(attempt);
                        } else {
                            // An earlier piece that was refused becomes a gap in the replica.
                            self.replica.sent.insert(stream, end_offset);
                        }
                    }
                }
                Err(error) => {
                    tracing::debug!(
                        member = %self.member,
                        error,
                        "cannot replicate logs to a coordinator"
                    );
                    self.replica.client = None;
                    incomplete_attempts
                        .extend(pieces.into_iter().map(|((attempt, ..), _)| attempt));
                    break;
                }
            }
        }
        let unsent_pieces = messages.flatten().map(|copy| stream_and_end(&copy));
        incomplete_attempts.extend(unsent_pieces.map(|((attempt, ..), _)| attempt));
        self.complete = unsent.complete.difference(&incomplete_attempts).copied().collect();
        self
    }

    /// Sends one message. Returns the positions of the pieces that the coordinator refused.
    async fn send_message(
        &mut self,
        tls: &Arc<ClientTls>,
        copies: Vec<LogCopy>,
    ) -> Result<Vec<u32>, String> {
        let cached = self.replica.client.take().filter(|(address, _)| *address == self.address);
        let mut client = match cached {
            Some((_, client)) => client,
            None => {
                let expected_peer = Expect::Only(Principal::Member(self.member));
                link::client(&self.address, tls, expected_peer)
                    .map_err(|error| error.to_string())?
            }
        };
        let response =
            timeout(RESPONSE_TIMEOUT, client.copy_logs(CopyLogsRequest { copies })).await;
        let response = response.map_err(|_| "the coordinator does not respond".to_string())?;
        let response = response.map_err(|status| link::describe_status(&status))?;
        self.replica.client = Some((self.address.clone(), client));
        Ok(response.into_inner().refused)
    }
}

/// The messages that a round has to send.
#[derive(Debug, Default)]
struct Unsent {
    messages: Vec<Vec<LogCopy>>,
    /// Attempts that are up to date once these messages are accepted.
    complete: BTreeSet<Attempt>,
}

impl Unsent {
    fn push(&mut self, copy: LogCopy) {
        let fits = self.messages.last().is_some_and(|message| {
            let bytes: usize = message.iter().map(|copy| copy.data.len()).sum();
            message.len() < LOG_REPLICA_PIECES_MAX
                && bytes + copy.data.len() <= LOG_REPLICA_BYTES_MAX
        });
        if !fits {
            self.messages.push(Vec::new());
        }
        if let Some(message) = self.messages.last_mut() {
            message.push(copy);
        }
    }
}

/// Reads new log data, up to the byte budget of one round.
fn collect(
    paths: &Paths,
    sent_offsets: &BTreeMap<StreamId, u64>,
    attempts: &[Attempt],
    finished: &BTreeSet<Attempt>,
) -> Unsent {
    let mut unsent = Unsent::default();
    let mut budget_bytes = LOG_REPLICA_ROUND_BYTES;
    for attempt in attempts {
        let logs = AttemptLogs::new(paths, attempt.job, attempt.task, attempt.attempt);
        let mut is_up_to_date = true;
        let mut sizes = BTreeMap::new();
        for stream in logs.streams().unwrap_or_default() {
            let Writer::Rank(rank) = stream.writer else { continue };
            let stream_id = (*attempt, rank, stream.kind);
            if stream.size > 0 {
                sizes.insert(stream_id, stream.size);
            }
            let sent_offset = sent_offsets.get(&stream_id).copied().unwrap_or(0);
            if stream.size <= sent_offset {
                continue;
            }
            if budget_bytes < PIECE_BYTES_MIN && budget_bytes < stream.size - sent_offset {
                is_up_to_date = false;
                continue;
            }
            // The stream may have been removed meanwhile.
            let Ok(reader) = logs.open(stream.writer, stream.kind) else { continue };
            for (start, end) in ranges(sent_offset, stream.size, budget_bytes) {
                budget_bytes = budget_bytes.saturating_sub(end - start);
                read(&reader, stream_id, (start, end), &mut unsent);
            }
        }
        if is_up_to_date {
            unsent.complete.insert(*attempt);
        }
        if is_up_to_date && finished.contains(attempt) {
            end_markers(&sizes).for_each(|marker| unsent.push(marker));
        }
    }
    unsent
}

/// Pieces without data that give the final size of each non-empty stream. A coordinator needs them
/// to know that its replica is complete.
fn end_markers(sizes: &BTreeMap<StreamId, u64>) -> impl Iterator<Item = LogCopy> {
    sizes.iter().map(|(&(attempt, rank, kind), size)| {
        let has_data = |kind| sizes.contains_key(&(attempt, rank, kind));
        let other_is_empty = !(has_data(Kind::Out) && has_data(Kind::Err));
        LogCopy { is_end: true, other_is_empty, ..piece((attempt, rank, kind), *size) }
    })
}

/// A piece of a stream, without data.
fn piece((attempt, rank, kind): StreamId, offset: u64) -> LogCopy {
    let stream = match kind {
        Kind::Out => LogStream::Stdout,
        Kind::Err => LogStream::Stderr,
    };
    LogCopy {
        job_id: attempt.job.0,
        task_index: attempt.task,
        attempt: attempt.attempt.0,
        rank,
        stream: stream.into(),
        offset,
        ..LogCopy::default()
    }
}

/// The byte ranges of a stream to send: all new data if the budget allows, or else the new parts of
/// its head and its tail.
fn ranges(sent_offset: u64, size: u64, budget_bytes: u64) -> Vec<(u64, u64)> {
    let head_end = LOG_REPLICA_HEAD_BYTES.min(sent_offset.saturating_add(budget_bytes)).min(size);
    let head_len = head_end.saturating_sub(sent_offset);
    let tail_len = LOG_REPLICA_TAIL_BYTES.min(budget_bytes - head_len);
    let tail_start = size.saturating_sub(tail_len).max(head_end).max(sent_offset);
    [(sent_offset, head_end), (tail_start, size)]
        .into_iter()
        .filter(|(start, end)| start < end)
        .collect()
}

/// Adds the bytes of a range to `unsent`, and skips its gaps.
fn read(reader: &Reader, stream_id: StreamId, (mut start, end): (u64, u64), unsent: &mut Unsent) {
    while start < end {
        let len = usize::try_from(end - start).unwrap_or(usize::MAX).min(LOG_READ_BYTES_MAX);
        match reader.read(start, len) {
            Ok(Piece::Bytes(bytes)) if !bytes.is_empty() => {
                let offset = start;
                start += bytes.len() as u64;
                unsent.push(LogCopy { data: bytes.into(), ..piece(stream_id, offset) });
            }
            Ok(Piece::Gap { upto: gap_end, .. }) if gap_end > start => start = gap_end,
            // The stream was truncated or cannot be read. The next round checks it again.
            Ok(_) | Err(_) => return,
        }
    }
}

/// The stream of a piece, and the offset at which the piece ends.
fn stream_and_end(copy: &LogCopy) -> (StreamId, u64) {
    let attempt = Attempt {
        job: yard_common::id::JobId(copy.job_id),
        task: copy.task_index,
        attempt: yard_common::id::AttemptNumber(copy.attempt),
    };
    let kind = match copy.stream() {
        LogStream::Stderr => Kind::Err,
        LogStream::Stdout | LogStream::Unspecified => Kind::Out,
    };
    ((attempt, copy.rank, kind), copy.offset + copy.data.len() as u64)
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_common::id::{AttemptNumber, JobId};

    const HEAD: u64 = LOG_REPLICA_HEAD_BYTES;
    const TAIL: u64 = LOG_REPLICA_TAIL_BYTES;
    const BUDGET: u64 = LOG_REPLICA_ROUND_BYTES;

    #[test]
    fn new_data_is_sent_in_full_or_as_head_and_tail() {
        for (sent_offset, size, budget_bytes, expected) in [
            (0, 10, BUDGET, vec![(0, 10)]),
            (10, 10, BUDGET, vec![]),
            (0, HEAD + 5, BUDGET, vec![(0, HEAD), (HEAD, HEAD + 5)]),
            (HEAD + 5, HEAD + 9, BUDGET, vec![(HEAD + 5, HEAD + 9)]),
            (7, 9 * TAIL, BUDGET, vec![(7, HEAD), (8 * TAIL, 9 * TAIL)]),
            (TAIL, 9 * TAIL, 100, vec![(9 * TAIL - 100, 9 * TAIL)]),
            (0, 9 * TAIL, 100, vec![(0, 100)]),
        ] {
            assert_eq!(
                ranges(sent_offset, size, budget_bytes),
                expected,
                "{sent_offset} {size} {budget_bytes}"
            );
        }
    }

    #[test]
    fn a_round_respects_its_budget_and_reports_complete_attempts() {
        let directory = tempfile::tempdir().unwrap();
        let paths = Paths::new(directory.path());
        let attempt = |task| Attempt { job: JobId(8), task, attempt: AttemptNumber(1) };
        let write_log = |task, name: &str, len: u64| {
            let log_dir = paths.attempt_logs(JobId(8), task, AttemptNumber(1));
            std::fs::create_dir_all(&log_dir).unwrap();
            std::fs::write(log_dir.join(name), vec![b'x'; len as usize]).unwrap();
        };
        for name in ["0.out", "1.out", "2.err"] {
            write_log(0, name, 2 * TAIL);
        }
        write_log(1, "0.out", 5);
        write_log(1, "launcher.err", 5);
        let attempts = [attempt(1), attempt(0), attempt(2)];
        let mut sent_offsets = BTreeMap::new();
        let unsent = collect(&paths, &sent_offsets, &attempts, &BTreeSet::new());
        let bytes: usize = unsent.messages.iter().flatten().map(|copy| copy.data.len()).sum();
        assert!(bytes as u64 <= BUDGET && bytes as u64 > BUDGET - TAIL, "{bytes}");
        assert_eq!(unsent.complete, [attempt(1), attempt(2)].into());
        for message in &unsent.messages {
            let bytes: usize = message.iter().map(|copy| copy.data.len()).sum();
            assert!(bytes <= LOG_REPLICA_BYTES_MAX && message.len() <= LOG_REPLICA_PIECES_MAX);
        }
        sent_offsets.extend(unsent.messages.iter().flatten().map(stream_and_end));
        // The next round sends the rest.
        let unsent = collect(&paths, &sent_offsets, &attempts, &BTreeSet::new());
        assert_eq!(unsent.complete.len(), 3);
        sent_offsets.extend(unsent.messages.iter().flatten().map(stream_and_end));
        assert!(collect(&paths, &sent_offsets, &attempts, &BTreeSet::new()).messages.is_empty());
    }
}
