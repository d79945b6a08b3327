//! Delivers the stop signal, and keeps the grace period open for the processes that got it.
//!
//! Here a *launcher* is a program such as `torchrun` that a rank runs, and a *worker* is one of its
//! child processes. A launcher is *deferred* if it gets the signal only after its workers have
//! exited. This does not concern `NodeRole::StartsLauncher`, where the shim starts a program such
//! as `mpirun` for the whole gang, and simply signals it.

use super::targets::{self, Launcher, StopTargets, Target};
use super::tree;
use crate::launch::{Sandbox, ShimDuty};
use nix::libc;
use yard_agent_base::process;
use yard_agent_sys as sys;

/// How often the signalled processes are polled, in milliseconds. Most are not children of the
/// shim, so their exits raise no SIGCHLD.
const POLL_INTERVAL_MS: u64 = 50;
/// How long a launcher, or a log filter such as `tee`, has to write its last output after the
/// workers have exited.
const LOG_FLUSH_GRACE_MS: u64 = 1_000;
/// A launcher is paused with SIGSTOP this long after its first worker exits or, if it is not
/// deferred, after the stop signal. `torchrun` and DeepSpeed kill all workers 30 s after one of
/// them has failed, and a worker that exits on the signal counts as failed. The launcher is not
/// paused much earlier, because `torchrun` serves the workers' key-value store.
const LAUNCHER_PAUSE_DELAY_MS: u64 = 25_000;

/// The state of one task's graceful stop.
#[derive(Debug, Default)]
pub(in crate::shim) struct GracefulStop {
    /// The running processes that the stop waits for: those that got the signal, and deferred
    /// launchers.
    awaited_processes: Vec<Target>,
    launchers: Vec<SupervisedLauncher>,
    /// When the last awaited process was found to have exited.
    all_exited_at_ms: Option<u64>,
    /// When the processes are polled next; `None` if the stop waits for none.
    poll_at_ms: Option<u64>,
}

#[derive(Debug)]
struct SupervisedLauncher {
    launcher: Launcher,
    timer: LauncherTimer,
}

/// Decides when a launcher is paused, resumed and signalled.
#[derive(Debug, Default)]
struct LauncherTimer {
    /// The earliest time at which the launcher may have begun its 30-second countdown to kill its
    /// workers; see [`LAUNCHER_PAUSE_DELAY_MS`].
    countdown_started_at_ms: Option<u64>,
    /// When all its workers were first found to have exited.
    workers_exited_at_ms: Option<u64>,
    is_paused: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LauncherAction {
    Wait,
    Pause,
    Resume,
    /// Stop supervising the launcher, and send it the stop signal if that was deferred. The
    /// launcher has outlived its workers, so it is waiting for other nodes or restarting the
    /// workers.
    Release,
}

impl LauncherTimer {
    /// Updates the timer, and returns the action that is due for the launcher.
    fn advance(
        &mut self,
        running_worker_count: usize,
        worker_count: usize,
        now_ms: u64,
    ) -> LauncherAction {
        if running_worker_count == 0 {
            let workers_exited_at_ms = *self.workers_exited_at_ms.get_or_insert(now_ms);
            return if std::mem::take(&mut self.is_paused) {
                LauncherAction::Resume
            } else if now_ms >= workers_exited_at_ms + LOG_FLUSH_GRACE_MS {
                LauncherAction::Release
            } else {
                LauncherAction::Wait
            };
        }
        self.countdown_started_at_ms = self
            .countdown_started_at_ms
            .or((running_worker_count < worker_count).then_some(now_ms));
        let is_due = self
            .countdown_started_at_ms
            .is_some_and(|started_at_ms| now_ms >= started_at_ms + LAUNCHER_PAUSE_DELAY_MS);
        if is_due && !std::mem::replace(&mut self.is_paused, true) {
            LauncherAction::Pause
        } else {
            LauncherAction::Wait
        }
    }
}

impl Target {
    fn is_running(&self) -> bool {
        process::is_running(self.pid, self.start_ticks)
    }
}

impl GracefulStop {
    /// Sends the stop signal to a task. `main_pids` are its *main processes*: those that the shim
    /// has started for it, such as the ranks or `mpirun`. Of the shim's other descendants, only
    /// those that `is_included` accepts may get the signal.
    pub(in crate::shim) fn begin(
        &mut self,
        sandbox: &Sandbox,
        shim_duty: ShimDuty,
        main_pids: &[i32],
        is_included: impl Fn(i32) -> bool,
    ) {
        let shim_pid = std::process::id() as i32;
        let keep_included =
            |pids: Vec<i32>| Vec::from_iter(pids.into_iter().filter(|pid| is_included(*pid)));
        let stop_spec = sandbox.launch.stop;
        let read_trees = |root_pids: &[i32]| {
            tree::read_trees(root_pids, stop_spec.signal, &sandbox.launch.program)
        };
        let (stop_targets, pids_to_signal) = match shim_duty {
            _ if stop_spec.signals_all_processes => {
                let stop_targets = targets::select_deferred_launchers(&read_trees(&keep_included(
                    process::children(shim_pid),
                )));
                let mut pids_to_signal = keep_included(process::descendants(shim_pid));
                pids_to_signal.retain(|pid| {
                    stop_targets.launchers.iter().all(|launcher| launcher.process.pid != *pid)
                });
                (stop_targets, pids_to_signal)
            }
            ShimDuty::StartsRanks => {
                let process_trees = read_trees(main_pids);
                let stop_targets = targets::select_for_stop(&process_trees);
                // A main process for which no process tree was found is signalled directly.
                let main_pids_without_tree = main_pids
                    .iter()
                    .filter(|pid| process_trees.iter().all(|tree| tree.pid != **pid));
                let pids_to_signal = main_pids_without_tree
                    .chain(stop_targets.immediate_targets.iter().map(|target| &target.pid))
                    .copied()
                    .collect();
                (stop_targets, pids_to_signal)
            }
            // `mpirun` and its daemons forward the signal.
            ShimDuty::StartsLauncher => (StopTargets::default(), main_pids.to_vec()),
            ShimDuty::RunsRemoteCommands => {
                (StopTargets::default(), keep_included(process::children(shim_pid)))
            }
        };
        pids_to_signal.into_iter().for_each(|pid| process::send_signal(pid, stop_spec.signal));
        // The shim gets SIGCHLD for the exits of main processes, so only other processes need
        // polling.
        if stop_targets.launchers.is_empty()
            && stop_targets.immediate_targets.iter().all(|target| main_pids.contains(&target.pid))
        {
            return;
        }
        let now_ms = sys::boot_clock_ms();
        self.awaited_processes.extend(stop_targets.immediate_targets);
        for launcher in stop_targets.launchers {
            if self
                .launchers
                .iter()
                .all(|supervised| supervised.launcher.process != launcher.process)
            {
                self.awaited_processes
                    .extend(Some(launcher.process).filter(|_| launcher.is_deferred));
                // If the launcher is not deferred, an ancestor may forward the signal to it now,
                // which starts its countdown to kill the workers.
                let countdown_started_at_ms = (!launcher.is_deferred).then_some(now_ms);
                let timer = LauncherTimer { countdown_started_at_ms, ..LauncherTimer::default() };
                self.launchers.push(SupervisedLauncher { launcher, timer });
            }
        }
        self.all_exited_at_ms = None;
        self.poll_at_ms = Some(now_ms + POLL_INTERVAL_MS);
    }

    /// When [`GracefulStop::poll`] has work to do.
    pub(in crate::shim) fn due_at_ms(&self) -> Option<u64> {
        self.poll_at_ms
    }

    /// Whether descendants of the main processes may still be saving their state.
    pub(in crate::shim) fn is_waiting(&self) -> bool {
        self.poll_at_ms.is_some()
    }

    /// Checks which processes have exited, and signals the launchers that are due.
    pub(in crate::shim) fn poll(&mut self, signal: i32) {
        let now_ms = sys::boot_clock_ms();
        if self.poll_at_ms.is_none_or(|poll_at_ms| now_ms < poll_at_ms) {
            return;
        }
        self.launchers.retain(|supervised| supervised.launcher.process.is_running());
        self.launchers.retain_mut(|SupervisedLauncher { launcher, timer }| {
            let running_worker_count =
                launcher.workers.iter().filter(|worker| worker.is_running()).count();
            let action = timer.advance(running_worker_count, launcher.workers.len(), now_ms);
            match action {
                LauncherAction::Pause => process::send_signal(launcher.process.pid, libc::SIGSTOP),
                LauncherAction::Resume => process::send_signal(launcher.process.pid, libc::SIGCONT),
                LauncherAction::Release if launcher.is_deferred => {
                    process::send_signal(launcher.process.pid, signal);
                }
                LauncherAction::Release | LauncherAction::Wait => {}
            }
            action != LauncherAction::Release
        });
        self.awaited_processes.retain(Target::is_running);
        let is_over = self.awaited_processes.is_empty()
            && now_ms >= *self.all_exited_at_ms.get_or_insert(now_ms) + LOG_FLUSH_GRACE_MS;
        self.poll_at_ms = (!is_over).then_some(now_ms + POLL_INTERVAL_MS);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_launcher_is_paused_before_it_kills_workers_that_are_still_saving() {
        let worker_count = 2;
        let mut timer = LauncherTimer::default();
        for (running_worker_count, now_ms, expected_action) in [
            (2, 100_000, LauncherAction::Wait),
            (1, 200_000, LauncherAction::Wait),
            (1, 224_999, LauncherAction::Wait),
            (1, 225_000, LauncherAction::Pause),
            (1, 300_000, LauncherAction::Wait),
            (0, 400_000, LauncherAction::Resume),
            (0, 400_999, LauncherAction::Wait),
            (0, 401_000, LauncherAction::Release),
        ] {
            assert_eq!(
                timer.advance(running_worker_count, worker_count, now_ms),
                expected_action,
                "at {now_ms} ms"
            );
        }
    }
}
