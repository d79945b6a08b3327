//! A fault: an agent's last connection attempt stays in the network while its machine reboots, and
//! arrives after the next agent has started.

use crate::clock::MS;
use crate::message::{Event, Hello, Message, Party};
use crate::world::World;

/// The share of boots that leave a hello in the network, in thousandths.
const DELAYED_PERMILLE: u64 = 300;
/// The range of the time from the next agent's start until that hello arrives.
const ARRIVAL_MIN_MS: u64 = 200;
const ARRIVAL_MAX_MS: u64 = 8_000;

impl World {
    /// May hold back the first hello of a new stream. Call it before a machine's boot id changes.
    pub(crate) fn delay_hello(&mut self, at: usize) {
        let Some((to, hello)) = self.hello(at) else { return };
        if self.rng_faults.chance(DELAYED_PERMILLE) {
            self.streams += 1;
            let hello = Hello { stream: self.streams, sent: 0, receipt: None, ..hello };
            self.machines[at].delayed_hello = Some((to, hello));
        }
    }

    /// Schedules the arrival of a machine's delayed hello, if there is one.
    pub(crate) fn release_delayed_hello(&mut self, at: usize) {
        let Some((to, hello)) = self.machines[at].delayed_hello.take() else { return };
        self.reached("hello of an earlier boot delayed");
        let message = Box::new(Message::Hello(Box::new(hello)));
        let wait_us = self.rng_faults.between(ARRIVAL_MIN_MS, ARRIVAL_MAX_MS) * MS;
        self.after(wait_us, Event::Arrive { from: Party::Machine(at), to, message });
    }
}
