//! Path checks: whether the machine has what its pool needs, and what jobs did not find on it or on
//! others.
//!
//! Each look is a process of its own: a share that hangs holds up nobody but that, and the next
//! look for the same waits for its end.

mod program;

pub use program::main;

use crate::limits::{LOOK_HANGS_MS, LOOK_MS, LOOK_PATH_BYTES_MAX, LOOK_THERE_MS, LOOKS_MAX};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;
use tokio::process::Command;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};
use yard_agent_sys::wall_ms;
use yard_core::command::{Lack, PathCheck, PathResult};
use yard_runtime::shutdown::CancellationToken;

/// Checks paths, and reports what it found.
#[derive(Debug)]
pub struct PathChecker {
    /// Our own program.
    pub program: PathBuf,
    /// The directories in which ranks look for programs.
    pub directories: String,
    /// The groups that ranks do not get.
    pub dropped_groups: Vec<String>,
    /// What is to be looked for; none: nobody has said so since the agent began.
    pub requested: watch::Receiver<Option<Vec<PathCheck>>>,
    /// What was found.
    pub results: watch::Sender<Vec<PathResult>>,
}

/// What is known of one path.
#[derive(Debug)]
struct CheckState {
    /// What is missing, once it is known.
    found: Option<Option<Lack>>,
    /// Since when that is so.
    since_wall_ms: u64,
    /// When it is looked for next; while it is being looked for, when that takes too long.
    due: Instant,
    looks: bool,
}

/// What a look came to; none: it cannot be told.
type Outcome = (PathCheck, Option<Option<Lack>>);

impl PathChecker {
    /// Looks until it is stopped.
    pub async fn run(mut self, stop: CancellationToken) {
        let mut checks: BTreeMap<PathCheck, CheckState> = BTreeMap::new();
        let mut running: JoinSet<Outcome> = JoinSet::new();
        // What was told before holds until there is something newer.
        let before = self.results.borrow().clone();
        loop {
            let requested = self.requested.borrow_and_update().clone();
            if let Some(wanted) = &requested {
                checks.retain(|look, _| wanted.contains(look));
                for look in wanted.iter().take(LOOKS_MAX) {
                    checks.entry(look.clone()).or_insert_with(|| CheckState::new(look, &before));
                }
                self.begin(&mut checks, &mut running);
                self.publish(&checks);
            }
            let due = checks.values().map(|check| check.due).min();
            tokio::select! {
                () = stop.cancelled() => return,
                changed = self.requested.changed() => {
                    if changed.is_err() {
                        return;
                    }
                }
                Some(Ok((look, found))) = running.join_next(), if !running.is_empty() => {
                    if let Some(check) = checks.get_mut(&look) {
                        check.see(found);
                    }
                }
                () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {}
            }
        }
    }

    /// Begins the looks that are due.
    fn begin(&self, checks: &mut BTreeMap<PathCheck, CheckState>, running: &mut JoinSet<Outcome>) {
        let now = Instant::now();
        for (look, check) in checks.iter_mut().filter(|(_, check)| check.due <= now) {
            if check.looks {
                let why = "does not answer".into();
                check.know(Some(Lack { from: look.path.clone(), why }));
                check.due = now + Duration::from_millis(LOOK_HANGS_MS);
            } else if running.len() < 2 * LOOKS_MAX {
                (check.looks, check.due) = (true, now + Duration::from_millis(LOOK_HANGS_MS));
                let mut command = Command::new(&self.program);
                command.args(program::words(look, &self.directories, &self.dropped_groups));
                running.spawn(once(command, look.clone()));
            } else {
                check.due = now + Duration::from_millis(LOOK_MS);
            }
        }
    }

    /// Tells what is known, if that has changed.
    fn publish(&self, checks: &BTreeMap<PathCheck, CheckState>) {
        let known = checks.iter().filter_map(|(look, check)| {
            let lack = check.found.clone()?;
            Some(PathResult { look: look.clone(), lack, since_wall_ms: check.since_wall_ms })
        });
        let known: Vec<PathResult> = known.collect();
        self.results.send_if_modified(|told| {
            let is_new = *told != known;
            *told = known;
            is_new
        });
    }
}

impl CheckState {
    fn new(look: &PathCheck, before: &[PathResult]) -> CheckState {
        let known = before.iter().find(|one| one.look == *look);
        CheckState {
            found: known.map(|one| one.lack.clone()),
            since_wall_ms: known.map_or(0, |one| one.since_wall_ms),
            due: Instant::now(),
            looks: false,
        }
    }

    fn know(&mut self, found: Option<Lack>) {
        if self.found.as_ref() != Some(&found) {
            (self.found, self.since_wall_ms) = (Some(found), wall_ms());
        }
    }

    fn see(&mut self, found: Option<Option<Lack>>) {
        self.looks = false;
        if let Some(found) = found {
            self.know(found);
        }
        let ms = if self.found == Some(None) { LOOK_THERE_MS } else { LOOK_MS };
        self.due = Instant::now() + Duration::from_millis(ms);
    }
}

/// One look, however long it takes.
async fn once(mut command: Command, look: PathCheck) -> Outcome {
    command.current_dir("/").env_clear().stdin(Stdio::null()).stderr(Stdio::null());
    let ended = command.kill_on_drop(true).output().await;
    let out = ended.ok().filter(|ended| ended.status.success()).map(|ended| ended.stdout);
    let found = out.map(|out| read(&String::from_utf8_lossy(&out)));
    (look, found)
}

/// What the process wrote.
fn read(text: &str) -> Option<Lack> {
    let (from, why) = text.split_once('\0')?;
    let cut = |text: &str| text[..text.floor_char_boundary(LOOK_PATH_BYTES_MAX)].into();
    Some(Lack { from: cut(from), why: cut(why) })
}

#[cfg(test)]
mod tests;
