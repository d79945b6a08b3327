//! What ranks of MPI want of the shim that has started them, by whatever protocol they speak.
//!
//! What they say is answered within the wait for events, as output is written down there: a start
//! of many ranks is thousands of short messages, and none of them is a reason to look at all
//! children. The rest is [`Due`].

use super::ShimError;
use super::gang::FRAME_BYTES_MAX as SHARED_MAX;
use super::pmi::PmiRanks;
use super::pmix::PmixServer;
use super::run::Shim;
use crate::launch::{Protocol, Sandbox, TaskPlan};
use nix::poll::PollFd;
use std::io::Write;
use yard_agent_base::prepare_error::PrepareError;
use yard_agent_base::shim_dir::log;
use yard_agent_base::task_files::open_output;
use yard_agent_sys as sys;
use yard_common::ExitCause;

/// How long others may go on without a rank that left in the middle of MPI.
const LEFT_MS: u64 = 2_000;

/// Who answers the ranks of one node.
#[derive(Debug)]
pub(super) enum RankServer {
    /// The shim itself.
    Pmi(PmiRanks),
    /// A process beside them, for the shim.
    Pmix(PmixServer),
}

/// What only the shim can do.
#[derive(Debug)]
pub(super) enum Due {
    /// Give this node's part of a round to all nodes.
    Share(u32, Vec<u8>),
    /// Say in the errors of a rank what is wrong with it.
    Tell(u32, String),
    /// A rank gives up with this exit code, and all others shall.
    Abort(u32, i32),
    /// A rank has ended in the middle of MPI, and others may wait for it for ever.
    Left(u32),
    /// Ask a node of the gang, by a number.
    Ask(u32, u64, Vec<u8>),
    /// Answer one.
    Answer(u32, u64, Vec<u8>),
    /// Something has changed for the task as a whole.
    Look,
}

impl RankServer {
    /// Takes the place of that of the task before. Returns the plan with all that ranks have to
    /// know of it.
    pub(super) fn of(
        mut plan: TaskPlan,
        last: &mut Option<RankServer>,
        sandbox: &Sandbox,
    ) -> Result<TaskPlan, PrepareError> {
        *last = match (plan.protocol, last.take()) {
            (Some(Protocol::Pmi), _) => Some(RankServer::Pmi(PmiRanks::of(sandbox))),
            (Some(Protocol::Pmix), Some(RankServer::Pmix(mut server))) => {
                plan.add_variables(&server.take_variables())?;
                Some(RankServer::Pmix(server))
            }
            (Some(Protocol::Pmix) | None, _) => None,
        };
        Ok(plan)
    }

    /// The one that gives each rank a socket of its own.
    pub(super) fn pmi(&mut self) -> Option<&mut PmiRanks> {
        match self {
            RankServer::Pmi(pmi) => Some(pmi),
            RankServer::Pmix(_) => None,
        }
    }

    /// The one that is a process.
    pub(super) fn pmix(&mut self) -> Option<&mut PmixServer> {
        match self {
            RankServer::Pmi(_) => None,
            RankServer::Pmix(pmix) => Some(pmix),
        }
    }

    /// Adds what to poll.
    pub(super) fn add_to<'a>(&'a self, fds: &mut Vec<PollFd<'a>>) {
        match self {
            RankServer::Pmi(pmi) => pmi.add_to(fds),
            RankServer::Pmix(pmix) => pmix.add_to(fds),
        }
    }

    /// When it is to be looked at by itself.
    pub(super) fn due_ms(&self) -> Option<u64> {
        match self {
            RankServer::Pmi(pmi) => pmi.due_ms(),
            RankServer::Pmix(pmix) => pmix.due_ms(),
        }
    }

    /// Whether this is its process.
    pub(super) fn is(&self, pid: i32) -> bool {
        matches!(self, RankServer::Pmix(pmix) if pmix.is(pid))
    }

    /// Whether ranks of other nodes go on.
    pub(super) fn others_go_on(&self) -> bool {
        match self {
            RankServer::Pmi(pmi) => pmi.others_go_on(),
            RankServer::Pmix(pmix) => pmix.others_go_on(),
        }
    }

    /// Whether every rank of this node has begun to look for the others.
    pub(super) fn have_come(&self) -> bool {
        match self {
            RankServer::Pmi(pmi) => pmi.have_come(),
            RankServer::Pmix(pmix) => pmix.have_come(),
        }
    }

    /// A rank has ended.
    pub(super) fn ended(&mut self, rank: u32) {
        match self {
            RankServer::Pmi(pmi) => pmi.ended(rank),
            RankServer::Pmix(pmix) => pmix.ended(rank),
        }
    }

    /// No rank of this node needs it any more. Returns whether a process of it is still there.
    pub(super) fn dismiss(&mut self) -> bool {
        self.pmix().is_some_and(PmixServer::dismiss)
    }

    /// Answers what ranks have said. Returns whether there is more to do for them than that.
    fn serve(&mut self) -> bool {
        match self {
            RankServer::Pmi(pmi) => {
                pmi.serve();
                !pmi.due.is_empty()
            }
            RankServer::Pmix(pmix) => {
                pmix.serve();
                !pmix.due.is_empty()
            }
        }
    }

    fn take_due(&mut self) -> Option<Due> {
        match self {
            RankServer::Pmi(pmi) => pmi.due.pop_front(),
            RankServer::Pmix(pmix) => pmix.due.pop_front(),
        }
    }
}

impl Shim {
    /// Answers ranks. Returns whether there is more to do for them than that.
    pub(super) fn answer_ranks(&mut self) -> bool {
        self.rank_server.as_mut().is_some_and(RankServer::serve)
    }

    /// Does what ranks have asked for beside answers.
    pub(super) fn serve_ranks(&mut self) -> Result<(), ShimError> {
        self.answer_ranks();
        if let Some(pmi) = self.rank_server.as_mut().and_then(RankServer::pmi) {
            pmi.look_at_barrier();
        }
        while let Some(due) = self.rank_server.as_mut().and_then(RankServer::take_due) {
            match due {
                Due::Abort(rank, code) => {
                    // One that ends everything has not succeeded, whatever it says.
                    let code = Some(code & 0xff).filter(|code| *code != 0);
                    self.rank_failed(ExitCause::Exited(code.unwrap_or(1)), Some(rank));
                }
                Due::Tell(rank, why) => self.tell_rank(rank, &why),
                Due::Left(rank) => self.rank_left(rank),
                Due::Share(round, part) => {
                    self.gang.iter_mut().for_each(|gang| gang.share(round, part.clone()));
                    // All others may have been there before.
                    self.hear_gang()?;
                }
                Due::Ask(node, number, body) => {
                    self.gang.iter_mut().for_each(|gang| gang.ask(node, number, body.clone()));
                }
                Due::Answer(node, number, body) => {
                    self.gang.iter_mut().for_each(|gang| gang.answer(node, number, body.clone()));
                }
                Due::Look => {}
            }
        }
        Ok(())
    }

    /// All nodes have given what their ranks say to the others.
    pub(super) fn on_ranks_shared(&mut self, parts: &[Vec<u8>]) {
        match &mut self.rank_server {
            Some(RankServer::Pmi(pmi)) => pmi.shared(parts),
            Some(RankServer::Pmix(pmix)) => pmix.shared(parts),
            None => {}
        }
    }

    /// What ranks of all nodes say to each other is too much. They would wait for it for ever.
    pub(super) fn on_shared_too_much(&mut self, bytes: usize) {
        let why = format!(
            "the ranks tried to exchange {bytes} bytes in one MPI barrier; the limit is \
             {SHARED_MAX}"
        );
        self.tell_rank(0, &why);
        self.rank_failed(ExitCause::Exited(1), None);
    }

    /// A rank has ended without `MPI_Finalize`. The others have a moment to end well all the same:
    /// some programs never call it.
    fn rank_left(&mut self, rank: u32) {
        // Whoever is asked to stop may do so at once, and the others have the time of the job.
        if self.journal.is_stopping() {
            return;
        }
        let running = self.running.as_mut().filter(|running| running.blame.is_none());
        if let Some(running) = running {
            running.left = running.left.or(Some(rank));
            running.kill_at_ms.get_or_insert_with(|| sys::boot_ms() + LEFT_MS);
        }
    }

    /// Whether ranks whose time is over are killed: one of them has failed, or has left, and the
    /// others wait for it. Asked when that time is over.
    pub(super) fn gives_up(&mut self) -> bool {
        let others_go_on = self.rank_server.as_ref().is_some_and(RankServer::others_go_on);
        let Some(running) = &mut self.running else { return true };
        if let (None, Some(rank)) = (running.blame, running.left.take()) {
            if running.is_over() && !others_go_on || self.journal.is_stopping() {
                // All have ended well after all, or are being stopped since.
                running.kill_at_ms = None;
                return false;
            }
            // Its own code may be that of a success, which this is not.
            running.blame = Some((ExitCause::Exited(1), Some(rank)));
            self.tell_rank(
                rank,
                "the rank exited without MPI_Finalize while other ranks were waiting for it",
            );
        }
        true
    }

    /// Says in the errors of a rank what is wrong with it.
    pub(super) fn tell_rank(&self, rank: u32, why: &str) {
        let (Some(running), Some(sandbox)) = (&self.running, &self.sandbox) else { return };
        let mut processes = running.plan.processes.iter();
        let Some(process) = processes.find(|process| process.local_rank == Some(rank)) else {
            return;
        };
        let errors = open_output(&process.streams[1], sandbox.owner());
        let told = errors.and_then(|mut file| writeln!(file, "yard: {why}"));
        if let Err(error) = told {
            log(format_args!(
                "cannot write to the log of local rank {rank}: {error}; the message was: \
                 {why}"
            ));
        }
    }
}
