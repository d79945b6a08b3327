//! The MPI server of a step on this node. It is the same kind of server that a job's own ranks use,
//! but the step's client forwards the messages between the servers of different nodes.

use super::Context;
use crate::pmix::RankVariables;
use crate::shim::pmi::PmiService;
use crate::shim::pmix::{StartFailure, start_server_process};
use crate::shim::rank_server::{RankServer, ShimAction};
use std::io;
use yard_common::limits::{GANG_NODES_MAX, RANKS_PER_NODE_MAX};
use yard_steps::protocol::{Event, MpiLaunch, MpiMessage, MpiProtocol, NodeLaunch};

/// Whether the layout `mpi` gives this node `local_rank_count` ranks, and is within the limits of a
/// gang.
pub(super) fn is_valid_layout(mpi: &MpiLaunch, local_rank_count: usize) -> bool {
    let rank_counts = || mpi.nodes.iter().map(|(_, rank_count)| *rank_count);
    mpi.nodes.len() <= GANG_NODES_MAX as usize
        && rank_counts().all(|rank_count| (1..=RANKS_PER_NODE_MAX).contains(&rank_count))
        && rank_counts().nth(mpi.position as usize) == Some(local_rank_count as u32)
}

/// Starts the server.
///
/// # Errors
/// Why it cannot be started.
pub(super) fn start_server(
    launch: &NodeLaunch,
    mpi: &MpiLaunch,
    Context { sandbox, task, lease_expires_at_ms, .. }: Context<'_>,
) -> Result<RankServer, String> {
    if mpi.protocol == MpiProtocol::Pmi {
        let rank_counts: Vec<u32> = mpi.nodes.iter().map(|(_, rank_count)| *rank_count).collect();
        return Ok(RankServer::Pmi(PmiService::new(&rank_counts, mpi.position as usize)));
    }
    let library = task.task_launch.step_pmix_library(sandbox, launch).ok_or(
        "the node has no PMIx library of version 4.1 or later; install libpmix2 or pmix there",
    )?;
    let build_process =
        |socket| task.task_launch.step_pmix_server_process(sandbox, (mpi, &library), socket);
    match start_server_process(sandbox, build_process, lease_expires_at_ms) {
        Ok(server) => Ok(RankServer::Pmix(server)),
        Err(StartFailure::Prepare(error)) => Err(error.to_string()),
        Err(StartFailure::Process(error)) => Err(format!(
            "cannot start the PMIx server: {}",
            io::Error::from_raw_os_error(error.errno)
        )),
    }
}

/// Takes the environment variables with which each local rank finds a PMIx server. Also records in
/// that server's state that the ranks have started. Does nothing for a PMI server, which has no
/// such variables.
pub(super) fn take_rank_variables(server: &mut RankServer) -> Vec<RankVariables> {
    server.as_pmix_mut().map(|pmix| pmix.take_variables_and_start_serving()).unwrap_or_default()
}

/// Passes a message from another node to the server.
pub(super) fn deliver(server: &mut RankServer, message: MpiMessage) {
    match (message, server.as_pmix_mut()) {
        (MpiMessage::Request(sender, id, body), Some(pmix)) => pmix.on_request(sender, id, &body),
        (MpiMessage::Reply(_, id, body), Some(pmix)) => pmix.on_reply(id, Some(body.into())),
        (MpiMessage::Round(parts), _) => {
            server.on_round_complete(&Vec::from_iter(parts.into_iter().map(Vec::from)));
        }
        (MpiMessage::Part(_) | MpiMessage::Request(..) | MpiMessage::Reply(..), _) => {}
    }
}

/// Answers the ranks, and returns the events for the client. `first_rank` is the number, in the
/// step, of this node's first rank.
pub(super) fn serve(server: &mut RankServer, first_rank: u32) -> Vec<Event> {
    server.serve();
    if let Some(pmi) = server.as_pmi_mut() {
        pmi.release_barrier_if_due();
    }
    let rank_of = |local_rank: u32| first_rank.saturating_add(local_rank);
    let to_event = |action| match action {
        ShimAction::Contribute(_, part) => Some(Event::Mpi(MpiMessage::Part(part.into()))),
        ShimAction::SendRequest(node, id, body) => {
            Some(Event::Mpi(MpiMessage::Request(node, id, body.into())))
        }
        ShimAction::SendReply(node, id, body) => {
            Some(Event::Mpi(MpiMessage::Reply(node, id, body.into())))
        }
        ShimAction::Warn(_, message) => Some(Event::Note(message)),
        ShimAction::Abort(local_rank, code) => {
            // An abort is a failure, even with exit code 0.
            let code = Some(code & 0xff).filter(|code| *code != 0).unwrap_or(1);
            Some(Event::Aborted(
                format!("rank {} called MPI_Abort", rank_of(local_rank)),
                Some(code),
            ))
        }
        ShimAction::ExitedWithoutFinalize(local_rank) => {
            let rank = rank_of(local_rank);
            let reason =
                format!("rank {rank} exited without MPI_Finalize while others waited for it");
            Some(Event::Aborted(reason, None))
        }
        ShimAction::WakeMainLoop => None,
    };
    std::iter::from_fn(|| server.take_action()).filter_map(to_event).collect()
}
