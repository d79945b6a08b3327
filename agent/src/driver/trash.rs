//! Empties the trash directory in a separate *sweep process*, and reports the files that cannot be
//! removed. Each *entry* of the trash is a directory that a finished job left behind.
//!
//! **Invariant:** a job's leftover files cannot stop the agent repeatedly. The sweep process marks
//! the entry that it is removing with a suffix. That entry is quarantined if the process crashes or
//! hangs, or if the agent or the node has twice stopped abruptly during its removal. A quarantined
//! entry is reported, and is not touched again until an operator requests a retry.

use crate::limits::{CONDITION_BYTES_MAX, SWEEP_HANG_TIMEOUT_MS, SWEEP_RETRY_DELAY_MS};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::rename;
use std::io::{self, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::PathBuf;
use std::process::{Child, ChildStdout, ExitStatus, Stdio};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use tokio::sync::watch;
use yard_agent_base::own_files::TRASH_NAMES;
use yard_agent_base::subprogram::Subprogram;
use yard_agent_base::tree::{
    IN_PROGRESS_SUFFIX, INTERRUPTED_ONCE_SUFFIX, QUARANTINE_SUFFIX, is_pending_removal,
};
use yard_agent_sys::wall_ms;
use yard_common::format_duration;
use yard_runtime::ownership::matches;

/// How long to wait for the sweep process to exit after a kill. A hung one is abandoned.
const EXIT_TIMEOUT: Duration = Duration::from_secs(1);
/// The longest line of the sweep process's output; longer ones are truncated.
const LINE_BYTES_MAX: usize = 1_024;
/// The reason given for entries that an earlier agent was removing, or had quarantined.
const INTERRUPTED_REASON: &str = "the agent or the node stopped during its removal";
/// The byte on the command socket that requests a sweep of new entries.
const SWEEP_COMMAND: u8 = b'm';
/// The byte that requests a sweep that also includes the quarantined entries.
const CLEAR_QUARANTINE_COMMAND: u8 = b'a';

/// A report of job files that could not be removed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CleanupFailure {
    /// When the problem began, in wall-clock milliseconds since 1970.
    pub since_wall_ms: u64,
    /// A human-readable description, with the path and the cause.
    pub reason: String,
}

/// The handle of the thread that supervises the sweep process. Dropping it stops both.
#[derive(Debug)]
pub(super) struct Sweeper {
    command_tx: Option<UnixStream>,
    thread: Option<JoinHandle<()>>,
    failures_outside_trash: FailuresOutsideTrash,
}

/// The paths that could be neither moved to the trash nor removed, each with the reason.
type FailuresOutsideTrash = Arc<Mutex<BTreeMap<String, String>>>;

impl Sweeper {
    /// Starts the thread, which first sweeps the entries that earlier agents left. `program` is the
    /// `yard` executable.
    pub(super) fn start(
        program: PathBuf,
        trash_directory: PathBuf,
        status_tx: watch::Sender<Option<CleanupFailure>>,
    ) -> io::Result<Sweeper> {
        let (command_tx, command_rx) = UnixStream::pair()?;
        command_tx.set_nonblocking(true)?;
        let failures_outside_trash = FailuresOutsideTrash::default();
        let supervisor = Supervisor {
            failures_outside_trash: failures_outside_trash.clone(),
            program,
            trash_directory,
            status_tx,
            command_rx,
            quarantined_entries: BTreeMap::new(),
            failed_entries: BTreeMap::new(),
            is_sweep_pending: true,
            delayed_sweep_at: None,
            sweep_process: None,
        };
        let builder = std::thread::Builder::new().name("yard-sweep".into());
        let thread = builder.spawn(move || supervisor.run())?;
        Ok(Sweeper { command_tx: Some(command_tx), thread: Some(thread), failures_outside_trash })
    }

    pub(super) fn notify_new_entry(&self) {
        self.send_command(SWEEP_COMMAND);
    }

    /// Handles an operator's retry: requests a sweep that also includes the quarantined entries.
    pub(super) fn clear_quarantine_and_sweep(&self) {
        self.send_command(CLEAR_QUARANTINE_COMMAND);
    }

    /// Replaces the list of failed removals outside the trash, which are reported with the others.
    pub(super) fn set_failures_outside_trash(&self, failures: &BTreeMap<PathBuf, String>) {
        let with_text_path =
            |(path, reason): (&PathBuf, &String)| (path.display().to_string(), reason.clone());
        let failures: BTreeMap<String, String> = failures.iter().map(with_text_path).collect();
        let mut current_failures = self.failures_outside_trash.lock();
        if *current_failures != failures {
            *current_failures = failures;
            drop(current_failures);
            self.send_command(SWEEP_COMMAND);
        }
    }

    fn send_command(&self, command: u8) {
        // A full socket buffer means that a wakeup is already pending.
        let _ = self.command_tx.as_ref().map(|mut command_tx| command_tx.write(&[command]));
    }
}

impl Drop for Sweeper {
    fn drop(&mut self) {
        drop(self.command_tx.take());
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

/// A running sweep process.
#[derive(Debug)]
struct SweepProcess {
    child: Child,
    stdout: ChildStdout,
    /// The incomplete last line of its output.
    partial_line: Vec<u8>,
    last_output_at: Instant,
    /// The entries that it could not remove, with the reasons.
    failed_entries: BTreeMap<String, String>,
}

/// The state of the thread that starts and watches the sweep process.
#[derive(Debug)]
struct Supervisor {
    failures_outside_trash: FailuresOutsideTrash,
    program: PathBuf,
    trash_directory: PathBuf,
    status_tx: watch::Sender<Option<CleanupFailure>>,
    command_rx: UnixStream,
    /// The quarantined entries, with the reasons.
    quarantined_entries: BTreeMap<String, String>,
    /// The entries that the last sweep could not remove, with the reasons.
    failed_entries: BTreeMap<String, String>,
    /// Whether the trash may have new entries.
    is_sweep_pending: bool,
    /// When to sweep again, to retry failed removals or to notice that an operator has removed
    /// quarantined entries.
    delayed_sweep_at: Option<Instant>,
    sweep_process: Option<SweepProcess>,
}

impl Supervisor {
    fn run(mut self) {
        for name in self.names_with_suffix(QUARANTINE_SUFFIX) {
            self.quarantined_entries.insert(name, INTERRUPTED_REASON.into());
        }
        self.mark_first_interruptions();
        self.quarantine_in_progress(INTERRUPTED_REASON);
        loop {
            if self.sweep_process.is_none()
                && (self.is_sweep_pending || self.delayed_sweep_at.is_some_and(is_past))
            {
                self.start_sweep();
            }
            self.publish_status();
            if !self.handle_next_event() {
                return self.shut_down();
            }
        }
    }

    /// Starts the sweep process, if there is an entry to remove.
    fn start_sweep(&mut self) {
        self.is_sweep_pending = false;
        self.delayed_sweep_at = None;
        let names: BTreeSet<String> = self.entry_names().collect();
        // An operator may have removed quarantined entries manually.
        self.quarantined_entries.retain(|name, _| names.contains(name));
        if !self.quarantined_entries.is_empty() {
            // Check again later, so that the report is cleared after such a manual removal.
            self.schedule_delayed_sweep();
        }
        if !names.iter().any(|name| is_pending_removal(name)) {
            self.failed_entries.clear();
            return;
        }
        let mut command =
            Subprogram::Sweep { trash: self.trash_directory.clone() }.command(&self.program);
        command.stdout(Stdio::piped());
        // Keep the agent's terminal signals, such as Ctrl-C, from reaching the sweep process.
        command.process_group(0);
        let spawn_result = command.spawn().and_then(|mut child| {
            let stdout = child.stdout.take().ok_or(io::ErrorKind::BrokenPipe)?;
            Ok((child, stdout))
        });
        match spawn_result {
            Ok((child, stdout)) => {
                self.sweep_process = Some(SweepProcess {
                    child,
                    stdout,
                    partial_line: Vec::new(),
                    last_output_at: Instant::now(),
                    failed_entries: BTreeMap::new(),
                });
            }
            Err(error) => {
                tracing::warn!(%error, "cannot remove leftover job files");
                self.schedule_delayed_sweep();
            }
        }
    }

    fn schedule_delayed_sweep(&mut self) {
        self.delayed_sweep_at = Some(Instant::now() + Duration::from_millis(SWEEP_RETRY_DELAY_MS));
    }

    /// Waits for the next event, and handles it. Returns false at shutdown.
    fn handle_next_event(&mut self) -> bool {
        let hang_timeout = Duration::from_millis(SWEEP_HANG_TIMEOUT_MS);
        let wake_at = self
            .sweep_process
            .as_ref()
            .map(|process| process.last_output_at + hang_timeout)
            .or(self.delayed_sweep_at);
        let timeout = wake_at.map_or(PollTimeout::NONE, |wake_at| {
            // Round up, so that the poll does not return before the deadline.
            let wait_ms = wake_at.saturating_duration_since(Instant::now()).as_millis() + 1;
            PollTimeout::try_from(wait_ms).unwrap_or(PollTimeout::MAX)
        });
        let mut fds = vec![PollFd::new(self.command_rx.as_fd(), PollFlags::POLLIN)];
        fds.extend(
            self.sweep_process
                .iter()
                .map(|process| PollFd::new(process.stdout.as_fd(), PollFlags::POLLIN)),
        );
        if poll(&mut fds, timeout).is_err() {
            // Interrupted by a signal; the next poll sees any pending event.
            return true;
        }
        let is_ready = |fd: &PollFd<'_>| fd.any() == Some(true);
        let mut readiness = fds.iter().map(is_ready);
        let has_commands = readiness.next() == Some(true);
        let has_output = readiness.next() == Some(true);
        drop(fds);
        let is_hung = |process: &SweepProcess| is_past(process.last_output_at + hang_timeout);
        if has_output {
            self.read_output();
        } else if self.sweep_process.as_ref().is_some_and(is_hung) {
            self.kill_hung_process();
        }
        !has_commands || self.read_commands()
    }

    /// Reads commands from the command socket. Returns false at shutdown.
    fn read_commands(&mut self) -> bool {
        let mut commands = [0; 64];
        match self.command_rx.read(&mut commands) {
            Ok(0) => return false,
            Ok(count) => {
                self.is_sweep_pending = true;
                if commands[..count].contains(&CLEAR_QUARANTINE_COMMAND) {
                    self.clear_quarantine();
                }
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(_) => return false,
        }
        true
    }

    /// Reads the output of the sweep process, and handles its exit.
    fn read_output(&mut self) {
        let Some(process) = &mut self.sweep_process else { return };
        let mut bytes = [0; 4_096];
        // The end of the output, or a read error, is handled below as the exit of the process.
        match process.stdout.read(&mut bytes) {
            Ok(0) => {}
            Ok(count) => return process.parse_output(&bytes[..count]),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => return,
            Err(_) => {}
        }
        let Some(mut process) = self.sweep_process.take() else { return };
        self.failed_entries = process.failed_entries;
        match process.child.wait() {
            Ok(status) if status.success() => {}
            Ok(status) if was_stopped_by_request(status) => {
                self.clear_in_progress_marks();
                self.schedule_delayed_sweep();
            }
            Ok(status) => self.on_process_failure(&format!("the cleanup process exited: {status}")),
            Err(error) => {
                self.on_process_failure(&format!("cannot wait for the cleanup process: {error}"));
            }
        }
        if !self.failed_entries.is_empty() {
            self.schedule_delayed_sweep();
        }
    }

    /// Kills a hung sweep process. If the process is blocked in the kernel, it might never exit.
    fn kill_hung_process(&mut self) {
        let Some(mut process) = self.sweep_process.take() else { return };
        let _ = process.child.kill();
        self.failed_entries = process.failed_entries;
        let limit = format_duration(SWEEP_HANG_TIMEOUT_MS);
        self.on_process_failure(&format!("its removal has hung for {limit}"));
        // Reap it on another thread, since the wait may block forever.
        let builder = std::thread::Builder::new().name("yard-sweep-end".into());
        let _ = builder.spawn(move || process.child.wait());
    }

    /// Quarantines the entry that the failed process was removing, and sweeps the rest again.
    fn on_process_failure(&mut self, reason: &str) {
        let quarantined_count = self.quarantine_in_progress(reason);
        if quarantined_count == 0 {
            // The process failed before it reached any entry, so an immediate retry would fail too.
            tracing::warn!(why = reason, "cannot remove leftover job files");
            self.schedule_delayed_sweep();
        } else {
            self.is_sweep_pending = true;
        }
    }

    /// Marks the entries whose removal was interrupted for the first time. They lose the
    /// in-progress mark, so they are swept once more instead of being quarantined.
    fn mark_first_interruptions(&self) {
        for name in self.names_with_suffix(IN_PROGRESS_SUFFIX) {
            let unmarked_name = name.strip_suffix(IN_PROGRESS_SUFFIX).unwrap_or(&name);
            if !unmarked_name.ends_with(INTERRUPTED_ONCE_SUFFIX) {
                let _ = rename(
                    self.trash_directory.join(&name),
                    self.trash_directory.join(format!("{unmarked_name}{INTERRUPTED_ONCE_SUFFIX}")),
                );
            }
        }
    }

    /// Quarantines the entries that are marked as in progress. Returns how many it quarantined.
    fn quarantine_in_progress(&mut self, reason: &str) -> usize {
        let mut count = 0;
        for name in &self.names_with_suffix(IN_PROGRESS_SUFFIX) {
            let quarantined_name = format!("{}{QUARANTINE_SUFFIX}", name_without_suffixes(name));
            if let Err(error) = rename(
                self.trash_directory.join(name),
                self.trash_directory.join(&quarantined_name),
            ) {
                tracing::warn!(
                    %error,
                    name,
                    "cannot set aside leftover job files that block the cleanup"
                );
                continue;
            }
            tracing::warn!(
                name = quarantined_name,
                why = reason,
                "set aside leftover job files that cannot be removed"
            );
            self.quarantined_entries.insert(quarantined_name, reason.into());
            count += 1;
        }
        count
    }

    /// Clears the in-progress marks, so that those entries are swept normally.
    fn clear_in_progress_marks(&self) {
        for name in self.names_with_suffix(IN_PROGRESS_SUFFIX) {
            let _ = rename(
                self.trash_directory.join(&name),
                self.trash_directory.join(name_without_suffixes(&name)),
            );
        }
    }

    /// Returns the quarantined entries to the normal sweep.
    fn clear_quarantine(&mut self) {
        self.quarantined_entries.clear();
        for name in self.names_with_suffix(QUARANTINE_SUFFIX) {
            let _ = rename(
                self.trash_directory.join(&name),
                self.trash_directory.join(name_without_suffixes(&name)),
            );
        }
    }

    /// The names of the entries that the agent has put into the trash.
    fn entry_names(&self) -> impl Iterator<Item = String> + use<> {
        let entries = std::fs::read_dir(&self.trash_directory).into_iter().flatten().flatten();
        let names = entries.filter_map(|entry| entry.file_name().into_string().ok());
        names.filter(|name| matches(TRASH_NAMES, name))
    }

    /// The names of the entries that have this suffix.
    fn names_with_suffix(&self, suffix: &str) -> Vec<String> {
        self.entry_names().filter(|name| name.ends_with(suffix)).collect()
    }

    /// Publishes the failed removals, if the report has changed.
    fn publish_status(&self) {
        let failures_outside_trash = self.failures_outside_trash.lock().clone();
        let failures = failures_outside_trash
            .iter()
            .chain(&self.quarantined_entries)
            .chain(&self.failed_entries);
        let summary = failures.clone().next().map(|(name, reason)| {
            let others_note = match failures.count() {
                1 => String::new(),
                count => format!("; and {} more in that directory", count - 1),
            };
            // A path outside the trash is absolute, so `join` leaves it unchanged.
            let path = self.trash_directory.join(name);
            let message = format!(
                "cannot remove leftover job files in {}: {reason}{others_note}",
                path.display()
            );
            message[..message.floor_char_boundary(CONDITION_BYTES_MAX)].to_string()
        });
        self.status_tx.send_if_modified(|current_failure| {
            if current_failure.as_ref().map(|current_failure| &current_failure.reason)
                == summary.as_ref()
            {
                return false;
            }
            let since_wall_ms = current_failure
                .as_ref()
                .map_or_else(wall_ms, |current_failure| current_failure.since_wall_ms);
            *current_failure = summary.map(|reason| CleanupFailure { since_wall_ms, reason });
            true
        });
    }

    /// Kills the sweep process at shutdown, and clears its in-progress mark so that the next agent
    /// sweeps that entry normally. If the process does not exit in time, the entry keeps its mark.
    fn shut_down(mut self) {
        let Some(mut process) = self.sweep_process.take() else { return };
        let _ = process.child.kill();
        let deadline = Instant::now() + EXIT_TIMEOUT;
        while matches!(process.child.try_wait(), Ok(None)) {
            if Instant::now() > deadline {
                return;
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        self.clear_in_progress_marks();
    }
}

impl SweepProcess {
    /// Handles the next bytes of the output. An empty line is a heartbeat. Each other line has the
    /// name of an entry that could not be removed, a space, and the reason.
    fn parse_output(&mut self, bytes: &[u8]) {
        self.last_output_at = Instant::now();
        for byte in bytes {
            if *byte != b'\n' {
                self.partial_line.push(*byte);
                self.partial_line.truncate(LINE_BYTES_MAX);
                continue;
            }
            let line =
                String::from_utf8_lossy(&std::mem::take(&mut self.partial_line)).into_owned();
            if let Some((name, reason)) = line.split_once(' ') {
                self.failed_entries.insert(name.into(), reason.into());
            }
        }
    }
}

/// An entry's name without its state suffixes.
fn name_without_suffixes(name: &str) -> &str {
    let name = name
        .strip_suffix(IN_PROGRESS_SUFFIX)
        .or_else(|| name.strip_suffix(QUARANTINE_SUFFIX))
        .unwrap_or(name);
    name.strip_suffix(INTERRUPTED_ONCE_SUFFIX).unwrap_or(name)
}

/// Whether the process was terminated by SIGHUP, SIGINT or SIGTERM. Such an exit is not the fault
/// of the entry that the process was removing.
fn was_stopped_by_request(status: ExitStatus) -> bool {
    use nix::libc::{SIGHUP, SIGINT, SIGTERM};
    status.signal().is_some_and(|signal| [SIGHUP, SIGINT, SIGTERM].contains(&signal))
}

fn is_past(instant: Instant) -> bool {
    instant <= Instant::now()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;
    use std::os::unix::fs::PermissionsExt;

    /// A fake sweep program. The name of the file in an entry selects what the script does with
    /// that entry: see the constants below. The script also checks that it has its own process
    /// group. The suffixes `.now`, `.again` and `.aside` are `IN_PROGRESS_SUFFIX`,
    /// `INTERRUPTED_ONCE_SUFFIX` and `QUARANTINE_SUFFIX`.
    const FAKE_SWEEP_SCRIPT: &str = "#!/bin/sh
read -r _ _ _ _ group _ </proc/$$/stat
[ $group = $$ ] || exit 1
cd \"$2\" || exit 1
for entry in *; do
  case $entry in *.now|*.aside|'*') continue;; esac
  /bin/mv $entry $entry.now
  [ -e $entry.now/crash ] && [ ! -e ../repaired ] && kill -9 $$
  [ -e $entry.now/sigterm ] && : >../terminated && kill -TERM $$
  [ -e $entry.now/hang ] && exec /bin/sleep 1000
  [ -e $entry.now/fail ] && /bin/mv $entry.now $entry && echo $entry it is busy && continue
  /bin/rm -r $entry.now
done
";

    /// A file in an entry that crashes the sweep, until `CRASH_DISABLED_FILE` exists.
    const CRASH_TRIGGER: &str = "crash";
    /// A file in an entry that hangs the sweep.
    const HANG_TRIGGER: &str = "hang";
    /// A file in an entry that makes the sweep create `SIGTERM_SENT_FILE`, and terminate itself
    /// with SIGTERM.
    const SIGTERM_TRIGGER: &str = "sigterm";
    /// A file in an entry that makes the entry's removal fail.
    const FAILURE_TRIGGER: &str = "fail";
    /// A file in an entry that has no special effect.
    const PLAIN_FILE: &str = "x";
    /// A file next to the trash that disables `CRASH_TRIGGER`.
    const CRASH_DISABLED_FILE: &str = "repaired";
    /// A file next to the trash that shows that the sweep has reached `SIGTERM_TRIGGER`.
    const SIGTERM_SENT_FILE: &str = "terminated";

    struct Fixture {
        root: tempfile::TempDir,
    }

    impl Fixture {
        fn new() -> Fixture {
            let fixture = Fixture { root: tempfile::tempdir().unwrap() };
            fs::create_dir(fixture.trash()).unwrap();
            fs::write(fixture.program(), FAKE_SWEEP_SCRIPT).unwrap();
            fs::set_permissions(fixture.program(), fs::Permissions::from_mode(0o755)).unwrap();
            fixture
        }

        fn trash(&self) -> PathBuf {
            self.root.path().join("trash")
        }

        /// The path of an entry. The tests omit the leading zeros of its name.
        fn entry(&self, name: &str) -> PathBuf {
            self.trash().join("0".repeat(15) + name)
        }

        fn program(&self) -> PathBuf {
            self.root.path().join("program")
        }

        /// Adds an entry with one file to the trash, atomically, as the agent does.
        fn add_entry(&self, name: &str, file_name: &str) {
            let new_entry = self.root.path().join("new");
            fs::create_dir(&new_entry).unwrap();
            fs::write(new_entry.join(file_name), "").unwrap();
            rename(new_entry, self.entry(name)).unwrap();
        }

        fn entry_names(&self) -> Vec<String> {
            let names = fs::read_dir(self.trash()).unwrap().flatten();
            let mut names: Vec<_> =
                names.map(|entry| entry.file_name().to_string_lossy()[15..].to_string()).collect();
            names.sort();
            names
        }

        /// Starts a sweeper, as a new agent would.
        fn start_sweeper(&self) -> (Sweeper, watch::Receiver<Option<CleanupFailure>>) {
            let (status_tx, status_rx) = watch::channel(None);
            (Sweeper::start(self.program(), self.trash(), status_tx).unwrap(), status_rx)
        }

        fn wait_for_entries(&self, expected_names: &[&str]) {
            let deadline = Instant::now() + Duration::from_secs(30);
            while self.entry_names() != expected_names {
                assert!(
                    Instant::now() < deadline,
                    "expected {expected_names:?}, got {:?}",
                    self.entry_names()
                );
                std::thread::sleep(Duration::from_millis(2));
            }
        }
    }

    fn wait_for_report(
        status_rx: &mut watch::Receiver<Option<CleanupFailure>>,
        is_expected: impl Fn(&str) -> bool,
    ) {
        let deadline = Instant::now() + Duration::from_secs(30);
        let reason_of =
            |status: &Option<CleanupFailure>| status.as_ref().map(|failure| failure.reason.clone());
        while !is_expected(&reason_of(&status_rx.borrow()).unwrap_or_default()) {
            assert!(Instant::now() < deadline, "{:?}", status_rx.borrow());
            std::thread::sleep(Duration::from_millis(2));
        }
    }

    #[test]
    fn an_entry_that_crashes_the_sweep_is_quarantined_until_a_retry_is_requested() {
        let fixture = Fixture::new();
        fixture.add_entry("1", CRASH_TRIGGER);
        fixture.add_entry("2", PLAIN_FILE);
        let (sweeper, mut status_rx) = fixture.start_sweeper();
        fixture.wait_for_entries(&["1.aside"]);
        wait_for_report(&mut status_rx, |reason| {
            reason.contains("01.aside") && reason.contains("signal: 9")
        });
        drop(sweeper);
        let (sweeper, mut status_rx) = fixture.start_sweeper();
        fixture.add_entry("3", PLAIN_FILE);
        sweeper.notify_new_entry();
        fixture.wait_for_entries(&["1.aside"]);
        wait_for_report(&mut status_rx, |reason| {
            reason.contains("01.aside") && reason.contains(INTERRUPTED_REASON)
        });
        fs::write(fixture.root.path().join(CRASH_DISABLED_FILE), "").unwrap();
        sweeper.clear_quarantine_and_sweep();
        fixture.wait_for_entries(&[]);
        wait_for_report(&mut status_rx, str::is_empty);
    }

    /// A single interruption is usually a power loss, which is not the entry's fault.
    #[test]
    fn an_entry_whose_removal_is_interrupted_twice_is_quarantined() {
        let fixture = Fixture::new();
        fixture.add_entry("1.now", HANG_TRIGGER);
        let (sweeper, status_rx) = fixture.start_sweeper();
        fixture.wait_for_entries(&["1.again.now"]);
        assert_eq!(*status_rx.borrow(), None);
        drop(sweeper);
        fixture.wait_for_entries(&["1"]);
        fixture.add_entry("2.now", PLAIN_FILE);
        fixture.add_entry("3.again.now", PLAIN_FILE);
        fs::remove_dir_all(fixture.entry("1")).unwrap();
        let (_sweeper, mut status_rx) = fixture.start_sweeper();
        fixture.wait_for_entries(&["3.aside"]);
        wait_for_report(&mut status_rx, |reason| reason.contains(INTERRUPTED_REASON));
    }

    #[test]
    fn a_terminated_sweep_quarantines_nothing() {
        let fixture = Fixture::new();
        fixture.add_entry("1", SIGTERM_TRIGGER);
        let (_sweeper, status_rx) = fixture.start_sweeper();
        let deadline = Instant::now() + Duration::from_secs(30);
        while !fixture.root.path().join(SIGTERM_SENT_FILE).exists() {
            assert!(Instant::now() < deadline, "the sweep has not started");
            std::thread::sleep(Duration::from_millis(2));
        }
        fixture.wait_for_entries(&["1"]);
        assert_eq!(*status_rx.borrow(), None);
    }

    #[test]
    fn a_manually_removed_entry_is_no_longer_reported() {
        let fixture = Fixture::new();
        fixture.add_entry("1.aside", PLAIN_FILE);
        let (sweeper, mut status_rx) = fixture.start_sweeper();
        wait_for_report(&mut status_rx, |reason| reason.contains("01.aside"));
        fs::remove_dir_all(fixture.entry("1.aside")).unwrap();
        sweeper.notify_new_entry();
        wait_for_report(&mut status_rx, str::is_empty);
    }

    #[test]
    fn a_shutdown_leaves_unfinished_entries_for_the_next_agent() {
        let fixture = Fixture::new();
        fixture.add_entry("1", HANG_TRIGGER);
        let (sweeper, _status_rx) = fixture.start_sweeper();
        fixture.wait_for_entries(&["1.now"]);
        drop(sweeper);
        assert_eq!(fixture.entry_names(), ["1"]);
    }

    #[test]
    fn a_failed_removal_is_reported_and_does_not_block_others() {
        let fixture = Fixture::new();
        fixture.add_entry("1", FAILURE_TRIGGER);
        fixture.add_entry("2", PLAIN_FILE);
        let (_sweeper, mut status_rx) = fixture.start_sweeper();
        fixture.wait_for_entries(&["1"]);
        wait_for_report(&mut status_rx, |reason| reason.ends_with("01: it is busy"));
    }
}
