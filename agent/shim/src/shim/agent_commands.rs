//! Handles the agent's commands to a shim.

use super::ShimError;
use super::message::{FromShim, ToShim};
use super::record::{Entry, KillReason};
use super::run::Shim;

impl Shim {
    /// Serves the connected agent, and accepts new ones.
    pub(super) fn serve_agents(&mut self) -> Result<(), ShimError> {
        self.receive_agent_commands()?;
        self.accept_agents()
    }

    /// Executes the commands that the agent has sent.
    pub(super) fn receive_agent_commands(&mut self) -> Result<(), ShimError> {
        let Some(agent) = &mut self.journal.agent else { return Ok(()) };
        let receive_result = agent.flush().and_then(|()| agent.receive::<ToShim>());
        match receive_result {
            Ok(messages) => {
                for message in messages {
                    self.handle_command(&message)?;
                }
            }
            Err(_) => self.journal.agent = None,
        }
        Ok(())
    }

    fn handle_command(&mut self, message: &ToShim) -> Result<(), ShimError> {
        match message {
            ToShim::Start(task_count) => {
                if !self.journal.history.start_given && self.journal.history.failed.is_none() {
                    let task_count = if self.journal.is_stopping() { 0 } else { *task_count };
                    self.journal.write(&Entry::StartGiven(task_count))?;
                }
                Ok(())
            }
            ToShim::TruncateChain(task_count) => self.truncate_chain(*task_count),
            ToShim::SignalStop => self.stop(),
            ToShim::Kill => {
                if self.journal.history.reaped {
                    self.journal.report(FromShim::Reaped);
                    return Ok(());
                }
                self.kill(KillReason::Ordered)
            }
            ToShim::DiskQuotaExceeded if self.journal.history.reaped => Ok(()),
            ToShim::DiskQuotaExceeded => self.kill(KillReason::Disk),
            ToShim::Saved(exit_count) => {
                self.journal.on_saved(*exit_count);
                Ok(())
            }
            ToShim::TimeLimit(limit_ms) => {
                self.time_limit_ms = *limit_ms;
                Ok(())
            }
            ToShim::CheckpointBeforeStop(cause, stop_signal_at_ms) => {
                self.request_checkpoint_before_stop(*cause, *stop_signal_at_ms);
                Ok(())
            }
            ToShim::Published(checkpoint_number) => {
                self.reports.published = *checkpoint_number;
                Ok(())
            }
            ToShim::Permit(permit) => {
                self.permit = Some(permit.clone());
                Ok(())
            }
            // The main loop reads the lease again.
            ToShim::LeaseChanged => {
                self.fence.has_lease_changed = true;
                Ok(())
            }
            ToShim::Exit => {
                self.should_exit = self.journal.history.reaped;
                Ok(())
            }
        }
    }

    /// Limits the chain to `requested_len` tasks, and reports its final length. Tasks that have
    /// started are not affected.
    fn truncate_chain(&mut self, requested_len: u32) -> Result<(), ShimError> {
        let len =
            requested_len.max(self.journal.history.started).max(self.journal.history.starting);
        if self.journal.history.start_given && len < self.journal.history.len {
            self.journal.write(&Entry::ChainTruncated(len))?;
        }
        let final_len =
            if self.journal.history.start_given { self.journal.history.len } else { len };
        self.journal.report(FromShim::ChainTruncated(final_len));
        Ok(())
    }

    /// Sends the stop signal once, and starts no further task.
    fn stop(&mut self) -> Result<(), ShimError> {
        if !self.journal.history.signalled {
            self.journal.write(&Entry::Signalled)?;
            // A task that was waiting for the lease has not started.
            self.cancel_pending_start()?;
            if let (Some(running), Some(sandbox)) = (&mut self.running, &self.sandbox) {
                running.signal(sandbox);
            }
        }
        self.truncate_chain(0)
    }

    /// Starts killing all processes of the assignment.
    pub(super) fn kill(&mut self, reason: KillReason) -> Result<(), ShimError> {
        if self.journal.history.killing.is_none() {
            self.journal.write(&Entry::Killing(reason))?;
            self.cancel_pending_start()?;
        }
        self.is_killing = true;
        Ok(())
    }

    /// Abandons the start of a task that is waiting for a valid lease.
    fn cancel_pending_start(&mut self) -> Result<(), ShimError> {
        if self.waits_for_lease && self.running.is_none() {
            self.waits_for_lease = false;
            if self.journal.history.starting > self.journal.history.started {
                self.journal.write(&Entry::StartCancelled(self.journal.history.started))?;
            }
        }
        Ok(())
    }
}
