//! Reaps and kills child processes, and detects when none is left.

use super::ShimError;
use super::background_processes::BackgroundProcesses;
use super::checkpoint_watcher::FINISH_MS;
use super::message::FromShim;
use super::rank_server::RankServer;
use super::record::{Entry, KillReason};
use super::run::Shim;
use super::task::{Running, cause_of};
use crate::launch::NodeRole;
use yard_agent_base::process;
use yard_agent_base::shim_dir::log;
use yard_agent_sys as sys;
use yard_agent_sys::{WaitResult, WaitStatus};
use yard_core::launch::Starts;

impl Shim {
    /// Handles exited children. Main processes are recorded here, but reaped only once their exit
    /// is durable.
    pub(super) fn poll_children(&mut self) -> Result<(), ShimError> {
        self.poll_preparation()?;
        let main_count = self.running.as_ref().map_or(0, |running| running.mains.len());
        for index in 0..main_count {
            let Some(running) = &self.running else { break };
            let main = &running.mains[index];
            if main.status.is_some() {
                continue;
            }
            if let WaitResult::Terminated(_, status) =
                sys::wait(Some(main.pid), false).map_err(ShimError::Wait)?
            {
                self.main_ended(index, status)?;
            }
        }
        self.reap_others()?;
        self.end_task_if_over()
    }

    /// Reaps the children that are not main processes: remote commands of the gang's launcher,
    /// auxiliary processes, and orphans of the ranks.
    fn reap_others(&mut self) -> Result<(), ShimError> {
        while let WaitResult::Terminated(pid, status) =
            sys::wait(None, false).map_err(ShimError::Wait)?
        {
            if self.must_not_reap(pid) {
                // `waitid` keeps returning this zombie until it is reaped, so query the others by
                // id.
                return self.reap_others_by_pid();
            }
            sys::wait(Some(pid), true).map_err(ShimError::Wait)?;
            self.on_other_reaped(pid, status);
        }
        Ok(())
    }

    fn reap_others_by_pid(&mut self) -> Result<(), ShimError> {
        for pid in process::children(std::process::id() as i32) {
            if self.must_not_reap(pid) {
                continue;
            }
            if let WaitResult::Terminated(_, status) =
                sys::wait(Some(pid), true).map_err(ShimError::Wait)?
            {
                self.on_other_reaped(pid, status);
            }
        }
        Ok(())
    }

    /// Handles a reaped child that is not a main process.
    ///
    /// A remote command of the gang's launcher may start a daemon, which the shim inherits when the
    /// command exits. If such a daemon fails, the task fails, since the launcher might wait for it
    /// forever.
    fn on_other_reaped(&mut self, pid: i32, status: WaitStatus) {
        if self.mpi_watch_ended(pid, status)
            || self.checkpoint_watcher_ended(pid, status)
            || self.metric_reader_ended(pid, status)
            || self.rank_server_ended(pid, status)
        {
            return;
        }
        self.exec_sessions.on_ended(pid, status);
        if self.remote_exec.on_ended(pid, status) {
            let mut inherited = self.live_children();
            inherited.retain(|pid| !self.is_auxiliary(*pid));
            if let Some(running) = &mut self.running {
                running.daemons.extend(inherited);
            }
        }
        let stopping = self.journal.is_stopping();
        if let Some(running) = &mut self.running
            && running.daemons.remove(&pid)
            && status != WaitStatus::Exited(0)
            && !stopping
        {
            running.failure = running.failure.or(Some((cause_of(status), None)));
        }
    }

    /// Whether other code reaps this child: a step's program, a main process, or a zombie whose
    /// exit is not durable yet.
    fn must_not_reap(&self, pid: i32) -> bool {
        let is_step_program =
            self.preparation.as_ref().is_some_and(|preparation| preparation.has_pid(pid));
        is_step_program
            || self.zombies.iter().any(|(_, zombie)| *zombie == pid)
            || self.is_main(pid)
    }

    fn is_main(&self, pid: i32) -> bool {
        self.running.iter().flat_map(|running| &running.mains).any(|main| main.pid == pid)
    }

    /// All children, except the main processes that are known to have exited.
    pub(super) fn live_children(&self) -> Vec<i32> {
        let children = process::children(std::process::id() as i32);
        let is_zombie = |pid: &i32| self.zombies.iter().any(|(_, zombie)| zombie == pid);
        children.into_iter().filter(|pid| !is_zombie(pid)).collect()
    }

    /// Whether a process that was started for the launcher remains. Exec sessions do not count.
    fn has_helpers(&self) -> bool {
        !self.helpers().is_empty()
    }

    /// The children that were started for the launcher on the first node.
    pub(super) fn helpers(&self) -> Vec<i32> {
        self.live_children().into_iter().filter(|pid| !self.is_auxiliary(*pid)).collect()
    }

    /// Whether a process belongs to an exec session, or serves or monitors the ranks.
    fn is_auxiliary(&self, pid: i32) -> bool {
        let is_mpi_watcher =
            self.running.as_ref().is_some_and(|running| running.mpi_watch.has_pid(pid));
        let is_rank_server = self.rank_server.as_ref().is_some_and(|server| server.has_pid(pid));
        is_mpi_watcher
            || is_rank_server
            || self.reports.watcher.has_pid(pid)
            || self.metrics.reader.has_pid(pid)
            || process::stat(pid).is_some_and(|stat| self.exec_sessions.has_session(stat.session))
    }

    /// Finishes the task once its main processes, and then their leftover processes, have exited.
    pub(super) fn end_task_if_over(&mut self) -> Result<(), ShimError> {
        let stopping = self.journal.is_stopping();
        let Some(running) = &self.running else { return Ok(()) };
        let starts = self.sandbox.as_ref().map(|sandbox| &sandbox.launch.starts);
        let is_script = starts == Some(&Starts::FirstRank);
        let is_finished = match running.plan.part {
            // A helper node is finished when all processes that it started for the launcher have
            // exited. A script may request more, so it needs a stop.
            NodeRole::Helpers => {
                (running.has_run_helper && !is_script || stopping) && !self.has_helpers()
            }
            // The gang ends with its first node, so wait for remote ranks that may still write.
            NodeRole::Ranks | NodeRole::Launcher => {
                running.is_over() && (stopping || !self.waits_for_remote_ranks(running))
            }
        };
        if !is_finished {
            return Ok(());
        }
        running.mpi_watch.kill();
        if !self.is_killing
            && (self.reports.watcher.finish(FINISH_MS)
                | self.metrics.finish_reader(&mut self.pipes))
        {
            return Ok(());
        }
        if self.rank_server.as_mut().is_some_and(RankServer::dismiss) {
            // The server is cleaning up the ranks' files, and exits shortly.
            return Ok(());
        }
        if self.has_no_processes() {
            if self.finish_metrics() {
                return Ok(());
            }
            // An ordered kill continues until `Reaped` has been reported.
            self.is_killing = self.journal.history.killing.is_some();
            return self.finish_task();
        }
        // Signalled processes get the grace period. The code that began the stop also ends it.
        let all_have_grace =
            running.has_signalled_all && (self.journal.history.signalled || running.is_fenced);
        let has_grace =
            (all_have_grace || running.stop.is_waiting()) && self.journal.history.killing.is_none();
        self.is_killing |= !has_grace && (stopping || self.should_kill_background());
        Ok(())
    }

    /// Whether the local ranks have not failed, and ranks on other nodes still need this shim.
    fn waits_for_remote_ranks(&self, running: &Running) -> bool {
        running.failure.is_none()
            && self.rank_server.as_ref().is_some_and(RankServer::has_running_remote_ranks)
    }

    /// Whether the task's background processes have had their time to exit. Exec sessions get none:
    /// they are killed with the task.
    fn should_kill_background(&mut self) -> bool {
        let remaining: Vec<i32> = process::descendants(std::process::id() as i32)
            .into_iter()
            .filter(|pid| !self.is_auxiliary(*pid))
            .collect();
        let now_ms = sys::boot_ms();
        let Some(running) = &mut self.running else { return false };
        let background = running.background.get_or_insert_with(|| BackgroundProcesses::new(now_ms));
        remaining.is_empty() || background.advance(&remaining, now_ms)
    }

    /// Whether all processes have exited, apart from zombies that wait to be reaped.
    pub(super) fn has_no_processes(&self) -> bool {
        let members = self.sandbox.as_ref().map(|sandbox| sandbox.cgroup.members());
        members.is_none_or(|members| {
            members.iter().all(|pid| self.zombies.iter().any(|(_, zombie)| zombie == pid))
        }) && self.live_children().is_empty()
    }

    /// While a kill is in progress, kills the remaining processes on every call until none is left.
    pub(super) fn advance_kill(&mut self) -> Result<(), ShimError> {
        if !self.is_killing {
            self.kill_timer.reset();
            return Ok(());
        }
        if !self.has_no_processes() {
            let spared = self.spared_server();
            if let (None, Some(sandbox)) = (spared, &mut self.sandbox) {
                sandbox.kill();
            }
            let mut remaining = process::descendants(std::process::id() as i32);
            remaining.retain(|pid| spared != Some(*pid));
            process::kill_all(&remaining);
            if self.kill_timer.should_report(sys::boot_ms()) {
                self.report_stuck(remaining);
            }
        }
        self.poll_children()?;
        if !self.has_no_processes() || self.running.is_some() {
            return Ok(());
        }
        if self.journal.history.killing.is_none() {
            self.is_killing = false;
            return Ok(());
        }
        // The order is: make the statuses durable, reap the zombies, report `Reaped`.
        if self.zombies.is_empty() && !self.journal.history.reaped {
            if sys::wait(None, false).map_err(ShimError::Wait)? != WaitResult::NoChild {
                return Ok(());
            }
            self.is_killing = false;
            self.journal.write(&Entry::Reaped)?;
            self.journal.report(FromShim::Reaped);
        }
        Ok(())
    }

    /// The PMIx server, while it has time to clean up the ranks' files. Fencing does not spare it.
    fn spared_server(&mut self) -> Option<i32> {
        let has_grace = self.journal.history.killing != Some(KillReason::Deadline);
        self.rank_server.as_mut().filter(|_| has_grace)?.pmix()?.dismiss_and_get_pid()
    }

    fn report_stuck(&mut self, mut remaining: Vec<i32>) {
        remaining.extend(self.sandbox.iter().flat_map(|sandbox| sandbox.cgroup.members()));
        let text = process::describe(&remaining);
        log(format_args!("processes have not exited after SIGKILL: {text}"));
        self.journal.report(FromShim::Stuck(text));
    }

    /// Reaps the main processes of tasks whose exits are durable.
    pub(super) fn reap_durable(&mut self) -> Result<(), ShimError> {
        let durable = self.journal.durable;
        let mut unreaped = Vec::new();
        for (position, pid) in std::mem::take(&mut self.zombies) {
            if position < durable {
                sys::wait(Some(pid), true).map_err(ShimError::Wait)?;
            } else {
                unreaped.push((position, pid));
            }
        }
        self.zombies = unreaped;
        Ok(())
    }
}
