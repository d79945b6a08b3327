//! A fault: an agent's hello, the first message of a control stream, stays in the network while its
//! machine reboots, and arrives after the next agent has started.

use crate::clock::MS;
use crate::message::{Event, Hello, Message, Party};
use crate::world::World;

/// The probability that a reboot leaves a hello in the network.
const DELAYED_PERMILLE: u64 = 300;
/// The range of the delay from the next agent's start until that hello arrives.
const ARRIVAL_MIN_MS: u64 = 200;
const ARRIVAL_MAX_MS: u64 = 8_000;

impl World {
    /// Sometimes holds back the first hello of a new stream. Call it before a machine's boot id
    /// changes.
    pub(crate) fn delay_hello(&mut self, machine_index: usize) {
        let Some((recipient, hello)) = self.hello(machine_index) else { return };
        if self.rng_faults.chance(DELAYED_PERMILLE) {
            self.streams += 1;
            let hello = Hello { stream: self.streams, sent: 0, receipt: None, ..hello };
            self.machines[machine_index].delayed_hello = Some((recipient, hello));
        }
    }

    /// Schedules the arrival of a machine's delayed hello, if there is one.
    pub(crate) fn release_delayed_hello(&mut self, machine_index: usize) {
        let Some((recipient, hello)) = self.machines[machine_index].delayed_hello.take() else {
            return;
        };
        self.reached("hello of an earlier boot delayed");
        let message = Box::new(Message::Hello(Box::new(hello)));
        let delay_us = self.rng_faults.between(ARRIVAL_MIN_MS, ARRIVAL_MAX_MS) * MS;
        self.after(
            delay_us,
            Event::Arrive { from: Party::Machine(machine_index), to: recipient, message },
        );
    }
}
