//! Calls about log replicas: agents bring them, and whoever asks for the output of a node that is
//! gone gets them.
//!
//! **Invariant.** An agent brings output of ranks that ran on its own node, and of no others.

use super::attempt_location::share_locations;
use super::refusal::Refusal;
use crate::api::Api;
use crate::log_replicas::{End, Piece, StreamId};
use crate::member::Member;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use yard_common::id::{AttemptNumber, JobId, MemberId, NodeId, TaskIndex};
use yard_common::limits::{
    LOG_READ_BYTES_MAX, LOG_REPLICA_BYTES_MAX, LOG_REPLICA_HEAD_BYTES, LOG_REPLICA_PIECES_MAX,
    LOG_REPLICA_TAIL_BYTES,
};
use yard_common::state::NodeState;
use yard_core::agent::log_replica_members;
use yard_core::provision::MachinePhase;
use yard_core::state::State;
use yard_proto::internal::{self, LogCopy, ReadLogCopyRequest, ReadLogCopyResponse};
use yard_proto::v1::LogStream;

/// All that there can be of one stream.
const COPY_BYTES_MAX: usize = (LOG_REPLICA_HEAD_BYTES + LOG_REPLICA_TAIL_BYTES) as usize;
/// No log is that long. Offsets that are counted from here do not overflow.
const OFFSET_MAX: u64 = u64::MAX / 2;

impl Api {
    /// Takes what an agent brings.
    pub(crate) async fn receive_log_copies(
        &self,
        node: NodeId,
        request: internal::CopyLogsRequest,
    ) -> Result<internal::CopyLogsResponse, Refusal> {
        let copies = request.copies;
        let bytes = copies.iter().map(|copy| copy.data.len()).sum::<usize>();
        if copies.len() > LOG_REPLICA_PIECES_MAX
            || bytes > LOG_REPLICA_BYTES_MAX + LOG_READ_BYTES_MAX
        {
            let problem = format!(
                "{} log replicas with {bytes} bytes exceed the limit of one request",
                copies.len()
            );
            return Err(Refusal::invalid("copies", &problem));
        }
        let mut known = BTreeMap::new();
        let mut pieces = Vec::new();
        let mut positions = Vec::new();
        let mut refused = Vec::new();
        let mut ends = Vec::new();
        let mut end_positions = Vec::new();
        for (position, copy) in (0u32..).zip(copies) {
            let job = JobId(copy.job_id);
            let task = copy.task_index;
            let attempt = AttemptNumber(copy.attempt);
            let ranks = known
                .entry((job, task, attempt))
                .or_insert_with(|| ranks_on(self, node, (job, task, attempt)));
            if copy.offset > OFFSET_MAX || !ranks.contains(&copy.rank) {
                refused.push(position);
                continue;
            }
            let stream = stream_id((job, task, attempt), copy.rank, copy.stream());
            let LogCopy { offset, data, is_end, other_is_empty, .. } = copy;
            if is_end {
                end_positions.push(position);
                ends.push((stream, End { size: offset, other_is_empty }));
            } else {
                positions.push(position);
                pieces.push(Piece { stream, offset, data });
            }
        }
        let (_, state) = self.raft.state();
        let owner_of = move |job: JobId| state.jobs.get(job).map(|job| job.owner);
        let mut taken = self.log_replicas.take_with_owners(pieces, owner_of).await;
        if !ends.is_empty() {
            taken.extend(self.log_replicas.finish(ends).await);
            positions.extend(end_positions);
        }
        let untaken = positions.into_iter().zip(taken).filter(|(_, taken)| !taken);
        refused.extend(untaken.map(|(position, _)| position));
        Ok(internal::CopyLogsResponse { refused })
    }

    /// A piece of the copy that this member has.
    pub(crate) async fn own_copy(&self, request: ReadLogCopyRequest) -> ReadLogCopyResponse {
        read_own(self, &request).await
    }
}

async fn read_own(member: &Member, request: &ReadLogCopyRequest) -> ReadLogCopyResponse {
    let of = (JobId(request.job_id), request.task_index, AttemptNumber(request.attempt));
    let stream = stream_id(of, request.rank, request.stream());
    let Some((offset, data)) = member.log_replicas.read(stream, request.offset).await else {
        return ReadLogCopyResponse::default();
    };
    let end = if data.is_empty() { member.log_replicas.end(stream).await } else { None };
    let (final_size, other_is_empty) = end.map_or((0, false), |end| (end.size, end.other_is_empty));
    ReadLogCopyResponse { found: true, offset, data, final_size, other_is_empty }
}

fn stream_id(
    (job, task, attempt): (JobId, TaskIndex, AttemptNumber),
    rank: u32,
    stream: LogStream,
) -> StreamId {
    StreamId { job, task, attempt, rank, is_err: stream == LogStream::Stderr }
}

/// The ranks of an attempt that are, or were, on a node, as far as this member knows.
pub(crate) fn ranks_on(
    member: &Member,
    node: NodeId,
    (id, task, attempt): (JobId, TaskIndex, AttemptNumber),
) -> BTreeSet<u32> {
    let (_, state) = member.raft.state();
    let Some(job) = state.jobs.get(id) else { return BTreeSet::new() };
    let status = job.tasks.get(task);
    let held = status.filter(|status| status.attempt == attempt);
    let held = held.and_then(|status| status.phase.allocation());
    let held = held.and_then(|held| Some((held, state.allocations.get(held)?)));
    let (allocation, shares) = match held {
        Some((allocation, record)) => {
            let shares = record.shares.iter().map(|share| (share.node, share.group));
            (allocation, shares.collect())
        }
        None => match member.attempts.find(id, task, attempt) {
            Some((allocation, kept)) if attempt.0 > 0 => (allocation, kept.shares),
            Some(_) | None => return BTreeSet::new(),
        },
    };
    let shares = share_locations(job, allocation, &shares, (id, task, attempt));
    let on_it = shares.iter().filter(|share| share.node == node);
    on_it.flat_map(|share| share.first_rank..share.first_rank.saturating_add(share.ranks)).collect()
}

/// Whether a node is gone, so that nothing is to be had of it but copies.
pub(crate) fn is_away(member: &Member, node: NodeId) -> bool {
    let (_, state) = member.raft.state();
    let found = state.nodes.get(node).map(|node| node.state);
    match found {
        Some(NodeState::Up | NodeState::Suspect) => is_removed(&state, node),
        Some(NodeState::Lost | NodeState::Removed) | None => true,
    }
}

/// Whether a node is gone for good: it was removed, or its machine is being deleted.
pub(crate) fn is_removed(state: &State, node: NodeId) -> bool {
    state.nodes.get(node).is_none_or(|node| {
        let machine = state.machine_of(node);
        node.state == NodeState::Removed
            || machine.is_some_and(|machine| machine.phase >= MachinePhase::Deleting)
    })
}

/// Whether coordinators can have evacuated copies from a node.
pub(crate) fn may_be_evacuated(state: &State, node: NodeId) -> bool {
    state.nodes.get(node).is_none_or(|node| node.machine.is_some())
}

/// Where the last lines of a text begin.
pub(crate) fn last_lines_at(text: &[u8], lines: u32) -> usize {
    let breaks = text.iter().enumerate().rev().filter(|(_, byte)| **byte == b'\n');
    // The end of the last line does not begin another one.
    let begins = breaks.map(|(at, _)| at + 1).filter(|at| *at < text.len());
    let nth = usize::try_from(lines).unwrap_or(usize::MAX).saturating_sub(1);
    begins.into_iter().nth(nth).unwrap_or(0)
}

/// Reads copies of the streams of one attempt, from whichever members have them.
pub(crate) struct ReplicaReader {
    of: (JobId, TaskIndex, AttemptNumber),
    /// Members that did not answer; they are not asked again.
    silent: BTreeSet<MemberId>,
}

impl ReplicaReader {
    pub(crate) fn new(job: JobId, task: TaskIndex, attempt: AttemptNumber) -> ReplicaReader {
        ReplicaReader { of: (job, task, attempt), silent: BTreeSet::new() }
    }

    /// The first piece of a stream from an offset on, and where it begins; empty: no member has
    /// more. None: no member has a copy.
    pub(crate) async fn read(
        &mut self,
        member: &Member,
        rank: u32,
        stream: LogStream,
        offset: u64,
    ) -> Option<(u64, Bytes)> {
        let mut best: Option<(u64, Bytes)> = None;
        for id in log_replica_members(self.of.0, member.raft.peers().into_keys()) {
            let answer = self.ask(member, id, self.request(rank, stream, offset)).await;
            let ReadLogCopyResponse { found: true, offset: at, data, .. } = answer else {
                continue;
            };
            if at == offset && !data.is_empty() {
                return Some((at, data));
            }
            // What another member begins with earlier is better.
            let is_better =
                |best: &(u64, Bytes)| !data.is_empty() && (best.1.is_empty() || at < best.0);
            if best.as_ref().is_none_or(is_better) {
                best = Some((at, data));
            }
        }
        best
    }

    /// Whether a stream is known to have no bytes from an offset on.
    pub(crate) async fn is_complete(
        &mut self,
        member: &Member,
        rank: u32,
        stream: LogStream,
        offset: u64,
    ) -> bool {
        let other = if stream == LogStream::Stderr { LogStream::Stdout } else { LogStream::Stderr };
        for id in log_replica_members(self.of.0, member.raft.peers().into_keys()) {
            let own = self.ask(member, id, self.request(rank, stream, offset)).await;
            // An empty stream has no replica: that of the rank's other stream records it.
            let beyond = self.request(rank, other, OFFSET_MAX);
            if (1..=offset).contains(&own.final_size)
                || (!own.found && self.ask(member, id, beyond).await.other_is_empty)
            {
                return true;
            }
        }
        false
    }

    /// The answer of one coordinator. One that does not answer has no replica.
    async fn ask(
        &mut self,
        member: &Member,
        id: MemberId,
        request: ReadLogCopyRequest,
    ) -> ReadLogCopyResponse {
        if id == member.id {
            return read_own(member, &request).await;
        }
        let peer = member.raft.peers().remove(&id).filter(|_| !self.silent.contains(&id));
        let Some(peer) = peer else { return ReadLogCopyResponse::default() };
        member.peers.log_copy(id, &peer.address, request).await.unwrap_or_else(|error| {
            tracing::debug!(%id, %error, "cannot read log replicas from a coordinator");
            self.silent.insert(id);
            ReadLogCopyResponse::default()
        })
    }

    /// The end of a stream as far as it is there without a gap, and where it begins. None: no
    /// member has a copy.
    pub(crate) async fn read_end(
        &mut self,
        member: &Member,
        rank: u32,
        stream: LogStream,
        from: u64,
    ) -> Option<(u64, Vec<u8>)> {
        let mut begin = from;
        let mut bytes = Vec::new();
        let mut at = from;
        loop {
            let (offset, data) = self.read(member, rank, stream, at).await?;
            if data.is_empty() {
                return Some((begin, bytes));
            }
            if offset != at {
                (begin, bytes) = (offset, Vec::new());
            }
            bytes.extend_from_slice(&data);
            at = offset + data.len() as u64;
            let over = bytes.len().saturating_sub(COPY_BYTES_MAX);
            bytes.drain(..over);
            begin += over as u64;
        }
    }

    fn request(&self, rank: u32, stream: LogStream, offset: u64) -> ReadLogCopyRequest {
        let (job, task, attempt) = self.of;
        ReadLogCopyRequest {
            job_id: job.0,
            task_index: task,
            attempt: attempt.0,
            rank,
            stream: stream.into(),
            offset,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_lines_begin_behind_a_line() {
        for (text, lines, expected) in [
            ("a\nb\nc\n", 1, "c\n"),
            ("a\nb\nc\n", 2, "b\nc\n"),
            ("a\nb\nc\n", 9, "a\nb\nc\n"),
            ("a\nb\nunfinished", 1, "unfinished"),
            ("", 3, ""),
        ] {
            assert_eq!(&text[last_lines_at(text.as_bytes(), lines)..], expected, "{text:?}");
        }
    }
}
