//! The server through which the MPI ranks of a node find each other, by PMI or PMIx.
//!
//! Requests are answered while the shim waits in `poll`, without running its main loop: starting
//! many ranks takes thousands of short messages, and none of them warrants a full pass of that
//! loop. Work that needs the main loop is queued as a [`ShimAction`].

use super::ShimError;
use super::gang::FRAME_BYTES_MAX;
use super::pmi::PmiService;
use super::pmix::PmixServer;
use super::run::Shim;
use crate::launch::{MpiBootstrapProtocol, Sandbox, TaskLaunch};
use nix::poll::PollFd;
use std::io::Write;
use yard_agent_base::logs::last_file_of_stream;
use yard_agent_base::prepare_error::PrepareError;
use yard_agent_base::shim_dir::log;
use yard_agent_base::task_files::open_for_appending_with_owner;
use yard_agent_sys as sys;
use yard_common::ExitCause;
use yard_common::node_event::EventKind;

/// How long the other ranks may keep running after one has exited without `MPI_Finalize`.
const UNFINALIZED_GRACE_MS: u64 = 2_000;

/// The server for the MPI ranks of one node.
#[derive(Debug)]
pub(super) enum RankServer {
    /// PMI, which the shim serves itself.
    Pmi(PmiService),
    /// PMIx, which a separate process serves.
    Pmix(PmixServer),
}

/// An action that the server needs the shim to perform.
#[derive(Debug)]
pub(super) enum ShimAction {
    /// Contribute this node's data, its *part*, to the gang's all-gather round with this number.
    Contribute(u32, Vec<u8>),
    /// Write a message to the stderr of this local rank.
    Warn(u32, String),
    /// This local rank has aborted with this exit code, so the task fails.
    Abort(u32, i32),
    /// This local rank has exited without `MPI_Finalize`. The others may wait for it forever.
    ExitedWithoutFinalize(u32),
    /// Send a request to a node of the gang: node rank, request id and body.
    SendRequest(u32, u64, Vec<u8>),
    /// Reply to a node's request: node rank, request id and body.
    SendReply(u32, u64, Vec<u8>),
    /// Run the main loop, because the server's state has changed.
    WakeMainLoop,
}

impl RankServer {
    /// Sets up the server that a task needs, and returns `task_launch` with any variables by which
    /// the ranks find that server.
    ///
    /// For PMI, a new server is stored in `server_slot`. For PMIx, the slot must already hold the
    /// task's server, which is kept. In any other case, the slot is emptied.
    pub(super) fn install(
        mut task_launch: TaskLaunch,
        server_slot: &mut Option<RankServer>,
        sandbox: &Sandbox,
    ) -> Result<TaskLaunch, PrepareError> {
        *server_slot = match (task_launch.protocol, server_slot.take()) {
            (Some(MpiBootstrapProtocol::Pmi), _) => {
                Some(RankServer::Pmi(PmiService::for_task(sandbox)))
            }
            (Some(MpiBootstrapProtocol::Pmix), Some(RankServer::Pmix(mut server))) => {
                task_launch.add_rank_variables(&server.take_variables_and_start_serving())?;
                Some(RankServer::Pmix(server))
            }
            (Some(MpiBootstrapProtocol::Pmix) | None, _) => None,
        };
        Ok(task_launch)
    }

    /// The PMI server, if this is one.
    pub(super) fn as_pmi_mut(&mut self) -> Option<&mut PmiService> {
        match self {
            RankServer::Pmi(pmi) => Some(pmi),
            RankServer::Pmix(_) => None,
        }
    }

    /// The PMIx server, if this is one.
    pub(super) fn as_pmix_mut(&mut self) -> Option<&mut PmixServer> {
        match self {
            RankServer::Pmi(_) => None,
            RankServer::Pmix(pmix) => Some(pmix),
        }
    }

    /// Adds the descriptors to poll.
    pub(super) fn add_poll_fds<'a>(&'a self, fds: &mut Vec<PollFd<'a>>) {
        match self {
            RankServer::Pmi(pmi) => pmi.add_poll_fds(fds),
            RankServer::Pmix(pmix) => pmix.add_poll_fds(fds),
        }
    }

    /// When the server's next timeout expires.
    pub(super) fn due_at_ms(&self) -> Option<u64> {
        match self {
            RankServer::Pmi(pmi) => pmi.due_at_ms(),
            RankServer::Pmix(pmix) => pmix.due_at_ms(),
        }
    }

    /// Whether the server runs as a separate process that has this id.
    pub(super) fn has_pid(&self, pid: i32) -> bool {
        matches!(self, RankServer::Pmix(pmix) if pmix.has_pid(pid))
    }

    /// Whether ranks on other nodes may still be running.
    pub(super) fn has_running_remote_ranks(&self) -> bool {
        match self {
            RankServer::Pmi(pmi) => pmi.has_running_remote_ranks(),
            RankServer::Pmix(pmix) => pmix.has_running_remote_ranks(),
        }
    }

    /// Whether every rank of this node has connected to the server.
    pub(super) fn have_local_ranks_connected(&self) -> bool {
        match self {
            RankServer::Pmi(pmi) => pmi.have_local_ranks_connected(),
            RankServer::Pmix(pmix) => pmix.have_local_ranks_connected(),
        }
    }

    /// Handles the exit of a local rank.
    pub(super) fn on_rank_exit(&mut self, rank: u32) {
        match self {
            RankServer::Pmi(pmi) => pmi.on_rank_exit(rank),
            RankServer::Pmix(pmix) => pmix.on_rank_exit(rank),
        }
    }

    /// Handles a completed all-gather round, with the data of every node.
    pub(super) fn on_round_complete(&mut self, parts: &[Vec<u8>]) {
        match self {
            RankServer::Pmi(pmi) => pmi.on_round_complete(parts),
            RankServer::Pmix(pmix) => pmix.on_round_complete(parts),
        }
    }

    /// Requests the exit of the server's process, if it has one. Returns whether that process still
    /// exists.
    pub(super) fn request_exit(&mut self) -> bool {
        self.as_pmix_mut().is_some_and(PmixServer::request_exit)
    }

    /// Answers the ranks' requests. Returns whether actions are pending.
    pub(super) fn serve(&mut self) -> bool {
        match self {
            RankServer::Pmi(pmi) => {
                pmi.serve();
                !pmi.pending_actions.is_empty()
            }
            RankServer::Pmix(pmix) => {
                pmix.serve();
                !pmix.pending_actions.is_empty()
            }
        }
    }

    pub(super) fn take_action(&mut self) -> Option<ShimAction> {
        match self {
            RankServer::Pmi(pmi) => pmi.pending_actions.pop_front(),
            RankServer::Pmix(pmix) => pmix.pending_actions.pop_front(),
        }
    }
}

impl Shim {
    /// Answers the ranks' requests. Returns whether actions are pending.
    pub(super) fn answer_rank_requests(&mut self) -> bool {
        self.rank_server.as_mut().is_some_and(RankServer::serve)
    }

    /// Answers the ranks' requests, and performs the pending actions.
    pub(super) fn serve_mpi_ranks(&mut self) -> Result<(), ShimError> {
        self.answer_rank_requests();
        if let Some(pmi) = self.rank_server.as_mut().and_then(RankServer::as_pmi_mut) {
            pmi.release_barrier_if_due();
        }
        while let Some(action) = self.rank_server.as_mut().and_then(RankServer::take_action) {
            match action {
                ShimAction::Abort(rank, abort_code) => {
                    // An abort is a failure, even with exit code 0.
                    let exit_code = Some(abort_code & 0xff).filter(|exit_code| *exit_code != 0);
                    self.on_rank_failed(ExitCause::Exited(exit_code.unwrap_or(1)), Some(rank));
                }
                ShimAction::Warn(rank, message) => self.write_to_rank_stderr(rank, &message),
                ShimAction::ExitedWithoutFinalize(rank) => self.on_unfinalized_exit(rank),
                ShimAction::Contribute(round, part) => {
                    self.gang.iter_mut().for_each(|gang| gang.contribute(round, part.clone()));
                    // This part may have completed the round.
                    self.handle_gang_events()?;
                }
                ShimAction::SendRequest(node_rank, request_id, body) => {
                    self.gang
                        .iter_mut()
                        .for_each(|gang| gang.send_request(node_rank, request_id, body.clone()));
                }
                ShimAction::SendReply(node_rank, request_id, body) => {
                    self.gang
                        .iter_mut()
                        .for_each(|gang| gang.send_reply(node_rank, request_id, body.clone()));
                }
                ShimAction::WakeMainLoop => {}
            }
        }
        Ok(())
    }

    /// Passes a completed all-gather round, with the data of every node, to the server.
    pub(super) fn on_mpi_round_complete(&mut self, parts: &[Vec<u8>]) {
        self.rank_server.iter_mut().for_each(|server| server.on_round_complete(parts));
    }

    /// Fails the task, because its ranks would wait forever for an all-gather round whose data
    /// exceeds the size limit.
    pub(super) fn on_round_too_large(&mut self, total_bytes: usize) {
        // A round's data is sent as one frame, so the frame size is its limit.
        let message = format!(
            "the ranks tried to exchange {total_bytes} bytes in one MPI barrier; the limit is \
             {FRAME_BYTES_MAX}"
        );
        self.write_to_rank_stderr(/* rank */ 0, &message);
        self.on_rank_failed(ExitCause::Exited(1), /* rank */ None);
    }

    /// Handles a rank that exited without `MPI_Finalize`. The other ranks get a short time to
    /// succeed anyway, since some programs never call that function.
    fn on_unfinalized_exit(&mut self, rank: u32) {
        // During a stop, such an exit is expected, and the other ranks keep the job's grace period.
        if self.journal.is_stopping() {
            return;
        }
        let running_task =
            self.running_task.as_mut().filter(|running_task| running_task.failure.is_none());
        if let Some(running_task) = running_task {
            running_task.unfinalized_rank = running_task.unfinalized_rank.or(Some(rank));
            running_task
                .kill_at_ms
                .get_or_insert_with(|| sys::boot_clock_ms() + UNFINALIZED_GRACE_MS);
        }
    }

    /// Handles the expiry of the task's `kill_at_ms`. Returns whether to kill the remaining ranks:
    ///
    /// - If a rank has failed, they are killed.
    /// - If a rank has exited without `MPI_Finalize` and others still run, that is recorded as the
    ///   task's failure, and they are killed.
    /// - If a rank has exited without `MPI_Finalize`, but all others have exited too or a stop has
    ///   begun, the deadline is cancelled instead.
    pub(super) fn handle_kill_deadline(&mut self) -> bool {
        let has_running_remote_ranks =
            self.rank_server.as_ref().is_some_and(RankServer::has_running_remote_ranks);
        let Some(running_task) = &mut self.running_task else { return true };
        if let (None, Some(rank)) = (running_task.failure, running_task.unfinalized_rank.take()) {
            let have_all_ranks_exited =
                running_task.have_main_processes_exited() && !has_running_remote_ranks;
            if have_all_ranks_exited || self.journal.is_stopping() {
                // All ranks have succeeded after all, or a stop has begun in the meantime.
                running_task.kill_at_ms = None;
                return false;
            }
            // The rank may have exited with 0, but the task has failed.
            running_task.failure = Some((ExitCause::Exited(1), Some(rank)));
            self.write_to_rank_stderr(
                rank,
                "the rank exited without MPI_Finalize while other ranks were waiting for it",
            );
        }
        true
    }

    /// Records a message as an event, and appends it to the stderr of a local rank.
    pub(super) fn write_to_rank_stderr(&self, rank: u32, message: &str) {
        let (Some(running_task), Some(sandbox)) = (&self.running_task, &self.sandbox) else {
            return;
        };
        let mut processes = running_task.task_launch.processes.iter();
        let Some(process) = processes.find(|process| process.local_rank == Some(rank)) else {
            return;
        };
        let event = EventKind::General.note(message);
        running_task.task_launch.record_event(&event);
        let [_, stderr_path] = &process.log_files;
        let stderr =
            open_for_appending_with_owner(&last_file_of_stream(stderr_path), sandbox.owner_ids());
        let write_result = stderr.and_then(|mut file| file.write_all(event.log_line().as_bytes()));
        if let Err(error) = write_result {
            log(format_args!(
                "cannot write to the log of local rank {rank}: {error}; the message was: \
                 {message}"
            ));
        }
    }
}
