//! The barrier of a gang before its first task: every node has taken its own steps of preparing,
//! and knows what the others offer. So a gang whose nodes do not reach each other fails before it
//! starts.

use super::{Gang, GangEvent};
use crate::launch::Offer;
use crate::shim::ShimError;
use crate::shim::message::FromShim;
use crate::shim::pmix::OF_RANKS;
use crate::shim::preparation::LONG_MS;
use crate::shim::run::Shim;
use yard_agent_base::prepare_error::PrepareError;
use yard_agent_sys as sys;
use yard_core::launch::Starts;

/// For how long the agent of another node may be away before the gang is given up.
const UNREACHED_MS: u64 = 10_000;

/// This node is prepared, and waits for the others.
#[derive(Debug)]
pub(in crate::shim) struct Barrier {
    /// The step behind it.
    next: usize,
    since_ms: u64,
    /// Whether the agent knows that it takes its time.
    is_told: bool,
}

impl Barrier {
    /// When that is to be told.
    pub(in crate::shim) fn due_ms(&self) -> Option<u64> {
        (!self.is_told).then(|| self.since_ms.saturating_add(LONG_MS))
    }

    /// There is a new agent, which does not know.
    pub(in crate::shim) fn tell_again(&mut self) {
        self.is_told = false;
    }
}

impl Shim {
    /// Whether the step `next` has to wait for other nodes. They are told that this one is there.
    pub(in crate::shim) fn enters_barrier(&mut self, next: usize) -> bool {
        let (Some(gang), Some(sandbox)) = (&mut self.gang, &mut self.sandbox) else {
            return false;
        };
        // A program that starts the others by itself may need none of them.
        let is_needed = sandbox.launch.preflight || sandbox.launch.starts != Starts::FirstRank;
        if !sandbox.offers.is_empty() || !is_needed {
            return false;
        }
        let offer = minicbor::to_vec(sandbox.offer()).expect("writing to memory does not fail");
        gang.share(0, offer);
        self.barrier = Some(Barrier { next, since_ms: sys::boot_ms(), is_told: false });
        true
    }

    /// Serves what the gang is for.
    pub(in crate::shim) fn serve_gang(&mut self) -> Result<(), ShimError> {
        if let Some(gang) = &mut self.gang {
            gang.poll_peers();
        }
        self.hear_gang()
    }

    /// Does what other nodes have said.
    pub(in crate::shim) fn hear_gang(&mut self) -> Result<(), ShimError> {
        if self.journal.is_stopping() {
            // Nobody waits for it any more.
            self.barrier = None;
        }
        for event in self.gang.iter_mut().flat_map(Gang::take).collect::<Vec<_>>() {
            match event {
                GangEvent::Shared { round: 0, parts } => self.leave_barrier(&parts)?,
                GangEvent::Shared { parts, .. } => self.on_ranks_shared(&parts),
                GangEvent::Asked { node, number, body } if number >= OF_RANKS => {
                    self.on_rank_asked(node, number, &body);
                }
                GangEvent::Answered { number, body } if number >= OF_RANKS => {
                    self.on_rank_answered(number, body.ok());
                }
                GangEvent::Asked { node, number, body } => self.on_asked(node, number, &body),
                GangEvent::Answered { number, body } => self.on_answered(number, body),
                GangEvent::TooLong(bytes) => self.on_shared_too_much(bytes),
            }
        }
        self.look_at_barrier()
    }

    /// Tells that it takes its time, and gives it up where the others are not reached.
    fn look_at_barrier(&mut self) -> Result<(), ShimError> {
        let (Some(barrier), Some(gang)) = (&mut self.barrier, &self.gang) else { return Ok(()) };
        if let Some(why) = gang.unreached_for(UNREACHED_MS) {
            let error = PrepareError::Unreached(why.into());
            self.barrier = None;
            return self.refuse_and_explain(&error);
        }
        let now_ms = sys::boot_ms();
        if barrier.due_ms().is_some_and(|due_ms| now_ms >= due_ms) {
            barrier.is_told = true;
            let since_ms = sys::wall_ms().saturating_sub(now_ms - barrier.since_ms);
            self.journal.report(FromShim::Preparing("other nodes of the gang".into(), since_ms));
        }
        Ok(())
    }

    /// All nodes are there.
    fn leave_barrier(&mut self, parts: &[Vec<u8>]) -> Result<(), ShimError> {
        let (Some(barrier), Some(sandbox)) = (self.barrier.take(), &mut self.sandbox) else {
            return Ok(());
        };
        // What cannot be read offers nothing.
        let offer = |part: &Vec<u8>| minicbor::decode::<Offer>(part).unwrap_or_default();
        sandbox.offers = parts.iter().map(offer).collect();
        // The loop starts its program, if it has one.
        self.prepare_from(barrier.next)
    }
}
