//! Receives log replicas from agents, and reads them back when the logs of a lost or removed node
//! are requested.
//!
//! **Invariant.** An agent can only upload the logs of ranks that ran on its own node.

use super::refusal::Refusal;
use crate::api::Api;
use crate::assignment_location::assignment_locations;
use crate::log_replicas::{ReplicaPiece, StreamEnd, StreamId};
use crate::member::LocalCoordinator;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use yard_common::id::{AttemptNumber, JobId, MemberId, NodeId, TaskIndex};
use yard_common::limits::{
    LOG_READ_BYTES_MAX, LOG_REPLICA_CHUNKS_MAX, LOG_REPLICA_HEAD_BYTES,
    LOG_REPLICA_MESSAGE_BYTES_MAX, LOG_REPLICA_TAIL_BYTES,
};
use yard_core::agent::coordinators_by_log_replica_preference;
use yard_core::state::State;
use yard_proto::internal::{self, LogReplicaChunk, ReadLogReplicaRequest, ReadLogReplicaResponse};
use yard_proto::v1::LogStream;

/// The maximum size of the replica of one stream: its head and its tail.
const STREAM_REPLICA_BYTES_MAX: usize = (LOG_REPLICA_HEAD_BYTES + LOG_REPLICA_TAIL_BYTES) as usize;
/// An offset beyond the end of any log, yet small enough that adding a length cannot overflow.
const OFFSET_MAX: u64 = u64::MAX / 2;

impl Api {
    /// Stores the log chunks and end markers that an agent uploads. The response lists the
    /// positions in the request of those that were refused.
    pub(crate) async fn receive_log_replicas(
        &self,
        node: NodeId,
        request: internal::CopyLogsRequest,
    ) -> Result<internal::CopyLogsResponse, Refusal> {
        let chunks = request.chunks;
        let total_bytes = chunks.iter().map(|chunk| chunk.data.len()).sum::<usize>();
        // Current agents send at most `LOG_REPLICA_MESSAGE_BYTES_MAX`. This check is more lenient,
        // by the size of one chunk (one read from a log).
        if chunks.len() > LOG_REPLICA_CHUNKS_MAX
            || total_bytes > LOG_REPLICA_MESSAGE_BYTES_MAX + LOG_READ_BYTES_MAX
        {
            let problem = format!(
                "{} log replicas with {total_bytes} bytes exceed the limit of one request",
                chunks.len()
            );
            return Err(Refusal::invalid("copies", &problem));
        }
        let mut ranks_by_attempt = BTreeMap::new();
        let mut pieces = Vec::new();
        let mut piece_indexes = Vec::new();
        let mut refused_indexes = Vec::new();
        let mut ends = Vec::new();
        let mut end_indexes = Vec::new();
        for (index, chunk) in (0u32..).zip(chunks) {
            let job = JobId(chunk.job_id);
            let task = chunk.task_index;
            let attempt = AttemptNumber(chunk.attempt);
            let ranks = ranks_by_attempt
                .entry((job, task, attempt))
                .or_insert_with(|| ranks_on_node(self, node, (job, task, attempt)));
            if chunk.offset > OFFSET_MAX || !ranks.contains(&chunk.rank) {
                refused_indexes.push(index);
                continue;
            }
            let stream = stream_id((job, task, attempt), chunk.rank, chunk.stream());
            let LogReplicaChunk { offset, data, is_end, is_other_stream_empty, .. } = chunk;
            if is_end {
                end_indexes.push(index);
                ends.push((stream, StreamEnd { size: offset, is_other_stream_empty }));
            } else {
                piece_indexes.push(index);
                pieces.push(ReplicaPiece { stream, offset, data });
            }
        }
        let (_, state) = self.raft.state();
        let owner_of = move |job: JobId| state.jobs.get(job).map(|job| job.owner);
        let mut store_results = self.log_replicas.store_with_owners(pieces, owner_of).await;
        // The position in the request of each entry of `store_results`.
        let mut request_indexes = piece_indexes;
        if !ends.is_empty() {
            store_results.extend(self.log_replicas.record_ends(ends).await);
            request_indexes.extend(end_indexes);
        }
        let unstored_entries =
            request_indexes.into_iter().zip(store_results).filter(|(_, is_stored)| !is_stored);
        refused_indexes.extend(unstored_entries.map(|(index, _)| index));
        Ok(internal::CopyLogsResponse { refused: refused_indexes })
    }

    /// Reads a chunk of this coordinator's replica, for another coordinator.
    pub(crate) async fn serve_log_replica(
        &self,
        request: ReadLogReplicaRequest,
    ) -> ReadLogReplicaResponse {
        read_local_replica(self, &request).await
    }
}

async fn read_local_replica(
    coordinator: &LocalCoordinator,
    request: &ReadLogReplicaRequest,
) -> ReadLogReplicaResponse {
    let attempt_key = (JobId(request.job_id), request.task_index, AttemptNumber(request.attempt));
    let stream = stream_id(attempt_key, request.rank, request.stream());
    let Some((offset, data)) = coordinator.log_replicas.read(stream, request.offset).await else {
        return ReadLogReplicaResponse::default();
    };
    let end =
        if data.is_empty() { coordinator.log_replicas.stream_end(stream).await } else { None };
    let (final_size, is_other_stream_empty) =
        end.map_or((0, false), |end| (end.size, end.is_other_stream_empty));
    ReadLogReplicaResponse { found: true, offset, data, final_size, is_other_stream_empty }
}

fn stream_id(
    (job, task, attempt): (JobId, TaskIndex, AttemptNumber),
    rank: u32,
    stream: LogStream,
) -> StreamId {
    StreamId { job, task, attempt, rank, is_stderr: stream == LogStream::Stderr }
}

/// The ranks of an attempt that run or ran on a node. Empty if this coordinator has no record of
/// the attempt.
pub(crate) fn ranks_on_node(
    coordinator: &LocalCoordinator,
    node: NodeId,
    (job_id, task, attempt): (JobId, TaskIndex, AttemptNumber),
) -> BTreeSet<u32> {
    let (_, state) = coordinator.raft.state();
    let Some(job) = state.jobs.get(job_id) else { return BTreeSet::new() };
    let status = job.tasks.get(task);
    let live_allocation_id = status
        .filter(|status| status.attempt == attempt)
        .and_then(|status| status.phase.allocation());
    let live_allocation = live_allocation_id.and_then(|live_allocation_id| {
        Some((live_allocation_id, state.allocations.get(live_allocation_id)?))
    });
    let (allocation_id, assignments) = match live_allocation {
        Some((allocation_id, allocation)) => {
            let assignments = allocation
                .assignments
                .iter()
                .map(|assignment| (assignment.node, assignment.group_index));
            (allocation_id, assignments.collect())
        }
        None => match coordinator.attempts.find_attempt(job_id, task, attempt) {
            // Attempt 0 does not exist, but `find_attempt` treats it as a wildcard.
            Some((allocation_id, record)) if attempt.0 > 0 => (allocation_id, record.assignments),
            Some(_) | None => return BTreeSet::new(),
        },
    };
    let locations = assignment_locations(job, allocation_id, &assignments, (job_id, task, attempt));
    locations
        .iter()
        .filter(|location| location.node == node)
        .flat_map(|location| {
            location.first_rank..location.first_rank.saturating_add(location.rank_count)
        })
        .collect()
}

/// Whether the coordinators may have evacuated copies of a node's files: the node is in a managed
/// pool, or was removed.
pub(crate) fn may_have_evacuated_copies(state: &State, node: NodeId) -> bool {
    let is_machine = state.nodes.get(node).is_some_and(|node| node.machine.is_some());
    is_machine || crate::lost_nodes::is_removed(state, node)
}

/// The offset at which the last `line_count` lines of `text` begin.
pub(crate) fn last_lines_offset(text: &[u8], line_count: u32) -> usize {
    let newlines = text.iter().enumerate().rev().filter(|(_, byte)| **byte == b'\n');
    // A final newline does not begin another line.
    let mut line_starts =
        newlines.map(|(offset, _)| offset + 1).filter(|start| *start < text.len());
    let skipped_lines = usize::try_from(line_count).unwrap_or(usize::MAX).saturating_sub(1);
    line_starts.nth(skipped_lines).unwrap_or(0)
}

/// Reads the log replicas of one attempt, from whichever coordinators have them.
pub(crate) struct ReplicaReader {
    attempt_key: (JobId, TaskIndex, AttemptNumber),
    /// Coordinators that did not answer; they are not queried again.
    unreachable_coordinators: BTreeSet<MemberId>,
}

impl ReplicaReader {
    pub(crate) fn new(job: JobId, task: TaskIndex, attempt: AttemptNumber) -> ReplicaReader {
        ReplicaReader {
            attempt_key: (job, task, attempt),
            unreachable_coordinators: BTreeSet::new(),
        }
    }

    /// Returns the offset and the data of the first chunk at or after `offset`. The data is empty
    /// if no coordinator has more. Returns `None` if no coordinator has a replica of the stream.
    pub(crate) async fn read(
        &mut self,
        coordinator: &LocalCoordinator,
        rank: u32,
        stream: LogStream,
        offset: u64,
    ) -> Option<(u64, Bytes)> {
        let mut earliest_chunk: Option<(u64, Bytes)> = None;
        let (job, ..) = self.attempt_key;
        for id in coordinators_by_log_replica_preference(job, coordinator.raft.peers().into_keys())
        {
            let response = self
                .query_coordinator(coordinator, id, self.build_request(rank, stream, offset))
                .await;
            let ReadLogReplicaResponse { found: true, offset: chunk_offset, data, .. } = response
            else {
                continue;
            };
            if chunk_offset == offset && !data.is_empty() {
                return Some((chunk_offset, data));
            }
            // Prefer the non-empty chunk that begins first.
            let is_better = |(earliest_offset, earliest_data): &(u64, Bytes)| {
                !data.is_empty() && (earliest_data.is_empty() || chunk_offset < *earliest_offset)
            };
            if earliest_chunk.as_ref().is_none_or(is_better) {
                earliest_chunk = Some((chunk_offset, data));
            }
        }
        earliest_chunk
    }

    /// Whether a stream is known to have ended at or before `offset`.
    pub(crate) async fn is_complete(
        &mut self,
        coordinator: &LocalCoordinator,
        rank: u32,
        stream: LogStream,
        offset: u64,
    ) -> bool {
        let other_stream =
            if stream == LogStream::Stderr { LogStream::Stdout } else { LogStream::Stderr };
        let (job, ..) = self.attempt_key;
        for id in coordinators_by_log_replica_preference(job, coordinator.raft.peers().into_keys())
        {
            let response = self
                .query_coordinator(coordinator, id, self.build_request(rank, stream, offset))
                .await;
            // An empty stream has no replica. Instead, the replica of the rank's other stream
            // records that this stream is empty.
            let other_stream_request = self.build_request(rank, other_stream, OFFSET_MAX);
            // A `final_size` of 0 means that the stream's end is unknown.
            if (1..=offset).contains(&response.final_size)
                || (!response.found
                    && self
                        .query_coordinator(coordinator, id, other_stream_request)
                        .await
                        .is_other_stream_empty)
            {
                return true;
            }
        }
        false
    }

    /// Queries one coordinator. An unreachable one is treated as having no replica.
    async fn query_coordinator(
        &mut self,
        coordinator: &LocalCoordinator,
        id: MemberId,
        request: ReadLogReplicaRequest,
    ) -> ReadLogReplicaResponse {
        if id == coordinator.id {
            return read_local_replica(coordinator, &request).await;
        }
        let peer = coordinator
            .raft
            .peers()
            .remove(&id)
            .filter(|_| !self.unreachable_coordinators.contains(&id));
        let Some(peer) = peer else { return ReadLogReplicaResponse::default() };
        coordinator.peers.read_log_replica(id, &peer.address, request).await.unwrap_or_else(
            |error| {
                tracing::debug!(%id, %error, "cannot read log replicas from a coordinator");
                self.unreachable_coordinators.insert(id);
                ReadLogReplicaResponse::default()
            },
        )
    }

    /// Returns the offset and the data of the last contiguous range of a stream, at or after
    /// `from_offset`. Returns `None` if no coordinator has a replica.
    pub(crate) async fn read_tail(
        &mut self,
        coordinator: &LocalCoordinator,
        rank: u32,
        stream: LogStream,
        from_offset: u64,
    ) -> Option<(u64, Vec<u8>)> {
        let mut tail_start = from_offset;
        let mut bytes = Vec::new();
        let mut next_offset = from_offset;
        loop {
            let (offset, data) = self.read(coordinator, rank, stream, next_offset).await?;
            if data.is_empty() {
                return Some((tail_start, bytes));
            }
            if offset != next_offset {
                // A gap precedes this chunk: drop the bytes before it.
                tail_start = offset;
                bytes = Vec::new();
            }
            bytes.extend_from_slice(&data);
            next_offset = offset + data.len() as u64;
            let excess_bytes = bytes.len().saturating_sub(STREAM_REPLICA_BYTES_MAX);
            bytes.drain(..excess_bytes);
            tail_start += excess_bytes as u64;
        }
    }

    fn build_request(&self, rank: u32, stream: LogStream, offset: u64) -> ReadLogReplicaRequest {
        let (job, task, attempt) = self.attempt_key;
        ReadLogReplicaRequest {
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
    fn last_lines_start_at_a_line_boundary() {
        for (text, lines, expected) in [
            ("a\nb\nc\n", 1, "c\n"),
            ("a\nb\nc\n", 2, "b\nc\n"),
            ("a\nb\nc\n", 9, "a\nb\nc\n"),
            ("a\nb\nunfinished", 1, "unfinished"),
            ("", 3, ""),
        ] {
            assert_eq!(&text[last_lines_offset(text.as_bytes(), lines)..], expected, "{text:?}");
        }
    }
}
