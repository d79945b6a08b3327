//! The barrier before a gang's first task. It opens when every node has finished its local prepare
//! steps and has received the [`GangOffer`] of every other node, which contains that node's ports
//! and MPI setup. So a gang whose nodes cannot reach each other fails before it starts.

use super::{GangEvent, GangNetwork};
use crate::launch::GangOffer;
use crate::shim::ShimError;
use crate::shim::message::FromShim;
use crate::shim::pmix::PMIX_REQUEST_BIT;
use crate::shim::preparation::SLOW_STEP_THRESHOLD_MS;
use crate::shim::run::Shim;
use yard_agent_base::prepare_error::PrepareError;
use yard_agent_sys as sys;
use yard_core::launch::StartMode;

/// The preparation fails if the agent of this node's parent is unreachable for this long. The
/// parent is the node above this one in the tree that connects the gang's nodes.
const UNREACHABLE_TIMEOUT_MS: u64 = 10_000;
/// The number of the round that implements the barrier: the gang's first. In a *round*, every node
/// contributes one *part*, and receives the parts of all nodes. The PMI and PMIx servers use the
/// later rounds.
const BARRIER_ROUND: u32 = 0;

/// The state of a node that is prepared and waits for the others.
#[derive(Debug)]
pub(in crate::shim) struct Barrier {
    /// The index of the prepare step that follows the barrier.
    next_step_index: usize,
    entered_at_ms: u64,
    /// Whether the wait has been reported to the agent as a slow step.
    is_reported_slow: bool,
}

impl Barrier {
    /// When the wait must be reported as a slow step.
    pub(in crate::shim) fn slow_report_due_at_ms(&self) -> Option<u64> {
        (!self.is_reported_slow).then(|| self.entered_at_ms.saturating_add(SLOW_STEP_THRESHOLD_MS))
    }

    /// Makes the shim report the slow wait again, because a restarted agent does not have the first
    /// report.
    pub(in crate::shim) fn reset_slow_report(&mut self) {
        self.is_reported_slow = false;
    }
}

impl Shim {
    /// Enters the barrier and sends this node's [`GangOffer`] to the other nodes, unless the
    /// assignment needs no barrier or has passed it. Returns whether the shim has entered it. After
    /// the barrier, the preparation continues at `next_step_index`.
    pub(in crate::shim) fn enter_barrier_if_needed(&mut self, next_step_index: usize) -> bool {
        let (Some(gang), Some(sandbox)) = (&mut self.gang, &mut self.sandbox) else {
            return false;
        };
        // With `StartMode::FirstRank`, the job's program starts the other ranks itself, and might
        // not use the other nodes at all. The barrier is then needed only for a preflight check, in
        // which the nodes test their connections to each other.
        let is_needed =
            sandbox.launch.has_preflight_check || sandbox.launch.start_mode != StartMode::FirstRank;
        let has_passed_barrier = !sandbox.gang_offers.is_empty();
        if has_passed_barrier || !is_needed {
            return false;
        }
        let encoded_offer =
            minicbor::to_vec(sandbox.build_offer()).expect("writing to memory does not fail");
        gang.contribute(BARRIER_ROUND, encoded_offer);
        self.barrier = Some(Barrier {
            next_step_index,
            entered_at_ms: sys::boot_clock_ms(),
            is_reported_slow: false,
        });
        true
    }

    /// Exchanges messages with the other nodes, and handles the resulting events.
    pub(in crate::shim) fn serve_gang(&mut self) -> Result<(), ShimError> {
        if let Some(gang) = &mut self.gang {
            gang.poll_peers();
        }
        self.handle_gang_events()
    }

    /// Handles the events received from other nodes.
    pub(in crate::shim) fn handle_gang_events(&mut self) -> Result<(), ShimError> {
        if self.journal.is_stopping() {
            // A stopped assignment no longer waits at the barrier.
            self.barrier = None;
        }
        for event in self.gang.iter_mut().flat_map(GangNetwork::take_events).collect::<Vec<_>>() {
            match event {
                GangEvent::RoundComplete { round: BARRIER_ROUND, parts } => {
                    self.leave_barrier(&parts)?
                }
                GangEvent::RoundComplete { parts, .. } => self.on_mpi_round_complete(&parts),
                // `PMIX_REQUEST_BIT` is the highest bit of an id, so `>=` tests whether it is set.
                GangEvent::Request { node_rank, request_id, body }
                    if request_id >= PMIX_REQUEST_BIT =>
                {
                    self.on_pmix_request(node_rank, request_id, &body);
                }
                GangEvent::Reply { request_id, body } if request_id >= PMIX_REQUEST_BIT => {
                    self.on_pmix_reply(request_id, body.ok());
                }
                GangEvent::Request { node_rank, request_id, body } => {
                    self.on_remote_exec_request(node_rank, request_id, &body);
                }
                GangEvent::Reply { request_id, body } => {
                    self.on_remote_exec_reply(request_id, body)
                }
                GangEvent::Message { node_rank, body } => {
                    self.steps.iter_mut().for_each(|steps| steps.on_message(node_rank, &body));
                }
                GangEvent::FrameTooLarge(total_bytes) => self.on_round_too_large(total_bytes),
            }
        }
        self.handle_barrier_timeouts()
    }

    /// Reports a slow barrier, and fails the preparation if the parent node is unreachable.
    fn handle_barrier_timeouts(&mut self) -> Result<(), ShimError> {
        let (Some(barrier), Some(gang)) = (&mut self.barrier, &self.gang) else { return Ok(()) };
        if let Some(reason) = gang.parent_unreachable_reason(UNREACHABLE_TIMEOUT_MS) {
            let error = PrepareError::PeerUnreachable(reason.into());
            self.barrier = None;
            return self.fail_preparation_and_explain(&error);
        }
        let now_ms = sys::boot_clock_ms();
        if barrier
            .slow_report_due_at_ms()
            .is_some_and(|slow_report_at_ms| now_ms >= slow_report_at_ms)
        {
            barrier.is_reported_slow = true;
            let entered_wall_ms = sys::wall_ms().saturating_sub(now_ms - barrier.entered_at_ms);
            self.journal.report_to_agent(FromShim::SlowPrepareStep(
                "other nodes of the gang".into(),
                entered_wall_ms,
            ));
        }
        Ok(())
    }

    /// Continues the preparation once all nodes have reached the barrier. `parts` contains the
    /// encoded [`GangOffer`] of each node.
    fn leave_barrier(&mut self, parts: &[Vec<u8>]) -> Result<(), ShimError> {
        let (Some(barrier), Some(sandbox)) = (self.barrier.take(), &mut self.sandbox) else {
            return Ok(());
        };
        // An offer that cannot be decoded is replaced by the default offer.
        let decode_part = |part: &Vec<u8>| minicbor::decode::<GangOffer>(part).unwrap_or_default();
        sandbox.gang_offers = parts.iter().map(decode_part).collect();
        self.prepare_from(barrier.next_step_index)
    }
}
