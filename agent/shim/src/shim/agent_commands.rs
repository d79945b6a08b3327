//! Handles the agent's commands to a shim.

use super::ShimError;
use super::message::{FromShim, ToShim};
use super::record::{Entry, KillReason};
use super::run::Shim;

impl Shim {
    /// Executes the connected agent's commands, and accepts connections from new agents.
    pub(super) fn serve_agents(&mut self) -> Result<(), ShimError> {
        self.receive_agent_commands()?;
        self.accept_agents()
    }

    /// Executes the commands that the agent has sent.
    pub(super) fn receive_agent_commands(&mut self) -> Result<(), ShimError> {
        let Some(agent) = &mut self.journal.agent_connection else { return Ok(()) };
        let receive_result = agent.flush().and_then(|()| agent.receive::<ToShim>());
        match receive_result {
            Ok(commands) => {
                for command in commands {
                    self.handle_command(&command)?;
                }
            }
            Err(_) => self.journal.agent_connection = None,
        }
        Ok(())
    }

    fn handle_command(&mut self, command: &ToShim) -> Result<(), ShimError> {
        match command {
            ToShim::Start(task_count) => {
                if !self.journal.recorded_state.has_received_start
                    && self.journal.recorded_state.prepare_failure.is_none()
                {
                    let task_count = if self.journal.is_stopping() { 0 } else { *task_count };
                    self.journal.write(&Entry::StartReceived(task_count))?;
                }
                Ok(())
            }
            ToShim::TruncateChain(task_count) => self.truncate_chain(*task_count),
            ToShim::SendStopSignal => self.begin_stop(/* should_sample_stacks */ false),
            ToShim::SampleAndStop => self.begin_stop(/* should_sample_stacks */ true),
            ToShim::Kill => {
                if self.journal.recorded_state.is_reaped {
                    self.journal.report_to_agent(FromShim::Reaped);
                    return Ok(());
                }
                self.begin_kill(KillReason::Requested)
            }
            ToShim::DiskQuotaExceeded if self.journal.recorded_state.is_reaped => Ok(()),
            ToShim::DiskQuotaExceeded => self.begin_kill(KillReason::DiskQuota),
            ToShim::ExitsSaved(exit_count) => {
                self.journal.on_exits_saved(*exit_count);
                Ok(())
            }
            ToShim::TimeLimit(limit_ms) => {
                self.time_limit_ms = *limit_ms;
                // Later tasks of the chain get their `YARD_END_TIME` from the assignment.
                if let Some(sandbox) = &mut self.sandbox {
                    sandbox.shim_input.assignment.time_limit_ms = *limit_ms;
                }
                Ok(())
            }
            ToShim::CheckpointBeforeStop(cause, stop_signal_at_ms) => {
                self.request_checkpoint_before_stop(*cause, *stop_signal_at_ms);
                Ok(())
            }
            ToShim::CheckpointReportCommitted(checkpoint_number) => {
                self.checkpoint_reports.published_number = *checkpoint_number;
                Ok(())
            }
            ToShim::Permit(permit) => {
                self.permit = Some(permit.clone());
                Ok(())
            }
            ToShim::LeaseChanged => {
                // This flag makes the main loop read the lease again.
                self.fencing_deadlines.has_lease_changed = true;
                Ok(())
            }
            ToShim::Exit => {
                self.should_exit = self.journal.recorded_state.is_reaped;
                Ok(())
            }
        }
    }

    /// Limits the chain to `requested_len` tasks, and reports its final length to the agent. Tasks
    /// that have started or are starting always remain in the chain.
    pub(super) fn truncate_chain(&mut self, requested_len: u32) -> Result<(), ShimError> {
        let truncated_len = requested_len
            .max(self.journal.recorded_state.started_count)
            .max(self.journal.recorded_state.started_or_starting_count);
        if self.journal.recorded_state.has_received_start
            && truncated_len < self.journal.recorded_state.startable_count
        {
            self.journal.write(&Entry::ChainTruncated(truncated_len))?;
        }
        let final_len = if self.journal.recorded_state.has_received_start {
            self.journal.recorded_state.startable_count
        } else {
            truncated_len
        };
        self.journal.report_to_agent(FromShim::ChainTruncated(final_len));
        Ok(())
    }

    /// Sends the stop signal once, and starts no further task. With `should_sample_stacks`, the
    /// signal may be delayed until the ranks' stacks have been sampled.
    fn begin_stop(&mut self, should_sample_stacks: bool) -> Result<(), ShimError> {
        if !self.journal.recorded_state.has_sent_stop_signal {
            self.journal.write(&Entry::StopSignalSent)?;
            // A task that is still waiting for the lease must not start after the stop.
            self.cancel_pending_start()?;
            let failed_local_rank = None;
            let is_signal_delayed =
                should_sample_stacks && self.sample_before_stop_signal(failed_local_rank);
            if !is_signal_delayed
                && let (Some(running_task), Some(sandbox)) = (&mut self.running_task, &self.sandbox)
            {
                running_task.send_stop_signal(sandbox);
            }
        }
        self.truncate_chain(/* requested_len */ 0)
    }

    /// Starts killing all processes of the assignment.
    pub(super) fn begin_kill(&mut self, reason: KillReason) -> Result<(), ShimError> {
        if self.journal.recorded_state.kill_reason.is_none() {
            self.journal.write(&Entry::Killing(reason))?;
            self.cancel_pending_start()?;
        }
        self.is_killing = true;
        Ok(())
    }

    /// Abandons the start of a task that is waiting for a valid lease.
    fn cancel_pending_start(&mut self) -> Result<(), ShimError> {
        if self.is_waiting_for_lease && self.running_task.is_none() {
            self.is_waiting_for_lease = false;
            if self.journal.recorded_state.started_or_starting_count
                > self.journal.recorded_state.started_count
            {
                self.journal
                    .write(&Entry::StartCancelled(self.journal.recorded_state.started_count))?;
            }
        }
        Ok(())
    }
}
