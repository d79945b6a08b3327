//! Runs next to the ranks of the first node: checks once that the directory is shared, and then
//! reports each new complete checkpoint as `yard report` would.

use super::layout::{self, Candidate, Complete};
use super::sharing::{self, Problem};
use super::{CheckpointFilesInput, integrity};
use crate::limits::{CHECKPOINT_NOTE_PREFIX, CHECKPOINT_PAUSE_MS};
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
use yard_common::spec::policy::CheckpointFormat;

/// The shim sends it when the ranks have exited: scan once more, and exit. Its default action is
/// to do nothing, so it is harmless while the process starts.
pub(crate) const FINISH_SIGNAL: Signal = Signal::SIGURG;
/// The exit code if the nodes chose different checkpoints. Another attempt may succeed.
pub(crate) const NODES_DISAGREE: u8 = 75;
/// The pause between two scans is at least this many times as long as a scan.
const PAUSE_PER_SCAN: u32 = 20;
/// The longest pause between two scans.
const PAUSE_MAX: Duration = Duration::from_secs(30);

pub(super) fn run(order: &CheckpointFilesInput) -> ExitCode {
    // Stop and checkpoint signals are meant for the ranks.
    let _ = SigSet::all().thread_block();
    let shim = getppid();
    let format = order.format();
    let root = &order.root;
    let node = order.node();
    match sharing::check(order) {
        Some(Problem::NotShared(others)) => {
            warn(&format!(
                "{root} is not shared: node {node} does not see a file written there by {others}. \
                 The job cannot resume after a node fails. Put checkpoint.dir on storage that all \
                 nodes share"
            ));
            // Only warn if the job has no format: such jobs ran on unshared directories before this
            // check existed.
            if format.is_some() {
                return EXIT_JOB_ERROR.into();
            }
        }
        Some(Problem::OtherStep(others)) => {
            warn(&format!("{others} and node {node} disagree on the latest checkpoint in {root}"));
            return NODES_DISAGREE.into();
        }
        None => {}
    }
    let Some(format) = format else { return ExitCode::SUCCESS };
    let Ok(finish) = SignalFd::new(&FINISH_SIGNAL.into()) else { return ExitCode::FAILURE };
    let mut watcher = Watcher { order, format, step: None, settled: BTreeSet::new() };
    if let Some((path, step)) = &order.last {
        watcher.report(&Complete { path: PathBuf::from(&**path), step: *step });
    }
    let mut is_final_scan = false;
    while getppid() == shim {
        let start = Instant::now();
        let newest = watcher.scan();
        let pause = (start.elapsed() * PAUSE_PER_SCAN).min(PAUSE_MAX);
        newest.iter().for_each(|newest| watcher.report(newest));
        if is_final_scan {
            break;
        }
        let pause = pause.max(Duration::from_millis(CHECKPOINT_PAUSE_MS));
        let timeout = PollTimeout::try_from(pause).unwrap_or(PollTimeout::MAX);
        is_final_scan =
            poll(&mut [PollFd::new(finish.as_fd(), PollFlags::POLLIN)], timeout) == Ok(1);
    }
    if is_final_scan && watcher.step.is_none() {
        let directory = &order.directory;
        let format = &watcher.format;
        note(&format!("{directory} has no complete checkpoint in {format} format"));
    }
    ExitCode::SUCCESS
}

/// Writes to standard output: the log of the prepare steps, from which `yard why` quotes.
fn note(text: &str) {
    let _ = writeln!(std::io::stdout(), "{CHECKPOINT_NOTE_PREFIX}{text}");
}

/// Also writes to standard error, which is shared with the first rank.
fn warn(text: &str) {
    note(text);
    let line = format!("yard: {CHECKPOINT_NOTE_PREFIX}{text}\n");
    let _ = std::io::stderr().write_all(line.as_bytes());
}

struct Watcher<'a> {
    order: &'a CheckpointFilesInput,
    format: CheckpointFormat,
    /// The step that was reported last.
    step: Option<u64>,
    /// Candidates that need no second examination.
    settled: BTreeSet<Candidate>,
}

impl Watcher<'_> {
    /// The best complete checkpoint that is newer than the one reported last.
    fn scan(&mut self) -> Option<Complete> {
        let is_new = |step: u64| self.step.is_none_or(|last| step > last);
        let candidates = layout::candidates(&self.format, self.order.directory()).ok()?;
        let mut settled = BTreeSet::new();
        let mut newer = Vec::new();
        for candidate in candidates.into_iter().filter(|entry| entry.step.is_none_or(is_new)) {
            if !self.settled.contains(&candidate) {
                let Ok(complete) = layout::examine(&self.format, &candidate) else { continue };
                newer.extend(complete.filter(|checkpoint| is_new(checkpoint.step)));
            }
            settled.insert(candidate);
        }
        self.settled = settled;
        newer.into_iter().max_by_key(Complete::key)
    }

    fn report(&mut self, checkpoint: &Complete) {
        // Frameworks do not call fsync, and a published checkpoint must survive a power failure.
        let files = layout::files(&checkpoint.path).unwrap_or_default();
        for path in files.iter().map(|file| &**file).chain(checkpoint.path.ancestors().take(2)) {
            let _ = integrity::open(path).and_then(|file| file.sync_all());
        }
        let path = checkpoint.path.to_string_lossy();
        let checkpoint = (&*path, checkpoint.step);
        match call::report(Report {
            checkpoint: Some(checkpoint),
            progress: false,
            wait_for_publish: false,
        }) {
            // The program has replaced it with a newer one.
            Err(refusal) if refusal.exit == call::ReportError::NOT_FOUND => return,
            Err(refusal) => note(&format!("cannot report {path}: {}", refusal.message)),
            Ok(()) => {}
        }
        self.step = Some(checkpoint.1);
    }
}
