//! A fault: an agent's hello, the first message of a control stream, stays in the network while its
//! machine reboots or the agent resets its state, and arrives after the next agent has started.

use crate::clock::US_PER_MS;
use crate::message::{Event, Hello, Message, Party};
use crate::world::World;

/// The probability that a reboot or a reset leaves a hello in the network.
const DELAYED_PERMILLE: u64 = 300;
/// The range of the delay from the next agent's start until that hello arrives.
const DELAY_MIN_MS: u64 = 200;
const DELAY_MAX_MS: u64 = 8_000;

impl World {
    /// With a probability of `DELAYED_PERMILLE`, creates the hello of a new control stream, and
    /// stores it for [`World::schedule_delayed_hello`]. Must be called before the machine's boot id
    /// changes.
    pub(crate) fn maybe_delay_hello(&mut self, machine_index: usize) {
        let Some((recipient, hello)) = self.build_hello(machine_index) else { return };
        if self.fault_rng.chance_permille(DELAYED_PERMILLE) {
            self.opened_stream_count += 1;
            let hello = Hello {
                stream_id: self.opened_stream_count,
                sent_batch_count: 0,
                arbiter_terms_ack: None,
                ..hello
            };
            self.machines[machine_index].delayed_hello = Some((recipient, hello));
        }
    }

    /// Schedules the arrival of a machine's delayed hello, if there is one.
    pub(crate) fn schedule_delayed_hello(&mut self, machine_index: usize) {
        let Some((recipient, hello)) = self.machines[machine_index].delayed_hello.take() else {
            return;
        };
        self.record_coverage("hello of an earlier boot delayed");
        let message = Box::new(Message::Hello(Box::new(hello)));
        let delay_us = self.fault_rng.between(DELAY_MIN_MS, DELAY_MAX_MS) * US_PER_MS;
        self.schedule_after(
            delay_us,
            Event::MessageArrived { from: Party::Machine(machine_index), to: recipient, message },
        );
    }
}
