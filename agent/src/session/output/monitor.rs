//! Enforces the size limits on the logs of running attempts, and records their timestamps.

use super::export_worker::PendingExport;
use super::exported_offsets::ExportedOffsets;
use crate::driver::{AssignmentStatus, ReleasedAssignment};
use crate::uncopied_outputs::AttemptKey;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use yard_agent_base::logs::{
    AttemptLogs, Retention, StreamInfo, StreamKind, StreamTimestamps, WriterId, enforce_size_limit,
    enforce_size_limit_sparing_unexported, stream_size_limit,
};
use yard_agent_base::paths::Paths;
use yard_agent_base::shim_dir::SHIM_INPUT_FILE;
use yard_agent_shim::launch::ShimInput;
use yard_agent_shim::log_export::LogExport;
use yard_common::id::{AttemptNumber, JobId, TaskIndex};
use yard_common::limits::ASSIGNMENT_DETAIL_BYTES_MAX;
use yard_common::spec::storage::Logs;
use yard_core::agent::{AssignmentId, Chain};
use yard_runtime::files;

/// The `tracing` target. It differs from the module path so that existing log filters keep
/// matching.
const LOG_TARGET: &str = "yard_agent::session::output::limits";

/// One attempt of a task that has logs on this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct TaskAttempt {
    pub(super) job: JobId,
    pub(super) task: TaskIndex,
    pub(super) number: AttemptNumber,
}

impl TaskAttempt {
    /// The directory of the attempt's logs.
    pub(super) fn directory(self, paths: &Paths) -> std::path::PathBuf {
        paths.attempt_logs(self.job, self.task, self.number)
    }

    /// The key of the attempt's outputs.
    pub(super) fn key(self) -> AttemptKey {
        AttemptKey { job: self.job, task: self.task, attempt: self.number }
    }

    /// Reads the attempt's pending log export from disk; `None` if it has no export, or the export
    /// is complete.
    pub(super) fn pending_export(self, paths: &Paths) -> Option<LogExport> {
        LogExport::load(&self.directory(paths))
    }
}

/// The result of one scan.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct LogScan {
    /// Attempts that are running.
    pub(super) running_attempts: Vec<TaskAttempt>,
    /// Attempts that have finished since the last scan.
    pub(super) finished_attempts: Vec<TaskAttempt>,
    /// The pending exports of the running and finished attempts.
    pub(super) pending_exports: Vec<PendingExport>,
}

/// Scans the log files of this node's assignments.
#[derive(Debug)]
pub(super) struct LogMonitor {
    paths: Paths,
    retention: Retention,
    assignments: BTreeMap<AssignmentId, AssignmentLogState>,
    /// The streams of running attempts.
    streams: BTreeMap<(TaskAttempt, WriterId, StreamKind), StreamState>,
    /// Set if the file system does not support hole punching, with which the middle of an oversized
    /// log is discarded. A warning is logged once.
    cannot_punch_holes: bool,
    /// How far each stream has been exported.
    exported_offsets: ExportedOffsets,
}

/// The log settings of an assignment on this node, and how many of its tasks have finished.
#[derive(Debug)]
struct AssignmentLogState {
    job: JobId,
    chain: Chain,
    /// The size limit of each rank's logs.
    rank_bytes_max: u64,
    /// Whether the logs are also exported to a user's directory.
    is_exported: bool,
    /// The number of the chain's tasks that had finished at the last scan.
    finished_task_count: u32,
}

/// The last observed size of a stream, and its timestamps.
#[derive(Debug, Default)]
struct StreamState {
    size: u64,
    timestamps: StreamTimestamps,
}

impl LogMonitor {
    pub(super) fn new(paths: &Paths, exported_offsets: ExportedOffsets) -> LogMonitor {
        LogMonitor {
            paths: paths.clone(),
            retention: Retention::new(paths),
            assignments: BTreeMap::new(),
            streams: BTreeMap::new(),
            cannot_punch_holes: false,
            exported_offsets,
        }
    }

    /// Checks the logs of running attempts, and those of finished attempts one last time.
    pub(super) fn scan(
        &mut self,
        statuses: &[AssignmentStatus],
        released_assignments: Vec<ReleasedAssignment>,
        wall_ms: u64,
    ) -> LogScan {
        let mut scan = LogScan::default();
        for status in statuses.iter().filter(|status| status.started_count > 0) {
            let Some(state) = self.get_or_load_assignment(status.id) else { continue };
            let job = state.job;
            let rank_bytes_max = state.rank_bytes_max;
            let is_exported = state.is_exported;
            let first_unfinished_position =
                std::mem::replace(&mut state.finished_task_count, status.exited_count);
            let tasks: Vec<_> = state
                .chain
                .slice(first_unfinished_position, status.started_count)
                .tasks()
                .collect();
            for (position, (task, number)) in (first_unfinished_position..).zip(tasks) {
                let attempt = TaskAttempt { job, task, number };
                let is_finished = position < status.exited_count;
                let has_pending_export =
                    is_exported && self.add_pending_export(attempt, is_finished, &mut scan);
                self.update_streams(
                    attempt,
                    rank_bytes_max,
                    wall_ms,
                    is_finished,
                    has_pending_export,
                );
                if is_finished {
                    self.mark_finished(attempt, &mut scan);
                } else {
                    scan.running_attempts.push(attempt);
                }
            }
        }
        for ReleasedAssignment { id, job, chain } in released_assignments {
            let state = self.assignments.remove(&id);
            // The settings of an assignment that was never scanned are unknown, so assume that it
            // may have an export.
            let is_exported = state.as_ref().is_none_or(|state| state.is_exported);
            let first_unfinished_position =
                state.as_ref().map_or(0, |state| state.finished_task_count);
            let rank_bytes_max =
                state.map_or(Logs::DEFAULT.max_per_rank.0, |state| state.rank_bytes_max);
            let tasks: Vec<_> =
                chain.slice(first_unfinished_position, chain.len()).tasks().collect();
            for (task, number) in tasks {
                let attempt = TaskAttempt { job, task, number };
                let is_finished = true;
                let has_pending_export =
                    is_exported && self.add_pending_export(attempt, is_finished, &mut scan);
                self.update_streams(
                    attempt,
                    rank_bytes_max,
                    wall_ms,
                    is_finished,
                    has_pending_export,
                );
                self.mark_finished(attempt, &mut scan);
            }
        }
        let current_ids: BTreeSet<AssignmentId> = statuses.iter().map(|status| status.id).collect();
        self.assignments.retain(|id, _| current_ids.contains(id));
        scan
    }

    /// Adds an attempt's pending export to the scan. Returns whether it has one.
    fn add_pending_export(
        &self,
        attempt: TaskAttempt,
        is_finished: bool,
        scan: &mut LogScan,
    ) -> bool {
        let Some(export) = attempt.pending_export(&self.paths) else { return false };
        scan.pending_exports.push(PendingExport { attempt, export, is_finished });
        true
    }

    fn mark_finished(&mut self, attempt: TaskAttempt, scan: &mut LogScan) {
        self.streams.retain(|(stream_attempt, ..), _| *stream_attempt != attempt);
        scan.finished_attempts.push(attempt);
    }

    /// The state of an assignment; `None` if its shim's input cannot be read. The first call loads
    /// the state, and records the retention period of the job's logs.
    fn get_or_load_assignment(&mut self, id: AssignmentId) -> Option<&mut AssignmentLogState> {
        if !self.assignments.contains_key(&id) {
            let path = self.paths.shim_dir(id).join(SHIM_INPUT_FILE);
            let shim_input =
                ShimInput::from_bytes(&files::read(&path, 2 * ASSIGNMENT_DETAIL_BYTES_MAX).ok()?)
                    .ok()?;
            let job = shim_input.assignment.job;
            let chain = shim_input.chain;
            let log_settings = shim_input.assignment.launch_spec().ok()?.logs;
            // If this fails, the default retention applies.
            if let Err(error) = self.retention.record_retention_time(job, log_settings.retention_ms)
            {
                tracing::warn!(
                    target: LOG_TARGET,
                    %job,
                    %error,
                    "cannot record a job's log retention period; using the default"
                );
            }
            let rank_bytes_max = log_settings.rank_bytes_max;
            let is_exported = log_settings.export_dir.is_some();
            self.assignments.insert(
                id,
                AssignmentLogState {
                    job,
                    chain,
                    rank_bytes_max,
                    is_exported,
                    finished_task_count: 0,
                },
            );
        }
        self.assignments.get_mut(&id)
    }

    /// Records the growth of each stream of an attempt, and enforces its size limit.
    fn update_streams(
        &mut self,
        attempt: TaskAttempt,
        rank_bytes_max: u64,
        wall_ms: u64,
        is_finished: bool,
        has_pending_export: bool,
    ) {
        let logs = AttemptLogs::new(&self.paths, attempt.job, attempt.task, attempt.number);
        // An attempt that never wrote logs has no directory.
        let Ok(streams) = logs.streams() else { return };
        for (index, stream) in streams.iter().enumerate() {
            // A stream that was written entirely between two scans gets no timestamps: its file's
            // mtime serves as one.
            let is_new = !self.streams.contains_key(&(attempt, stream.writer, stream.kind));
            let record_result = if is_finished && is_new {
                Ok(())
            } else {
                self.record_size(&logs, attempt, *stream, wall_ms)
            };
            let stream_bytes_max = stream_size_limit(&streams, index, rank_bytes_max);
            let result = record_result.and_then(|()| {
                if stream.size > stream_bytes_max && !self.cannot_punch_holes {
                    self.enforce_limit(&logs, attempt, stream, stream_bytes_max, has_pending_export)
                } else {
                    Ok(())
                }
            });
            match result {
                Ok(()) => {}
                Err(error) if error.kind() == io::ErrorKind::Unsupported => {
                    self.cannot_punch_holes = true;
                    tracing::warn!(
                        target: LOG_TARGET,
                        "cannot enforce logs.max_per_rank: the file system of the agent's \
                         directory does not support hole punching"
                    );
                }
                Err(error) => {
                    let TaskAttempt { job, task, .. } = attempt;
                    tracing::debug!(
                        target: LOG_TARGET,
                        %job,
                        task,
                        ?stream,
                        %error,
                        "cannot enforce the log size limit"
                    );
                }
            }
        }
    }

    fn enforce_limit(
        &self,
        logs: &AttemptLogs,
        attempt: TaskAttempt,
        stream: &StreamInfo,
        stream_bytes_max: u64,
        has_pending_export: bool,
    ) -> io::Result<()> {
        let path = logs.path(stream.writer, stream.kind);
        if has_pending_export {
            let exported_bytes =
                self.exported_offsets.exported_offset((attempt, stream.writer, stream.kind));
            enforce_size_limit_sparing_unexported(&path, stream_bytes_max, exported_bytes).map(drop)
        } else {
            enforce_size_limit(&path, stream_bytes_max).map(drop)
        }
    }

    /// Records that a stream has grown, or that the job truncated it.
    fn record_size(
        &mut self,
        logs: &AttemptLogs,
        attempt: TaskAttempt,
        stream: StreamInfo,
        wall_ms: u64,
    ) -> io::Result<()> {
        if stream.size == 0 {
            return Ok(());
        }
        let path = logs.path(stream.writer, stream.kind);
        let state = self
            .streams
            .entry((attempt, stream.writer, stream.kind))
            .or_insert_with(|| StreamState { size: 0, timestamps: StreamTimestamps::read(&path) });
        if stream.size < state.size {
            return logs.record_truncation(stream, state.size);
        }
        if stream.size == state.size {
            return Ok(());
        }
        state.size = stream.size;
        state.timestamps.record_stream_len(&path, stream.size, wall_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_common::id::AllocationId;
    use yard_common::state::AssignmentState;

    const JOB: JobId = JobId(8);
    const LOG_BYTES_MAX: u64 = 1 << 20;

    struct TestNode {
        _directory: tempfile::TempDir,
        paths: Paths,
        monitor: LogMonitor,
    }

    fn assignment_id() -> AssignmentId {
        AssignmentId { allocation: AllocationId(7), group_index: 0 }
    }

    fn attempt_of_task(task: TaskIndex) -> TaskAttempt {
        TaskAttempt { job: JOB, task, number: AttemptNumber(1) }
    }

    fn assignment_state(chain: Chain) -> AssignmentLogState {
        AssignmentLogState {
            job: JOB,
            chain,
            rank_bytes_max: LOG_BYTES_MAX,
            is_exported: true,
            finished_task_count: 0,
        }
    }

    /// A node with one assignment, a chain of three tasks.
    fn node_with_chain() -> TestNode {
        let directory = tempfile::tempdir().unwrap();
        let paths = Paths::new(directory.path());
        let mut monitor = LogMonitor::new(&paths, ExportedOffsets::default());
        let entries = (0..3).flat_map(|task| Chain::of_one_task(task, AttemptNumber(1)).0);
        let chain = Chain(entries.collect());
        monitor.assignments.insert(assignment_id(), assignment_state(chain));
        TestNode { _directory: directory, paths, monitor }
    }

    impl TestNode {
        fn append_log(&self, task: TaskIndex, name: &str, bytes: &[u8]) {
            let log_dir = self.paths.attempt_logs(JOB, task, AttemptNumber(1));
            std::fs::create_dir_all(&log_dir).unwrap();
            let mut options = std::fs::OpenOptions::new();
            let mut file = options.append(true).create(true).open(log_dir.join(name)).unwrap();
            io::Write::write_all(&mut file, bytes).unwrap();
        }

        /// Scans as if `started_count` tasks of the chain had started, and `exited_count` had
        /// exited.
        fn scan(&mut self, started_count: u32, exited_count: u32, wall_ms: u64) -> LogScan {
            let state = AssignmentState::Running;
            let status = AssignmentStatus {
                id: assignment_id(),
                job: JOB,
                state,
                started_count,
                exited_count,
                is_shim_connected: true,
                is_stopping: false,
                is_stalled: false,
                stuck_processes: None,
                slow_prepare_step: None,
            };
            self.monitor.scan(&[status], Vec::new(), wall_ms)
        }

        fn logs(&self, task: TaskIndex) -> AttemptLogs {
            AttemptLogs::new(&self.paths, JOB, task, AttemptNumber(1))
        }
    }

    #[test]
    fn each_task_of_a_chain_is_scanned_until_it_finishes() {
        let mut node = node_with_chain();
        assert_eq!(node.scan(0, 0, 1), LogScan::default());
        let only_running =
            |task| LogScan { running_attempts: vec![attempt_of_task(task)], ..LogScan::default() };
        assert_eq!(node.scan(1, 0, 2), only_running(0));
        let second_running_first_finished = LogScan {
            running_attempts: vec![attempt_of_task(1)],
            finished_attempts: vec![attempt_of_task(0)],
            ..LogScan::default()
        };
        assert_eq!(node.scan(2, 1, 3), second_running_first_finished);
        assert_eq!(node.scan(2, 1, 4), only_running(1));
        // The assignment is released before the next scan.
        let chain = node.monitor.assignments[&assignment_id()].chain.clone();
        let released_assignment = ReleasedAssignment { id: assignment_id(), job: JOB, chain };
        let scan = node.monitor.scan(&[], vec![released_assignment.clone()], 5);
        let finished = vec![attempt_of_task(1), attempt_of_task(2)];
        assert_eq!(scan, LogScan { finished_attempts: finished, ..LogScan::default() });
        // An assignment that was never scanned.
        let scan = node.monitor.scan(&[], vec![released_assignment], 6);
        assert_eq!(
            scan.finished_attempts,
            [attempt_of_task(0), attempt_of_task(1), attempt_of_task(2)]
        );
        assert!(node.monitor.streams.is_empty());
    }

    #[test]
    fn growth_is_recorded_with_its_time() {
        let mut node = node_with_chain();
        node.append_log(0, "0.out", b"abc");
        node.scan(1, 0, 1_000);
        node.scan(1, 0, 2_000);
        node.append_log(0, "0.out", b"de");
        node.scan(1, 0, 3_000);
        let reader = node.logs(0).open(WriterId::Rank(0), StreamKind::Stdout).unwrap();
        let timestamps = reader.timestamps();
        assert_eq!(timestamps.mark_covering(2).map(|mark| mark.wall_ms), Some(1_000));
        assert_eq!(timestamps.mark_covering(3).map(|mark| mark.wall_ms), Some(3_000));
    }

    #[test]
    fn both_streams_of_a_rank_share_one_limit() {
        use std::os::unix::fs::MetadataExt;
        let mut node = node_with_chain();
        for name in ["0.out", "0.err", "1.out"] {
            node.append_log(0, name, &vec![b'x'; 4 * LOG_BYTES_MAX as usize]);
        }
        node.scan(1, 0, 1_000);
        let disk_bytes = |writer, kind| {
            let metadata = std::fs::metadata(node.logs(0).path(writer, kind)).unwrap();
            assert_eq!(metadata.len(), 4 * LOG_BYTES_MAX);
            metadata.blocks() * 512
        };
        let two_stream_bytes = disk_bytes(WriterId::Rank(0), StreamKind::Stdout)
            + disk_bytes(WriterId::Rank(0), StreamKind::Stderr);
        assert!(two_stream_bytes <= LOG_BYTES_MAX, "{two_stream_bytes}");
        let single_stream_bytes = disk_bytes(WriterId::Rank(1), StreamKind::Stdout);
        assert!(
            single_stream_bytes <= LOG_BYTES_MAX && single_stream_bytes > LOG_BYTES_MAX / 2,
            "{single_stream_bytes}"
        );
    }

    #[test]
    fn unexported_logs_stay_on_the_node() {
        use std::os::unix::fs::MetadataExt;
        let mut node = node_with_chain();
        let identity = None;
        let umask = 0;
        let export = LogExport {
            target: yard_agent_shim::log_export::ExportTarget::new(
                "/share".into(),
                identity,
                umask,
            ),
            subdirectory: "8/attempt-1".into(),
            node: "n1".into(),
            local_copy_bytes_max: LOG_BYTES_MAX,
        };
        node.append_log(0, "0.out", &vec![b'x'; 4 * LOG_BYTES_MAX as usize]);
        let log_dir = node.paths.attempt_logs(JOB, 0, AttemptNumber(1));
        export.save(&log_dir).unwrap();
        let scan = node.scan(1, 0, 1_000);
        let pending_export =
            PendingExport { attempt: attempt_of_task(0), export, is_finished: false };
        assert_eq!(scan.pending_exports, std::slice::from_ref(&pending_export));
        let disk_bytes = || std::fs::metadata(log_dir.join("0.out")).unwrap().blocks() * 512;
        assert!(disk_bytes() >= 4 * LOG_BYTES_MAX);
        let stream = (attempt_of_task(0), WriterId::Rank(0), StreamKind::Stdout);
        node.monitor.exported_offsets.set_exported_offset(stream, 4 * LOG_BYTES_MAX);
        node.scan(1, 0, 2_000);
        assert!(disk_bytes() <= LOG_BYTES_MAX, "{}", disk_bytes());
        // The scan also lists the pending export of an attempt that has just finished.
        assert_eq!(
            node.scan(1, 1, 3_000).pending_exports,
            [PendingExport { is_finished: true, ..pending_export }]
        );
    }

    #[test]
    fn offsets_keep_rising_after_a_job_truncates_its_log() {
        let mut node = node_with_chain();
        node.append_log(0, "0.out", b"0123456789");
        node.scan(1, 0, 1_000);
        let path = node.logs(0).path(WriterId::Rank(0), StreamKind::Stdout);
        std::fs::OpenOptions::new().write(true).truncate(true).open(&path).unwrap();
        node.scan(1, 0, 2_000);
        node.append_log(0, "0.out", b"new");
        node.scan(1, 0, 3_000);
        // The size includes the 10 bytes that were truncated.
        assert_eq!(node.logs(0).streams().unwrap()[0].size, 13);
    }
}
