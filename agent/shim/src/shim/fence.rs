//! Fencing: freezes the ranks of a node that has lost its lease, later sends the stop signal, and
//! kills them at the deadline. The shim does all that, because the agent may have died.

use super::ShimError;
use super::record::{Entry, KillReason};
use super::run::Shim;
use nix::libc::{SIGCONT, SIGSTOP};
use yard_agent_base::lease_file::LeaseFile;
use yard_agent_base::process;
use yard_agent_base::shim_dir::FENCED_FILE;
use yard_agent_sys as sys;
use yard_common::ExitCause;
use yard_common::cause::LostReason;

/// How far the kill deadline must advance before the journal writes it to the shim's record file
/// again. The entry is only for diagnosis, and that file must stay small even if a job runs for
/// weeks.
const DEADLINE_RECORD_STEP_MS: u64 = 600_000;
/// How often the lease is read while the ranks are frozen.
const FROZEN_POLL_INTERVAL_MS: u64 = 500;
/// How often a freeze searches for processes that were forked meanwhile.
const FREEZE_ROUNDS_MAX: usize = 16;

/// The fencing deadlines, as last read from the lease file. All times are by the boot clock.
#[derive(Debug, Default)]
pub(super) struct FencingDeadlines {
    /// When the ranks get the stop signal; 0 until the lease has been read.
    signal_at_ms: u64,
    /// When the ranks must be dead; 0 until the lease has been read.
    kill_at_ms: u64,
    /// When the ranks are frozen; `None` if they never are.
    freeze_at_ms: Option<u64>,
    is_frozen: bool,
    /// When the lease is next read: at the next of these deadlines.
    pub(super) check_at_ms: u64,
    /// Whether the agent has reported a lease change, which may have made a deadline earlier.
    pub(super) has_lease_changed: bool,
    /// The last `kill_at_ms` that was written to the shim's record file.
    recorded_kill_at_ms: u64,
}

impl Shim {
    /// Stops or kills the ranks when their deadline has passed, unless the lease was renewed.
    pub(super) fn enforce_fencing_deadlines(&mut self) -> Result<(), ShimError> {
        let now_ms = sys::boot_clock_ms();
        let is_check_due = std::mem::take(&mut self.fencing_deadlines.has_lease_changed)
            || now_ms >= self.fencing_deadlines.check_at_ms;
        let Some(sandbox) =
            self.sandbox.as_ref().filter(|_| is_check_due && self.is_fencing_armed())
        else {
            return Ok(());
        };
        let deadlines = &mut self.fencing_deadlines;
        match self.lease_file.as_ref().and_then(LeaseFile::read) {
            Some(lease) => {
                let isolation = sandbox.shim_input.isolation;
                // A job may have a longer lease than its node. The excess postpones the deadlines.
                let lease_excess_ms = sandbox.shim_input.lease_excess_ms;
                deadlines.kill_at_ms = lease.kill_at_ms(isolation, lease_excess_ms);
                deadlines.freeze_at_ms = lease.freeze_at_ms(isolation, lease_excess_ms);
                deadlines.signal_at_ms =
                    lease.signal_at_ms(isolation, lease_excess_ms, sandbox.launch.stop.grace_ms);
            }
            // An unreadable lease counts as not renewed, so the last deadlines still apply.
            None if deadlines.kill_at_ms > 0 => {}
            None => return Ok(()),
        }
        let FencingDeadlines { signal_at_ms, kill_at_ms, freeze_at_ms, .. } = *deadlines;
        let freeze_at_ms = freeze_at_ms.unwrap_or(u64::MAX);
        let must_freeze = now_ms >= freeze_at_ms;
        let stop_at_ms = if now_ms < signal_at_ms { signal_at_ms } else { kill_at_ms };
        deadlines.check_at_ms = stop_at_ms.min(if must_freeze {
            now_ms + FROZEN_POLL_INTERVAL_MS
        } else {
            freeze_at_ms
        });
        if must_freeze {
            self.freeze()
        } else {
            self.thaw()?
        }
        if now_ms >= kill_at_ms {
            self.begin_kill(KillReason::FenceDeadline)?;
        } else if now_ms >= signal_at_ms {
            self.stop_for_fencing(kill_at_ms);
        }
        if kill_at_ms >= self.fencing_deadlines.recorded_kill_at_ms + DEADLINE_RECORD_STEP_MS {
            self.fencing_deadlines.recorded_kill_at_ms = kill_at_ms;
            self.journal.write(&Entry::FenceDeadline(kill_at_ms))?;
        }
        Ok(())
    }

    /// Suspends the job's processes. A cgroup's freezer would also block the shim whenever it
    /// starts a process, and not every node has one.
    fn freeze(&mut self) {
        // A capture of a checkpoint freezes processes too, and then continues them unless this file
        // exists. The signals are repeated at each check, in case the disk is full.
        self.fencing_deadlines.is_frozen = true;
        if let Some(sandbox) = &self.sandbox {
            let _ = std::fs::File::create(sandbox.shim_dir.join(FENCED_FILE));
        }
        let mut frozen_pids = std::collections::BTreeSet::new();
        for _ in 0..FREEZE_ROUNDS_MAX {
            let mut pids = process::descendants(std::process::id() as i32);
            pids.retain(|pid| !self.is_auxiliary(*pid) && !frozen_pids.contains(pid));
            if pids.is_empty() {
                break;
            }
            pids.iter().for_each(|pid| process::send_signal(*pid, SIGSTOP));
            frozen_pids.extend(pids);
        }
    }

    fn thaw(&mut self) -> Result<(), ShimError> {
        if !self.fencing_deadlines.is_frozen {
            return Ok(());
        }
        // If the attempt was replaced, the agent has sent the kill before it renewed the lease.
        self.receive_agent_commands()?;
        if self.is_fencing_armed() {
            self.fencing_deadlines.is_frozen = false;
            if let Some(sandbox) = &self.sandbox {
                let _ = std::fs::remove_file(sandbox.shim_dir.join(FENCED_FILE));
            }
            // Children first, so that no parent finds one stopped.
            let pids = process::descendants(std::process::id() as i32);
            pids.iter().rev().for_each(|pid| process::send_signal(*pid, SIGCONT));
        }
        Ok(())
    }

    /// Sends the stop signal. The stop is not cancelled even if the lease is regained: the ranks
    /// may already have acted on the signal.
    fn stop_for_fencing(&mut self, kill_at_ms: u64) {
        // If the task has already failed, its stop signal may be waiting for stack sampling. That
        // signal cannot wait any longer.
        self.send_delayed_stop_signal();
        let (Some(running_task), Some(sandbox)) = (&mut self.running_task, &self.sandbox) else {
            return;
        };
        if self.journal.recorded_state.has_sent_stop_signal
            || running_task.failure.is_some()
            || running_task.have_main_processes_exited()
        {
            return;
        }
        // Record the failure now: a rank that exits with 0 on the signal has not finished its work.
        let responsible_rank = None;
        running_task.failure = Some((ExitCause::Lost(LostReason::LeaseExpired), responsible_rank));
        running_task.send_stop_signal(sandbox);
        running_task.is_stopped_for_lost_lease = true;
        running_task.kill_at_ms = Some(kill_at_ms);
    }
}
