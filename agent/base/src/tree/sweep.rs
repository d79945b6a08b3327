//! The *sweeper*, the process that empties an agent's trash directory: `yard sweep DIRECTORY`.
//!
//! Removal runs in a separate process, because a job's leftover files can make it hang or crash.
//! The entry that is being removed has the suffix [`IN_PROGRESS_SUFFIX`], so that the agent can
//! identify the entry that caused a hang or crash. Entries with the suffix [`QUARANTINE_SUFFIX`]
//! are skipped. The process prints the name and the reason for each entry that it cannot remove,
//! and periodic empty lines as a heartbeat.

use super::{RemoveOutcome, remove};
use crate::limits::{SWEEP_REPORTED_FAILURES_MAX, SWEEP_TIME_SLICE_MS};
use crate::own_files::TRASH_NAMES;
use rustix::process::{Signal, nice, set_parent_process_death_signal};
use std::collections::BTreeSet;
use std::fs::rename;
use std::io::{self, Write};
use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, Instant};
use yard_runtime::ownership::matches;

/// The suffix of the entry that is being removed.
pub const IN_PROGRESS_SUFFIX: &str = ".now";
/// The suffix that the agent gives an entry whose removal was interrupted by a stop of the agent or
/// the machine. Such an entry gets one more try before it is quarantined, since it is usually just
/// a large tree. The sweeper treats it like any other pending entry.
pub const INTERRUPTED_ONCE_SUFFIX: &str = ".again";
/// The suffix of an entry that is quarantined, because removing it hung or crashed the sweeper.
pub const QUARANTINE_SUFFIX: &str = ".aside";
/// The maximum number of entries in one listing of the trash directory, which may be large and may
/// change during a sweep.
const LISTED_NAMES_MAX: usize = 1_024;
/// The time between heartbeats.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);

/// Runs the sweeper.
#[must_use]
pub fn sweeper_main(trash: &Path) -> ExitCode {
    // Exit when the agent does, since a restarted agent starts its own sweeper.
    let _ = set_parent_process_death_signal(Some(Signal::KILL));
    // Lower the sweeper's CPU priority in favor of jobs.
    let _ = nice(10);
    match sweep(trash, &mut io::stdout().lock()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("cannot empty {}: {error}", trash.display());
            ExitCode::FAILURE
        }
    }
}

/// Removes everything that can be removed. Each entry gets a time slice in turn, so that a tree of
/// a hundred million files does not delay the others.
fn sweep(trash: &Path, stdout: &mut dyn Write) -> io::Result<()> {
    let mut failed_names = BTreeSet::new();
    let mut last_heartbeat_at = Instant::now();
    loop {
        let names = pending_names(trash, |name| !failed_names.contains(name))?;
        if names.is_empty() {
            return Ok(());
        }
        for name in names {
            let path = trash.join(&name);
            let in_progress_path = trash.join(format!("{name}{IN_PROGRESS_SUFFIX}"));
            let is_renamed = match rename(&path, &in_progress_path) {
                Ok(()) => true,
                // The agent has already removed or renamed the entry.
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                // A rename can fail on a full disk, where the removal matters most, so remove the
                // entry under its own name.
                Err(_) => false,
            };
            let outcome = remove_for_one_time_slice(
                if is_renamed { &in_progress_path } else { &path },
                &mut last_heartbeat_at,
                stdout,
            );
            if is_renamed && !matches!(outcome, Ok(RemoveOutcome::Complete)) {
                rename(&in_progress_path, &path)?;
            }
            if let RemoveOutcome::Failed(reason) = outcome? {
                if failed_names.len() < SWEEP_REPORTED_FAILURES_MAX {
                    writeln!(stdout, "{name} {reason}")?;
                }
                failed_names.insert(name);
            }
        }
    }
}

/// Removes one entry until it is gone or its time slice expires.
///
/// # Errors
/// If the heartbeat cannot be written, which means that the agent has exited.
fn remove_for_one_time_slice(
    path: &Path,
    last_heartbeat_at: &mut Instant,
    stdout: &mut dyn Write,
) -> io::Result<RemoveOutcome> {
    let started_at = Instant::now();
    let mut heartbeat_result = Ok(());
    let outcome = remove(path, &mut || {
        if last_heartbeat_at.elapsed() >= HEARTBEAT_INTERVAL {
            *last_heartbeat_at = Instant::now();
            heartbeat_result = writeln!(stdout).and_then(|()| stdout.flush());
        }
        heartbeat_result.is_ok()
            && started_at.elapsed() < Duration::from_millis(SWEEP_TIME_SLICE_MS)
    });
    heartbeat_result.map(|()| outcome)
}

/// Whether a trash entry is waiting for removal: neither in progress nor quarantined.
pub fn is_pending_removal(name: &str) -> bool {
    !name.ends_with(IN_PROGRESS_SUFFIX) && !name.ends_with(QUARANTINE_SUFFIX)
}

/// Lists up to `LISTED_NAMES_MAX` entries to remove. Foreign entries are left out.
fn pending_names(
    trash: &Path,
    should_include: impl Fn(&String) -> bool,
) -> io::Result<Vec<String>> {
    let names = std::fs::read_dir(trash)?.flatten().filter_map(|entry| {
        let name = entry.file_name().into_string().ok()?;
        let is_pending = matches(TRASH_NAMES, &name) && is_pending_removal(&name);
        (is_pending && should_include(&name)).then_some(name)
    });
    Ok(names.take(LISTED_NAMES_MAX).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_sweep_skips_quarantined_in_progress_and_foreign_entries() {
        let trash = tempfile::tempdir().unwrap();
        let kept_names = ["0000000000000003.aside", "0000000000000004.now", "2026", "old"];
        for name in ["0000000000000001", "logs-0000000000000002"].iter().chain(&kept_names) {
            std::fs::create_dir_all(trash.path().join(name).join("a/b")).unwrap();
        }
        std::fs::write(trash.path().join("output-0000000000000005"), "a file").unwrap();
        let mut stdout = Vec::new();
        sweep(trash.path(), &mut stdout).unwrap();
        // A slow machine may print heartbeats.
        assert_eq!(String::from_utf8(stdout).unwrap().trim(), "");
        let entries = std::fs::read_dir(trash.path()).unwrap().flatten();
        let mut remaining_names: Vec<_> = entries.map(|entry| entry.file_name()).collect();
        remaining_names.sort();
        assert_eq!(remaining_names, kept_names);
    }
}
