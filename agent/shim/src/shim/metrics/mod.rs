//! Collects the job's metrics, and leaves them in the node's spool for the agent (docs/adr/0072).
//!
//! **Invariants.** Reports are read whether or not an agent runs. A task's exit is reported after
//! its last metrics were uploaded, unless that takes longer than [`UPLOAD_WAIT_MS`].

mod socket;

use super::checkpoint_watcher::Watcher;
use super::pipes::Pipes;
use super::run::Shim;
use super::task::start_with_log_files;
use crate::launch::Sandbox;
use crate::limits::METRIC_CLIENTS_MAX;
use nix::poll::PollFd;
use socket::Socket;
use std::fs;
use std::io::{self, Write};
use std::os::unix::net::UnixListener;
use std::path::PathBuf;
use yard_agent_base::metric_spool::SpoolFile;
use yard_agent_base::paths::Paths;
use yard_agent_base::shim_dir::log;
use yard_agent_base::task_files::open_owned_stream;
use yard_agent_sys::{self as sys, WaitStatus};
use yard_metrics::limits::SERIES_POINTS_MAX;
use yard_metrics::recording::{Recorder, Recording};
use yard_metrics::series::Point;

/// How long reports are collected into one batch.
const BATCH_MS: u64 = 500;
/// How often a file that the agent has not uploaded is rewritten with newer batches.
const REWRITE_MS: u64 = 10_000;
/// How long the reader has for its last scan.
const READER_FINISH_MS: u64 = 30_000;
/// How long a task's exit waits for the upload of its last metrics.
const UPLOAD_WAIT_MS: u64 = 5_000;
const UPLOAD_POLL_MS: u64 = 2;
/// How often the socket is polled after the job's processes have exited: enough to drain it.
const FINAL_POLLS_MAX: usize = 4_096;

/// The metrics of an assignment.
#[derive(Default)]
pub(super) struct Metrics {
    socket: Option<Socket>,
    /// The process that reads the job's logs and files: [`crate::metric_reader`].
    pub(super) reader: Watcher,
    task: Option<TaskMetrics>,
    /// A file whose upload timed out. While it exists, later tasks do not wait.
    stuck_upload: Option<PathBuf>,
    /// Until when clients wait for the decision on a trial.
    decision_due_ms: Option<u64>,
}

/// The metrics of the task that runs, or is being prepared.
struct TaskMetrics {
    position: u32,
    recorder: Recorder,
    /// The name of the newest file.
    name: SpoolFile,
    /// That file, until it is known to be uploaded.
    spooled: Option<PathBuf>,
    /// The batches that are not known to be uploaded.
    unsent: Recording,
    written_ms: u64,
    due_ms: Option<u64>,
}

impl Metrics {
    pub(super) fn new(listener: UnixListener) -> Metrics {
        Metrics { socket: Some(Socket::new(listener)), ..Metrics::default() }
    }

    pub(super) fn add_poll_fds<'a>(&'a self, fds: &mut Vec<PollFd<'a>>) {
        self.socket.iter().for_each(|socket| socket.add_poll_fds(fds));
    }

    /// The ranks have exited. Returns whether the task has to wait for the reader.
    pub(super) fn finish_reader(&mut self, logs: &mut Pipes) -> bool {
        if matches!(self.reader, Watcher::Running(_)) {
            logs.drain();
        }
        self.reader.finish(READER_FINISH_MS)
    }

    pub(super) fn due_ms(&self) -> Option<u64> {
        self.task
            .iter()
            .filter_map(|task| task.due_ms)
            .chain(self.reader.due_ms())
            .chain(self.decision_due_ms)
            .min()
    }

    /// The last value of a metric from a rank.
    pub(super) fn latest(&self, name: &str, rank: u32) -> Option<Point> {
        self.task.as_ref()?.recorder.latest(name, rank)
    }
}

impl TaskMetrics {
    fn new(sandbox: &Sandbox, position: u32) -> Option<TaskMetrics> {
        let (task, attempt) = sandbox.orders.chain.tasks().nth(position as usize)?;
        let job = sandbox.orders.assignment.job;
        let rank = sandbox.orders.assignment.first_rank();
        let resume =
            sandbox.launch.checkpoint.as_ref().and_then(|checkpoint| checkpoint.resume.as_ref());
        let environment = sandbox.virtual_env.as_ref().filter(|_| task == 0 && rank == 0);
        let packages =
            environment.map(|virtual_env| virtual_env.packages.clone()).unwrap_or_default();
        Some(TaskMetrics {
            position,
            recorder: Recorder::new(rank, resume.map_or(0, |(_, step)| *step), packages),
            name: SpoolFile { job, task, attempt, rank, number: 0, is_last: false },
            spooled: None,
            unsent: Recording::default(),
            written_ms: 0,
            due_ms: None,
        })
    }

    /// Records a warning, and writes it to the stderr of the node's first rank.
    fn warn(&mut self, sandbox: &Sandbox, text: &str) {
        // A segmented log allows only one writer, and a log with secrets must be masked.
        let may_write = !sandbox.orders.settings.lacks_hole_punching && sandbox.masker.is_none();
        if self.recorder.warn(text) && may_write {
            let SpoolFile { task, attempt, rank, .. } = self.name;
            let path = sandbox.log_directory(task, attempt).join(format!("{rank}.err"));
            let line = format!("yard: metrics: {text}\n");
            let _ = open_owned_stream(&path, sandbox.owner())
                .and_then(|mut file| file.write_all(line.as_bytes()));
        }
    }

    /// Whether the agent still has to upload the newest file.
    fn is_spooled(&mut self) -> bool {
        if self.spooled.take_if(|path| !path.exists()).is_some() {
            self.unsent = Recording::default();
        }
        self.spooled.is_some()
    }

    /// Replaces the spooled file by one that also has the new reports.
    fn flush(&mut self, sandbox: &Sandbox) {
        self.due_ms = None;
        if !self.is_spooled() && self.unsent.batches.is_empty() && !self.recorder.has_changes() {
            return;
        }
        self.unsent.merge(self.recorder.take_batch());
        self.unsent.downsample(SERIES_POINTS_MAX);
        self.name.number += 1;
        self.written_ms = sys::boot_ms();
        let path =
            Paths::new(&sandbox.orders.settings.root).metric_spool().join(self.name.to_string());
        let temporary = path.with_extension("new");
        let previous = self.spooled.take();
        match fs::write(&temporary, self.unsent.to_bytes())
            .and_then(|()| fs::rename(&temporary, &path))
        {
            Ok(()) => {
                let _ = previous.map(fs::remove_file);
                self.spooled = Some(path);
            }
            Err(error) => {
                let _ = fs::remove_file(temporary);
                log(format_args!("cannot write {}: {error}", path.display()));
                self.warn(sandbox, &format!("cannot store metrics on the node: {error}"));
            }
        }
    }
}

impl Shim {
    /// The metrics of the current task, which are created on first use.
    fn task_metrics(&mut self) -> Option<(&mut TaskMetrics, &Sandbox)> {
        let sandbox = self.sandbox.as_ref()?;
        let position = self.journal.ended();
        // The earlier task reported while it was prepared, and then failed to start.
        if let Some(mut earlier) = self.metrics.task.take_if(|task| task.position != position) {
            earlier.flush(sandbox);
        }
        if self.metrics.task.is_none() {
            self.metrics.task = TaskMetrics::new(sandbox, position);
        }
        Some((self.metrics.task.as_mut()?, sandbox))
    }

    fn warn_about_metrics(&mut self, text: &str) {
        if let Some((task, sandbox)) = self.task_metrics() {
            task.warn(sandbox, text);
        }
    }

    /// Reads reports, and writes a batch if one is due. Returns whether more reports may be
    /// pending.
    pub(super) fn serve_metrics(&mut self) -> bool {
        let Some(mut socket) = self.metrics.socket.take() else { return false };
        let node = self.sandbox.as_ref().and_then(|sandbox| sandbox.orders.assignment.node());
        let is_busy = socket.serve(node.is_some_and(|node| node.ranks > 1), |report| {
            let Some((task, sandbox)) = self.task_metrics() else {
                return vec!["the task has finished".into()];
            };
            let total_steps = report.total_steps;
            let problems = task.recorder.record(report, sys::wall_ms());
            problems.iter().for_each(|problem| task.warn(sandbox, problem));
            self.observe_trial(total_steps);
            problems
        });
        self.metrics.decision_due_ms = self.decision_due_ms();
        socket.finished.truncate(self.metrics.decision_due_ms.map_or(0, |_| METRIC_CLIENTS_MAX));
        self.metrics.socket = Some(socket);
        let task = self.metrics.task.as_mut().filter(|task| task.recorder.has_changes());
        if let Some((task, sandbox)) = task.zip(self.sandbox.as_ref()) {
            let now_ms = sys::boot_ms();
            if now_ms >= *task.due_ms.get_or_insert(now_ms + BATCH_MS) {
                if task.is_spooled() && now_ms < task.written_ms + REWRITE_MS {
                    task.due_ms = Some(now_ms + BATCH_MS / 4);
                } else {
                    task.flush(sandbox);
                }
            }
        }
        is_busy
    }

    /// Once the ranks run: starts the reader, if the job needs one on this node.
    pub(super) fn start_metric_reader(&mut self) {
        let is_due = self.running.is_some() && self.metrics.reader == Watcher::NotStarted;
        let Some(sandbox) = self.sandbox.as_ref().filter(|_| is_due) else { return };
        let start = |reader| {
            start_with_log_files(sandbox, &reader, u64::MAX)
                .map_err(|error| io::Error::from_raw_os_error(error.errno))
        };
        let reader = sandbox.metric_reader("follow").map_err(io::Error::other);
        let started = reader.and_then(|reader| reader.map(start).transpose());
        self.metrics.reader = Watcher::Ended;
        // This records the job's Python packages, even if it reports nothing.
        self.task_metrics();
        match started {
            Ok(pid) => self.metrics.reader = pid.map_or(Watcher::Ended, Watcher::Running),
            Err(error) => self.warn_about_metrics(&format!("cannot start the reader: {error}")),
        }
    }

    /// Handles a reaped process. Returns whether it is the reader.
    pub(super) fn metric_reader_ended(&mut self, pid: i32, status: WaitStatus) -> bool {
        let is_reader = self.metrics.reader.has_pid(pid);
        if is_reader {
            self.metrics.reader = Watcher::Ended;
        }
        if is_reader && status != WaitStatus::Exited(0) {
            self.warn_about_metrics(
                "the reader of logs and files stopped early, so the last values may be missing",
            );
        }
        is_reader
    }

    /// The task's processes have exited. Returns whether the task has to wait for an upload.
    pub(super) fn finish_metrics(&mut self) -> bool {
        let mut polls = 0..FINAL_POLLS_MAX;
        while polls.next().is_some() && self.serve_metrics() {}
        self.metrics.socket.iter_mut().for_each(|socket| socket.unranked_metric = None);
        let (Some(task), Some(sandbox)) = (&mut self.metrics.task, &self.sandbox) else {
            return false;
        };
        if !std::mem::replace(&mut task.name.is_last, true) {
            task.flush(sandbox);
        }
        let now_ms = sys::boot_ms();
        let may_wait = self.journal.agent.is_some()
            && self.journal.history.killing.is_none()
            && !self.metrics.stuck_upload.as_ref().is_some_and(|path| path.exists());
        if task.is_spooled() && may_wait && now_ms < task.written_ms + UPLOAD_WAIT_MS {
            task.due_ms = Some(now_ms + UPLOAD_POLL_MS);
            return true;
        }
        let spooled = self.metrics.task.take().and_then(|task| task.spooled);
        if may_wait {
            self.metrics.stuck_upload = spooled;
        }
        false
    }
}
