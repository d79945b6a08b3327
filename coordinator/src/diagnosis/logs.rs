//! Reads the ends of an assignment's logs, and the stacks that its node kept at the failure.

use crate::assignment_location::AssignmentLocation;
use crate::limits::{DIAGNOSIS_STREAM_BYTES_MAX, FAILURE_STACKS_BYTES_MAX};
use crate::lost_nodes::is_lost_or_removed;
use crate::member::LocalCoordinator;
use crate::sessions::call_agent_for_small_response;
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::timeout;
use yard_proto::internal::agent_data_message::Payload as AgentPayload;
use yard_proto::internal::{LogData, LogSource, ReadLogsRequest, coordinator_data_message};
use yard_proto::v1::LogStream;
use yard_watchdog::errors::{Exit, FAILURE_STACKS_LOCAL_RANK, LogTail, Postmortem};
use yard_watchdog::probe::ProbeAnswer;

/// How long a node may take to answer.
const READ_TIMEOUT: Duration = Duration::from_secs(5);
/// If a rank's stdout continues for longer than this after the end of its stderr, the rank has
/// survived the errors in its stderr. Output within this time may be just a buffer that the rank
/// flushed at its exit.
const SURVIVAL_MS_MIN: u64 = 10_000;

/// The end of one stream.
#[derive(Default)]
struct StreamTail {
    bytes: Vec<u8>,
    /// When the last bytes were written, by the node's clock; 0 if that is unknown.
    written_wall_ms: u64,
}

/// The ends of one assignment's streams, by local rank and stream.
#[derive(Default)]
pub(super) struct AssignmentLogs(BTreeMap<(u32, LogStream), StreamTail>);

impl AssignmentLogs {
    /// Reads the last `tail_lines` of each stream; `None` if the node does not deliver them.
    pub(super) async fn read(
        coordinator: &LocalCoordinator,
        location: &AssignmentLocation,
        tail_lines: u32,
    ) -> Option<AssignmentLogs> {
        let both_streams = |local_rank| LogSource { local_rank, ..LogSource::default() };
        let request = ReadLogsRequest {
            sources: (0..location.rank_count).map(both_streams).collect(),
            tail_lines,
            include_times: true,
            ..ReadLogsRequest::default()
        };
        let mut logs = AssignmentLogs::default();
        read_chunks(coordinator, location, request, |chunk| {
            let tail = logs.0.entry((chunk.local_rank, chunk.stream())).or_default();
            tail.bytes.extend_from_slice(&chunk.data);
            tail.bytes.drain(..tail.bytes.len().saturating_sub(DIAGNOSIS_STREAM_BYTES_MAX));
            tail.written_wall_ms = chunk.written_wall_ms;
            // Fail the read if the node sends a rank that was not requested.
            chunk.local_rank < location.rank_count
        })
        .await?;
        Some(logs)
    }

    /// The end of the first rank's stderr.
    pub(super) fn first_stderr(&self) -> Option<Cow<'_, str>> {
        Some(String::from_utf8_lossy(&self.0.get(&(0, LogStream::Stderr))?.bytes))
    }

    /// Adds each rank's logs to `postmortem`. If a rank failed without being stopped, `failure`
    /// holds its local rank and its exit.
    pub(super) fn add_to(
        &self,
        postmortem: &mut Postmortem,
        (first_rank, rank_count): (u32, u32),
        failure: Option<(u32, Exit)>,
    ) {
        let exit_of = |local_rank| failure.filter(|(failed, _)| *failed == local_rank);
        let mut local_ranks: Vec<u32> = (0..rank_count).collect();
        // `Postmortem::add` needs the logs of the failed rank first.
        local_ranks.sort_by_key(|local_rank| exit_of(*local_rank).is_none());
        let empty_tail = StreamTail::default();
        for local_rank in local_ranks {
            let [stdout, stderr] = [LogStream::Stdout, LogStream::Stderr]
                .map(|stream| self.0.get(&(local_rank, stream)).unwrap_or(&empty_tail));
            postmortem.add(&LogTail {
                // This is the rank in the attempt. A launcher such as `torchrun` numbers its own
                // workers separately.
                log_rank: first_rank.saturating_add(local_rank),
                stdout: &String::from_utf8_lossy(&stdout.bytes),
                stderr: &String::from_utf8_lossy(&stderr.bytes),
                has_outlived_stderr: stderr.written_wall_ms > 0
                    && stdout.written_wall_ms.saturating_sub(stderr.written_wall_ms)
                        > SURVIVAL_MS_MIN,
                exit: exit_of(local_rank).map(|(_, exit)| exit),
            });
        }
    }
}

/// The stacks that a node sampled before it stopped its ranks; `None` if it has none.
pub(super) async fn read_failure_stacks(
    coordinator: &LocalCoordinator,
    location: &AssignmentLocation,
) -> Option<ProbeAnswer> {
    let file = (FAILURE_STACKS_LOCAL_RANK, FAILURE_STACKS_BYTES_MAX);
    minicbor::decode(&read_file(coordinator, location, file, /* tail_lines */ 0).await?).ok()
}

/// Reads the last lines of a file that no rank writes, or all of it for 0. In a request for the
/// prepare log, a special local rank selects such a file. `None` if it has more than `bytes_max`.
pub(super) async fn read_file(
    coordinator: &LocalCoordinator,
    location: &AssignmentLocation,
    (local_rank, bytes_max): (u32, usize),
    tail_lines: u32,
) -> Option<Vec<u8>> {
    let stream = LogStream::Stderr.into();
    let request = ReadLogsRequest {
        sources: vec![LogSource { local_rank, stream, ..LogSource::default() }],
        read_prepare_log: true,
        tail_lines,
        ..ReadLogsRequest::default()
    };
    let mut bytes = Vec::new();
    read_chunks(coordinator, location, request, |chunk| {
        bytes.extend_from_slice(&chunk.data);
        bytes.len() <= bytes_max
    })
    .await?;
    Some(bytes)
}

/// Passes each chunk to `consume`. Returns `None` on any error, or if `consume` returns false.
async fn read_chunks(
    coordinator: &LocalCoordinator,
    location: &AssignmentLocation,
    request: ReadLogsRequest,
    mut consume: impl FnMut(LogData) -> bool,
) -> Option<()> {
    if is_lost_or_removed(coordinator, location.node) {
        return None;
    }
    let request = ReadLogsRequest { assignment: Some(location.assignment), ..request };
    let payload = coordinator_data_message::Payload::Log(request);
    let exchange = async {
        let requesting_user = None;
        let call =
            call_agent_for_small_response(coordinator, location.node, requesting_user, payload);
        let mut replies = call.await.ok()?;
        loop {
            match replies.next().await.ok()?? {
                AgentPayload::Log(chunk) => consume(chunk).then_some(())?,
                AgentPayload::LogGap(_) => {}
                // The end markers follow the data of all streams.
                AgentPayload::LogEnd(_) => return Some(()),
                _ => return None,
            }
        }
    };
    timeout(READ_TIMEOUT, exchange).await.ok()?
}
