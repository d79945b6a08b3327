//! Reaping and killing of children, and when nothing is left.

use super::ShimError;
use super::background_processes::BackgroundProcesses;
use super::checkpoint_watcher::FINISH_MS;
use super::message::FromShim;
use super::rank_server::RankServer;
use super::record::{Entry, KillReason};
use super::run::Shim;
use super::task::{Running, cause_of};
use crate::launch::Part;
use yard_agent_base::process;
use yard_agent_base::shim_dir::log;
use yard_agent_sys as sys;
use yard_agent_sys::{WaitResult, WaitStatus};
use yard_core::launch::Starts;

impl Shim {
    /// Takes in who has ended. Statuses are written down; nothing that matters is reaped here.
    pub(super) fn look_at_children(&mut self) -> Result<(), ShimError> {
        self.look_at_preparation()?;
        let mains = self.running.as_ref().map_or(0, |running| running.mains.len());
        for index in 0..mains {
            let Some(running) = &self.running else { break };
            let main = &running.mains[index];
            if main.status.is_some() {
                continue;
            }
            if let WaitResult::Ended(_, status) =
                sys::wait(Some(main.pid), false).map_err(ShimError::Wait)?
            {
                self.main_ended(index, status)?;
            }
        }
        self.reap_others()?;
        self.end_task_if_over()
    }

    /// Reaps what is no main process of a task: programs of the gang's launcher, and whatever the
    /// ranks left behind.
    fn reap_others(&mut self) -> Result<(), ShimError> {
        while let WaitResult::Ended(pid, status) =
            sys::wait(None, false).map_err(ShimError::Wait)?
        {
            if self.is_kept(pid) {
                // The kernel shows this one until it is reaped: ask for each of the others.
                return self.reap_others_by_name();
            }
            sys::wait(Some(pid), true).map_err(ShimError::Wait)?;
            self.other_ended(pid, status);
        }
        Ok(())
    }

    fn reap_others_by_name(&mut self) -> Result<(), ShimError> {
        for pid in process::children(std::process::id() as i32) {
            if self.is_kept(pid) {
                continue;
            }
            if let WaitResult::Ended(_, status) =
                sys::wait(Some(pid), true).map_err(ShimError::Wait)?
            {
                self.other_ended(pid, status);
            }
        }
        Ok(())
    }

    /// Somebody other than a main process was reaped.
    ///
    /// A program that was run for the gang's launcher may leave a daemon behind, which is what the
    /// launcher was after: we inherit it when the program ends. A daemon that fails is to blame,
    /// as the launcher may wait for it forever.
    fn other_ended(&mut self, pid: i32, status: WaitStatus) {
        if self.mpi_watch_ended(pid, status)
            || self.checkpoint_watcher_ended(pid, status)
            || self.metric_reader_ended(pid, status)
            || self.rank_server_ended(pid, status)
        {
            return;
        }
        self.exec_sessions.on_ended(pid, status);
        if self.remote_exec.on_ended(pid, status) {
            let mut inherited = self.living();
            inherited.retain(|pid| !self.is_beside_ranks(*pid));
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
            running.blame = running.blame.or(Some((cause_of(status), None)));
        }
    }

    /// Whether it is a main process, or one whose end is not durable yet.
    fn is_kept(&self, pid: i32) -> bool {
        let prepares = self.preparation.as_ref().is_some_and(|preparation| preparation.is(pid));
        prepares || self.zombies.iter().any(|(_, zombie)| *zombie == pid) || self.is_main(pid)
    }

    fn is_main(&self, pid: i32) -> bool {
        self.running.iter().flat_map(|running| &running.mains).any(|main| main.pid == pid)
    }

    /// Children that have not ended, of whatever kind.
    pub(super) fn living(&self) -> Vec<i32> {
        let children = process::children(std::process::id() as i32);
        let zombie = |pid: &i32| self.zombies.iter().any(|(_, zombie)| zombie == pid);
        children.into_iter().filter(|pid| !zombie(pid)).collect()
    }

    /// Whether something that was started for others is left. Exec sessions do not count.
    fn is_helping(&self) -> bool {
        !self.helpers().is_empty()
    }

    /// The children that were started for the launcher on the first node.
    pub(super) fn helpers(&self) -> Vec<i32> {
        self.living().into_iter().filter(|pid| !self.is_beside_ranks(*pid)).collect()
    }

    /// Whether a process is of an exec session, or is there for the ranks: it serves them, or looks
    /// at them.
    fn is_beside_ranks(&self, pid: i32) -> bool {
        let looks = self.running.as_ref().is_some_and(|running| running.mpi_watch.is(pid));
        let serves = self.rank_server.as_ref().is_some_and(|server| server.is(pid));
        looks
            || serves
            || self.reports.watcher.is(pid)
            || self.metrics.reader.is(pid)
            || process::stat(pid).is_some_and(|fact| self.exec_sessions.has_session(fact.session))
    }

    /// Ends the task when its main processes are gone, and then whatever they left.
    pub(super) fn end_task_if_over(&mut self) -> Result<(), ShimError> {
        let stopping = self.journal.is_stopping();
        let Some(running) = &self.running else { return Ok(()) };
        let starts = self.sandbox.as_ref().map(|sandbox| &sandbox.launch.starts);
        let is_script = starts == Some(&Starts::FirstRank);
        let over = match running.plan.part {
            // It has done its part when all that it started for others is gone. A script may ask
            // for more.
            Part::Helpers => (running.has_helped && !is_script || stopping) && !self.is_helping(),
            // The gang ends with its first node, and nobody is to be cut off who still writes.
            Part::Ranks | Part::Launcher => {
                running.is_over() && (stopping || !self.waits_for_others(running))
            }
        };
        if !over {
            return Ok(());
        }
        running.mpi_watch.end();
        if !self.is_killing
            && (self.reports.watcher.finish(FINISH_MS)
                | self.metrics.finish_reader(&mut self.pipes))
        {
            return Ok(());
        }
        if self.rank_server.as_mut().is_some_and(RankServer::dismiss) {
            // It takes away what ranks have left, and is gone in a moment.
            return Ok(());
        }
        if self.is_empty() {
            // Under a kill, the last word is still to be said.
            if self.finish_metrics() {
                return Ok(());
            }
            self.is_killing = self.journal.history.killing.is_some();
            return self.task_over();
        }
        // Processes that got the stop signal have the grace period. Whoever began the stop ends it.
        let all_have_time =
            running.has_asked_all && (self.journal.history.signalled || running.is_fenced);
        let has_time =
            (all_have_time || running.stop.is_waiting()) && self.journal.history.killing.is_none();
        self.is_killing |= !has_time && (stopping || self.is_time_to_kill());
        Ok(())
    }

    /// Whether ranks of other nodes go on, after those of this one have succeeded. Until then they
    /// need this shim.
    fn waits_for_others(&self, running: &Running) -> bool {
        running.blame.is_none() && self.rank_server.as_ref().is_some_and(RankServer::others_go_on)
    }

    /// Whether what a task left behind has had its time. Exec sessions end with the task.
    fn is_time_to_kill(&mut self) -> bool {
        let left: Vec<i32> = process::descendants(std::process::id() as i32)
            .into_iter()
            .filter(|pid| !self.is_beside_ranks(*pid))
            .collect();
        let now_ms = sys::boot_ms();
        let Some(running) = &mut self.running else { return false };
        let background = running.background.get_or_insert_with(|| BackgroundProcesses::new(now_ms));
        left.is_empty() || background.go_on(&left, now_ms)
    }

    /// Whether nothing but zombies is left of what was started.
    pub(super) fn is_empty(&self) -> bool {
        let members = self.sandbox.as_ref().map(|sandbox| sandbox.group.members());
        members.is_none_or(|members| {
            members.iter().all(|pid| self.zombies.iter().any(|(_, zombie)| zombie == pid))
        }) && self.living().is_empty()
    }

    /// Kills what is there, again and again, until nothing is.
    pub(super) fn go_on_killing(&mut self) -> Result<(), ShimError> {
        if !self.is_killing {
            self.kill_timer.end();
            return Ok(());
        }
        if !self.is_empty() {
            let spared = self.spared_server();
            if let (None, Some(sandbox)) = (spared, &mut self.sandbox) {
                sandbox.kill();
            }
            let mut left = process::descendants(std::process::id() as i32);
            left.retain(|pid| spared != Some(*pid));
            process::kill_all(&left);
            if self.kill_timer.go_on(sys::boot_ms()) {
                self.tell_stuck(left);
            }
        }
        self.look_at_children()?;
        if !self.is_empty() || self.running.is_some() {
            return Ok(());
        }
        if self.journal.history.killing.is_none() {
            self.is_killing = false;
            return Ok(());
        }
        // The statuses go to disk, then the zombies, then the last word.
        if self.zombies.is_empty() && !self.journal.history.reaped {
            if sys::wait(None, false).map_err(ShimError::Wait)? != WaitResult::Nobody {
                return Ok(());
            }
            self.is_killing = false;
            self.journal.write(&Entry::Reaped)?;
            self.journal.report(FromShim::Reaped);
        }
        Ok(())
    }

    /// Who serves the ranks, while it has a moment to take away what they leave.
    fn spared_server(&mut self) -> Option<i32> {
        let has_time = self.journal.history.killing != Some(KillReason::Deadline);
        self.rank_server.as_mut().filter(|_| has_time)?.pmix()?.leaving()
    }

    fn tell_stuck(&mut self, mut left: Vec<i32>) {
        left.extend(self.sandbox.iter().flat_map(|sandbox| sandbox.group.members()));
        let text = process::describe(&left);
        log(format_args!("processes have not exited after SIGKILL: {text}"));
        self.journal.report(FromShim::Stuck(text));
    }

    /// Reaps the main processes of tasks whose ends are on disk.
    pub(super) fn reap_durable(&mut self) -> Result<(), ShimError> {
        let durable = self.journal.durable;
        let mut kept = Vec::new();
        for (position, pid) in std::mem::take(&mut self.zombies) {
            if position < durable {
                sys::wait(Some(pid), true).map_err(ShimError::Wait)?;
            } else {
                kept.push((position, pid));
            }
        }
        self.zombies = kept;
        Ok(())
    }
}
