//! What a job reports of its checkpoints: `yard report`, through the job's own socket.
//!
//! **Invariants.** However often a job reports, one checkpoint is on its way to the log at a time,
//! and its last one is told before its end. The last one is also in a file, for an agent that comes
//! after this shim has died.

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
use yard_core::agent::CheckpointReport;

/// Progress is told so many times within a notice at most: enough to keep it from running out.
const PROGRESS_PER_NOTICE: u64 = 4;
/// How often pending uploads are checked.
const UPLOAD_POLL_MS: u64 = 100;

/// What is on its way from a job to its agent.
#[derive(Debug, Default)]
pub(super) struct Reports {
    /// The number of the last checkpoint that the agent was told of, and when.
    told: Option<(u64, u64)>,
    /// Whether that one answered a stop.
    is_stop_answered: bool,
    /// The number of the last one that is published.
    pub(super) published: u64,
    /// Whether the job has reported progress that was not told.
    has_progress: bool,
    /// When progress was told last.
    progress_ms: Option<u64>,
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
    /// None: the process has its answer, because it must close a file first.
    wire: Option<Wire>,
    report: JobReport,
    uploads: Uploads,
    until_ms: u64,
}

/// A process that waits for the answer to its report.
#[derive(Debug)]
struct Waiter {
    wire: Wire,
    /// The checkpoint that must be published first; 0: none.
    published: u64,
    /// It has answered a stop, and gets its answer with the stop signal: a step that the job made
    /// meanwhile would be lost.
    awaits_signal: bool,
}

impl Reports {
    /// When the last checkpoint is to be told; none: it was, or the one before is still on its way.
    fn checkpoint_due_ms(&self, last: &CheckpointReport) -> Option<u64> {
        let Some((number, at_ms)) = self.told else { return Some(0) };
        let is_urgent = last.answers_stop && !self.is_stop_answered;
        match () {
            () if number >= last.number => None,
            () if is_urgent => Some(0),
            () => (self.published >= number).then_some(at_ms + CHECKPOINT_PAUSE_MS),
        }
    }

    /// When progress is to be told. Unless a stop waits, it says only that the job reports at all.
    fn progress_due_ms(&self, notice_ms: u64, stop_waits: bool) -> Option<u64> {
        let pause_ms = (notice_ms / PROGRESS_PER_NOTICE).max(CHECKPOINT_PAUSE_MS / 2);
        let again = |at_ms: u64| stop_waits.then_some(at_ms.saturating_add(pause_ms));
        self.progress_ms.map_or(Some(0), again).filter(|_| self.has_progress)
    }
}

/// Checks where a job says that its checkpoint is. `own`: the directory that a path must lie in.
fn check_uri(uri: &str, own: Option<&Path>) -> Result<(), String> {
    if uri.is_empty() || uri.len() > CHECKPOINT_URI_BYTES_MAX {
        let (len, max) = (uri.len(), CHECKPOINT_URI_BYTES_MAX);
        return Err(format!("--checkpoint is {len} bytes long; expected 1 to {max}"));
    }
    if uri.contains(char::is_control) {
        return Err(format!("--checkpoint {uri:?} contains a control character; remove it"));
    }
    let path = Path::new(uri);
    let climbs = path.components().any(|part| part == Component::ParentDir);
    match own.filter(|own| path.is_absolute() && (climbs || !path.starts_with(own))) {
        Some(own) => Err(format!(
            "--checkpoint {uri} is not in the directory of this attempt, so another attempt \
             could overwrite it; save it under $YARD_CHECKPOINT_DIR ({})",
            own.display()
        )),
        None => Ok(()),
    }
}

fn answer(mut wire: Wire, problem: Option<String>) {
    // Whoever has gone does not need it.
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
    /// A process of the job reports.
    pub(super) fn on_report(&mut self, wire: Wire, report: &JobReport) {
        // Those that gave up waiting make room, and those that go on speaking would fill memory.
        let waits = |wire: &mut Wire| wire.receive::<()>().is_ok() && !wire.has_begun();
        self.reports.waiters.retain_mut(|waiter| waits(&mut waiter.wire));
        let path = report.checkpoint.as_ref().map(|(uri, _)| Path::new(&**uri));
        let needs_upload = path.map_or(report.waits, Path::is_absolute);
        let sandbox = self.sandbox.as_ref().filter(|_| needs_upload);
        let pids = || process::descendants(std::process::id() as i32);
        let uploads = sandbox.map(|sandbox| Uploads::find(&sandbox.home, path, pids));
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
            Some(open) if report.waits => {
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
        let (report, until_ms) = (report.clone(), sys::boot_ms() + CHECKPOINT_WAIT_MS_MAX);
        self.reports.uploading.push(Uploading { wire, report, uploads, until_ms });
    }

    fn accept_report(&mut self, wire: Option<Wire>, report: &JobReport) {
        match (self.take_report(report), wire) {
            (Ok(Some(taken)), Some(wire)) => {
                let published = if report.waits { taken.number } else { 0 };
                let awaits_signal = taken.answers_stop;
                self.reports.waiters.push(Waiter { wire, published, awaits_signal });
            }
            (Ok(_), wire) => wire.into_iter().for_each(|wire| answer(wire, None)),
            (Err(problem), wire) => refuse(wire, problem),
        }
    }

    /// Accepts the reports whose files have been uploaded.
    fn serve_uploads(&mut self, now_ms: u64) {
        for mut one in std::mem::take(&mut self.reports.uploading) {
            if self.running.is_none() || one.uploads.are_done() {
                self.accept_report(one.wire, &one.report);
            } else if now_ms >= one.until_ms {
                let minutes = CHECKPOINT_WAIT_MS_MAX / 60_000;
                let problem =
                    format!("uploading the files to the volume timed out after {minutes} minutes");
                refuse(one.wire, problem);
            } else {
                // A stop waits for the upload as it does for the save.
                self.reports.has_progress = true;
                self.reports.uploading.push(one);
            }
        }
    }

    /// Returns the checkpoint, if one was reported.
    fn take_report(&mut self, report: &JobReport) -> Result<Option<CheckpointReport>, String> {
        let is_over = self.journal.history.killing.is_some();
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
        if is_over {
            return Err(
                "this attempt has been stopped; the task may have restarted on another node".into(),
            );
        }
        self.reports.has_progress |= report.progress;
        let Some((uri, step)) = report.checkpoint.clone() else { return Ok(None) };
        let task = sandbox.orders.chain.tasks().nth(running.position as usize);
        let own = task.and_then(|(task, attempt)| sandbox.attempt_checkpoints(task, attempt));
        // A job that has made no step since says so by the checkpoint that it began with.
        let mut given = checkpoint.resume.iter().chain(&checkpoint.previous);
        let is_resumed = given.any(|(from, _)| *from == uri);
        check_uri(&uri, own.as_deref().filter(|_| !is_resumed))?;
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
        let new = CheckpointReport { number, uri, step, answers_stop: self.signal_by_ms.is_some() };
        if let Err(error) = saved_report::write(&sandbox.home.join(CHECKPOINT), &new) {
            log(format_args!(
                "cannot save the checkpoint report for step {step}, keeping it in memory: \
                 {error}"
            ));
        }
        sandbox.checkpoint().iter().for_each(|request| request.clear());
        self.running.iter_mut().for_each(|running| running.checkpoint_signal.cancel());
        self.journal.checkpoint = Some(new.clone());
        Ok(Some(new))
    }

    fn checkpoint_told_ms(&self) -> Option<u64> {
        self.reports.checkpoint_due_ms(self.journal.checkpoint.as_ref()?)
    }

    fn progress_told_ms(&self) -> Option<u64> {
        let notice_ms = self.sandbox.as_ref()?.launch.checkpoint.as_ref()?.notice_ms;
        let stop_waits = self.signal_by_ms.is_some() && !self.journal.is_stopping();
        // It is in no state that a later agent would be told.
        self.journal.agent.as_ref()?;
        self.reports.progress_due_ms(notice_ms, stop_waits)
    }

    /// When something is told by itself.
    pub(super) fn reports_due_ms(&self) -> Option<u64> {
        let uploads = self.reports.uploading.first().map(|_| sys::boot_ms() + UPLOAD_POLL_MS);
        let due = [self.checkpoint_told_ms(), self.progress_told_ms(), uploads];
        due.into_iter().chain([self.reports.watcher.due_ms()]).flatten().min()
    }

    /// Tells the agent what is due, and answers those whose wait is over.
    pub(super) fn serve_reports(&mut self) {
        let now_ms = sys::boot_ms();
        self.serve_uploads(now_ms);
        if self.checkpoint_told_ms().is_some_and(|at_ms| now_ms >= at_ms) {
            self.tell_checkpoint();
        }
        if self.progress_told_ms().is_some_and(|at_ms| now_ms >= at_ms) {
            (self.reports.has_progress, self.reports.progress_ms) = (false, Some(now_ms));
            self.journal.report(FromShim::CheckpointProgress);
        }
        let is_well = self.running.as_ref().is_some_and(|running| running.blame.is_none());
        let holds_signal = is_well && !self.journal.is_stopping();
        let published = self.reports.published;
        let is_over =
            |one: &mut Waiter| one.published <= published && !(one.awaits_signal && holds_signal);
        self.reports.waiters.extract_if(.., is_over).for_each(|one| answer(one.wire, None));
    }

    /// Tells the agent of the last checkpoint, unless it was told.
    pub(super) fn tell_checkpoint(&mut self) {
        let told = self.reports.told.map_or(0, |(number, _)| number);
        if let Some(last) = self.journal.checkpoint.clone().filter(|last| last.number > told) {
            self.reports.told = Some((last.number, sys::boot_ms()));
            self.reports.is_stop_answered = last.answers_stop;
            self.journal.report(FromShim::Checkpoint(last));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nth(number: u64, answers_stop: bool) -> CheckpointReport {
        CheckpointReport { number, uri: "/c/a".into(), step: number, answers_stop }
    }

    #[test]
    fn one_checkpoint_is_on_its_way_and_only_a_stop_passes_it() {
        let mut reports = Reports::default();
        assert_eq!(reports.checkpoint_due_ms(&nth(1, false)), Some(0));
        reports.told = Some((1, 50));
        assert_eq!(reports.checkpoint_due_ms(&nth(900, false)), None);
        assert_eq!(reports.checkpoint_due_ms(&nth(900, true)), Some(0));
        reports.published = 1;
        assert_eq!(reports.checkpoint_due_ms(&nth(1, false)), None);
        assert_eq!(reports.checkpoint_due_ms(&nth(900, false)), Some(50 + CHECKPOINT_PAUSE_MS));
        (reports.told, reports.is_stop_answered) = (Some((900, 60)), true);
        assert_eq!(reports.checkpoint_due_ms(&nth(901, true)), None, "a stop is answered once");
    }

    #[test]
    fn progress_is_told_once_unless_a_stop_waits() {
        let mut reports = Reports::default();
        assert_eq!(reports.progress_due_ms(8_000, true), None);
        reports.has_progress = true;
        assert_eq!(reports.progress_due_ms(8_000, false), Some(0));
        reports.progress_ms = Some(70);
        assert_eq!(reports.progress_due_ms(8_000, false), None);
        assert_eq!(reports.progress_due_ms(8_000, true), Some(2_070));
        assert_eq!(reports.progress_due_ms(1, true), Some(570));
    }

    #[test]
    fn a_published_path_lies_in_the_directory_of_its_attempt() {
        let own = Some(Path::new("/c/7/attempt-1"));
        let longest = "x".repeat(CHECKPOINT_URI_BYTES_MAX);
        for good in ["/c/7/attempt-1", "/c/7/attempt-1/a/b", "s3://bucket/a", &longest] {
            assert_eq!(check_uri(good, own), Ok(()), "{good}");
        }
        for elsewhere in ["/c/7/attempt-10/a", "/c/7/attempt-1/../attempt-2/a"] {
            assert!(check_uri(elsewhere, own).is_err() && check_uri(elsewhere, None).is_ok());
        }
        for bad in ["", "/a\0b", "/a\n", &format!("{longest}x")] {
            assert!(check_uri(bad, None).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn a_damaged_file_names_no_checkpoint() {
        let home = tempfile::tempdir().unwrap();
        saved_report::write(&home.path().join(CHECKPOINT), &nth(3, false)).unwrap();
        assert_eq!(saved_report::read_checkpoint(home.path()), Some(nth(3, false)));
        let mut bytes = std::fs::read(home.path().join(CHECKPOINT)).unwrap();
        bytes[8] ^= 1;
        std::fs::write(home.path().join(CHECKPOINT), bytes).unwrap();
        assert_eq!(saved_report::read_checkpoint(home.path()), None);
    }
}
