//! The random faults of a trial, and their timing.

use super::cluster::MEMBERS;
use crate::clock::{MS, SECOND, Us};
use crate::message::Party;
use crate::rng::Rng;

/// The time without faults at the start of a trial, in which the nodes join and get leases.
const CALM_US: Us = 3 * SECOND;
/// The bit mask that selects every coordinator.
const ALL_MEMBERS_MASK: u64 = 0b111;

/// The kinds of faults that a trial has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Theme {
    /// Coordinators stop and restart, and nothing else fails.
    Outages,
    /// The coordinators keep running, but are partitioned from all nodes, which then reconnect one
    /// by one.
    Island,
    /// One node is partitioned for a long time, and nothing else fails.
    LoneCut,
    /// Faults of all kinds, which may overlap.
    Mixture,
}

#[derive(Clone, Debug)]
pub(super) enum Fault {
    /// Some coordinators are down. The value is a bit mask of their indexes.
    Outage(u64),
    Cut(Cut),
    /// The agent of the node with this index is down, while its ranks keep running.
    AgentDown(usize),
    /// This many nodes join, as soon as there is a leader.
    Join(usize),
    /// Messages are dropped and delayed at random.
    Storm,
}

/// A network partition that separates some nodes from some coordinators, and optionally from the
/// other nodes.
#[derive(Clone, Debug)]
pub(super) struct Cut {
    /// The isolated nodes, as a bit mask of their indexes.
    pub(super) machines: u64,
    /// The coordinators on the other side, as a bit mask of their indexes.
    members: u64,
    /// Whether the remaining nodes are on the other side too.
    from_machines: bool,
    ways: Directions,
}

/// The traffic that a partition drops, from the viewpoint of the isolated nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Directions {
    Both,
    Outbound,
    Inbound,
}

impl Cut {
    /// Whether the isolated nodes lose a majority of the coordinators, and so cannot renew their
    /// leases.
    pub(super) fn takes_lease(&self) -> bool {
        2 * self.members.count_ones() as usize > MEMBERS
    }

    /// Whether the partition drops a message from one party to another.
    pub(super) fn swallows(&self, from: Party, to: Party) -> bool {
        let is_isolated =
            |party| matches!(party, Party::Machine(index) if self.machines >> index & 1 == 1);
        let is_on_other_side = |party| match party {
            Party::Member(index) => self.members >> index & 1 == 1,
            Party::Machine(_) => self.from_machines && !is_isolated(party),
            Party::Client(_) => false,
        };
        let is_outbound = is_isolated(from) && is_on_other_side(to);
        let is_inbound = is_isolated(to) && is_on_other_side(from);
        match self.ways {
            Directions::Both => is_outbound || is_inbound,
            Directions::Outbound => is_outbound,
            Directions::Inbound => is_inbound,
        }
    }
}

/// A fault, and the period in which it is active.
#[derive(Clone, Debug)]
pub(super) struct Episode {
    pub(super) fault: Fault,
    pub(super) from_us: Us,
    pub(super) until_us: Us,
}

/// Draws the faults of a trial that starts with `node_count` nodes.
pub(super) fn draw(rng: &mut Rng, profile: Theme, node_count: usize) -> Vec<Episode> {
    if profile == Theme::Island {
        return island(rng, node_count);
    }
    let episode_count = if profile == Theme::LoneCut { 1 } else { rng.between(1, 6) };
    let draw_episode = |_| {
        let fault = match (profile, rng.below(20)) {
            (Theme::LoneCut, _) => {
                let node_mask = 1 << rng.below(node_count as u64);
                // Never only inbound: the node's own messages would still arrive in this model,
                // which they would not over TCP.
                let directions =
                    if rng.chance(500) { Directions::Both } else { Directions::Outbound };
                Fault::Cut(Cut {
                    members: ALL_MEMBERS_MASK,
                    ways: directions,
                    ..cut(rng, node_mask)
                })
            }
            (Theme::Outages | Theme::Island, _) | (Theme::Mixture, 0..4) => {
                Fault::Outage(rng.between(1, ALL_MEMBERS_MASK))
            }
            (Theme::Mixture, 4..15) => {
                let isolated_permille = rng.pick(&[0, 300, 500, 700]);
                let random_nodes_mask = (0..node_count)
                    .filter(|_| rng.chance(isolated_permille))
                    .fold(0, |mask, node_index| mask | 1 << node_index);
                let single_node_mask = 1 << rng.below(node_count as u64);
                Fault::Cut(cut(rng, random_nodes_mask | single_node_mask))
            }
            (Theme::Mixture, 15..17) => Fault::Join(rng.between(1, 5) as usize),
            (Theme::Mixture, 17..19) => Fault::AgentDown(rng.below(node_count as u64) as usize),
            (Theme::Mixture, _) => Fault::Storm,
        };
        let starts_at_us = CALM_US + rng.below(10 * SECOND);
        let shortest_ms = if profile == Theme::LoneCut { 25_000 } else { 500 };
        Episode {
            fault,
            from_us: starts_at_us,
            until_us: starts_at_us + rng.between(shortest_ms, 30_000) * MS,
        }
    };
    (0..episode_count).map(draw_episode).collect()
}

/// Draws one partition per node from all coordinators. All start together, and heal within three
/// seconds of each other.
fn island(rng: &mut Rng, node_count: usize) -> Vec<Episode> {
    let healing_starts_at_us = CALM_US + rng.between(5_000, 30_000) * MS;
    let draw_episode = |node_index: usize| {
        let partition = Cut {
            machines: 1 << node_index,
            members: ALL_MEMBERS_MASK,
            from_machines: false,
            ways: Directions::Both,
        };
        Episode {
            fault: Fault::Cut(partition),
            from_us: CALM_US,
            until_us: healing_starts_at_us + rng.below(3 * SECOND),
        }
    };
    (0..node_count).map(draw_episode).collect()
}

fn cut(rng: &mut Rng, node_mask: u64) -> Cut {
    Cut {
        machines: node_mask,
        members: rng.pick(&[0b111, 0b111, 0b111, 0b011, 0b110, 0b001]),
        from_machines: rng.chance(500),
        ways: rng.pick(&[
            Directions::Both,
            Directions::Both,
            Directions::Outbound,
            Directions::Inbound,
        ]),
    }
}
