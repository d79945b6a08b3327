//! The checkpoint watcher, which runs next to the ranks of the first node, or of every node if the
//! cluster manages the checkpoints and the job sets `checkpoint.format`.
//!
//! If the nodes need to share the checkpoint directory, the watcher first checks that they do, and
//! that they chose the same checkpoint to resume from. With a `checkpoint.format`, it then reports
//! each new complete checkpoint as `yard report` would. It warns if nothing that the program saves
//! is a checkpoint in that format, which the user would otherwise find out at the first failure.

use super::CheckpointFilesInput;
use super::sharing::{self, SharingProblem};
use crate::checkpoints::advice::start_over_warning;
use crate::checkpoints::files::integrity;
use crate::checkpoints::files::layout::{
    self, Candidate, CompleteCheckpoint, file_name, is_temporary,
};
use crate::limits::CHECKPOINT_INTERVAL_MS_MIN;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::SignalFd;
use nix::unistd::getppid;
use std::collections::BTreeSet;
use std::io::Write;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant, SystemTime};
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
/// How long a problem must last before the warning. A save may write its other files before the
/// one that the format names, as TensorFlow does.
const WARNING_DELAY: Duration = Duration::from_secs(30);
/// How much earlier than the watcher's start a file may be modified, and count as the attempt's.
/// The ranks start first, and a file server has its own clock.
const START_TOLERANCE: Duration = Duration::from_secs(10);

pub(super) fn run(input: &CheckpointFilesInput) -> ExitCode {
    // Block all signals: stop and checkpoint signals are meant for the ranks.
    let _ = SigSet::all().thread_block();
    let shim_pid = getppid();
    if let Some(exit_code) = check_nodes_share_directory_and_checkpoint(input) {
        return exit_code.into();
    }
    let Ok(finish_signal_fd) = SignalFd::new(&FINISH_SIGNAL.into()) else {
        return ExitCode::FAILURE;
    };
    // A job without a format reports its checkpoints itself.
    let Some(format) = input.parse_format() else { return ExitCode::SUCCESS };
    let mut watcher = Watcher::new(input, &format);
    // Report the checkpoint that the attempt resumes from. The watcher then ignores checkpoints up
    // to that step. Do not report a managed checkpoint, which the cluster already knows. It may
    // also be another job's, as in fine-tuning. This job then counts its steps from 0, so its first
    // checkpoints would be ignored. TensorFlow's prefix is no file, so the first scan reports that.
    if let Some((path, step)) =
        input.settings.last_checkpoint.as_ref().filter(|_| !input.is_managed())
    {
        watcher.flush_and_report(&CompleteCheckpoint { path: PathBuf::from(&**path), step: *step });
    }
    let mut is_final_scan = false;
    // The parent pid changes when the shim exits.
    while getppid() == shim_pid {
        let scan_started_at = Instant::now();
        let new_checkpoint = watcher.scan_for_new_checkpoint();
        if new_checkpoint.is_none()
            && !is_final_scan
            && let Some(warning) = watcher.check_for_unusable_saves(scan_started_at)
        {
            record_and_print(&EventKind::Checkpoint.warning(warning));
        }
        let pause = (scan_started_at.elapsed() * PAUSE_TO_SCAN_RATIO).min(PAUSE_MAX);
        if let Some(new_checkpoint) = &new_checkpoint {
            watcher.flush_and_report(new_checkpoint);
        }
        if is_final_scan {
            break;
        }
        let pause = pause.max(Duration::from_millis(CHECKPOINT_INTERVAL_MS_MIN));
        is_final_scan = wait_for_signal(&finish_signal_fd, pause);
    }
    if is_final_scan && watcher.may_warn() {
        watcher.report_missing_checkpoint();
    }
    ExitCode::SUCCESS
}

/// Checks that the nodes share the directory and chose the same checkpoint, by reading the marker
/// file that each node has written there. Returns an exit code if the attempt must fail.
fn check_nodes_share_directory_and_checkpoint(input: &CheckpointFilesInput) -> Option<u8> {
    let root = &input.settings.dir;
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
            input.settings.format.is_some().then_some(EXIT_JOB_ERROR)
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
    /// Older files were not saved by this attempt. A shared directory may have any number of them.
    modified_after: SystemTime,
    /// Since when every scan has found only unusable saves.
    problem_since: Option<Instant>,
    /// Whether a warning about those saves is in effect.
    has_warned: bool,
}

impl<'a> Watcher<'a> {
    fn new(input: &'a CheckpointFilesInput, format: &'a CheckpointFormat) -> Self {
        Watcher {
            input,
            format,
            last_handled_step: None,
            intact_candidates: BTreeSet::new(),
            modified_after: SystemTime::now() - START_TOLERANCE,
            problem_since: None,
            has_warned: false,
        }
    }

    /// Whether the task has no checkpoint, and the user has not been warned. Only the first node
    /// can tell, since the others may have only shards.
    fn may_warn(&self) -> bool {
        let has_checkpoint =
            self.last_handled_step.is_some() || self.input.settings.last_checkpoint.is_some();
        self.input.node_index == 0 && !has_checkpoint && !self.has_warned
    }

    /// Returns a warning at most once.
    fn check_for_unusable_saves(&mut self, now: Instant) -> Option<String> {
        // The newest candidate may still be written.
        let skipped_candidates = 1;
        let problem = self.may_warn().then(|| self.find_problem(skipped_candidates))?;
        self.problem_since = problem.as_ref().map(|_| self.problem_since.unwrap_or(now));
        self.has_warned = self.problem_since.is_some_and(|since| now >= since + WARNING_DELAY);
        let problem = problem.filter(|_| self.has_warned)?;
        Some(format!(
            "the job has no checkpoint yet, so a failure would restart it from the beginning: \
             {problem}"
        ))
    }

    /// Prints a note if the ranks have exited without a checkpoint, unless a warning has said why.
    fn report_missing_checkpoint(&self) {
        let directory = &self.input.directory;
        let text = format!("{directory} has no complete checkpoint in {} format", self.format);
        match self.find_problem(/* skipped_candidates */ 0) {
            Some(problem) => record(&EventKind::Checkpoint.note(format!("{text}: {problem}"))),
            // A node that sees only its own files cannot know whether another has a checkpoint.
            None if self.input.visibility() == layout::Visibility::FilesOfThisNode => {}
            None => record(&EventKind::Checkpoint.note(text)),
        }
    }

    /// The problem and its fix. Ignores the newest `skipped_candidates`.
    fn find_problem(&self, skipped_candidates: usize) -> Option<String> {
        let format = self.format;
        let candidates = layout::list_candidates(format, self.input.directory()).ok()?;
        if candidates.is_empty() {
            let path = self.find_saved_file()?;
            return Some(format!(
                "{} does not match checkpoint.format ({format}). If it is a checkpoint, set the \
                 format to its name, with * for the step. A pattern matches only numbered files \
                 and directories that are directly in $YARD_CHECKPOINT_DIR",
                path.display()
            ));
        }
        let candidate = candidates.get(skipped_candidates)?;
        let defect = match layout::examine_candidate(format, candidate, self.input.visibility()) {
            Ok(Some(_)) => return None,
            Ok(None) => "it has no optimizer state".into(),
            Err(defect) => defect,
        };
        Some(format!(
            "{} is incomplete ({defect}). Check that checkpoint.format ({format}) describes what \
             the program saves",
            candidate.path.display()
        ))
    }

    /// A file of this attempt that is a model, or whose name starts like the format's pattern.
    fn find_saved_file(&self) -> Option<PathBuf> {
        let pattern =
            self.input.settings.format.as_deref().and_then(|format| format.split_once('*'));
        let prefix = pattern.map(|(prefix, _)| prefix).filter(|prefix| !prefix.is_empty());
        let is_saved_file = |path: &Path| {
            let Ok(metadata) = path.metadata() else { return false };
            metadata.is_file()
                && metadata.modified().is_ok_and(|modified_at| modified_at > self.modified_after)
                && (prefix.is_some_and(|prefix| file_name(path).starts_with(prefix))
                    || integrity::is_model_file(path))
        };
        let is_searched =
            |path: &Path| !file_name(path).starts_with('.') && !is_temporary(file_name(path));
        layout::find(self.input.directory(), is_searched, is_saved_file)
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
            && input
                .settings
                .last_checkpoint
                .as_ref()
                .is_some_and(|(_, step)| checkpoint.step < *step)
    }

    fn flush_and_report(&mut self, checkpoint: &CompleteCheckpoint) {
        if std::mem::take(&mut self.has_warned) {
            let path = checkpoint.path.display();
            record_and_print(
                &EventKind::Checkpoint
                    .note(format!("{path} is complete, so the earlier warning no longer applies")),
            );
        }
        if self.shows_start_over(checkpoint) {
            let settings = &self.input.settings;
            let has_arguments = settings.resume_args.is_some() || settings.resume_flag.is_some();
            record_and_print(&start_over_warning(has_arguments));
        }
        // Flush the files, the checkpoint and its parent directory: frameworks do not call fsync,
        // and a reported checkpoint must survive a power failure. A managed checkpoint needs no
        // flush, because its copies survive.
        if !self.input.is_managed() {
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

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;
    use yard_core::launch::CheckpointSettings;

    const ZIP_START: &[u8] = b"PK\x03\x04";

    /// The warning, if any, for a directory with these files, each a path and its contents.
    fn warning_for(format: &str, files: &[(&str, &[u8])], age: Duration) -> Option<String> {
        let directory = tempfile::tempdir().unwrap();
        for (name, bytes) in files {
            let path = directory.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(&path, bytes).unwrap();
            fs::File::open(path).unwrap().set_modified(SystemTime::now() - age).unwrap();
        }
        let input = CheckpointFilesInput {
            directory: directory.path().display().to_string(),
            settings: CheckpointSettings { format: Some(format.into()), ..Default::default() },
            ..CheckpointFilesInput::default()
        };
        let format = input.parse_format().unwrap();
        let (mut watcher, now) = (Watcher::new(&input, &format), Instant::now());
        assert_eq!(watcher.check_for_unusable_saves(now), None, "the save may be in progress");
        let later = now + WARNING_DELAY;
        let warning = watcher.check_for_unusable_saves(later);
        assert_eq!(watcher.check_for_unusable_saves(later), None, "a warning is given once");
        warning
    }

    #[test]
    fn a_saved_file_that_matches_nothing_is_named_with_the_format() {
        for (format, name, bytes) in [
            ("*.pt", "ckpt.pt", &b"weights"[..]),
            ("model-*", "run/snapshot_iter_20.0", ZIP_START),
            ("ckpt-*", "ckpt-2.index", b"table"),
            ("huggingface", "step_5/model.safetensors", b""),
        ] {
            let warning = warning_for(format, &[(name, bytes)], Duration::ZERO).unwrap();
            let expected = format!("/{name} does not match checkpoint.format ({format})");
            assert!(warning.contains(&expected), "{warning}");
        }
    }

    #[test]
    fn logs_temporary_files_and_old_files_cause_no_warning() {
        let files: [(&str, &[u8]); 5] = [
            ("args.json", b"{}"),
            ("train.log", b"loss 1"),
            ("runs/events.out.tfevents.1", b"\x18\0\0\0"),
            ("step-1.pt.tmp", ZIP_START),
            (".set-aside/step-0.pt.1", ZIP_START),
        ];
        assert_eq!(warning_for("step-*.pt", &files, Duration::ZERO), None);
        let hour = Duration::from_secs(3_600);
        assert_eq!(warning_for("step-*.pt", &[("pretrained.pt", ZIP_START)], hour), None);
    }

    #[test]
    fn an_incomplete_checkpoint_causes_a_warning_once_the_next_save_has_started() {
        let files: [(&str, &[u8]); 2] = [("step-1/a.pt", b"weights"), ("step-2/a.pt", b"")];
        assert_eq!(warning_for("step-*/DONE", &files[..1], Duration::ZERO), None);
        let warning = warning_for("step-*/DONE", &files, Duration::ZERO).unwrap();
        assert!(warning.contains("/step-1 is incomplete (DONE is missing)"), "{warning}");
    }
}
