//! The checkpoint reports that a job sends with `yard report`, through its job socket.
//!
//! **Invariants.** However often a job reports, only one checkpoint at a time is in flight to the
//! Raft log. The exception is a checkpoint that answers a stop's checkpoint request, which is sent
//! immediately. A task's last checkpoint is reported before its exit. The latest checkpoint report
//! is also saved in a file, where the agent finds it if this shim dies.
//!
//! The shim numbers the accepted checkpoints 1, 2, 3, ... A checkpoint is *published* once the
//! coordinators have committed it to the log. A *stop* is a planned stop of the attempt, which
//! first requests a checkpoint. In this file, *progress* means a job's report that it is still
//! writing a checkpoint, which extends the stop's wait.

use super::CHECKPOINT_REPORT_FILE;
use super::checkpoint_watcher::ScannerState;
use super::message::FromShim;
use super::run::Shim;
use super::saved_report;
use crate::limits::{
    CHECKPOINT_INTERVAL_MS_MIN, CHECKPOINT_URI_BYTES_MAX, CHECKPOINT_WAIT_MS_MAX,
    CHECKPOINT_WAITERS_MAX,
};
use std::path::{Component, Path};
use yard_agent_base::helper::message::{JobReport, JobSocketReply};
use yard_agent_base::process;
use yard_agent_base::shim_dir::log;
use yard_agent_base::wire::FramedConnection;
use yard_agent_sys as sys;
use yard_agent_volumes::mounts::PendingUploads;
use yard_common::format_duration;
use yard_core::agent::CheckpointReport;

/// While a stop waits for a checkpoint, progress is sent at most this many times per notice period.
/// That is often enough to keep the stop's wait from expiring. The notice period is
/// `checkpoint.notice` in the job file, and `time_limit_lead_ms` in the launch spec.
const PROGRESS_REPORTS_PER_NOTICE: u64 = 4;
/// How often pending uploads are checked.
const UPLOAD_POLL_INTERVAL_MS: u64 = 100;

/// The state of a job's checkpoint reports, on their way to the agent.
#[derive(Debug, Default)]
pub(super) struct CheckpointReports {
    /// The number of the last checkpoint that was sent to the agent, and when it was sent, in
    /// milliseconds of the boot clock.
    last_sent_number_and_time: Option<(u64, u64)>,
    /// Whether the last checkpoint that was sent answered a stop's checkpoint request.
    has_sent_stop_answer: bool,
    /// The number of the last published checkpoint.
    pub(super) published_number: u64,
    /// Whether the job has reported progress that has not been sent yet.
    has_unsent_progress: bool,
    /// When progress was last sent.
    progress_sent_at_ms: Option<u64>,
    waiters: Vec<Waiter>,
    /// Reports that wait for a write-back volume to upload their files, in order of arrival.
    reports_awaiting_upload: Vec<ReportAwaitingUpload>,
    /// The state of the *checkpoint watcher*, the process that scans for checkpoints and reports
    /// them, for a job with `checkpoint.format`. It shares this type with the metric reader, the
    /// shim's other scanning process.
    pub(super) checkpoint_watcher: ScannerState,
}

/// A report that is accepted only once the files written before it are uploaded. The reporting
/// process waits meanwhile, so that the job neither deletes an older checkpoint nor exits.
#[derive(Debug)]
struct ReportAwaitingUpload {
    /// The connection to the reporting process. `None` if the process got its reply early, because
    /// a file is still open and is uploaded only once the process closes it.
    connection: Option<FramedConnection>,
    report: JobReport,
    uploads: PendingUploads,
    timeout_at_ms: u64,
}

/// A process that waits for the reply to its report.
#[derive(Debug)]
struct Waiter {
    connection: FramedConnection,
    /// The number of the checkpoint that must be published first; 0 for none.
    awaited_number: u64,
    /// Whether the report answers a stop's checkpoint request. The reply is then delayed until the
    /// stop signal, since any training step that the job made in the meantime would be lost.
    is_awaiting_stop_signal: bool,
}

impl CheckpointReports {
    /// When to send the latest checkpoint: `Some(0)` for immediately; `None` if it was sent, or if
    /// it must wait until the previous one is published.
    fn checkpoint_due_at_ms(&self, latest_checkpoint: &CheckpointReport) -> Option<u64> {
        let Some((sent_number, sent_at_ms)) = self.last_sent_number_and_time else {
            return Some(0);
        };
        let is_urgent = latest_checkpoint.is_for_planned_stop && !self.has_sent_stop_answer;
        if sent_number >= latest_checkpoint.number {
            None
        } else if is_urgent {
            Some(0)
        } else {
            (self.published_number >= sent_number)
                .then_some(sent_at_ms + CHECKPOINT_INTERVAL_MS_MIN)
        }
    }

    /// When to send progress; `None` if none is to be sent. Unless a stop is waiting for a
    /// checkpoint, progress is sent only once, to show that the job uses `yard report`.
    fn progress_due_at_ms(&self, notice_ms: u64, is_stop_waiting: bool) -> Option<u64> {
        let interval_ms =
            (notice_ms / PROGRESS_REPORTS_PER_NOTICE).max(CHECKPOINT_INTERVAL_MS_MIN / 2);
        let next_due_at_ms =
            |sent_at_ms: u64| is_stop_waiting.then_some(sent_at_ms.saturating_add(interval_ms));
        self.progress_sent_at_ms
            .map_or(Some(0), next_due_at_ms)
            .filter(|_| self.has_unsent_progress)
    }
}

/// Validates the location of a reported checkpoint. An absolute path must be inside
/// `attempt_directory`, if that is given.
fn check_uri(uri: &str, attempt_directory: Option<&Path>) -> Result<(), String> {
    if uri.is_empty() || uri.len() > CHECKPOINT_URI_BYTES_MAX {
        let len = uri.len();
        let max = CHECKPOINT_URI_BYTES_MAX;
        return Err(format!("--checkpoint is {len} bytes long; expected 1 to {max}"));
    }
    if uri.contains(char::is_control) {
        return Err(format!("--checkpoint {uri:?} contains a control character; remove it"));
    }
    let path = Path::new(uri);
    let has_parent_component = path.components().any(|component| component == Component::ParentDir);
    let is_outside = |directory: &&Path| {
        path.is_absolute() && (has_parent_component || !path.starts_with(directory))
    };
    match attempt_directory.filter(is_outside) {
        Some(attempt_directory) => Err(format!(
            "--checkpoint {uri} is not in the directory of this attempt, so another attempt \
             could overwrite it; save it under $YARD_CHECKPOINT_DIR ({})",
            attempt_directory.display()
        )),
        None => Ok(()),
    }
}

/// Saves a checkpoint report in the shim's directory. A failure is only logged.
fn save_checkpoint_report(shim_dir: &Path, report: &CheckpointReport) {
    if let Err(error) = saved_report::write_report(&shim_dir.join(CHECKPOINT_REPORT_FILE), report) {
        let step = report.step;
        log(format_args!(
            "cannot save the checkpoint report for step {step}, keeping it in memory: {error}"
        ));
    }
}

/// Replies to a reporting process. The reply is a success if `error_message` is `None`.
fn send_reply(mut connection: FramedConnection, error_message: Option<String>) {
    // The client may have disconnected.
    let _ = connection
        .send(&JobSocketReply { exit_code: i32::from(error_message.is_some()), error_message });
}

/// Refuses a report. If its process already got a reply, the refusal is only logged.
fn refuse_report(connection: Option<FramedConnection>, reason: String) {
    match connection {
        Some(connection) => send_reply(connection, Some(reason)),
        None => log(format_args!("checkpoint report rejected: {reason}")),
    }
}

impl Shim {
    /// Handles a report from a process of the job.
    pub(super) fn on_report(&mut self, connection: FramedConnection, report: &JobReport) {
        // Drop waiters that have disconnected, or that keep sending data and would fill the shim's
        // memory.
        let is_still_waiting = |connection: &mut FramedConnection| {
            connection.receive::<()>().is_ok() && !connection.has_partial_message()
        };
        self.checkpoint_reports
            .waiters
            .retain_mut(|waiter| is_still_waiting(&mut waiter.connection));
        let checkpoint_path = report.checkpoint.as_ref().map(|(uri, _)| Path::new(&**uri));
        // Only an absolute path can be on a volume. A report without a checkpoint waits for uploads
        // only if it has `wait_for_publish`.
        let may_need_upload = checkpoint_path.map_or(report.wait_for_publish, Path::is_absolute);
        let sandbox = self.sandbox.as_ref().filter(|_| may_need_upload);
        let job_pids = || process::descendants(std::process::id() as i32);
        let uploads = sandbox
            .map(|sandbox| PendingUploads::find(&sandbox.shim_dir, checkpoint_path, job_pids));
        let mut uploads = match uploads.transpose() {
            Ok(uploads) => uploads.unwrap_or_default(),
            Err(error) => {
                let reason = format!("cannot check for pending uploads: {error}; report again");
                return refuse_report(Some(connection), reason);
            }
        };
        if uploads.poll_all_uploaded() {
            return self.accept_or_refuse_report(Some(connection), report);
        }
        if self.checkpoint_reports.reports_awaiting_upload.len() >= CHECKPOINT_WAITERS_MAX {
            let max = CHECKPOINT_WAITERS_MAX;
            return refuse_report(
                Some(connection),
                format!("{max} reports are already waiting for uploads; report less often"),
            );
        }
        let connection = match &uploads.open_checkpoint_file {
            Some(open_file) if report.wait_for_publish => {
                let open_file = open_file.display();
                let reason =
                    format!("{open_file} is still open, so it is not uploaded; close it first");
                return refuse_report(Some(connection), reason);
            }
            Some(_) => {
                send_reply(connection, None);
                None
            }
            None => Some(connection),
        };
        let report = report.clone();
        let timeout_at_ms = sys::boot_clock_ms() + CHECKPOINT_WAIT_MS_MAX;
        self.checkpoint_reports.reports_awaiting_upload.push(ReportAwaitingUpload {
            connection,
            report,
            uploads,
            timeout_at_ms,
        });
    }

    /// Handles a report that waits for no upload. Refuses it if it is invalid. Otherwise records
    /// it, and replies immediately or adds its process to the waiters.
    fn accept_or_refuse_report(
        &mut self,
        connection: Option<FramedConnection>,
        report: &JobReport,
    ) {
        match (self.record_report(report), connection) {
            (Ok(Some(checkpoint)), Some(connection)) => {
                let awaited_number = if report.wait_for_publish { checkpoint.number } else { 0 };
                let is_awaiting_stop_signal = checkpoint.is_for_planned_stop;
                self.checkpoint_reports.waiters.push(Waiter {
                    connection,
                    awaited_number,
                    is_awaiting_stop_signal,
                });
            }
            (Ok(_), connection) => {
                connection.into_iter().for_each(|connection| send_reply(connection, None))
            }
            (Err(reason), connection) => refuse_report(connection, reason),
        }
    }

    /// Checks the reports that wait for uploads. A report is accepted or refused as usual once its
    /// files are uploaded or its task no longer runs. It is refused if its uploads time out.
    fn poll_uploads(&mut self, now_ms: u64) {
        for mut pending_report in
            std::mem::take(&mut self.checkpoint_reports.reports_awaiting_upload)
        {
            if self.running_task.is_none() || pending_report.uploads.poll_all_uploaded() {
                self.accept_or_refuse_report(pending_report.connection, &pending_report.report);
            } else if now_ms >= pending_report.timeout_at_ms {
                let timeout_text = format_duration(CHECKPOINT_WAIT_MS_MAX);
                let reason =
                    format!("uploading the files to the volume timed out after {timeout_text}");
                refuse_report(pending_report.connection, reason);
            } else {
                // An upload counts as progress, so that a stop waits for the upload as it does for
                // the writing of the checkpoint.
                self.checkpoint_reports.has_unsent_progress = true;
                self.checkpoint_reports.reports_awaiting_upload.push(pending_report);
            }
        }
    }

    /// Validates and records a report. Returns its checkpoint, if it has one.
    fn record_report(&mut self, report: &JobReport) -> Result<Option<CheckpointReport>, String> {
        let is_killed = self.journal.recorded_state.kill_reason.is_some();
        let Some((sandbox, running_task)) = self.sandbox.as_ref().zip(self.running_task.as_ref())
        else {
            return Err("no rank of the job is running on this node; run `yard report` from the \
                 job's command"
                .into());
        };
        let Some(checkpoint_settings) = sandbox.launch.checkpoint.as_ref() else {
            return Err(
                "the job has no checkpoints configured: add checkpoint: {mode: published}".into()
            );
        };
        if !checkpoint_settings.are_reports_accepted {
            return Err(
                "the job was submitted before the cluster supported reports; submit it again"
                    .into(),
            );
        }
        if is_killed {
            return Err(
                "this attempt has been stopped; the task may have restarted on another node".into(),
            );
        }
        self.checkpoint_reports.has_unsent_progress |= report.is_making_progress;
        let Some((uri, step)) = report.checkpoint.clone() else { return Ok(None) };
        let task = sandbox.shim_input.chain.tasks().nth(running_task.position as usize);
        let attempt_directory =
            task.and_then(|(task, attempt)| sandbox.attempt_checkpoint_directory(task, attempt));
        // A job that has saved no new checkpoint may report the one that it resumed from.
        let mut inherited_checkpoints = checkpoint_settings
            .last_checkpoint
            .iter()
            .chain(&checkpoint_settings.previous_checkpoint);
        let is_inherited = inherited_checkpoints.any(|(inherited_uri, _)| *inherited_uri == uri);
        check_uri(&uri, attempt_directory.as_deref().filter(|_| !is_inherited))?;
        let last_reported = self.journal.last_checkpoint.as_ref();
        if let Some(last_reported) = last_reported.filter(|last_reported| last_reported.step > step)
        {
            return Err(format!(
                "--step {step} is below {}, which this attempt already reported; steps must \
                 not decrease",
                last_reported.step
            ));
        }
        if self.checkpoint_reports.waiters.len() >= CHECKPOINT_WAITERS_MAX {
            let max = CHECKPOINT_WAITERS_MAX;
            return Err(format!(
                "{max} reports are already pending on this node; report from one rank only"
            ));
        }
        let uri = sandbox.register_checkpoint(checkpoint_settings, task, (uri, step))?;
        let number = last_reported.map_or(0, |last_reported| last_reported.number) + 1;
        let accepted_checkpoint = CheckpointReport {
            number,
            uri,
            step,
            is_for_planned_stop: self.stop_signal_due_at_ms.is_some(),
        };
        save_checkpoint_report(&sandbox.shim_dir, &accepted_checkpoint);
        sandbox.checkpoint_requester().iter().for_each(|requester| requester.remove_request());
        if let Some(running_task) = &mut self.running_task {
            running_task.checkpoint_signal.cancel();
            running_task.timed_requests.later_report_count += 1;
        }
        self.metrics.record_checkpoint(step);
        self.journal.last_checkpoint = Some(accepted_checkpoint.clone());
        Ok(Some(accepted_checkpoint))
    }

    fn next_checkpoint_send_at_ms(&self) -> Option<u64> {
        self.checkpoint_reports.checkpoint_due_at_ms(self.journal.last_checkpoint.as_ref()?)
    }

    fn next_progress_send_at_ms(&self) -> Option<u64> {
        let notice_ms = self.sandbox.as_ref()?.launch.checkpoint.as_ref()?.time_limit_lead_ms;
        let is_stop_waiting = self.stop_signal_due_at_ms.is_some() && !self.journal.is_stopping();
        // Progress is not part of the state that is sent to a new agent, so it stays unsent until
        // an agent is connected.
        self.journal.agent_connection.as_ref()?;
        self.checkpoint_reports.progress_due_at_ms(notice_ms, is_stop_waiting)
    }

    /// The earliest time at which a report must be sent, uploads must be polled, or the checkpoint
    /// watcher must be signaled.
    pub(super) fn checkpoint_reports_due_at_ms(&self) -> Option<u64> {
        let upload_poll_at_ms = self
            .checkpoint_reports
            .reports_awaiting_upload
            .first()
            .map(|_| sys::boot_clock_ms() + UPLOAD_POLL_INTERVAL_MS);
        let due_times_ms =
            [self.next_checkpoint_send_at_ms(), self.next_progress_send_at_ms(), upload_poll_at_ms];
        due_times_ms
            .into_iter()
            .chain([self.checkpoint_reports.checkpoint_watcher.due_at_ms()])
            .flatten()
            .min()
    }

    /// Sends the due reports to the agent, and replies to the processes that need not wait any
    /// longer.
    pub(super) fn send_due_reports_and_replies(&mut self) {
        let now_ms = sys::boot_clock_ms();
        self.poll_uploads(now_ms);
        if self.next_checkpoint_send_at_ms().is_some_and(|due_at_ms| now_ms >= due_at_ms) {
            self.send_unsent_checkpoint();
        }
        if self.next_progress_send_at_ms().is_some_and(|due_at_ms| now_ms >= due_at_ms) {
            self.checkpoint_reports.has_unsent_progress = false;
            self.checkpoint_reports.progress_sent_at_ms = Some(now_ms);
            self.journal.report_to_agent(FromShim::CheckpointProgress);
        }
        let is_running_without_failure =
            self.running_task.as_ref().is_some_and(|running_task| running_task.failure.is_none());
        let is_stop_signal_pending = is_running_without_failure && !self.journal.is_stopping();
        let published_number = self.checkpoint_reports.published_number;
        let can_reply = |waiter: &mut Waiter| {
            waiter.awaited_number <= published_number
                && !(waiter.is_awaiting_stop_signal && is_stop_signal_pending)
        };
        self.checkpoint_reports
            .waiters
            .extract_if(.., can_reply)
            .for_each(|waiter| send_reply(waiter.connection, None));
    }

    /// Sends the latest checkpoint to the agent, unless it has been sent.
    pub(super) fn send_unsent_checkpoint(&mut self) {
        let last_sent_number =
            self.checkpoint_reports.last_sent_number_and_time.map_or(0, |(number, _)| number);
        if let Some(latest_checkpoint) = self
            .journal
            .last_checkpoint
            .clone()
            .filter(|latest_checkpoint| latest_checkpoint.number > last_sent_number)
        {
            self.checkpoint_reports.last_sent_number_and_time =
                Some((latest_checkpoint.number, sys::boot_clock_ms()));
            self.checkpoint_reports.has_sent_stop_answer = latest_checkpoint.is_for_planned_stop;
            // If the task is a trial of a search, send its best metric values first. An attempt
            // that resumes from this checkpoint does not produce them again.
            self.report_changed_best_values();
            self.journal.report_to_agent(FromShim::Checkpoint(latest_checkpoint));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn checkpoint_report(number: u64) -> CheckpointReport {
        CheckpointReport { number, uri: "/c/a".into(), step: number, is_for_planned_stop: false }
    }

    fn stop_answer(number: u64) -> CheckpointReport {
        CheckpointReport { is_for_planned_stop: true, ..checkpoint_report(number) }
    }

    #[test]
    fn only_the_answer_to_a_stop_is_sent_while_a_checkpoint_is_in_flight() {
        let mut reports = CheckpointReports::default();
        assert_eq!(reports.checkpoint_due_at_ms(&checkpoint_report(1)), Some(0));
        reports.last_sent_number_and_time = Some((1, 50));
        assert_eq!(reports.checkpoint_due_at_ms(&checkpoint_report(900)), None);
        assert_eq!(reports.checkpoint_due_at_ms(&stop_answer(900)), Some(0));
        reports.published_number = 1;
        assert_eq!(reports.checkpoint_due_at_ms(&checkpoint_report(1)), None);
        assert_eq!(
            reports.checkpoint_due_at_ms(&checkpoint_report(900)),
            Some(50 + CHECKPOINT_INTERVAL_MS_MIN)
        );
        reports.last_sent_number_and_time = Some((900, 60));
        reports.has_sent_stop_answer = true;
        assert_eq!(
            reports.checkpoint_due_at_ms(&stop_answer(901)),
            None,
            "only the first answer to a stop is sent while a checkpoint is in flight"
        );
    }

    #[test]
    fn progress_is_sent_once_unless_a_stop_waits() {
        let notice_ms = 8_000;
        let due_during_stop =
            |reports: &CheckpointReports, notice_ms| reports.progress_due_at_ms(notice_ms, true);
        let due_without_stop =
            |reports: &CheckpointReports| reports.progress_due_at_ms(notice_ms, false);
        let mut reports = CheckpointReports::default();
        assert_eq!(due_during_stop(&reports, notice_ms), None);
        reports.has_unsent_progress = true;
        assert_eq!(due_without_stop(&reports), Some(0));
        reports.progress_sent_at_ms = Some(70);
        assert_eq!(due_without_stop(&reports), None);
        assert_eq!(due_during_stop(&reports, notice_ms), Some(2_070));
        assert_eq!(due_during_stop(&reports, 1), Some(570), "the interval has a minimum");
    }

    #[test]
    fn a_reported_path_must_be_in_the_directory_of_its_attempt() {
        let attempt_directory = Some(Path::new("/c/7/attempt-1"));
        let longest_uri = "x".repeat(CHECKPOINT_URI_BYTES_MAX);
        for valid_uri in ["/c/7/attempt-1", "/c/7/attempt-1/a/b", "s3://bucket/a", &longest_uri] {
            assert_eq!(check_uri(valid_uri, attempt_directory), Ok(()), "{valid_uri}");
        }
        for outside_path in ["/c/7/attempt-10/a", "/c/7/attempt-1/../attempt-2/a"] {
            assert!(
                check_uri(outside_path, attempt_directory).is_err()
                    && check_uri(outside_path, None).is_ok()
            );
        }
        for invalid_uri in ["", "/a\0b", "/a\n", &format!("{longest_uri}x")] {
            assert!(check_uri(invalid_uri, None).is_err(), "{invalid_uri:?}");
        }
    }

    #[test]
    fn a_damaged_report_file_is_ignored() {
        let shim_dir = tempfile::tempdir().unwrap();
        saved_report::write_report(
            &shim_dir.path().join(CHECKPOINT_REPORT_FILE),
            &checkpoint_report(3),
        )
        .unwrap();
        assert_eq!(saved_report::read_checkpoint(shim_dir.path()), Some(checkpoint_report(3)));
        let mut bytes = std::fs::read(shim_dir.path().join(CHECKPOINT_REPORT_FILE)).unwrap();
        bytes[8] ^= 1;
        std::fs::write(shim_dir.path().join(CHECKPOINT_REPORT_FILE), bytes).unwrap();
        assert_eq!(saved_report::read_checkpoint(shim_dir.path()), None);
    }
}
