//! The network between all parties. It delays, drops and duplicates messages, and partitions block
//! directed links.

use crate::clock::{MS, Us};
use crate::message::{Event, Message, Party};
use crate::world::World;

/// The shortest and the longest delay of a message in a healthy network.
pub const NORMAL_DELAY_RANGE_US: (Us, Us) = (200, 2 * MS);

/// The state of the network.
#[derive(Debug)]
pub struct Net {
    parties: usize,
    members: usize,
    machines: usize,
    /// The number of partitions that block each directed link: a matrix with a row for each sender.
    cut: Vec<u8>,
    /// The (sender, recipient) links of each partition, by its id. Empty once it has healed.
    cuts: Vec<Vec<(usize, usize)>>,
    /// The probability that a message is dropped, in thousandths.
    pub loss: u64,
    /// The probability that a message is duplicated, in thousandths.
    pub repeat: u64,
    /// The shortest and the longest delay of a message.
    pub delay_us: (Us, Us),
}

impl Net {
    /// A healthy network.
    #[must_use]
    pub fn new(member_count: usize, machine_count: usize, client_count: usize) -> Net {
        let party_count = member_count + machine_count + client_count;
        Net {
            parties: party_count,
            members: member_count,
            machines: machine_count,
            cut: vec![0; party_count * party_count],
            cuts: Vec::new(),
            loss: 0,
            repeat: 0,
            delay_us: NORMAL_DELAY_RANGE_US,
        }
    }

    /// A party's row and column in `block_counts`.
    fn index(&self, party: Party) -> usize {
        match party {
            Party::Member(index) => index,
            Party::Machine(index) => self.members + index,
            Party::Client(index) => self.members + self.machines + index,
        }
    }

    /// Blocks directed links, and returns the id of this partition.
    pub fn cut(&mut self, links: impl IntoIterator<Item = (Party, Party)>) -> u64 {
        let links: Vec<_> =
            links.into_iter().map(|(from, to)| (self.index(from), self.index(to))).collect();
        for (from, to) in &links {
            self.cut[from * self.parties + to] += 1;
        }
        self.cuts.push(links);
        self.cuts.len() as u64 - 1
    }

    /// Heals a partition. Does nothing if it has already healed.
    pub fn mend(&mut self, partition_id: u64) {
        for (from, to) in std::mem::take(&mut self.cuts[partition_id as usize]) {
            self.cut[from * self.parties + to] -= 1;
        }
    }

    /// Heals all partitions, and ends the loss, duplication and extra delay of messages.
    pub fn calm(&mut self) {
        for partition_id in 0..self.cuts.len() as u64 {
            self.mend(partition_id);
        }
        self.loss = 0;
        self.repeat = 0;
        self.delay_us = NORMAL_DELAY_RANGE_US;
    }

    /// Whether a partition blocks the link from one party to another.
    #[must_use]
    pub fn is_cut(&self, from: Party, to: Party) -> bool {
        self.cut[self.index(from) * self.parties + self.index(to)] > 0
    }

    /// Whether so many messages are dropped or delayed that leases may expire.
    #[must_use]
    pub fn is_rough(&self) -> bool {
        let (_, delay_us_max) = self.delay_us;
        self.loss > 20 || delay_us_max > 300 * MS
    }
}

impl World {
    /// Sends a message, which may be dropped, delayed or duplicated.
    pub fn send(&mut self, from: Party, to: Party, message: Message) {
        if from == to {
            let loopback_delay_us = 10;
            return self
                .after(loopback_delay_us, Event::Arrive { from, to, message: Box::new(message) });
        }
        let relay = self.carrier(from, to);
        let is_blocked = match (relay, from, to) {
            (Some(relay_index), Party::Machine(machine_index), Party::Member(member_index))
            | (Some(relay_index), Party::Member(member_index), Party::Machine(machine_index)) => {
                !self.carries(relay_index, machine_index, member_index)
            }
            _ => self.net.is_cut(from, to),
        };
        if is_blocked || self.rng.chance(self.net.loss) {
            return;
        }
        if self.rng.chance(self.net.repeat) {
            let wait_us = self.delay_us();
            let message = Box::new(message.clone());
            self.after(wait_us, Event::Arrive { from, to, message });
        }
        let wait_us = self.delay_us() + relay.map_or(0, |_| self.delay_us());
        self.after(wait_us, Event::Arrive { from, to, message: Box::new(message) });
    }

    fn delay_us(&mut self) -> Us {
        let (min_us, max_us) = self.net.delay_us;
        self.rng.magnitude(min_us, max_us)
    }
}
