//! The checkpoint watcher, which runs next to the ranks of the first node, or of every node if the
//! cluster manages the checkpoints and the job sets `checkpoint.format`.
//!
//! If the nodes need to share the checkpoint directory, the watcher first checks that they do, and
//! that they chose the same checkpoint to resume from. With a `checkpoint.format`, it then reports
//! each new complete checkpoint as `yard report` would. With managed checkpoints, it also warns of
//! *cross-node reads*: a program whose ranks read what other nodes wrote needs a shared directory.

use super::CheckpointFilesInput;
use super::sharing::{self, SharingProblem};
use super::unusable_saves::UnusableSaveDetector;
use crate::checkpoints::advice::cross_node_reads::{self, CrossNodeReadDetector};
use crate::checkpoints::advice::start_over_warning;
use crate::checkpoints::files::integrity;
use crate::checkpoints::files::layout::{self, Candidate, CompleteCheckpoint};
use crate::limits::CHECKPOINT_INTERVAL_MS_MIN;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::SignalFd;
use nix::unistd::getppid;
use std::collections::BTreeSet;
use std::io::Write;
use std::os::fd::AsFd;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};
use yard_agent_base::helper::call::{self, Report};
use yard_agent_base::prepare_error::EXIT_JOB_ERROR;
use yard_agent_base::task_files::append_event;
use yard_common::node_event::{EventKind, NodeEvent};
use yard_common::spec::policy::CheckpointFormat;

/// The signal that the shim sends when the ranks have exited. The watcher then scans once more, and
/// exits. By default this signal is ignored, so it cannot kill a watcher that is still starting.
pub(crate) const FINISH_SIGNAL: Signal = Signal::SIGURG;
/// The exit code if the nodes chose different checkpoints. Another attempt may succeed.
pub(crate) const EXIT_NODES_DISAGREE: u8 = 75;
/// The ratio of the pause between two scans to the duration of a scan. [`PAUSE_MAX`] limits the
/// pause.
const PAUSE_TO_SCAN_RATIO: u32 = 20;
/// The longest pause between two scans.
const PAUSE_MAX: Duration = Duration::from_secs(30);

pub(super) fn run(input: &CheckpointFilesInput) -> ExitCode {
    // Block all signals: stop and checkpoint signals are meant for the ranks.
    let _ = SigSet::all().thread_block();
    let shim_pid = getppid();
    let format = input.parse_format();
    if let Some(exit_code) = check_nodes_share_directory_and_checkpoint(input) {
        return exit_code.into();
    }
    let Ok(finish_signal_fd) = SignalFd::new(&FINISH_SIGNAL.into()) else {
        return ExitCode::FAILURE;
    };
    let leads_gang = input.is_managed && input.node_names.len() > 1 && input.node_index == 0;
    let mut detector = CrossNodeReadDetector::new(input.directory(), leads_gang);
    let Some(format) = format else {
        // The job reports its checkpoints itself.
        let mut is_final_scan = false;
        while detector.is_active() && !is_final_scan && getppid() == shim_pid {
            is_final_scan = wait_for_signal(&finish_signal_fd, cross_node_reads::SCAN_INTERVAL);
            warn_of_cross_node_reads(&mut detector, is_final_scan);
        }
        return ExitCode::SUCCESS;
    };
    let mut watcher = Watcher {
        input,
        format: &format,
        last_handled_step: None,
        intact_candidates: BTreeSet::new(),
        unusable_saves: UnusableSaveDetector::new(input, &format),
    };
    // Report the checkpoint that the attempt resumes from. The watcher then ignores checkpoints up
    // to that step. Do not report a managed checkpoint, which the cluster already knows. It may
    // also be another job's, as in fine-tuning. This job then counts its steps from 0, so its first
    // checkpoints would be ignored. TensorFlow's prefix is no file, so the first scan reports that.
    if let Some((path, step)) = input.last_checkpoint.as_ref().filter(|_| !input.is_managed) {
        watcher.flush_and_report(&CompleteCheckpoint { path: PathBuf::from(&**path), step: *step });
    }
    let mut is_final_scan = false;
    // The parent pid changes when the shim exits.
    while getppid() == shim_pid {
        let scan_started_at = Instant::now();
        let new_checkpoint = watcher.scan_for_new_checkpoint();
        let pause = (scan_started_at.elapsed() * PAUSE_TO_SCAN_RATIO).min(PAUSE_MAX);
        if let Some(new_checkpoint) = &new_checkpoint {
            watcher.flush_and_report(new_checkpoint);
        }
        warn_of_cross_node_reads(&mut detector, is_final_scan);
        if is_final_scan {
            break;
        }
        watcher.warn_of_unusable_saves();
        let pause = pause.max(Duration::from_millis(CHECKPOINT_INTERVAL_MS_MIN));
        is_final_scan = wait_for_signal(&finish_signal_fd, pause);
    }
    if is_final_scan {
        watcher.report_missing_checkpoint();
    }
    ExitCode::SUCCESS
}

/// Checks that the nodes share the directory and chose the same checkpoint, by reading the marker
/// file that each node has written there. Returns an exit code if the attempt must fail.
fn check_nodes_share_directory_and_checkpoint(input: &CheckpointFilesInput) -> Option<u8> {
    let root = &input.configured_directory;
    let node = input.node_name();
    match sharing::check_markers(input)? {
        SharingProblem::NotShared(other_nodes) => {
            record_and_print(&EventKind::Checkpoint.note(format!(
                "{root} is not shared: node {node} does not see a file written there by \
                 {other_nodes}. The job cannot resume, so a node failure or a reclaim fails it. \
                 Omit checkpoint.dir, so that the cluster copies the checkpoints, or put it on \
                 storage that all nodes share"
            )));
            // A job without `checkpoint.format` only gets the warning, for compatibility: earlier
            // releases let such jobs run on unshared directories.
            input.format.is_some().then_some(EXIT_JOB_ERROR)
        }
        SharingProblem::DifferentStep(other_nodes) => {
            record_and_print(&EventKind::Checkpoint.note(format!(
                "{other_nodes} and node {node} disagree on the latest checkpoint in {root}"
            )));
            Some(EXIT_NODES_DISAGREE)
        }
    }
}

/// Waits for at most `timeout`, and returns whether the signal is pending.
fn wait_for_signal(signal_fd: &SignalFd, timeout: Duration) -> bool {
    let timeout = PollTimeout::try_from(timeout).unwrap_or(PollTimeout::MAX);
    poll(&mut [PollFd::new(signal_fd.as_fd(), PollFlags::POLLIN)], timeout) == Ok(1)
}

fn warn_of_cross_node_reads(detector: &mut CrossNodeReadDetector<'_>, is_final_scan: bool) {
    if let Some(message) = detector.poll(is_final_scan) {
        record_and_print(&message);
    }
}

/// Records an event in the findings file, which the shim has passed as the extra descriptor. Also
/// prints it to standard output, which is the log of the prepare steps.
fn record(event: &NodeEvent) {
    if let Ok(findings) = yard_agent_sys::duplicate_extra_fd() {
        append_event(&findings, event);
    }
    let _ = writeln!(std::io::stdout(), "{event}");
}

/// Records an event, and repeats it on standard error, which is shared with the first rank.
fn record_and_print(event: &NodeEvent) {
    record(event);
    let _ = std::io::stderr().write_all(event.log_line().as_bytes());
}

struct Watcher<'a> {
    input: &'a CheckpointFilesInput,
    format: &'a CheckpointFormat,
    /// The step of the last checkpoint that was reported, or whose report failed. A failed report
    /// is not retried. A checkpoint that the job deleted before its report does not count.
    last_handled_step: Option<u64>,
    /// The candidates (paths named like checkpoints) that were found fully written, and are not
    /// examined again. Some may hold only weights, and so are not complete checkpoints.
    intact_candidates: BTreeSet<Candidate>,
    /// `None` once the task has a checkpoint.
    unusable_saves: Option<UnusableSaveDetector<'a>>,
}

impl Watcher<'_> {
    fn warn_of_unusable_saves(&mut self) {
        let detector = self.unusable_saves.as_mut();
        if let Some(warning) = detector.and_then(|detector| detector.poll(Instant::now())) {
            record_and_print(&EventKind::Checkpoint.warning(warning));
        }
    }

    /// Prints a note if the ranks have exited without a checkpoint, unless a warning has said why.
    fn report_missing_checkpoint(&self) {
        let Some(detector) = self.unusable_saves.as_ref().filter(|saves| !saves.has_warned())
        else {
            return;
        };
        let directory = &self.input.directory;
        let text = format!("{directory} has no complete checkpoint in {} format", self.format);
        match detector.final_problem() {
            Some(problem) => record(&EventKind::Checkpoint.note(format!("{text}: {problem}"))),
            // A node that sees only its own files cannot know whether another has a checkpoint.
            None if self.input.visibility() == layout::Visibility::FilesOfThisNode => {}
            None => record(&EventKind::Checkpoint.note(text)),
        }
    }

    /// Scans the directory for complete checkpoints that are newer than `last_handled_step`.
    /// Returns the one that ranks highest by `CompleteCheckpoint::preference_key`.
    fn scan_for_new_checkpoint(&mut self) -> Option<CompleteCheckpoint> {
        let is_new = |step: u64| self.last_handled_step.is_none_or(|last_step| step > last_step);
        let mut candidates = layout::list_candidates(self.format, self.input.directory()).ok()?;
        // Ignore the managed checkpoints that the agent restored before the ranks started.
        if let Some(restored_at) = self.input.restored_at {
            candidates.retain(|candidate| {
                let modified_at =
                    candidate.path.metadata().and_then(|metadata| metadata.modified());
                modified_at.is_ok_and(|modified_at| modified_at > restored_at)
            });
        }
        let mut intact_candidates = BTreeSet::new();
        let mut new_checkpoints = Vec::new();
        for candidate in
            candidates.into_iter().filter(|candidate| candidate.step.is_none_or(is_new))
        {
            if !self.intact_candidates.contains(&candidate) {
                let Ok(complete_checkpoint) =
                    layout::examine_candidate(self.format, &candidate, self.input.visibility())
                else {
                    continue;
                };
                new_checkpoints
                    .extend(complete_checkpoint.filter(|checkpoint| is_new(checkpoint.step)));
            }
            intact_candidates.insert(candidate);
        }
        self.intact_candidates = intact_candidates;
        new_checkpoints.into_iter().max_by_key(CompleteCheckpoint::preference_key)
    }

    /// Whether this is the attempt's first checkpoint, and has a lower step than the restored one.
    fn shows_start_over(&self, checkpoint: &CompleteCheckpoint) -> bool {
        let input = self.input;
        self.last_handled_step.is_none()
            && input.node_index == 0
            && !input.resumes_from_other_job
            && input.last_checkpoint.as_ref().is_some_and(|(_, step)| checkpoint.step < *step)
    }

    fn flush_and_report(&mut self, checkpoint: &CompleteCheckpoint) {
        if self.unusable_saves.take().is_some_and(|detector| detector.has_warned()) {
            let path = checkpoint.path.display();
            record_and_print(
                &EventKind::Checkpoint
                    .note(format!("{path} is complete, so the earlier warning no longer applies")),
            );
        }
        if self.shows_start_over(checkpoint) {
            record_and_print(&start_over_warning(self.input.has_resume_arguments));
        }
        // Flush the files, the checkpoint and its parent directory: frameworks do not call fsync,
        // and a reported checkpoint must survive a power failure. A managed checkpoint needs no
        // flush, because its copies survive.
        if !self.input.is_managed {
            let files = layout::list_files(&checkpoint.path).unwrap_or_default();
            for path in files.iter().map(|file| &**file).chain(checkpoint.path.ancestors().take(2))
            {
                let _ = integrity::open_nonblocking(path).and_then(|file| file.sync_all());
            }
        }
        let path = checkpoint.path.to_string_lossy();
        let report = Report {
            checkpoint: Some((&*path, checkpoint.step)),
            // This flag is only for a checkpoint that is still being written.
            is_making_progress: false,
            // Do not wait until the report is committed to the cluster's state.
            wait_for_publish: false,
        };
        match call::report(report) {
            // The job has already replaced the checkpoint with a newer one.
            Err(error) if error.exit_code == call::ReportError::NOT_FOUND => return,
            Err(error) => {
                let text = format!("cannot report {path}: {}", error.message);
                record(&EventKind::Checkpoint.note(text));
            }
            Ok(()) => {}
        }
        self.last_handled_step = Some(checkpoint.step);
    }
}
