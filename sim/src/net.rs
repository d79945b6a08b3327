//! The network between all *parties*: coordinators, machines and clients. It delays, drops and
//! duplicates messages. A *partition* blocks a set of directed links.

use crate::clock::{Micros, US_PER_MS};
use crate::message::{Event, Message, Party};
use crate::world::World;

/// The shortest and the longest delay of a message in a healthy network.
pub const NORMAL_DELAY_RANGE_US: (Micros, Micros) = (200, 2 * US_PER_MS);

/// The state of the network.
#[derive(Debug)]
pub struct Network {
    party_count: usize,
    /// The number of coordinators.
    member_count: usize,
    machine_count: usize,
    /// The number of partitions that block each directed link: a matrix with a row for each sender.
    block_counts: Vec<u8>,
    /// The (sender, recipient) links of each partition, by its id. Empty once it has healed.
    partitions: Vec<Vec<(usize, usize)>>,
    /// The probability that a message is dropped, in thousandths.
    pub loss_permille: u64,
    /// The probability that a message is duplicated, in thousandths.
    pub duplication_permille: u64,
    /// The shortest and the longest delay of a message.
    pub delay_range_us: (Micros, Micros),
}

impl Network {
    /// A healthy network.
    #[must_use]
    pub fn new(member_count: usize, machine_count: usize, client_count: usize) -> Network {
        let party_count = member_count + machine_count + client_count;
        Network {
            party_count,
            member_count,
            machine_count,
            block_counts: vec![0; party_count * party_count],
            partitions: Vec::new(),
            loss_permille: 0,
            duplication_permille: 0,
            delay_range_us: NORMAL_DELAY_RANGE_US,
        }
    }

    /// A party's row and column in `block_counts`.
    fn party_index(&self, party: Party) -> usize {
        match party {
            Party::Member(index) => index,
            Party::Machine(index) => self.member_count + index,
            Party::Client(index) => self.member_count + self.machine_count + index,
        }
    }

    /// Blocks directed links, and returns the id of this partition.
    pub fn add_partition(&mut self, links: impl IntoIterator<Item = (Party, Party)>) -> u64 {
        let links: Vec<_> = links
            .into_iter()
            .map(|(from, to)| (self.party_index(from), self.party_index(to)))
            .collect();
        for (from, to) in &links {
            self.block_counts[from * self.party_count + to] += 1;
        }
        self.partitions.push(links);
        self.partitions.len() as u64 - 1
    }

    /// Heals a partition. Does nothing if it has already healed.
    pub fn heal_partition(&mut self, partition_id: u64) {
        for (from, to) in std::mem::take(&mut self.partitions[partition_id as usize]) {
            self.block_counts[from * self.party_count + to] -= 1;
        }
    }

    /// Heals all partitions, and ends the loss, duplication and extra delay of messages.
    pub fn heal_all(&mut self) {
        for partition_id in 0..self.partitions.len() as u64 {
            self.heal_partition(partition_id);
        }
        self.loss_permille = 0;
        self.duplication_permille = 0;
        self.delay_range_us = NORMAL_DELAY_RANGE_US;
    }

    /// Whether a partition blocks the link from one party to another.
    #[must_use]
    pub fn is_blocked(&self, from: Party, to: Party) -> bool {
        self.block_counts[self.party_index(from) * self.party_count + self.party_index(to)] > 0
    }

    /// Whether so many messages are dropped, or delayed for so long, that leases may expire.
    #[must_use]
    pub fn endangers_leases(&self) -> bool {
        let (_, delay_us_max) = self.delay_range_us;
        self.loss_permille > 20 || delay_us_max > 300 * US_PER_MS
    }
}

impl World {
    /// Sends a message, which may be dropped, delayed or duplicated.
    pub fn send(&mut self, from: Party, to: Party, message: Message) {
        if from == to {
            let loopback_delay_us = 10;
            return self.schedule_after(
                loopback_delay_us,
                Event::MessageArrived { from, to, message: Box::new(message) },
            );
        }
        // Messages between a machine and a coordinator may be relayed by another coordinator.
        let relay = self.relay_between(from, to);
        let is_blocked = match (relay, from, to) {
            (Some(relay_index), Party::Machine(machine_index), Party::Member(member_index))
            | (Some(relay_index), Party::Member(member_index), Party::Machine(machine_index)) => {
                !self.can_relay(relay_index, machine_index, member_index)
            }
            _ => self.net.is_blocked(from, to),
        };
        if is_blocked || self.rng.chance_permille(self.net.loss_permille) {
            return;
        }
        // An overloaded coordinator delays lease renewals in its queue, or drops them (`None`).
        let queue_wait_us = match (&message, to) {
            (Message::LeaseRenewal(_), Party::Member(index)) => self.draw_renewal_wait_us(index),
            _ => Some(0),
        };
        let Some(queue_wait_us) = queue_wait_us else { return };
        if self.rng.chance_permille(self.net.duplication_permille) {
            let wait_us = self.draw_message_delay_us();
            let message = Box::new(message.clone());
            self.schedule_after(wait_us, Event::MessageArrived { from, to, message });
        }
        let wait_us =
            self.draw_message_delay_us() + relay.map_or(0, |_| self.draw_message_delay_us());
        self.schedule_after(
            wait_us + queue_wait_us,
            Event::MessageArrived { from, to, message: Box::new(message) },
        );
    }

    fn draw_message_delay_us(&mut self) -> Micros {
        let (min_us, max_us) = self.net.delay_range_us;
        self.rng.log_uniform(min_us, max_us)
    }
}
