//! Path checks: whether this node has the paths that its pool requires, and those that jobs found
//! missing on this or another node.
//!
//! Each check runs in its own process, so a network share that hangs blocks only that process. The
//! next check of the same path starts only after that process has exited.

mod program;

pub use program::main;

use crate::limits::{
    MISSING_PATH_CHECK_INTERVAL_MS, PATH_CHECK_PATH_BYTES_MAX, PATH_CHECK_TIMEOUT_MS,
    PATH_CHECKS_MAX, PRESENT_PATH_CHECK_INTERVAL_MS,
};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;
use tokio::process::Command;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};
use yard_agent_base::account::encode_account_argument;
use yard_agent_base::subprogram::Subprogram;
use yard_agent_sys::wall_ms;
use yard_core::command::{AbsentPath, PathCheck, PathResult};
use yard_runtime::shutdown::CancellationToken;

/// How many check processes may run concurrently. This exceeds the number of checks, since the
/// process of a check that is no longer requested may still hang.
const CHECK_PROCESSES_MAX: usize = 2 * PATH_CHECKS_MAX;

/// Checks paths periodically, and publishes the results.
#[derive(Debug)]
pub struct PathChecker {
    /// The path of the `yard` executable.
    pub yard_executable: PathBuf,
    /// The search path in which ranks find programs.
    pub search_path: String,
    /// The Unix groups that ranks run without. A check process runs without them too.
    pub dropped_groups: Vec<String>,
    /// The checks to run; `None` until the first request since the agent started.
    pub requested_checks: watch::Receiver<Option<Vec<PathCheck>>>,
    /// The latest results.
    pub results: watch::Sender<Vec<PathResult>>,
}

/// The state of one path check.
#[derive(Debug)]
struct CheckState {
    /// The latest result; `None` until the first check has finished or timed out.
    result: Option<Presence>,
    /// When the result last changed.
    changed_wall_ms: u64,
    /// When the next check starts or, while one is running, when it times out.
    due_at: Instant,
    is_running: bool,
}

/// The result of a check.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Presence {
    Present,
    /// The path or one of its ancestors is absent.
    Absent(AbsentPath),
}

/// A check and its result, which is `None` if the check process failed.
type CheckOutcome = (PathCheck, Option<Presence>);

impl PathChecker {
    /// Runs the requested checks until `stop` is cancelled.
    pub async fn run(mut self, stop: CancellationToken) {
        let mut states: BTreeMap<PathCheck, CheckState> = BTreeMap::new();
        let mut processes: JoinSet<CheckOutcome> = JoinSet::new();
        // Results that were published earlier remain valid until a new check replaces them.
        let previous_results = self.results.borrow().clone();
        loop {
            let latest_request = self.requested_checks.borrow_and_update().clone();
            if let Some(requested_checks) = &latest_request {
                states.retain(|check, _| requested_checks.contains(check));
                for check in requested_checks.iter().take(PATH_CHECKS_MAX) {
                    states
                        .entry(check.clone())
                        .or_insert_with(|| CheckState::new(check, &previous_results));
                }
                self.start_or_time_out_due_checks(&mut states, &mut processes);
                self.publish(&states);
            }
            let wake_at = states.values().map(|state| state.due_at).min();
            tokio::select! {
                () = stop.cancelled() => return,
                changed = self.requested_checks.changed() => {
                    if changed.is_err() {
                        return;
                    }
                }
                Some(Ok((check, result))) = processes.join_next(), if !processes.is_empty() => {
                    if let Some(state) = states.get_mut(&check) {
                        state.record_process_exit(result);
                    }
                }
                () = sleep_until(wake_at.unwrap_or_else(Instant::now)), if wake_at.is_some() => {}
            }
        }
    }

    /// Starts the checks that are due, and marks paths whose check has timed out as missing.
    fn start_or_time_out_due_checks(
        &self,
        states: &mut BTreeMap<PathCheck, CheckState>,
        processes: &mut JoinSet<CheckOutcome>,
    ) {
        let now = Instant::now();
        for (check, state) in states.iter_mut().filter(|(_, state)| state.due_at <= now) {
            if state.is_running {
                let reason = "does not answer".into();
                state.set_result(Presence::Absent(AbsentPath { path: check.path.clone(), reason }));
                state.due_at = now + Duration::from_millis(PATH_CHECK_TIMEOUT_MS);
            } else if processes.len() < CHECK_PROCESSES_MAX {
                state.is_running = true;
                state.due_at = now + Duration::from_millis(PATH_CHECK_TIMEOUT_MS);
                let login = check.login.as_deref().unwrap_or_default();
                let request = Subprogram::CheckPath {
                    account: encode_account_argument(login, &self.dropped_groups),
                    must_be_mounted: check.must_be_mounted,
                    search_path: self.search_path.to_string(),
                    path: check.path.to_string(),
                };
                let command = request.command(&self.yard_executable).into();
                processes.spawn(run_check(command, check.clone()));
            } else {
                // Too many check processes are running, so postpone this check.
                state.due_at = now + Duration::from_millis(MISSING_PATH_CHECK_INTERVAL_MS);
            }
        }
    }

    /// Publishes the known results, and notifies receivers if they changed.
    fn publish(&self, states: &BTreeMap<PathCheck, CheckState>) {
        let known_results = states.iter().filter_map(|(check, state)| {
            let absent_path = match state.result.clone()? {
                Presence::Present => None,
                Presence::Absent(absent_path) => Some(absent_path),
            };
            Some(PathResult {
                check: check.clone(),
                absent_path,
                since_wall_ms: state.changed_wall_ms,
            })
        });
        let known_results: Vec<PathResult> = known_results.collect();
        self.results.send_if_modified(|published| {
            let has_changed = *published != known_results;
            *published = known_results;
            has_changed
        });
    }
}

impl CheckState {
    fn new(check: &PathCheck, previous_results: &[PathResult]) -> CheckState {
        let previous_result = previous_results.iter().find(|previous| previous.check == *check);
        CheckState {
            result: previous_result.map(|previous| {
                previous.absent_path.clone().map_or(Presence::Present, Presence::Absent)
            }),
            changed_wall_ms: previous_result.map_or(0, |previous| previous.since_wall_ms),
            due_at: Instant::now(),
            is_running: false,
        }
    }

    fn set_result(&mut self, result: Presence) {
        if self.result.as_ref() != Some(&result) {
            self.result = Some(result);
            self.changed_wall_ms = wall_ms();
        }
    }

    /// Records the result of a check process that has exited (see [`CheckOutcome`]), and schedules
    /// the next check.
    fn record_process_exit(&mut self, result: Option<Presence>) {
        self.is_running = false;
        if let Some(result) = result {
            self.set_result(result);
        }
        let is_path_present = self.result == Some(Presence::Present);
        let interval_ms = if is_path_present {
            PRESENT_PATH_CHECK_INTERVAL_MS
        } else {
            MISSING_PATH_CHECK_INTERVAL_MS
        };
        self.due_at = Instant::now() + Duration::from_millis(interval_ms);
    }
}

/// Runs one check process to completion, without a timeout.
async fn run_check(mut command: Command, check: PathCheck) -> CheckOutcome {
    command.stderr(Stdio::null());
    let output = command.kill_on_drop(true).output().await;
    let stdout = output.ok().filter(|output| output.status.success()).map(|output| output.stdout);
    let result = stdout.map(|stdout| parse_output(&String::from_utf8_lossy(&stdout)));
    (check, result)
}

/// Parses the output of a check process.
fn parse_output(text: &str) -> Presence {
    let Some((path, reason)) = text.split_once('\0') else { return Presence::Present };
    // The size limit for paths also applies to the reason.
    let truncate = |text: &str| text[..text.floor_char_boundary(PATH_CHECK_PATH_BYTES_MAX)].into();
    Presence::Absent(AbsentPath { path: truncate(path), reason: truncate(reason) })
}

#[cfg(test)]
mod tests;
