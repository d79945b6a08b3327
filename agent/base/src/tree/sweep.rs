//! The process that empties the trash of an agent: `yard sweep DIRECTORY`.
//!
//! What hangs or dies over what a job left, hangs and dies here. So that the agent knows over what,
//! the name of what is being removed ends with [`NOW`] meanwhile. What ends with [`ASIDE`] is left
//! alone. It writes a line for each thing that does not go, with its name and why, and an empty
//! one now and then to show that it lives.

use super::{Removed, remove};
use crate::limits::{SWEEP_TOLD_MAX, SWEEP_TURN_MS};
use rustix::process::{Signal, nice, set_parent_process_death_signal};
use std::collections::BTreeSet;
use std::fs::rename;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

/// The end of the name of what is being removed.
pub const NOW: &str = ".now";
/// The end of the name of what was being removed when the agent or the machine was stopped. It is
/// tried once more: mostly that is a large tree, and nothing is wrong with it.
pub const AGAIN: &str = ".again";
/// The end of the name of what was set aside, as it had stopped whoever removed it.
pub const ASIDE: &str = ".aside";
/// Names that are taken from the list at a time: it may be long, and changes meanwhile.
const LISTED_MAX: usize = 1_024;
/// Between two signs of life.
const BEAT: Duration = Duration::from_secs(1);

/// Runs it with the arguments after its name.
#[must_use]
pub fn main(mut arguments: impl Iterator<Item = String>) -> ExitCode {
    let (Some(trash), None) = (arguments.next().map(PathBuf::from), arguments.next()) else {
        eprintln!("usage: sweep DIRECTORY");
        return ExitCode::from(64);
    };
    // The next agent begins its own.
    let _ = set_parent_process_death_signal(Some(Signal::KILL));
    // Jobs come first.
    let _ = nice(10);
    match sweep(&trash, &mut io::stdout().lock()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("cannot empty {}: {error}", trash.display());
            ExitCode::FAILURE
        }
    }
}

/// Removes all that goes. Each thing has its turn, and then the next one: a tree of a hundred
/// million files holds up no other.
fn sweep(trash: &Path, out: &mut dyn Write) -> io::Result<()> {
    let (mut refused, mut beat) = (BTreeSet::new(), Instant::now());
    loop {
        let names = names(trash, |name| !refused.contains(name))?;
        if names.is_empty() {
            return Ok(());
        }
        for name in names {
            let (at, now) = (trash.join(&name), trash.join(format!("{name}{NOW}")));
            let marked = match rename(&at, &now) {
                Ok(()) => true,
                // Its agent was quicker.
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                // A full disk may have no room for another name, and it is to be emptied.
                Err(_) => false,
            };
            let removed = turn(if marked { &now } else { &at }, &mut beat, out);
            if marked && !matches!(removed, Ok(Removed::All)) {
                rename(&now, &at)?;
            }
            if let Removed::Refused(why) = removed? {
                if refused.len() < SWEEP_TOLD_MAX {
                    writeln!(out, "{name} {why}")?;
                }
                refused.insert(name);
            }
        }
    }
}

/// Works on one thing until it is gone, or its time is over.
///
/// # Errors
/// If nobody hears it any more: the agent is gone.
fn turn(at: &Path, beat: &mut Instant, out: &mut dyn Write) -> io::Result<Removed> {
    let (begun, mut heard) = (Instant::now(), Ok(()));
    let removed = remove(at, &mut || {
        if beat.elapsed() >= BEAT {
            *beat = Instant::now();
            heard = writeln!(out).and_then(|()| out.flush());
        }
        heard.is_ok() && begun.elapsed() < Duration::from_millis(SWEEP_TURN_MS)
    });
    heard.map(|()| removed)
}

/// Whether what has this name is to be removed, and nobody does so.
pub fn is_free(name: &str) -> bool {
    !name.ends_with(NOW) && !name.ends_with(ASIDE)
}

/// Some names of what is to be removed. Only the agent makes them: they are text.
fn names(trash: &Path, wanted: impl Fn(&String) -> bool) -> io::Result<Vec<String>> {
    let names = std::fs::read_dir(trash)?.flatten().filter_map(|entry| {
        let name = entry.file_name().into_string().ok()?;
        (is_free(&name) && wanted(&name)).then_some(name)
    });
    Ok(names.take(LISTED_MAX).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_goes_but_what_was_set_aside() {
        let trash = tempfile::tempdir().unwrap();
        for name in ["1", "2", "3.aside", "4.now"] {
            std::fs::create_dir_all(trash.path().join(name).join("a/b")).unwrap();
        }
        std::fs::write(trash.path().join("5"), "a file").unwrap();
        let mut out = Vec::new();
        sweep(trash.path(), &mut out).unwrap();
        // On a slow machine it says that it lives.
        assert_eq!(String::from_utf8(out).unwrap().trim(), "");
        let left = std::fs::read_dir(trash.path()).unwrap().flatten();
        let mut left: Vec<_> = left.map(|entry| entry.file_name()).collect();
        left.sort();
        assert_eq!(left, ["3.aside", "4.now"]);
    }
}
