//! Reaps and kills child processes, and detects when none is left.
//!
//! A task's *main processes* are the ranks or the launcher that the shim has started for it. A
//! *remote command* is a command that the gang's launcher runs on this node through the shim, in
//! place of `ssh`. *Auxiliary processes* belong to exec sessions, or serve or monitor the ranks.

use super::ShimError;
use super::background_processes::BackgroundProcesses;
use super::checkpoint_watcher::WATCHER_FINISH_TIMEOUT_MS;
use super::message::FromShim;
use super::rank_server::RankServer;
use super::record::{Entry, KillReason};
use super::run::Shim;
use super::task::{RunningTask, exit_cause_of};
use crate::launch::ShimDuty;
use yard_agent_base::process;
use yard_agent_base::shim_dir::log;
use yard_agent_sys as sys;
use yard_agent_sys::{WaitResult, WaitStatus};
use yard_core::launch::StartMode;

/// The values for the second argument of `sys::poll_child`: reap an exited child, or leave it a
/// zombie.
const REAP: bool = true;
const KEEP_ZOMBIE: bool = false;

impl Shim {
    /// Handles exited children. The exits of main processes are recorded here, but those processes
    /// are reaped only once their exit is durable.
    pub(super) fn poll_children(&mut self) -> Result<(), ShimError> {
        self.reap_prepare_step_program()?;
        let main_process_count =
            self.running_task.as_ref().map_or(0, |running_task| running_task.main_processes.len());
        for index in 0..main_process_count {
            let Some(running_task) = &self.running_task else { break };
            let main_process = &running_task.main_processes[index];
            if main_process.status.is_some() {
                continue;
            }
            if let WaitResult::Terminated(_, status) =
                sys::poll_child(Some(main_process.pid), KEEP_ZOMBIE).map_err(ShimError::Wait)?
            {
                self.on_main_process_exited(index, status)?;
            }
        }
        self.reap_other_children()?;
        self.finish_task_if_done()
    }

    /// Reaps the children that are not main processes: remote commands of the gang's launcher, the
    /// processes of job steps, auxiliary processes, and orphans of the ranks.
    fn reap_other_children(&mut self) -> Result<(), ShimError> {
        while let WaitResult::Terminated(pid, status) =
            sys::poll_child(None, KEEP_ZOMBIE).map_err(ShimError::Wait)?
        {
            if self.must_not_reap(pid) {
                // `waitid` keeps returning this zombie until it is reaped, so query the others by
                // id.
                return self.reap_other_children_by_pid();
            }
            sys::poll_child(Some(pid), REAP).map_err(ShimError::Wait)?;
            self.on_other_child_reaped(pid, status);
        }
        Ok(())
    }

    fn reap_other_children_by_pid(&mut self) -> Result<(), ShimError> {
        for pid in process::children(std::process::id() as i32) {
            if self.must_not_reap(pid) {
                continue;
            }
            if let WaitResult::Terminated(_, status) =
                sys::poll_child(Some(pid), REAP).map_err(ShimError::Wait)?
            {
                self.on_other_child_reaped(pid, status);
            }
        }
        Ok(())
    }

    /// Handles a reaped child that is not a main process.
    ///
    /// A remote command of the gang's launcher may start a daemon, which the shim inherits when the
    /// command exits. If such a daemon fails, the task fails, since the launcher might wait for it
    /// forever.
    fn on_other_child_reaped(&mut self, pid: i32, status: WaitStatus) {
        if self.handle_mpi_watcher_exit(pid, status)
            || self.handle_checkpoint_watcher_exit(pid, status)
            || self.handle_metric_reader_exit(pid, status)
            || self.handle_pmix_server_exit(pid, status)
            || self.handle_sampling_exit(pid)
            || self.steps.as_mut().is_some_and(|steps| steps.on_process_exit(pid, status))
        {
            return;
        }
        self.exec_sessions.on_process_exit(pid, status);
        if self.remote_exec.on_process_exited(pid, status) {
            let mut inherited_pids = self.live_children();
            let step_pids = self.step_pids();
            inherited_pids.retain(|pid| !self.is_auxiliary(*pid) && !step_pids.contains(pid));
            if let Some(running_task) = &mut self.running_task {
                running_task.daemon_pids.extend(inherited_pids);
            }
        }
        let is_stopping = self.journal.is_stopping();
        if let Some(running_task) = &mut self.running_task
            && running_task.daemon_pids.remove(&pid)
            && status != WaitStatus::Exited(0)
            && !is_stopping
        {
            let responsible_rank = None;
            running_task.failure =
                running_task.failure.or(Some((exit_cause_of(status), responsible_rank)));
        }
    }

    /// Whether this child must be left for other code to reap: the program of a prepare step, a
    /// main process, or a zombie whose exit is not durable yet.
    fn must_not_reap(&self, pid: i32) -> bool {
        let is_prepare_step_program =
            self.prepare_step.as_ref().is_some_and(|execution| execution.has_pid(pid));
        is_prepare_step_program
            || self.zombies.iter().any(|(_, zombie_pid)| *zombie_pid == pid)
            || self.is_main_process(pid)
    }

    fn is_main_process(&self, pid: i32) -> bool {
        self.running_task
            .iter()
            .flat_map(|running_task| &running_task.main_processes)
            .any(|main_process| main_process.pid == pid)
    }

    /// All children, except the main processes that are known to have exited.
    pub(super) fn live_children(&self) -> Vec<i32> {
        let children = process::children(std::process::id() as i32);
        let is_zombie = |pid: &i32| self.zombies.iter().any(|(_, zombie_pid)| zombie_pid == pid);
        children.into_iter().filter(|pid| !is_zombie(pid)).collect()
    }

    /// Whether a remote command, or a process that it has left behind, is still running.
    fn has_remote_command_processes(&self) -> bool {
        !self.non_auxiliary_child_pids().is_empty()
    }

    /// The live children, except exec sessions and other auxiliary processes. On a node that runs
    /// remote commands, they all belong to those commands.
    pub(super) fn non_auxiliary_child_pids(&self) -> Vec<i32> {
        self.live_children().into_iter().filter(|pid| !self.is_auxiliary(*pid)).collect()
    }

    /// Whether a process belongs to an exec session, or serves or monitors the ranks.
    pub(super) fn is_auxiliary(&self, pid: i32) -> bool {
        let is_monitor = self.running_task.as_ref().is_some_and(|running_task| {
            running_task.mpi_watch.has_pid(pid) || running_task.failure_sampling.has_pid(pid)
        });
        let is_rank_server = self.rank_server.as_ref().is_some_and(|server| server.has_pid(pid));
        is_monitor
            || is_rank_server
            || self.checkpoint_reports.checkpoint_watcher.has_pid(pid)
            || self.metrics.reader.has_pid(pid)
            || process::stat(pid)
                .is_some_and(|stat| self.exec_sessions.owns_unix_session(stat.session_id))
    }

    /// Finishes the task once its main processes, and then their leftover processes, have exited.
    pub(super) fn finish_task_if_done(&mut self) -> Result<(), ShimError> {
        let is_stopping = self.journal.is_stopping();
        let Some(running_task) = &self.running_task else { return Ok(()) };
        let start_mode = self.sandbox.as_ref().map(|sandbox| &sandbox.launch.start_mode);
        let is_launched_by_script = start_mode == Some(&StartMode::FirstRank);
        let is_finished = match running_task.task_launch.duty {
            // A node that runs remote commands is finished when all of their processes have exited.
            // If the job's own script is the launcher, it may send further commands, so the node
            // finishes only once the assignment is being stopped.
            ShimDuty::RunsRemoteCommands => {
                let expects_no_more_commands =
                    running_task.has_run_remote_command && !is_launched_by_script;
                (expects_no_more_commands || is_stopping) && !self.has_remote_command_processes()
            }
            // The whole attempt finishes when the node of rank 0 does, so wait for ranks on other
            // nodes, which may still be writing.
            ShimDuty::StartsRanks | ShimDuty::StartsLauncher => {
                running_task.have_main_processes_exited()
                    && (is_stopping || !self.waits_for_remote_ranks(running_task))
            }
        };
        if !is_finished {
            return Ok(());
        }
        if running_task.failure_sampling.is_delaying_signal() {
            // The stop signal was delayed so that the ranks' stacks could be sampled. No rank is
            // left to sample, but the ranks' children may still need the signal.
            self.send_delayed_stop_signal();
            return self.finish_task_if_done();
        }
        running_task.mpi_watch.kill();
        if !self.is_killing {
            let waits_for_watcher = self
                .checkpoint_reports
                .checkpoint_watcher
                .request_last_scan(WATCHER_FINISH_TIMEOUT_MS);
            let waits_for_reader = self.metrics.finish_reader(&mut self.log_pipes);
            if waits_for_watcher || waits_for_reader {
                return Ok(());
            }
        }
        if self.rank_server.as_mut().is_some_and(RankServer::request_exit) {
            // The PMIx server is cleaning up the ranks' files, and exits shortly.
            return Ok(());
        }
        if self.has_no_processes() {
            let waits_for_upload = self.finish_metrics();
            if waits_for_upload {
                return Ok(());
            }
            // Stop killing, unless the whole assignment is being killed, which `kill_reason`
            // records. That kill continues until `Reaped` has been reported.
            self.is_killing = self.journal.recorded_state.kill_reason.is_some();
            return self.finish_task();
        }
        // Leftover processes that got the stop signal may run until the grace period ends. They are
        // killed afterwards, at the agent's command or when the task's `kill_at_ms` expires.
        let has_agent_requested_stop = self.journal.recorded_state.has_sent_stop_signal;
        let have_all_received_stop_signal = running_task.has_signalled_all_processes
            && (has_agent_requested_stop || running_task.is_stopped_for_lost_lease);
        let has_stopping_steps =
            running_task.has_sent_stop_signal && !running_task.step_pids.is_empty();
        let is_in_grace_period = (have_all_received_stop_signal
            || running_task.graceful_stop.is_waiting()
            || has_stopping_steps)
            && self.journal.recorded_state.kill_reason.is_none();
        self.is_killing |=
            !is_in_grace_period && (is_stopping || self.advance_background_termination());
        Ok(())
    }

    /// Whether the local ranks have not failed, and ranks on other nodes still need this shim.
    fn waits_for_remote_ranks(&self, running_task: &RunningTask) -> bool {
        running_task.failure.is_none()
            && self.rank_server.as_ref().is_some_and(RankServer::has_running_remote_ranks)
    }

    /// Gives the task's background processes time to exit, and sends them SIGTERM when that is due.
    /// Returns whether to kill all processes now. Exec sessions get no such time: they are killed
    /// with the task.
    fn advance_background_termination(&mut self) -> bool {
        let remaining_pids: Vec<i32> = process::descendants(std::process::id() as i32)
            .into_iter()
            .filter(|pid| !self.is_auxiliary(*pid))
            .collect();
        let now_ms = sys::boot_clock_ms();
        let Some(running_task) = &mut self.running_task else { return false };
        let background_processes = running_task
            .background_processes
            .get_or_insert_with(|| BackgroundProcesses::new(now_ms));
        remaining_pids.is_empty() || background_processes.terminate_if_due(&remaining_pids, now_ms)
    }

    /// Whether all processes have exited, apart from zombies that wait to be reaped.
    pub(super) fn has_no_processes(&self) -> bool {
        let cgroup_pids = self.sandbox.as_ref().map(|sandbox| sandbox.cgroup.pids());
        let is_zombie = |pid: &i32| self.zombies.iter().any(|(_, zombie_pid)| zombie_pid == pid);
        cgroup_pids.is_none_or(|pids| pids.iter().all(is_zombie)) && self.live_children().is_empty()
    }

    /// While a kill is in progress, kills the remaining processes on every call until none is left.
    pub(super) fn advance_kill(&mut self) -> Result<(), ShimError> {
        if !self.is_killing {
            self.kill_timer.reset();
            return Ok(());
        }
        if !self.has_no_processes() {
            let spared_pid = self.request_graceful_pmix_exit();
            if let (None, Some(sandbox)) = (spared_pid, &mut self.sandbox) {
                sandbox.kill_processes();
            }
            let mut remaining_pids = process::descendants(std::process::id() as i32);
            remaining_pids.retain(|pid| spared_pid != Some(*pid));
            process::kill_all(&remaining_pids);
            if self.kill_timer.record_poll_and_check_stuck(sys::boot_clock_ms()) {
                self.report_stuck(remaining_pids);
            }
        }
        self.poll_children()?;
        if !self.has_no_processes() || self.running_task.is_some() {
            return Ok(());
        }
        if self.journal.recorded_state.kill_reason.is_none() {
            self.is_killing = false;
            return Ok(());
        }
        // The order is: make the statuses durable, reap the zombies, report `Reaped`.
        if self.zombies.is_empty() && !self.journal.recorded_state.is_reaped {
            if sys::poll_child(None, KEEP_ZOMBIE).map_err(ShimError::Wait)? != WaitResult::NoChild {
                return Ok(());
            }
            self.is_killing = false;
            if let Some(sandbox) = &self.sandbox {
                crate::prepare::discard_needless_collection_plan(sandbox);
            }
            self.journal.write(&Entry::Reaped)?;
            self.journal.report_to_agent(FromShim::Reaped);
        }
        Ok(())
    }

    /// Requests the exit of the PMIx server. While the server still has time to clean up the ranks'
    /// files, returns its process id, so that the kill skips it. A kill for fencing grants no such
    /// time.
    fn request_graceful_pmix_exit(&mut self) -> Option<i32> {
        let has_grace = self.journal.recorded_state.kill_reason != Some(KillReason::FenceDeadline);
        self.rank_server.as_mut().filter(|_| has_grace)?.as_pmix_mut()?.request_exit_and_get_pid()
    }

    fn report_stuck(&mut self, mut remaining_pids: Vec<i32>) {
        remaining_pids.extend(self.sandbox.iter().flat_map(|sandbox| sandbox.cgroup.pids()));
        let description = process::describe(&remaining_pids);
        log(format_args!("processes have not exited after SIGKILL: {description}"));
        self.journal.report_to_agent(FromShim::Stuck(description));
    }

    /// Reaps the main processes of tasks whose exits are durable.
    pub(super) fn reap_durable_exits(&mut self) -> Result<(), ShimError> {
        let durable_exit_count = self.journal.durable_exit_count;
        let mut remaining_zombies = Vec::new();
        for (chain_position, pid) in std::mem::take(&mut self.zombies) {
            if chain_position < durable_exit_count {
                sys::poll_child(Some(pid), REAP).map_err(ShimError::Wait)?;
            } else {
                remaining_zombies.push((chain_position, pid));
            }
        }
        self.zombies = remaining_zombies;
        Ok(())
    }
}
