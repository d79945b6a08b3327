//! Enforces the size limits on the logs of running attempts, and records their timestamps.

use super::export_worker::Item;
use super::progress::Progress;
use crate::driver::{AssignmentStatus, Released};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use yard_agent_base::logs::{
    AttemptLogs, Kind, Retention, Stream, Times, Writer, enforce_limit, enforce_limit_after_export,
    stream_limit,
};
use yard_agent_base::paths::Paths;
use yard_agent_base::shim_dir::DETAIL;
use yard_agent_shim::launch::Orders;
use yard_agent_shim::log_export::LogExport;
use yard_common::id::{AttemptNumber, JobId, TaskIndex};
use yard_common::limits::DETAIL_BYTES_MAX;
use yard_common::spec::storage::Logs;
use yard_core::agent::{AssignmentId, Chain};
use yard_runtime::files;

/// The name by which log filters select this module.
const LOG_TARGET: &str = "yard_agent::session::output::limits";

/// One attempt of a task that has logs on this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Attempt {
    pub(super) job: JobId,
    pub(super) task: TaskIndex,
    pub(super) attempt: AttemptNumber,
}

impl Attempt {
    /// The directory of the attempt's logs.
    pub(super) fn directory(self, paths: &Paths) -> std::path::PathBuf {
        paths.attempt_logs(self.job, self.task, self.attempt)
    }

    /// Reads the attempt's pending log export from disk; `None` if it has no export, or that is
    /// complete.
    pub(super) fn export(self, paths: &Paths) -> Option<LogExport> {
        LogExport::load(&self.directory(paths))
    }
}

/// The result of one scan.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct LogScan {
    /// Attempts that are running.
    pub(super) running: Vec<Attempt>,
    /// Attempts that have finished since the last scan.
    pub(super) ended: Vec<Attempt>,
    /// The running and finished attempts that have a pending export.
    pub(super) exported: Vec<Item>,
}

/// Scans the log files of this node's assignments.
#[derive(Debug)]
pub(super) struct OutputMonitor {
    paths: Paths,
    retention: Retention,
    assigned: BTreeMap<AssignmentId, Assigned>,
    /// The streams of running attempts.
    streams: BTreeMap<(Attempt, Writer, Kind), StreamState>,
    /// Set, with one warning, if the file system does not support hole punching.
    cannot_punch_holes: bool,
    /// How far each stream has been exported.
    progress: Progress,
}

/// The log settings and progress of an assignment on this node.
#[derive(Debug)]
struct Assigned {
    job: JobId,
    chain: Chain,
    /// The size limit of each rank's logs.
    bytes_max: u64,
    /// Whether the logs are also exported to a user's directory.
    is_exported: bool,
    /// The number of the chain's tasks that had finished at the last scan.
    ended: u32,
}

/// The last observed size of a stream, and its timestamps.
#[derive(Debug, Default)]
struct StreamState {
    size: u64,
    times: Times,
}

impl OutputMonitor {
    pub(super) fn new(paths: &Paths, export_progress: Progress) -> OutputMonitor {
        OutputMonitor {
            paths: paths.clone(),
            retention: Retention::new(paths),
            assigned: BTreeMap::new(),
            streams: BTreeMap::new(),
            cannot_punch_holes: false,
            progress: export_progress,
        }
    }

    /// Checks the logs of running attempts, and those of finished attempts one last time.
    pub(super) fn scan(
        &mut self,
        statuses: &[AssignmentStatus],
        released: Vec<Released>,
        wall_ms: u64,
    ) -> LogScan {
        let mut scan = LogScan::default();
        for status in statuses.iter().filter(|status| status.started > 0) {
            let Some(state) = self.assigned(status.id) else { continue };
            let job = state.job;
            let bytes_max = state.bytes_max;
            let is_exported = state.is_exported;
            let first_unfinished = std::mem::replace(&mut state.ended, status.ended);
            let tasks: Vec<_> =
                state.chain.slice(first_unfinished, status.started).tasks().collect();
            for (position, (task, attempt)) in (first_unfinished..).zip(tasks) {
                let attempt = Attempt { job, task, attempt };
                let is_finished = position < status.ended;
                let has_pending_export =
                    is_exported && self.find_export(attempt, is_finished, &mut scan);
                self.check_streams(attempt, bytes_max, wall_ms, is_finished, has_pending_export);
                if is_finished {
                    self.mark_finished(attempt, &mut scan);
                } else {
                    scan.running.push(attempt);
                }
            }
        }
        for Released { id, job, chain } in released {
            let state = self.assigned.remove(&id);
            // An assignment that was never scanned may have an export.
            let is_exported = state.as_ref().is_none_or(|state| state.is_exported);
            let first_unfinished = state.as_ref().map_or(0, |state| state.ended);
            let bytes_max = state.map_or(Logs::DEFAULT.max_per_rank.0, |state| state.bytes_max);
            let tasks: Vec<_> = chain.slice(first_unfinished, chain.len()).tasks().collect();
            for (task, attempt) in tasks {
                let attempt = Attempt { job, task, attempt };
                let is_finished = true;
                let has_pending_export =
                    is_exported && self.find_export(attempt, is_finished, &mut scan);
                self.check_streams(attempt, bytes_max, wall_ms, is_finished, has_pending_export);
                self.mark_finished(attempt, &mut scan);
            }
        }
        let current_ids: BTreeSet<AssignmentId> = statuses.iter().map(|status| status.id).collect();
        self.assigned.retain(|id, _| current_ids.contains(id));
        scan
    }

    /// Adds an attempt's pending export to the scan. Returns whether it has one.
    fn find_export(&self, attempt: Attempt, is_finished: bool, scan: &mut LogScan) -> bool {
        let Some(export) = attempt.export(&self.paths) else { return false };
        scan.exported.push(Item { attempt, export, is_finished });
        true
    }

    fn mark_finished(&mut self, attempt: Attempt, scan: &mut LogScan) {
        self.streams.retain(|(owner, ..), _| *owner != attempt);
        scan.ended.push(attempt);
    }

    /// The state of an assignment, loaded on first use; `None` if its shim's input cannot be read.
    fn assigned(&mut self, id: AssignmentId) -> Option<&mut Assigned> {
        if !self.assigned.contains_key(&id) {
            let path = self.paths.shim(id).join(DETAIL);
            let shim_input =
                Orders::from_bytes(&files::read(&path, 2 * DETAIL_BYTES_MAX).ok()?).ok()?;
            let job = shim_input.assignment.job;
            let chain = shim_input.chain;
            let log_settings = shim_input.assignment.launch_spec().ok()?.output;
            // If this fails, the default retention applies.
            if let Err(error) = self.retention.record_keep_time(job, log_settings.keep_ms) {
                tracing::warn!(
                    target: LOG_TARGET,
                    %job,
                    %error,
                    "cannot record a job's log retention period; using the default"
                );
            }
            let bytes_max = log_settings.bytes_max;
            let is_exported = log_settings.dir.is_some();
            self.assigned.insert(id, Assigned { job, chain, bytes_max, is_exported, ended: 0 });
        }
        self.assigned.get_mut(&id)
    }

    /// Records the growth of each stream of an attempt, and enforces its size limit.
    fn check_streams(
        &mut self,
        attempt: Attempt,
        bytes_max: u64,
        wall_ms: u64,
        is_finished: bool,
        has_pending_export: bool,
    ) {
        let logs = AttemptLogs::new(&self.paths, attempt.job, attempt.task, attempt.attempt);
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
            let stream_bytes_max = stream_limit(&streams, index, bytes_max);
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
                    let Attempt { job, task, .. } = attempt;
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
        attempt: Attempt,
        stream: &Stream,
        bytes_max: u64,
        has_pending_export: bool,
    ) -> io::Result<()> {
        let path = logs.path(stream.writer, stream.kind);
        if has_pending_export {
            let exported_bytes = self.progress.of((attempt, stream.writer, stream.kind));
            enforce_limit_after_export(&path, bytes_max, exported_bytes).map(drop)
        } else {
            enforce_limit(&path, bytes_max).map(drop)
        }
    }

    /// Records that a stream has grown, or that the job truncated it.
    fn record_size(
        &mut self,
        logs: &AttemptLogs,
        attempt: Attempt,
        stream: Stream,
        wall_ms: u64,
    ) -> io::Result<()> {
        if stream.size == 0 {
            return Ok(());
        }
        let path = logs.path(stream.writer, stream.kind);
        let state = self
            .streams
            .entry((attempt, stream.writer, stream.kind))
            .or_insert_with(|| StreamState { size: 0, times: Times::read(&path) });
        if stream.size < state.size {
            return logs.rebase(stream, state.size);
        }
        if stream.size == state.size {
            return Ok(());
        }
        state.size = stream.size;
        state.times.record(&path, stream.size, wall_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_common::id::AllocationId;
    use yard_common::state::AssignmentState;

    const JOB: JobId = JobId(8);
    const MAX: u64 = 1 << 20;

    struct Node {
        _directory: tempfile::TempDir,
        paths: Paths,
        monitor: OutputMonitor,
    }

    fn id() -> AssignmentId {
        AssignmentId { allocation: AllocationId(7), group: 0 }
    }

    fn attempt(task: TaskIndex) -> Attempt {
        Attempt { job: JOB, task, attempt: AttemptNumber(1) }
    }

    fn assigned(chain: Chain) -> Assigned {
        Assigned { job: JOB, chain, bytes_max: MAX, is_exported: true, ended: 0 }
    }

    /// A node that holds a chain of three tasks.
    fn node() -> Node {
        let directory = tempfile::tempdir().unwrap();
        let paths = Paths::new(directory.path());
        let mut monitor = OutputMonitor::new(&paths, Progress::default());
        let entries = (0..3).flat_map(|task| Chain::one(task, AttemptNumber(1)).0);
        let chain = Chain(entries.collect());
        monitor.assigned.insert(id(), assigned(chain));
        Node { _directory: directory, paths, monitor }
    }

    impl Node {
        fn write(&self, task: TaskIndex, name: &str, bytes: &[u8]) {
            let log_dir = self.paths.attempt_logs(JOB, task, AttemptNumber(1));
            std::fs::create_dir_all(&log_dir).unwrap();
            let mut options = std::fs::OpenOptions::new();
            let mut file = options.append(true).create(true).open(log_dir.join(name)).unwrap();
            io::Write::write_all(&mut file, bytes).unwrap();
        }

        /// Scans when `started` tasks of the chain have started, and `finished` have finished.
        fn scan(&mut self, started: u32, finished: u32, wall_ms: u64) -> LogScan {
            let state = AssignmentState::Running;
            let status = AssignmentStatus {
                id: id(),
                job: JOB,
                state,
                started,
                ended: finished,
                connected: true,
                is_stopping: false,
                is_stalled: false,
                stuck: None,
                preparing: None,
            };
            self.monitor.scan(&[status], Vec::new(), wall_ms)
        }

        fn logs(&self, task: TaskIndex) -> AttemptLogs {
            AttemptLogs::new(&self.paths, JOB, task, AttemptNumber(1))
        }
    }

    #[test]
    fn each_task_of_a_chain_is_scanned_until_it_finishes() {
        let mut node = node();
        assert_eq!(node.scan(0, 0, 1), LogScan::default());
        let only_running = |task| LogScan { running: vec![attempt(task)], ..LogScan::default() };
        assert_eq!(node.scan(1, 0, 2), only_running(0));
        let second_running_first_finished =
            LogScan { running: vec![attempt(1)], ended: vec![attempt(0)], ..LogScan::default() };
        assert_eq!(node.scan(2, 1, 3), second_running_first_finished);
        assert_eq!(node.scan(2, 1, 4), only_running(1));
        // The assignment is released before the next scan.
        let chain = node.monitor.assigned[&id()].chain.clone();
        let released = Released { id: id(), job: JOB, chain };
        let scan = node.monitor.scan(&[], vec![released.clone()], 5);
        let finished = vec![attempt(1), attempt(2)];
        assert_eq!(scan, LogScan { ended: finished, ..LogScan::default() });
        // An assignment that was never scanned.
        let scan = node.monitor.scan(&[], vec![released], 6);
        assert_eq!(scan.ended, [attempt(0), attempt(1), attempt(2)]);
        assert!(node.monitor.streams.is_empty());
    }

    #[test]
    fn growth_is_noted_with_its_time() {
        let mut node = node();
        node.write(0, "0.out", b"abc");
        node.scan(1, 0, 1_000);
        node.scan(1, 0, 2_000);
        node.write(0, "0.out", b"de");
        node.scan(1, 0, 3_000);
        let reader = node.logs(0).open(Writer::Rank(0), Kind::Out).unwrap();
        let times = reader.times();
        assert_eq!(times.mark_at(2).map(|mark| mark.wall_ms), Some(1_000));
        assert_eq!(times.mark_at(3).map(|mark| mark.wall_ms), Some(3_000));
    }

    #[test]
    fn both_streams_of_a_rank_share_one_limit() {
        use std::os::unix::fs::MetadataExt;
        let mut node = node();
        for name in ["0.out", "0.err", "1.out"] {
            node.write(0, name, &vec![b'x'; 4 * MAX as usize]);
        }
        node.scan(1, 0, 1_000);
        let disk_bytes = |writer, kind| {
            let metadata = std::fs::metadata(node.logs(0).path(writer, kind)).unwrap();
            assert_eq!(metadata.len(), 4 * MAX);
            metadata.blocks() * 512
        };
        let two_stream_bytes =
            disk_bytes(Writer::Rank(0), Kind::Out) + disk_bytes(Writer::Rank(0), Kind::Err);
        assert!(two_stream_bytes <= MAX, "{two_stream_bytes}");
        let single_stream_bytes = disk_bytes(Writer::Rank(1), Kind::Out);
        assert!(
            single_stream_bytes <= MAX && single_stream_bytes > MAX / 2,
            "{single_stream_bytes}"
        );
    }

    #[test]
    fn unexported_logs_stay_on_the_node() {
        use std::os::unix::fs::MetadataExt;
        let mut node = node();
        let export = LogExport {
            target: yard_agent_shim::log_export::Target::new("/share".into(), None, 0),
            subdirectory: "8/attempt-1".into(),
            node: "n1".into(),
            bytes_max: MAX,
        };
        node.write(0, "0.out", &vec![b'x'; 4 * MAX as usize]);
        let log_dir = node.paths.attempt_logs(JOB, 0, AttemptNumber(1));
        export.save(&log_dir).unwrap();
        let scan = node.scan(1, 0, 1_000);
        let item = Item { attempt: attempt(0), export, is_finished: false };
        assert_eq!(scan.exported, std::slice::from_ref(&item));
        let disk_bytes = || std::fs::metadata(log_dir.join("0.out")).unwrap().blocks() * 512;
        assert!(disk_bytes() >= 4 * MAX);
        let stream = (attempt(0), Writer::Rank(0), Kind::Out);
        node.monitor.progress.set(stream, 4 * MAX);
        node.scan(1, 0, 2_000);
        assert!(disk_bytes() <= MAX, "{}", disk_bytes());
        // The scan also lists the pending export of an attempt that has just finished.
        assert_eq!(node.scan(1, 1, 3_000).exported, [Item { is_finished: true, ..item }]);
    }

    #[test]
    fn a_truncated_log_continues_after_its_previous_size() {
        let mut node = node();
        node.write(0, "0.out", b"0123456789");
        node.scan(1, 0, 1_000);
        let path = node.logs(0).path(Writer::Rank(0), Kind::Out);
        std::fs::OpenOptions::new().write(true).truncate(true).open(&path).unwrap();
        node.scan(1, 0, 2_000);
        node.write(0, "0.out", b"new");
        node.scan(1, 0, 3_000);
        assert_eq!(node.logs(0).streams().unwrap()[0].size, 13);
    }
}
