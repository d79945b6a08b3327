//! The fault in which coordinators are overloaded: lease renewals wait in their queues, or are lost
//! because nodes cannot connect. No node may be marked `Lost` for that.
//!
//! Only seeds from [`FIRST_OVERLOAD_SEED`] on have this fault, so that lower seeds still reproduce
//! their runs.

use crate::clock::{Micros, US_PER_MS, US_PER_SECOND};
use crate::message::{Event, FaultEvent};
use crate::world::World;

/// The first seed whose coordinators get overloaded.
pub const FIRST_OVERLOAD_SEED: u64 = 5_000_000;

/// The longest overload. A coordinator excludes its own overload from a node's heartbeat age only
/// up to a limit, so a much longer overload could rightly get a node marked `Lost`.
const DURATION_MS_MAX: u64 = 18_000;
/// The shortest time between two overloads. It lets every reachable node renew its lease.
const RECOVERY_US: Micros = 10 * US_PER_SECOND;

/// The latest overload of a run.
#[derive(Clone, Debug, Default)]
pub struct Overload {
    /// The indexes of the overloaded coordinators; empty once the overload has ended.
    member_indexes: Vec<usize>,
    started_at_us: Micros,
    /// The earliest start of the next overload.
    next_start_at_us: Micros,
    /// How long a renewal waits.
    delay_us: Micros,
    /// The probability that a renewal is lost, in thousandths.
    loss_permille: u64,
}

impl Overload {
    /// Whether any coordinator is overloaded.
    #[must_use]
    pub fn is_active(&self) -> bool {
        !self.member_indexes.is_empty()
    }

    /// Ends the overload.
    pub fn end(&mut self) {
        self.member_indexes.clear();
    }
}

impl World {
    /// Starts an overload of random length, unless the previous one is too recent. Each coordinator
    /// is affected with a probability of 80%.
    pub fn start_overload(&mut self) {
        if self.now_us < self.overload.next_start_at_us {
            return;
        }
        let duration_us = self.fault_rng.between(1_000, DURATION_MS_MAX) * US_PER_MS;
        self.overload = Overload {
            member_indexes: (0..self.members.len())
                .filter(|_| self.fault_rng.chance_permille(800))
                .collect(),
            started_at_us: self.now_us,
            next_start_at_us: self.now_us + duration_us + RECOVERY_US,
            delay_us: self.fault_rng.log_uniform(300, 8_000) * US_PER_MS,
            loss_permille: self.fault_rng.pick(&[0, 500, 950]),
        };
        for machine_index in 0..self.machines.len() {
            self.ground_truth.record_fault(machine_index, self.now_us);
        }
        self.schedule_after(duration_us, Event::Fault(FaultEvent::EndOverload));
    }

    /// How long a renewal waits in a coordinator's queue; `None` if it is lost.
    pub fn draw_renewal_wait_us(&mut self, member_index: usize) -> Option<Micros> {
        if !self.overload.member_indexes.contains(&member_index) {
            return Some(0);
        }
        let is_lost = self.rng.chance_permille(self.overload.loss_permille);
        (!is_lost).then_some(self.overload.delay_us)
    }

    /// Lets an overloaded coordinator measure its delay. As in a real coordinator, the measured
    /// delay is at most the time since the overload began.
    pub fn measure_overload(&mut self, member_index: usize) {
        if self.overload.member_indexes.contains(&member_index) {
            let delay_us = self.overload.delay_us.min(self.now_us - self.overload.started_at_us);
            let member = &mut self.members[member_index];
            let local_now_ms = member.local_now_ms(self.now_us);
            member.grantor.record_own_delay(delay_us / US_PER_MS, local_now_ms);
        }
    }
}
