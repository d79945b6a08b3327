//! Commands of the agent to a shim.

use super::ShimError;
use super::message::{FromShim, ToShim};
use super::record::{Entry, KillReason};
use super::run::Shim;

impl Shim {
    /// Hears the agent, and those that want to be it.
    pub(super) fn listen_to_agents(&mut self) -> Result<(), ShimError> {
        self.hear_agent()?;
        self.accept_agents()
    }

    /// Does what the agent has said.
    pub(super) fn hear_agent(&mut self) -> Result<(), ShimError> {
        let Some(agent) = &mut self.journal.agent else { return Ok(()) };
        let heard = agent.flush().and_then(|()| agent.receive::<ToShim>());
        match heard {
            Ok(messages) => {
                for message in messages {
                    self.obey(&message)?;
                }
            }
            Err(_) => self.journal.agent = None,
        }
        Ok(())
    }

    fn obey(&mut self, message: &ToShim) -> Result<(), ShimError> {
        match message {
            ToShim::Start(len) => {
                if !self.journal.history.start_given && self.journal.history.failed.is_none() {
                    let len = match self.journal.is_stopping() {
                        true => 0,
                        false => *len,
                    };
                    self.journal.write(&Entry::StartGiven(len))?;
                }
                Ok(())
            }
            ToShim::Cut(len) => self.cut(*len),
            ToShim::SignalStop => self.stop(),
            ToShim::Kill => {
                if self.journal.history.reaped {
                    self.journal.report(FromShim::Reaped);
                    return Ok(());
                }
                self.kill(KillReason::Ordered)
            }
            ToShim::Full => match self.journal.history.reaped {
                true => Ok(()),
                false => self.kill(KillReason::Disk),
            },
            ToShim::Saved(ended) => {
                self.journal.on_saved(*ended);
                Ok(())
            }
            ToShim::TimeLimit(limit_ms) => {
                self.time_limit_ms = *limit_ms;
                Ok(())
            }
            ToShim::AskBeforeStop(cause, signal_by_ms) => {
                self.ask_before_stop(*cause, *signal_by_ms);
                Ok(())
            }
            ToShim::Published(number) => {
                self.reports.published = *number;
                Ok(())
            }
            ToShim::Permit(permit) => {
                self.permit = Some(permit.clone());
                Ok(())
            }
            // The loop looks at it.
            ToShim::LeaseMoved => {
                self.fence.has_moved = true;
                Ok(())
            }
            ToShim::Leave => {
                self.leaves = self.journal.history.reaped;
                Ok(())
            }
        }
    }

    /// Starts nothing from a position on. What has started, stays.
    fn cut(&mut self, len: u32) -> Result<(), ShimError> {
        let len = len.max(self.journal.history.started).max(self.journal.history.starting);
        if self.journal.history.start_given && len < self.journal.history.len {
            self.journal.write(&Entry::Cut(len))?;
        }
        let now = if self.journal.history.start_given { self.journal.history.len } else { len };
        self.journal.report(FromShim::Cut(now));
        Ok(())
    }

    /// Sends the stop signal once, and starts nothing more.
    fn stop(&mut self) -> Result<(), ShimError> {
        if !self.journal.history.signalled {
            self.journal.write(&Entry::Signalled)?;
            // A start that waited for the lease has not happened.
            self.give_up_waiting()?;
            if let (Some(running), Some(sandbox)) = (&mut self.running, &self.sandbox) {
                running.signal(sandbox);
            }
        }
        self.cut(0)
    }

    /// Kills everything.
    pub(super) fn kill(&mut self, reason: KillReason) -> Result<(), ShimError> {
        if self.journal.history.killing.is_none() {
            self.journal.write(&Entry::Killing(reason))?;
            self.give_up_waiting()?;
        }
        self.is_killing = true;
        Ok(())
    }

    fn give_up_waiting(&mut self) -> Result<(), ShimError> {
        if self.waits_for_lease && self.running.is_none() {
            self.waits_for_lease = false;
            if self.journal.history.starting > self.journal.history.started {
                self.journal.write(&Entry::Held(self.journal.history.started))?;
            }
        }
        Ok(())
    }
}
