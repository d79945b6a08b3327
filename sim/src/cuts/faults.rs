//! What goes wrong in a trial, and when.

use super::cluster::MEMBERS;
use crate::clock::{MS, SECOND, Us};
use crate::message::Party;
use crate::rng::Rng;

/// Until then the fleet settles.
const CALM_US: Us = 3 * SECOND;

/// What a trial is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Theme {
    /// Coordinators come and go, and all else is well.
    Outages,
    /// The coordinators go on, cut from all machines, which hear them again one by one.
    Island,
    /// One machine is cut off for long, and all else is well.
    LoneCut,
    /// Everything at once.
    Mixture,
}

#[derive(Clone, Debug)]
pub(super) enum Fault {
    /// These members are down; a bit for each.
    Outage(u64),
    Cut(Cut),
    /// The agent of a machine is dead, and its ranks are not.
    AgentDown(usize),
    /// So many machines join, as soon as somebody leads.
    Join(usize),
    /// Messages are lost and late.
    Storm,
}

/// Some machines are cut from some members, and perhaps from the other machines.
#[derive(Clone, Debug)]
pub(super) struct Cut {
    /// A bit for each.
    pub(super) machines: u64,
    members: u64,
    from_machines: bool,
    /// Whether what they send is lost, and what is sent to them.
    ways: (bool, bool),
}

impl Cut {
    /// Whether its machines can hold no lease.
    pub(super) fn takes_lease(&self) -> bool {
        2 * self.members.count_ones() as usize > MEMBERS
    }

    /// Whether it swallows what one party sends to another.
    pub(super) fn swallows(&self, from: Party, to: Party) -> bool {
        let is_within = |party| matches!(party, Party::Machine(at) if self.machines >> at & 1 == 1);
        let is_beyond = |party| match party {
            Party::Member(at) => self.members >> at & 1 == 1,
            Party::Machine(_) => self.from_machines && !is_within(party),
            Party::Client(_) => false,
        };
        self.ways.0 && is_within(from) && is_beyond(to)
            || self.ways.1 && is_within(to) && is_beyond(from)
    }
}

/// A fault with its time.
#[derive(Clone, Debug)]
pub(super) struct Episode {
    pub(super) fault: Fault,
    pub(super) from_us: Us,
    pub(super) until_us: Us,
}

/// The faults of a trial with so many machines at its begin.
pub(super) fn draw(rng: &mut Rng, theme: Theme, machines: usize) -> Vec<Episode> {
    if theme == Theme::Island {
        return island(rng, machines);
    }
    let count = if theme == Theme::LoneCut { 1 } else { rng.between(1, 6) };
    let episode = |_| {
        let fault = match (theme, rng.below(20)) {
            (Theme::LoneCut, _) => {
                let machines = 1 << rng.below(machines as u64);
                // One that is deaf alone would be heard here, and over TCP it is not.
                Fault::Cut(Cut {
                    members: 0b111,
                    ways: (true, rng.chance(500)),
                    ..cut(rng, machines)
                })
            }
            (Theme::Outages | Theme::Island, _) | (Theme::Mixture, 0..4) => {
                Fault::Outage(rng.between(1, 7))
            }
            (Theme::Mixture, 4..15) => {
                let share = rng.pick(&[0, 300, 500, 700]);
                let some =
                    (0..machines).filter(|_| rng.chance(share)).fold(0, |all, at| all | 1 << at);
                let one = 1 << rng.below(machines as u64);
                Fault::Cut(cut(rng, some | one))
            }
            (Theme::Mixture, 15..17) => Fault::Join(rng.between(1, 5) as usize),
            (Theme::Mixture, 17..19) => Fault::AgentDown(rng.below(machines as u64) as usize),
            (Theme::Mixture, _) => Fault::Storm,
        };
        let from_us = CALM_US + rng.below(10 * SECOND);
        let shortest_ms = if theme == Theme::LoneCut { 25_000 } else { 500 };
        Episode { fault, from_us, until_us: from_us + rng.between(shortest_ms, 30_000) * MS }
    };
    (0..count).map(episode).collect()
}

fn island(rng: &mut Rng, machines: usize) -> Vec<Episode> {
    let heals_us = CALM_US + rng.between(5_000, 30_000) * MS;
    let episode = |at: usize| {
        let cut =
            Cut { machines: 1 << at, members: 0b111, from_machines: false, ways: (true, true) };
        Episode {
            fault: Fault::Cut(cut),
            from_us: CALM_US,
            until_us: heals_us + rng.below(3 * SECOND),
        }
    };
    (0..machines).map(episode).collect()
}

fn cut(rng: &mut Rng, machines: u64) -> Cut {
    Cut {
        machines,
        members: rng.pick(&[0b111, 0b111, 0b111, 0b011, 0b110, 0b001]),
        from_machines: rng.chance(500),
        ways: rng.pick(&[(true, true), (true, true), (true, false), (false, true)]),
    }
}
