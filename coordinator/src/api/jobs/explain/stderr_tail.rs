//! Reads the last lines of a rank's stderr for an explanation, from its node or from the
//! coordinators' copies.

use crate::api::Api;
use crate::api::shared::evacuated_logs::EvacuatedLogs;
use crate::api::shared::log_replicas::{ReplicaReader, last_lines_offset};
use crate::assignment_location::assignment_locations;
use crate::limits::{FAILURE_TAIL_BYTES_MAX, FAILURE_TAIL_LINES};
use crate::lost_nodes::is_lost_or_removed;
use crate::sessions::call_agent_for_small_response;
use bytes::Bytes;
use std::time::Duration;
use tokio::time::timeout;
use yard_common::ExitCause;
use yard_common::id::{AllocationId, AttemptNumber, JobId, NodeId, TaskIndex};
use yard_common::log_labels::NODE_LINE_PREFIX;
use yard_core::launch::Finding;
use yard_proto::internal::agent_data_message::Payload as AgentPayload;
use yard_proto::internal::{AssignmentRef, LogSource, ReadLogsRequest, coordinator_data_message};
use yard_proto::v1::{FailureReport, LogStream};

/// How long an explanation waits for the stderr lines. They are optional, and must not delay the
/// rest of the explanation.
const READ_TIMEOUT: Duration = Duration::from_secs(2);

impl Api {
    /// The last lines of stderr of the rank that caused an attempt to fail, or of its node's
    /// prepare log if preparation failed. Empty if no rank is known, or no line arrives in time.
    pub(crate) async fn failure_stderr_tail(
        &self,
        job: JobId,
        task: TaskIndex,
        attempt: u32,
    ) -> Bytes {
        let attempt = AttemptNumber(attempt);
        let journal_entry = self.attempts.find_attempt(job, task, attempt);
        let allocation_and_failure = journal_entry
            .and_then(|(id, record)| Some((id, *record.most_relevant_failure_of(task)?)));
        // Reject attempt 0, which does not exist: `find_attempt` treats that number as a wildcard.
        let Some((allocation, failure)) = allocation_and_failure.filter(|_| attempt.0 > 0) else {
            return Bytes::new();
        };
        let is_prepare_log = matches!(
            failure.cause,
            ExitCause::PrepareFailed(_) | ExitCause::InputMissing(_) | ExitCause::WritesLost
        );
        let Some(local_rank) = failure.local_rank.or(is_prepare_log.then_some(0)) else {
            return Bytes::new();
        };
        let node_and_group = (failure.node, failure.group_index);
        self.read_log_tail(
            (job, task, attempt),
            allocation,
            node_and_group,
            local_rank,
            is_prepare_log,
        )
        .await
    }

    /// Completes the stderr in the report of a job that runs steps. Slurm merges a script's stderr
    /// into its stdout by default, so the end of stdout is added if stderr has only notes.
    pub(crate) async fn add_merged_output(
        &self,
        (job, task): (JobId, TaskIndex),
        report: &mut FailureReport,
        stderr_tail: Bytes,
    ) -> Bytes {
        // The errors may be in either stream.
        report.hint =
            report.hint.replace(" --stderr", "").replace("end of stderr", "end of the logs");
        let attempt = AttemptNumber(report.attempt);
        let has_only_notes = String::from_utf8_lossy(&stderr_tail)
            .lines()
            .all(|line| line.starts_with(NODE_LINE_PREFIX));
        let journal_entry = self.attempts.find_attempt(job, task, attempt);
        let first_assignment = journal_entry
            .filter(|_| has_only_notes && attempt.0 > 0)
            .and_then(|(id, record)| Some((id, *record.assignments.first()?)));
        let Some((allocation, node)) = first_assignment else { return stderr_tail };
        let source = LogSource { stream: LogStream::Stdout.into(), ..LogSource::default() };
        let is_prepare_log = false;
        let stdout_tail =
            self.read_tail((job, task, attempt), allocation, node, source, is_prepare_log).await;
        [stdout_tail, stderr_tail].concat().into()
    }

    /// The last lines of a rank's stderr. With `is_prepare_log`, reads the prepare log instead,
    /// which the node wrote before the ranks started.
    pub(crate) async fn read_log_tail(
        &self,
        attempt_key: (JobId, TaskIndex, AttemptNumber),
        allocation: AllocationId,
        node_and_group: (NodeId, u8),
        local_rank: u32,
        is_prepare_log: bool,
    ) -> Bytes {
        let stream = LogStream::Stderr.into();
        let source = LogSource { local_rank, stream, ..LogSource::default() };
        self.read_tail(attempt_key, allocation, node_and_group, source, is_prepare_log).await
    }

    async fn read_tail(
        &self,
        (job, task, attempt): (JobId, TaskIndex, AttemptNumber),
        allocation: AllocationId,
        (node, group_index): (NodeId, u8),
        source: LogSource,
        is_prepare_log: bool,
    ) -> Bytes {
        let assignment = AssignmentRef {
            allocation_id: allocation.0,
            group_index: group_index.into(),
            job_id: job.0,
            task_index: task,
            attempt: attempt.0,
        };
        // A findings file is small, and its oldest events count as much as its newest.
        let is_findings = is_prepare_log && source.local_rank == Finding::FINDINGS_FILE_LOCAL_RANK;
        let request = ReadLogsRequest {
            assignment: Some(assignment),
            sources: vec![source],
            tail_lines: if is_findings { 0 } else { FAILURE_TAIL_LINES },
            read_prepare_log: is_prepare_log,
            ..ReadLogsRequest::default()
        };
        let mut tail = Vec::new();
        let read_tail = async {
            if is_lost_or_removed(self, node) {
                tail = self
                    .read_log_tail_from_copies((job, task, attempt), (node, group_index), &request)
                    .await?;
                return Some(());
            }
            let mut agent_stream = call_agent_for_small_response(
                self,
                node,
                /* user */ None,
                coordinator_data_message::Payload::Log(request),
            )
            .await
            .ok()?;
            loop {
                match agent_stream.next().await.ok()?? {
                    AgentPayload::Log(log) => append_to_tail(&mut tail, &log.data),
                    AgentPayload::LogGap(_) => {}
                    _ => return Some(()),
                }
            }
        };
        // After a timeout, return the lines that have arrived so far.
        if timeout(READ_TIMEOUT, read_tail).await.is_err() {
            tracing::debug!(%node, %job, "timed out reading the end of stderr");
        }
        tail.into()
    }

    /// The last lines of a rank's stderr from the coordinators: from evacuated logs, or else from a
    /// replica.
    async fn read_log_tail_from_copies(
        &self,
        (job, task, attempt): (JobId, TaskIndex, AttemptNumber),
        node_and_group: (NodeId, u8),
        request: &ReadLogsRequest,
    ) -> Option<Vec<u8>> {
        let (_, state) = self.raft.state();
        let (allocation_id, journal_record) = self.attempts.find_attempt(job, task, attempt)?;
        let job_record = state.jobs.get(job)?;
        let locations = assignment_locations(
            job_record,
            allocation_id,
            &journal_record.assignments,
            (job, task, attempt),
        );
        let position = journal_record
            .assignments
            .iter()
            .position(|assignment| *assignment == node_and_group)?;
        let first_rank = locations.get(position)?.first_rank;
        let mut tail = Vec::new();
        let (node, _) = node_and_group;
        if let Some(mut logs) = EvacuatedLogs::open(self, node, first_rank, request).await {
            while let Some(message) = logs.next().await.ok()? {
                if let AgentPayload::Log(log) = message {
                    append_to_tail(&mut tail, &log.data);
                }
            }
            return Some(tail);
        }
        // The prepare log has no replicas.
        let source = request.sources.first().filter(|_| !request.read_prepare_log)?;
        let rank = first_rank.saturating_add(source.local_rank);
        let mut replicas = ReplicaReader::new(job, task, attempt);
        let from_offset = 0;
        let (_, text) = replicas.read_tail(self, rank, source.stream(), from_offset).await?;
        let text = &text[last_lines_offset(&text, FAILURE_TAIL_LINES)..];
        append_to_tail(&mut tail, text);
        Some(tail)
    }
}

/// Appends `data` to `tail`, and keeps only the last [`FAILURE_TAIL_BYTES_MAX`] bytes.
fn append_to_tail(tail: &mut Vec<u8>, data: &[u8]) {
    tail.extend_from_slice(&data[data.len().saturating_sub(FAILURE_TAIL_BYTES_MAX)..]);
    tail.drain(..tail.len().saturating_sub(FAILURE_TAIL_BYTES_MAX));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tail_keeps_only_the_newest_bytes() {
        let mut tail = Vec::new();
        append_to_tail(&mut tail, b"abc");
        assert_eq!(tail, b"abc");
        append_to_tail(&mut tail, &vec![b'x'; FAILURE_TAIL_BYTES_MAX - 1]);
        assert_eq!((tail.len(), tail[0]), (FAILURE_TAIL_BYTES_MAX, b'c'));
        append_to_tail(&mut tail, &vec![b'y'; 2 * FAILURE_TAIL_BYTES_MAX]);
        assert_eq!((tail.len(), tail[0]), (FAILURE_TAIL_BYTES_MAX, b'y'));
    }
}
