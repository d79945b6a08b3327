//! Collects the job's metrics, and writes them to the node's *spool*: a directory whose files the
//! agent uploads and then deletes (docs/adr/history.md).
//!
//! **Invariants:** the shim reads the job's metric reports whether or not an agent runs. It reports
//! a task's exit only after the task's last metrics were uploaded, or after [`UPLOAD_TIMEOUT_MS`].
//! It skips that wait if no agent is connected, the assignment is being killed, or an earlier
//! upload is stuck.

mod socket;

use super::checkpoint_watcher::ScannerState;
use super::pipes::LogPipes;
use super::run::Shim;
use super::task::start_with_log_files;
use crate::launch::Sandbox;
use crate::limits::METRIC_CLIENTS_MAX;
use nix::poll::PollFd;
use socket::MetricsSocket;
use std::fs;
use std::io::{self, Write};
use std::os::unix::net::UnixListener;
use std::path::PathBuf;
use yard_agent_base::metric_spool::SpoolFile;
use yard_agent_base::paths::Paths;
use yard_agent_base::shim_dir::log;
use yard_agent_base::subprogram::Subprogram;
use yard_agent_base::task_files::open_for_appending_with_owner;
use yard_agent_sys::{self as sys, WaitStatus};
use yard_metrics::limits::SERIES_POINTS_MAX;
use yard_metrics::recording::{Recorder, Recording};
use yard_metrics::series::Point;

/// How long reports are collected into one batch.
const BATCH_DURATION_MS: u64 = 500;
/// How often a spool file that the agent has not uploaded is rewritten with newer batches.
const REWRITE_INTERVAL_MS: u64 = 10_000;
/// How long the metric reader has for its last scan.
const READER_FINISH_TIMEOUT_MS: u64 = 30_000;
/// How long a task's exit waits for the upload of its last metrics.
const UPLOAD_TIMEOUT_MS: u64 = 5_000;
/// How often the upload is checked during that wait.
const UPLOAD_POLL_INTERVAL_MS: u64 = 2;
/// How many times, at most, the socket is polled after the job's processes have exited. This
/// suffices to drain it.
const FINAL_POLLS_MAX: usize = 4_096;

/// The metrics of an assignment.
#[derive(Default)]
pub(super) struct MetricsCollector {
    socket: Option<MetricsSocket>,
    /// The metric reader: the process that reads the job's logs and files
    /// ([`crate::metric_reader`]).
    pub(super) reader: ScannerState,
    task_metrics: Option<TaskMetrics>,
    /// A spool file whose upload timed out. While it exists, later tasks do not wait for their
    /// uploads.
    stuck_upload: Option<PathBuf>,
    /// When `yard report` stops waiting for the coordinators to decide whether the trial continues.
    trial_decision_deadline_at_ms: Option<u64>,
    /// When the trial's new best values are reported.
    best_values_due_at_ms: Option<u64>,
}

/// The metrics of the task that runs, or is being prepared.
struct TaskMetrics {
    /// The task's position in its chain.
    position: u32,
    recorder: Recorder,
    /// The parts of the newest spool file's name.
    spool_file: SpoolFile,
    /// The path of the newest spool file, until it is known to be uploaded.
    pending_upload_path: Option<PathBuf>,
    /// The batches that are not known to be uploaded.
    pending_batches: Recording,
    /// When the newest spool file was written.
    written_at_ms: u64,
    /// When the next batch is written, or the upload is checked again.
    due_at_ms: Option<u64>,
}

impl MetricsCollector {
    pub(super) fn new(listener: UnixListener) -> MetricsCollector {
        MetricsCollector {
            socket: Some(MetricsSocket::new(listener)),
            ..MetricsCollector::default()
        }
    }

    pub(super) fn add_poll_fds<'a>(&'a self, fds: &mut Vec<PollFd<'a>>) {
        self.socket.iter().for_each(|socket| socket.add_poll_fds(fds));
    }

    /// Requests the reader's last scan, once the ranks have exited. Returns whether the task has to
    /// wait for the reader.
    pub(super) fn finish_reader(&mut self, log_pipes: &mut LogPipes) -> bool {
        if matches!(self.reader, ScannerState::Running(_)) {
            log_pipes.drain();
        }
        self.reader.request_last_scan(READER_FINISH_TIMEOUT_MS)
    }

    pub(super) fn due_at_ms(&self) -> Option<u64> {
        self.task_metrics
            .iter()
            .filter_map(|task| task.due_at_ms)
            .chain(self.reader.due_at_ms())
            .chain(self.trial_decision_deadline_at_ms)
            .chain(self.best_values_due_at_ms)
            .min()
    }

    /// Records that the job has saved a checkpoint at this training step, so that the duration of
    /// the save is measured.
    pub(super) fn record_checkpoint(&mut self, step: u64) {
        self.task_metrics.iter_mut().for_each(|task| task.recorder.record_checkpoint(step));
    }

    /// The last point that `rank` has reported for the metric `name`.
    pub(super) fn last_point(&self, name: &str, rank: u32) -> Option<Point> {
        self.task_metrics.as_ref()?.recorder.last_point(name, rank)
    }
}

/// The training step of the checkpoint from which the attempt resumes; 0 if it has none.
pub(super) fn resume_step(sandbox: &Sandbox) -> u64 {
    let checkpoint = sandbox.launch.checkpoint.as_ref();
    let last_checkpoint = checkpoint.and_then(|checkpoint| checkpoint.last_checkpoint.as_ref());
    last_checkpoint.map_or(0, |(_, step)| *step)
}

impl TaskMetrics {
    fn new(sandbox: &Sandbox, position: u32) -> Option<TaskMetrics> {
        let (task, attempt) = sandbox.shim_input.chain.tasks().nth(position as usize)?;
        let job = sandbox.shim_input.assignment.job;
        let first_rank = sandbox.shim_input.assignment.first_rank();
        // The Python packages are recorded once per job, by the first node of the first task.
        let virtual_env = sandbox.virtual_env.as_ref().filter(|_| task == 0 && first_rank == 0);
        let packages =
            virtual_env.map(|virtual_env| virtual_env.packages.clone()).unwrap_or_default();
        Some(TaskMetrics {
            position,
            recorder: Recorder::new(first_rank, resume_step(sandbox), packages),
            spool_file: SpoolFile { job, task, attempt, first_rank, sequence: 0, is_last: false },
            pending_upload_path: None,
            pending_batches: Recording::default(),
            written_at_ms: 0,
            due_at_ms: None,
        })
    }

    /// Records a warning, and writes it to the stderr of the node's first rank.
    fn warn(&mut self, sandbox: &Sandbox, text: &str) {
        // The warning is not written to the log if secrets must be masked there, or if the file
        // system cannot punch holes in files. In the second case, logs are split into segment
        // files, which allow only one writer.
        let may_write =
            !sandbox.shim_input.settings.lacks_hole_punching && sandbox.masker.is_none();
        if self.recorder.add_warning(text) && may_write {
            let SpoolFile { task, attempt, first_rank, .. } = self.spool_file;
            let path = sandbox.log_directory(task, attempt).join(format!("{first_rank}.err"));
            let line = format!("yard: metrics: {text}\n");
            let _ = open_for_appending_with_owner(&path, sandbox.owner_ids())
                .and_then(|mut file| file.write_all(line.as_bytes()));
        }
    }

    /// Returns whether the agent still has to upload the newest spool file. Once the agent has
    /// deleted that file, drops the batches that were in it.
    fn poll_pending_upload(&mut self) -> bool {
        if self.pending_upload_path.take_if(|path| !path.exists()).is_some() {
            self.pending_batches = Recording::default();
        }
        self.pending_upload_path.is_some()
    }

    /// Replaces the spool file with one that also contains the new reports.
    fn flush(&mut self, sandbox: &Sandbox) {
        self.due_at_ms = None;
        if !self.poll_pending_upload()
            && self.pending_batches.batch_numbers.is_empty()
            && !self.recorder.has_changes()
        {
            return;
        }
        self.pending_batches.merge(self.recorder.take_batch());
        self.pending_batches.downsample(SERIES_POINTS_MAX);
        self.spool_file.sequence += 1;
        self.written_at_ms = sys::boot_clock_ms();
        let path = Paths::new(&sandbox.shim_input.settings.data_directory)
            .metric_spool()
            .join(self.spool_file.to_string());
        let temporary_path = path.with_extension("new");
        let previous_path = self.pending_upload_path.take();
        let write_result = fs::write(&temporary_path, self.pending_batches.to_bytes())
            .and_then(|()| fs::rename(&temporary_path, &path));
        match write_result {
            Ok(()) => {
                let _ = previous_path.map(fs::remove_file);
                self.pending_upload_path = Some(path);
            }
            Err(error) => {
                let _ = fs::remove_file(temporary_path);
                log(format_args!("cannot write {}: {error}", path.display()));
                self.warn(sandbox, &format!("cannot store metrics on the node: {error}"));
            }
        }
    }
}

impl Shim {
    /// The metrics of the current task, which are created on first use.
    fn ensure_task_metrics(&mut self) -> Option<(&mut TaskMetrics, &Sandbox)> {
        let sandbox = self.sandbox.as_ref()?;
        let position = self.journal.exit_count();
        // An earlier task's metrics remain if it reported some during its preparation, and then
        // failed to start.
        if let Some(mut earlier_metrics) =
            self.metrics.task_metrics.take_if(|task_metrics| task_metrics.position != position)
        {
            earlier_metrics.flush(sandbox);
        }
        if self.metrics.task_metrics.is_none() {
            self.metrics.task_metrics = TaskMetrics::new(sandbox, position);
        }
        Some((self.metrics.task_metrics.as_mut()?, sandbox))
    }

    fn warn_about_metrics(&mut self, text: &str) {
        if let Some((task_metrics, sandbox)) = self.ensure_task_metrics() {
            task_metrics.warn(sandbox, text);
        }
    }

    /// Reads reports, and writes a batch if one is due. Returns whether more reports may be
    /// pending.
    pub(super) fn serve_metrics(&mut self) -> bool {
        let Some(mut socket) = self.metrics.socket.take() else { return false };
        let node =
            self.sandbox.as_ref().and_then(|sandbox| sandbox.shim_input.assignment.this_node());
        let has_several_ranks = node.is_some_and(|node| node.rank_count > 1);
        let may_have_more = socket.serve(has_several_ranks, |report| {
            let Some((task_metrics, sandbox)) = self.ensure_task_metrics() else {
                return vec!["the task has finished".into()];
            };
            let total_steps = report.total_steps;
            let problems = task_metrics.recorder.record(report, sys::wall_ms());
            problems.iter().for_each(|problem| task_metrics.warn(sandbox, problem));
            self.update_trial_results(total_steps);
            problems
        });
        self.metrics.best_values_due_at_ms = self.report_due_best_values();
        self.metrics.trial_decision_deadline_at_ms = self.trial_decision_deadline_at_ms();
        // A client that has finished sending waits until the shim closes its connection. Keep those
        // connections open while the decision on a trial is pending, and close them otherwise.
        let waiting_clients_max = if self.metrics.trial_decision_deadline_at_ms.is_some() {
            METRIC_CLIENTS_MAX
        } else {
            0
        };
        socket.finished_clients.truncate(waiting_clients_max);
        self.metrics.socket = Some(socket);
        let task_metrics = self
            .metrics
            .task_metrics
            .as_mut()
            .filter(|task_metrics| task_metrics.recorder.has_changes());
        if let Some((task_metrics, sandbox)) = task_metrics.zip(self.sandbox.as_ref()) {
            let now_ms = sys::boot_clock_ms();
            let batch_due_at_ms = *task_metrics.due_at_ms.get_or_insert(now_ms + BATCH_DURATION_MS);
            if now_ms >= batch_due_at_ms {
                if task_metrics.poll_pending_upload()
                    && now_ms < task_metrics.written_at_ms + REWRITE_INTERVAL_MS
                {
                    // The previous file has not been uploaded yet. Check again soon.
                    task_metrics.due_at_ms = Some(now_ms + BATCH_DURATION_MS / 4);
                } else {
                    task_metrics.flush(sandbox);
                }
            }
        }
        may_have_more
    }

    /// Starts the metric reader once the ranks run, if the job needs one on this node.
    pub(super) fn start_metric_reader_if_due(&mut self) {
        let should_start =
            self.running_task.is_some() && self.metrics.reader == ScannerState::NotStarted;
        let Some(sandbox) = self.sandbox.as_ref().filter(|_| should_start) else { return };
        let no_deadline = u64::MAX;
        let start_reader = |reader| {
            start_with_log_files(sandbox, &reader, no_deadline)
                .map_err(|error| io::Error::from_raw_os_error(error.errno))
        };
        let reader =
            sandbox.metric_reader_process(&Subprogram::FollowMetrics).map_err(io::Error::other);
        let start_result = reader.and_then(|reader| reader.map(start_reader).transpose());
        // This state remains if the start has failed. Otherwise it is replaced below.
        self.metrics.reader = ScannerState::Done;
        // Creating the task's metrics records the job's Python packages, even if the job reports
        // nothing.
        self.ensure_task_metrics();
        match start_result {
            Ok(pid) => self.metrics.reader = pid.map_or(ScannerState::Done, ScannerState::Running),
            Err(error) => self.warn_about_metrics(&format!("cannot start the reader: {error}")),
        }
    }

    /// Handles a reaped process. Returns whether it is the reader.
    pub(super) fn handle_metric_reader_exit(&mut self, pid: i32, status: WaitStatus) -> bool {
        let is_reader = self.metrics.reader.has_pid(pid);
        if is_reader {
            self.metrics.reader = ScannerState::Done;
        }
        if is_reader && status != WaitStatus::Exited(0) {
            self.warn_about_metrics(
                "the reader of logs and files stopped early, so the last values may be missing",
            );
        }
        is_reader
    }

    /// Writes the last batch, once the task's processes have exited. Returns whether the task has
    /// to wait for the upload.
    pub(super) fn finish_metrics(&mut self) -> bool {
        for _ in 0..FINAL_POLLS_MAX {
            if !self.serve_metrics() {
                break;
            }
        }
        if let Some(socket) = &mut self.metrics.socket {
            // The socket uses this value to warn if two clients of one task report the same metric
            // without a rank. So it must not carry over to the next task.
            socket.previous_client_rankless_metric = None;
        }
        let (Some(task_metrics), Some(sandbox)) = (&mut self.metrics.task_metrics, &self.sandbox)
        else {
            return false;
        };
        if !task_metrics.spool_file.is_last {
            task_metrics.spool_file.is_last = true;
            task_metrics.flush(sandbox);
        }
        let now_ms = sys::boot_clock_ms();
        let may_wait = self.journal.agent_connection.is_some()
            && self.journal.recorded_state.kill_reason.is_none()
            && !self.metrics.stuck_upload.as_ref().is_some_and(|path| path.exists());
        if task_metrics.poll_pending_upload()
            && may_wait
            && now_ms < task_metrics.written_at_ms + UPLOAD_TIMEOUT_MS
        {
            task_metrics.due_at_ms = Some(now_ms + UPLOAD_POLL_INTERVAL_MS);
            return true;
        }
        let pending_upload_path = self
            .metrics
            .task_metrics
            .take()
            .and_then(|task_metrics| task_metrics.pending_upload_path);
        if may_wait {
            self.metrics.stuck_upload = pending_upload_path;
        }
        false
    }
}
