//! The end of ranks whose machine is out of touch: the stop signal, and at the deadline the kill.
//! The shim sees to both, since its agent may be what has died.

use super::ShimError;
use super::record::{Entry, KillReason};
use super::run::Shim;
use yard_agent_base::lease_file::LeaseFile;
use yard_agent_sys as sys;
use yard_common::ExitCause;
use yard_common::cause::LostReason;

/// How far a deadline moves until that is written down: it is for people, and a record must not
/// grow with the weeks that a job runs.
const DEADLINE_NOTE_MS: u64 = 600_000;

/// What a shim knows of its deadline.
#[derive(Debug, Default)]
pub(super) struct Fence {
    /// When ranks get their stop signal, and when they must be dead, as read last; 0: never read.
    signal_ms: u64,
    deadline_ms: u64,
    /// When it is read again: it has moved on by then, or something is due.
    pub(super) look_at_ms: u64,
    /// It may have moved back since.
    pub(super) has_moved: bool,
    /// The deadline that was written down last.
    noted_ms: u64,
}

impl Shim {
    /// Ends what runs when its time has come, unless the deadline moved meanwhile.
    pub(super) fn look_at_deadline(&mut self) -> Result<(), ShimError> {
        let now_ms = sys::boot_ms();
        let is_due = std::mem::take(&mut self.fence.has_moved) || now_ms >= self.fence.look_at_ms;
        let Some(sandbox) = self.sandbox.as_ref().filter(|_| is_due && self.is_guardian()) else {
            return Ok(());
        };
        let fence = &mut self.fence;
        match self.lease.as_ref().and_then(LeaseFile::read) {
            Some(lease) => {
                let (class, extra_ms) = (sandbox.orders.isolation, sandbox.orders.lease_extra_ms);
                fence.deadline_ms = lease.deadline_ms(class, extra_ms);
                fence.signal_ms = lease.signal_ms(class, extra_ms, sandbox.launch.stop.grace_ms);
            }
            // What cannot be read has not moved.
            None if fence.deadline_ms > 0 => {}
            None => return Ok(()),
        }
        let Fence { signal_ms, deadline_ms, .. } = *fence;
        fence.look_at_ms = if now_ms < signal_ms { signal_ms } else { deadline_ms };
        if now_ms >= deadline_ms {
            self.kill(KillReason::Deadline)?;
        } else if now_ms >= signal_ms {
            self.stop_for_fence(deadline_ms);
        }
        if deadline_ms >= self.fence.noted_ms + DEADLINE_NOTE_MS {
            self.fence.noted_ms = deadline_ms;
            self.journal.write(&Entry::Deadline(deadline_ms))?;
        }
        Ok(())
    }

    /// Asks ranks to stop. That is not taken back if the lease returns: they may have heeded it.
    fn stop_for_fence(&mut self, kill_at_ms: u64) {
        let (Some(running), Some(sandbox)) = (&mut self.running, &self.sandbox) else { return };
        if self.journal.history.signalled || running.blame.is_some() || running.is_over() {
            return;
        }
        // Whoever leaves with 0 on the signal has not done its work.
        running.blame = Some((ExitCause::Lost(LostReason::LeaseExpired), None));
        running.signal(sandbox);
        (running.is_fenced, running.kill_at_ms) = (true, Some(kill_at_ms));
    }
}
