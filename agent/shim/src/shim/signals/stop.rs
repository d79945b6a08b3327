//! Delivers the stop signal, and keeps the grace period open for the processes that got it.

use super::targets::{self, Launcher, StopPlan, Target};
use super::tree;
use crate::launch::{NodeRole, Sandbox};
use nix::libc;
use yard_agent_base::process;
use yard_agent_sys as sys;

/// How often the signalled processes are checked, in milliseconds. Most are not our children.
const POLL_MS: u64 = 50;
/// How long a launcher, or a `tee`, has to write its last output after the workers have exited.
const FLUSH_MS: u64 = 1_000;
/// `torchrun` and DeepSpeed kill all workers 30 s after one of them has failed, and a worker that
/// exits on the signal counts as failed. The launcher is paused before that, and no earlier:
/// `torchrun` serves the key-value store of the workers.
const PAUSE_AFTER_MS: u64 = 25_000;

/// The state of a stop of one task.
#[derive(Debug, Default)]
pub(in crate::shim) struct GracefulStop {
    /// Signalled processes that still run.
    awaited: Vec<Target>,
    launchers: Vec<Supervised>,
    /// When the last awaited process was found to have exited.
    exited_ms: Option<u64>,
    /// When the processes are checked next; `None` if none is awaited.
    due_ms: Option<u64>,
}

#[derive(Debug)]
struct Supervised {
    launcher: Launcher,
    timer: LauncherTimer,
}

/// Decides when a launcher is paused, resumed and signalled.
#[derive(Debug, Default)]
struct LauncherTimer {
    /// Since when the launcher may be counting down to the kill of its workers.
    countdown_ms: Option<u64>,
    /// Since when all its workers have exited.
    idle_ms: Option<u64>,
    is_paused: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Action {
    Wait,
    Pause,
    Resume,
    /// The launcher has outlived its workers: it waits for other nodes, or restarts the workers.
    Release,
}

impl LauncherTimer {
    fn next(&mut self, running: usize, workers: usize, now_ms: u64) -> Action {
        if running == 0 {
            let idle_ms = *self.idle_ms.get_or_insert(now_ms);
            return if std::mem::take(&mut self.is_paused) {
                Action::Resume
            } else if now_ms >= idle_ms + FLUSH_MS {
                Action::Release
            } else {
                Action::Wait
            };
        }
        self.countdown_ms = self.countdown_ms.or((running < workers).then_some(now_ms));
        let is_due = self.countdown_ms.is_some_and(|since_ms| now_ms >= since_ms + PAUSE_AFTER_MS);
        if is_due && !std::mem::replace(&mut self.is_paused, true) {
            Action::Pause
        } else {
            Action::Wait
        }
    }
}

impl Target {
    fn is_running(&self) -> bool {
        process::is_running(self.pid, self.started)
    }
}

impl GracefulStop {
    /// Sends the stop signal to the task with these main processes.
    pub(in crate::shim) fn begin(&mut self, sandbox: &Sandbox, part: NodeRole, mains: &[i32]) {
        let shim_pid = std::process::id() as i32;
        let stop = sandbox.launch.stop;
        let read = |roots: &[i32]| tree::read(roots, stop.signal, &sandbox.launch.program);
        let (plan, pids) = match part {
            _ if stop.to_all => {
                let plan = targets::defer_launchers(&read(&process::children(shim_pid)));
                let mut pids = process::descendants(shim_pid);
                pids.retain(|pid| {
                    plan.launchers.iter().all(|launcher| launcher.process.pid != *pid)
                });
                (plan, pids)
            }
            NodeRole::Ranks => {
                let trees = read(mains);
                let plan = targets::stop_ranks(&trees);
                let unread = mains.iter().filter(|pid| trees.iter().all(|tree| tree.pid != **pid));
                let pids = unread
                    .chain(plan.signalled.iter().map(|target| &target.pid))
                    .copied()
                    .collect();
                (plan, pids)
            }
            // `mpirun` and its daemons forward the signal.
            NodeRole::Launcher => (StopPlan::default(), mains.to_vec()),
            NodeRole::Helpers => (StopPlan::default(), process::children(shim_pid)),
        };
        pids.into_iter().for_each(|pid| process::send(pid, stop.signal));
        if plan.launchers.is_empty()
            && plan.signalled.iter().all(|target| mains.contains(&target.pid))
        {
            return;
        }
        let now_ms = sys::boot_ms();
        self.awaited.extend(plan.signalled);
        for launcher in plan.launchers {
            if self.launchers.iter().all(|known| known.launcher.process != launcher.process) {
                self.awaited.extend(Some(launcher.process).filter(|_| launcher.is_deferred));
                let countdown_ms = (!launcher.is_deferred).then_some(now_ms);
                let timer = LauncherTimer { countdown_ms, ..LauncherTimer::default() };
                self.launchers.push(Supervised { launcher, timer });
            }
        }
        self.exited_ms = None;
        self.due_ms = Some(now_ms + POLL_MS);
    }

    /// When [`GracefulStop::poll`] has work to do.
    pub(in crate::shim) fn due_ms(&self) -> Option<u64> {
        self.due_ms
    }

    /// Whether processes below the main processes may still be saving their state.
    pub(in crate::shim) fn is_waiting(&self) -> bool {
        self.due_ms.is_some()
    }

    /// Checks which processes have exited, and signals the launchers that are due.
    pub(in crate::shim) fn poll(&mut self, signal: i32) {
        let now_ms = sys::boot_ms();
        if self.due_ms.is_none_or(|due_ms| now_ms < due_ms) {
            return;
        }
        self.launchers.retain(|supervised| supervised.launcher.process.is_running());
        self.launchers.retain_mut(|Supervised { launcher, timer }| {
            let running = launcher.workers.iter().filter(|worker| worker.is_running()).count();
            let action = timer.next(running, launcher.workers.len(), now_ms);
            match action {
                Action::Pause => process::send(launcher.process.pid, libc::SIGSTOP),
                Action::Resume => process::send(launcher.process.pid, libc::SIGCONT),
                Action::Release if launcher.is_deferred => {
                    process::send(launcher.process.pid, signal);
                }
                Action::Release | Action::Wait => {}
            }
            action != Action::Release
        });
        self.awaited.retain(Target::is_running);
        let is_over =
            self.awaited.is_empty() && now_ms >= *self.exited_ms.get_or_insert(now_ms) + FLUSH_MS;
        self.due_ms = (!is_over).then_some(now_ms + POLL_MS);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_launcher_is_paused_before_it_kills_the_workers_that_still_save() {
        let mut timer = LauncherTimer::default();
        for (running, now_ms, action) in [
            (2, 100_000, Action::Wait),
            (1, 200_000, Action::Wait),
            (1, 224_999, Action::Wait),
            (1, 225_000, Action::Pause),
            (1, 300_000, Action::Wait),
            (0, 400_000, Action::Resume),
            (0, 400_999, Action::Wait),
            (0, 401_000, Action::Release),
        ] {
            assert_eq!(timer.next(running, 2, now_ms), action, "at {now_ms} ms");
        }
    }
}
