//! The checkpoint reports that a job sends with `yard report`, through its job socket.
//!
//! **Invariants.** However often a job reports, only one checkpoint is in flight to the Raft log at
//! a time, except that the answer to a stop may overtake it. A task's last checkpoint is reported
//! before its exit. That checkpoint is also saved in a file, for an agent that finds this shim
//! dead.

use super::CHECKPOINT;
use super::checkpoint_watcher::Watcher;
use super::message::FromShim;
use super::run::Shim;
use super::saved_report;
use crate::limits::{
    CHECKPOINT_PAUSE_MS, CHECKPOINT_URI_BYTES_MAX, CHECKPOINT_WAIT_MS_MAX, CHECKPOINT_WAITERS_MAX,
};
use std::path::{Component, Path};
use yard_agent_base::helper::message::{JobReport, RshReply};
use yard_agent_base::process;
use yard_agent_base::shim_dir::log;
use yard_agent_base::wire::Wire;
use yard_agent_sys as sys;
use yard_agent_volumes::mounts::Uploads;
use yard_common::format_duration;
use yard_core::agent::CheckpointReport;

/// Progress is sent at most this many times per notice period, which keeps the period from
/// expiring.
const PROGRESS_PER_NOTICE: u64 = 4;
/// How often pending uploads are checked.
const UPLOAD_POLL_MS: u64 = 100;

/// The state of a job's reports to its agent.
#[derive(Debug, Default)]
pub(super) struct Reports {
    /// The number of the last checkpoint that was sent to the agent, and when it was sent.
    last_sent: Option<(u64, u64)>,
    /// Whether that checkpoint answered a stop.
    is_stop_answered: bool,
    /// The number of the last published checkpoint.
    pub(super) published: u64,
    /// Whether the job has reported progress that has not been sent yet.
    has_progress: bool,
    /// When progress was last sent.
    progress_sent_ms: Option<u64>,
    waiters: Vec<Waiter>,
    /// Reports that wait for a write-back volume, in the order of their arrival.
    uploading: Vec<Uploading>,
    /// The process that reports for a job with `checkpoint.format`.
    pub(super) watcher: Watcher,
}

/// A report that is accepted once the files written before it are uploaded. Its process waits
/// meanwhile, so that the job neither deletes an older checkpoint nor exits.
#[derive(Debug)]
struct Uploading {
    /// `None` if the process has been answered already, because it must close a file first.
    wire: Option<Wire>,
    report: JobReport,
    uploads: Uploads,
    until_ms: u64,
}

/// A process that waits for the answer to its report.
#[derive(Debug)]
struct Waiter {
    wire: Wire,
    /// The number of the checkpoint that must be published first; 0 for none.
    published: u64,
    /// Whether the report answers a stop. The reply is then delayed until the stop signal, since
    /// any training step that the job made in the meantime would be lost.
    awaits_signal: bool,
}

impl Reports {
    /// When to send the latest checkpoint; `None` if it was sent, or the previous one is in flight.
    fn checkpoint_due_ms(&self, last: &CheckpointReport) -> Option<u64> {
        let Some((number, at_ms)) = self.last_sent else { return Some(0) };
        let is_urgent = last.answers_stop && !self.is_stop_answered;
        if number >= last.number {
            None
        } else if is_urgent {
            Some(0)
        } else {
            (self.published >= number).then_some(at_ms + CHECKPOINT_PAUSE_MS)
        }
    }

    /// When to send progress. Unless a stop waits, it is sent only once, to show that the job
    /// reports.
    fn progress_due_ms(&self, notice_ms: u64, stop_waits: bool) -> Option<u64> {
        let pause_ms = (notice_ms / PROGRESS_PER_NOTICE).max(CHECKPOINT_PAUSE_MS / 2);
        let next_due_ms = |at_ms: u64| stop_waits.then_some(at_ms.saturating_add(pause_ms));
        self.progress_sent_ms.map_or(Some(0), next_due_ms).filter(|_| self.has_progress)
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
    let has_parent_component = path.components().any(|part| part == Component::ParentDir);
    match attempt_directory.filter(|attempt_directory| {
        path.is_absolute() && (has_parent_component || !path.starts_with(attempt_directory))
    }) {
        Some(attempt_directory) => Err(format!(
            "--checkpoint {uri} is not in the directory of this attempt, so another attempt \
             could overwrite it; save it under $YARD_CHECKPOINT_DIR ({})",
            attempt_directory.display()
        )),
        None => Ok(()),
    }
}

fn answer(mut wire: Wire, problem: Option<String>) {
    // The client may have disconnected.
    let _ = wire.send(&RshReply { code: i32::from(problem.is_some()), problem });
}

/// Refuses a report. If its process has been answered already, only the log says so.
fn refuse(wire: Option<Wire>, problem: String) {
    match wire {
        Some(wire) => answer(wire, Some(problem)),
        None => log(format_args!("checkpoint report rejected: {problem}")),
    }
}

impl Shim {
    /// Handles a report from a process of the job.
    pub(super) fn on_report(&mut self, wire: Wire, report: &JobReport) {
        // Drop waiters that have disconnected, or that keep sending and would fill the memory.
        let is_still_waiting =
            |wire: &mut Wire| wire.receive::<()>().is_ok() && !wire.has_partial_message();
        self.reports.waiters.retain_mut(|waiter| is_still_waiting(&mut waiter.wire));
        let path = report.checkpoint.as_ref().map(|(uri, _)| Path::new(&**uri));
        let needs_upload = path.map_or(report.wait_for_publish, Path::is_absolute);
        let sandbox = self.sandbox.as_ref().filter(|_| needs_upload);
        let pids = || process::descendants(std::process::id() as i32);
        let uploads = sandbox.map(|sandbox| Uploads::find(&sandbox.shim_dir, path, pids));
        let mut uploads = uploads.unwrap_or_default();
        if uploads.are_done() {
            return self.accept_report(Some(wire), report);
        }
        if self.reports.uploading.len() >= CHECKPOINT_WAITERS_MAX {
            let max = CHECKPOINT_WAITERS_MAX;
            return refuse(
                Some(wire),
                format!("{max} reports are already waiting for uploads; report less often"),
            );
        }
        let wire = match &uploads.still_open {
            Some(open) if report.wait_for_publish => {
                let open = open.display();
                let problem =
                    format!("{open} is still open, so it is not uploaded; close it first");
                return refuse(Some(wire), problem);
            }
            Some(_) => {
                answer(wire, None);
                None
            }
            None => Some(wire),
        };
        let report = report.clone();
        let until_ms = sys::boot_ms() + CHECKPOINT_WAIT_MS_MAX;
        self.reports.uploading.push(Uploading { wire, report, uploads, until_ms });
    }

    fn accept_report(&mut self, wire: Option<Wire>, report: &JobReport) {
        match (self.record_report(report), wire) {
            (Ok(Some(checkpoint)), Some(wire)) => {
                let published = if report.wait_for_publish { checkpoint.number } else { 0 };
                let awaits_signal = checkpoint.answers_stop;
                self.reports.waiters.push(Waiter { wire, published, awaits_signal });
            }
            (Ok(_), wire) => wire.into_iter().for_each(|wire| answer(wire, None)),
            (Err(problem), wire) => refuse(wire, problem),
        }
    }

    /// Accepts the reports whose files have been uploaded.
    fn serve_uploads(&mut self, now_ms: u64) {
        for mut upload in std::mem::take(&mut self.reports.uploading) {
            if self.running.is_none() || upload.uploads.are_done() {
                self.accept_report(upload.wire, &upload.report);
            } else if now_ms >= upload.until_ms {
                let limit = format_duration(CHECKPOINT_WAIT_MS_MAX);
                let problem = format!("uploading the files to the volume timed out after {limit}");
                refuse(upload.wire, problem);
            } else {
                // A stop waits for the upload as it does for the save.
                self.reports.has_progress = true;
                self.reports.uploading.push(upload);
            }
        }
    }

    /// Validates and records a report. Returns its checkpoint, if it has one.
    fn record_report(&mut self, report: &JobReport) -> Result<Option<CheckpointReport>, String> {
        let is_killed = self.journal.history.killing.is_some();
        let Some((sandbox, running)) = self.sandbox.as_ref().zip(self.running.as_ref()) else {
            return Err("no rank of the job is running on this node; run `yard report` from the \
                 job's command"
                .into());
        };
        let Some(checkpoint) = sandbox.launch.checkpoint.as_ref() else {
            return Err(
                "the job has no checkpoints configured: add checkpoint: { dir: /path }".into()
            );
        };
        if !checkpoint.reports {
            return Err(
                "the job was submitted while the cluster was below feature level 8, which \
                 reports require; run `yard cluster raise-level`, then submit the job again"
                    .into(),
            );
        }
        if is_killed {
            return Err(
                "this attempt has been stopped; the task may have restarted on another node".into(),
            );
        }
        self.reports.has_progress |= report.progress;
        let Some((uri, step)) = report.checkpoint.clone() else { return Ok(None) };
        let task = sandbox.orders.chain.tasks().nth(running.position as usize);
        let attempt_directory =
            task.and_then(|(task, attempt)| sandbox.attempt_checkpoints(task, attempt));
        // A job that has made no progress may report the checkpoint that it resumed from.
        let mut inherited = checkpoint.resume.iter().chain(&checkpoint.previous);
        let is_resumed = inherited.any(|(from, _)| *from == uri);
        check_uri(&uri, attempt_directory.as_deref().filter(|_| !is_resumed))?;
        let last = self.journal.checkpoint.as_ref();
        if let Some(last) = last.filter(|last| last.step > step) {
            return Err(format!(
                "--step {step} is below {}, which this attempt already reported; steps must \
                 not decrease",
                last.step
            ));
        }
        if self.reports.waiters.len() >= CHECKPOINT_WAITERS_MAX {
            let max = CHECKPOINT_WAITERS_MAX;
            return Err(format!(
                "{max} reports are already pending on this node; report from one rank only"
            ));
        }
        if let Some((task, attempt)) = task {
            sandbox.record_result_path(task, attempt, std::path::Path::new(&*uri));
        }
        let number = last.map_or(0, |last| last.number) + 1;
        let accepted =
            CheckpointReport { number, uri, step, answers_stop: self.stop_signal_by_ms.is_some() };
        if let Err(error) = saved_report::write(&sandbox.shim_dir.join(CHECKPOINT), &accepted) {
            log(format_args!(
                "cannot save the checkpoint report for step {step}, keeping it in memory: \
                 {error}"
            ));
        }
        sandbox.checkpoint().iter().for_each(|request| request.clear());
        self.running.iter_mut().for_each(|running| running.checkpoint_signal.cancel());
        self.journal.checkpoint = Some(accepted.clone());
        Ok(Some(accepted))
    }

    fn checkpoint_report_due_ms(&self) -> Option<u64> {
        self.reports.checkpoint_due_ms(self.journal.checkpoint.as_ref()?)
    }

    fn progress_report_due_ms(&self) -> Option<u64> {
        let notice_ms = self.sandbox.as_ref()?.launch.checkpoint.as_ref()?.notice_ms;
        let stop_waits = self.stop_signal_by_ms.is_some() && !self.journal.is_stopping();
        // Progress is not part of the state that a later agent receives, so wait for an agent.
        self.journal.agent.as_ref()?;
        self.reports.progress_due_ms(notice_ms, stop_waits)
    }

    /// When the next report, upload check or watcher signal is due.
    pub(super) fn reports_due_ms(&self) -> Option<u64> {
        let uploads = self.reports.uploading.first().map(|_| sys::boot_ms() + UPLOAD_POLL_MS);
        let due = [self.checkpoint_report_due_ms(), self.progress_report_due_ms(), uploads];
        due.into_iter().chain([self.reports.watcher.due_ms()]).flatten().min()
    }

    /// Sends the due reports to the agent, and answers the processes whose wait is over.
    pub(super) fn serve_reports(&mut self) {
        let now_ms = sys::boot_ms();
        self.serve_uploads(now_ms);
        if self.checkpoint_report_due_ms().is_some_and(|at_ms| now_ms >= at_ms) {
            self.report_checkpoint();
        }
        if self.progress_report_due_ms().is_some_and(|at_ms| now_ms >= at_ms) {
            self.reports.has_progress = false;
            self.reports.progress_sent_ms = Some(now_ms);
            self.journal.report(FromShim::CheckpointProgress);
        }
        let is_healthy = self.running.as_ref().is_some_and(|running| running.failure.is_none());
        let holds_signal = is_healthy && !self.journal.is_stopping();
        let published = self.reports.published;
        let can_answer = |waiter: &mut Waiter| {
            waiter.published <= published && !(waiter.awaits_signal && holds_signal)
        };
        self.reports
            .waiters
            .extract_if(.., can_answer)
            .for_each(|waiter| answer(waiter.wire, None));
    }

    /// Sends the latest checkpoint to the agent, unless it has been sent.
    pub(super) fn report_checkpoint(&mut self) {
        let last_sent = self.reports.last_sent.map_or(0, |(number, _)| number);
        if let Some(last) = self.journal.checkpoint.clone().filter(|last| last.number > last_sent) {
            self.reports.last_sent = Some((last.number, sys::boot_ms()));
            self.reports.is_stop_answered = last.answers_stop;
            self.journal.report(FromShim::Checkpoint(last));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn numbered(number: u64, answers_stop: bool) -> CheckpointReport {
        CheckpointReport { number, uri: "/c/a".into(), step: number, answers_stop }
    }

    #[test]
    fn one_checkpoint_is_in_flight_and_only_a_stop_overtakes_it() {
        let mut reports = Reports::default();
        assert_eq!(reports.checkpoint_due_ms(&numbered(1, false)), Some(0));
        reports.last_sent = Some((1, 50));
        assert_eq!(reports.checkpoint_due_ms(&numbered(900, false)), None);
        assert_eq!(reports.checkpoint_due_ms(&numbered(900, true)), Some(0));
        reports.published = 1;
        assert_eq!(reports.checkpoint_due_ms(&numbered(1, false)), None);
        assert_eq!(
            reports.checkpoint_due_ms(&numbered(900, false)),
            Some(50 + CHECKPOINT_PAUSE_MS)
        );
        reports.last_sent = Some((900, 60));
        reports.is_stop_answered = true;
        assert_eq!(
            reports.checkpoint_due_ms(&numbered(901, true)),
            None,
            "a stop is answered once"
        );
    }

    #[test]
    fn progress_is_sent_once_unless_a_stop_waits() {
        let mut reports = Reports::default();
        assert_eq!(reports.progress_due_ms(8_000, true), None);
        reports.has_progress = true;
        assert_eq!(reports.progress_due_ms(8_000, false), Some(0));
        reports.progress_sent_ms = Some(70);
        assert_eq!(reports.progress_due_ms(8_000, false), None);
        assert_eq!(reports.progress_due_ms(8_000, true), Some(2_070));
        assert_eq!(reports.progress_due_ms(1, true), Some(570));
    }

    #[test]
    fn a_published_path_must_be_in_its_attempts_directory() {
        let attempt_directory = Some(Path::new("/c/7/attempt-1"));
        let longest = "x".repeat(CHECKPOINT_URI_BYTES_MAX);
        for good in ["/c/7/attempt-1", "/c/7/attempt-1/a/b", "s3://bucket/a", &longest] {
            assert_eq!(check_uri(good, attempt_directory), Ok(()), "{good}");
        }
        for elsewhere in ["/c/7/attempt-10/a", "/c/7/attempt-1/../attempt-2/a"] {
            assert!(
                check_uri(elsewhere, attempt_directory).is_err()
                    && check_uri(elsewhere, None).is_ok()
            );
        }
        for bad in ["", "/a\0b", "/a\n", &format!("{longest}x")] {
            assert!(check_uri(bad, None).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn a_damaged_file_names_no_checkpoint() {
        let home = tempfile::tempdir().unwrap();
        saved_report::write(&home.path().join(CHECKPOINT), &numbered(3, false)).unwrap();
        assert_eq!(saved_report::read_checkpoint(home.path()), Some(numbered(3, false)));
        let mut bytes = std::fs::read(home.path().join(CHECKPOINT)).unwrap();
        bytes[8] ^= 1;
        std::fs::write(home.path().join(CHECKPOINT), bytes).unwrap();
        assert_eq!(saved_report::read_checkpoint(home.path()), None);
    }
}
