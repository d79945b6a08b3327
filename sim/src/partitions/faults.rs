//! The random faults of one run of the partition simulation, and their timing.

use super::cluster::MEMBER_COUNT;
use crate::clock::{Micros, US_PER_MS, US_PER_SECOND};
use crate::message::Party;
use crate::rng::Rng;

/// The time without faults at the start of a run, in which the nodes join and get leases.
const WARMUP_US: Micros = 3 * US_PER_SECOND;
/// The bit mask that selects every coordinator.
const ALL_MEMBERS_MASK: u64 = 0b111;

/// The kinds of faults that a run has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FaultProfile {
    /// Coordinators stop and restart, and nothing else fails.
    Outages,
    /// The coordinators keep running, but are partitioned from all nodes, which then reconnect one
    /// by one.
    CoordinatorsIsolated,
    /// One node is partitioned for a long time, and nothing else fails.
    SingleNodeIsolated,
    /// Faults of all kinds, which may overlap.
    Mixed,
}

#[derive(Clone, Debug)]
pub(super) enum Fault {
    /// Some coordinators are down. The value is a bit mask of their indexes.
    Outage(u64),
    Partition(Partition),
    /// The agent of the node with this index is down, while its ranks keep running.
    AgentDown(usize),
    /// This many nodes join, as soon as there is a leader.
    Join(usize),
    /// Messages are dropped and delayed at random.
    LossyNetwork,
}

/// A network partition that separates some nodes from some coordinators, and optionally from the
/// other nodes.
#[derive(Clone, Debug)]
pub(super) struct Partition {
    /// The isolated nodes, as a bit mask of their indexes.
    pub(super) node_mask: u64,
    /// The coordinators on the other side, as a bit mask of their indexes.
    member_mask: u64,
    /// Whether the remaining nodes are on the other side too.
    separates_other_nodes: bool,
    blocked_directions: Directions,
}

/// The traffic that a partition drops, from the viewpoint of the isolated nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Directions {
    Both,
    Outbound,
    Inbound,
}

impl Partition {
    /// Whether the isolated nodes lose a majority of the coordinators, and so cannot renew their
    /// leases.
    pub(super) fn blocks_lease_renewal(&self) -> bool {
        2 * self.member_mask.count_ones() as usize > MEMBER_COUNT
    }

    /// Whether the partition drops a message from one party to another.
    pub(super) fn drops_message(&self, from: Party, to: Party) -> bool {
        let is_isolated =
            |party| matches!(party, Party::Machine(index) if self.node_mask >> index & 1 == 1);
        let is_on_other_side = |party| match party {
            Party::Member(index) => self.member_mask >> index & 1 == 1,
            Party::Machine(_) => self.separates_other_nodes && !is_isolated(party),
            Party::Client(_) => false,
        };
        let is_outbound = is_isolated(from) && is_on_other_side(to);
        let is_inbound = is_isolated(to) && is_on_other_side(from);
        match self.blocked_directions {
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
    pub(super) starts_at_us: Micros,
    pub(super) ends_at_us: Micros,
}

/// Draws the faults of a run that starts with `node_count` nodes.
pub(super) fn draw_episodes(
    rng: &mut Rng,
    profile: FaultProfile,
    node_count: usize,
) -> Vec<Episode> {
    if profile == FaultProfile::CoordinatorsIsolated {
        return draw_coordinator_isolation(rng, node_count);
    }
    let episode_count =
        if profile == FaultProfile::SingleNodeIsolated { 1 } else { rng.between(1, 6) };
    let draw_episode = |_| {
        // The width of each range below is the weight of its fault.
        let fault = match (profile, rng.below(20)) {
            (FaultProfile::SingleNodeIsolated, _) => {
                let node_mask = 1 << rng.below(node_count as u64);
                // `Inbound` is left out as unrealistic: the simulation would still deliver the
                // node's outbound messages, whereas TCP needs both directions.
                let blocked_directions =
                    if rng.chance_permille(500) { Directions::Both } else { Directions::Outbound };
                Fault::Partition(Partition {
                    member_mask: ALL_MEMBERS_MASK,
                    blocked_directions,
                    ..draw_partition(rng, node_mask)
                })
            }
            (FaultProfile::Outages | FaultProfile::CoordinatorsIsolated, _)
            | (FaultProfile::Mixed, 0..4) => Fault::Outage(rng.between(1, ALL_MEMBERS_MASK)),
            (FaultProfile::Mixed, 4..15) => {
                let isolated_permille = rng.pick(&[0, 300, 500, 700]);
                let random_nodes_mask = (0..node_count)
                    .filter(|_| rng.chance_permille(isolated_permille))
                    .fold(0, |mask, node_index| mask | 1 << node_index);
                let single_node_mask = 1 << rng.below(node_count as u64);
                Fault::Partition(draw_partition(rng, random_nodes_mask | single_node_mask))
            }
            (FaultProfile::Mixed, 15..17) => Fault::Join(rng.between(1, 5) as usize),
            (FaultProfile::Mixed, 17..19) => {
                Fault::AgentDown(rng.below(node_count as u64) as usize)
            }
            (FaultProfile::Mixed, _) => Fault::LossyNetwork,
        };
        let starts_at_us = WARMUP_US + rng.below(10 * US_PER_SECOND);
        let shortest_ms = if profile == FaultProfile::SingleNodeIsolated { 25_000 } else { 500 };
        Episode {
            fault,
            starts_at_us,
            ends_at_us: starts_at_us + rng.between(shortest_ms, 30_000) * US_PER_MS,
        }
    };
    (0..episode_count).map(draw_episode).collect()
}

/// Draws one partition for each node, which separates it from all coordinators. The partitions
/// start together, and heal within three seconds of each other.
fn draw_coordinator_isolation(rng: &mut Rng, node_count: usize) -> Vec<Episode> {
    let healing_starts_at_us = WARMUP_US + rng.between(5_000, 30_000) * US_PER_MS;
    let draw_episode = |node_index: usize| {
        let partition = Partition {
            node_mask: 1 << node_index,
            member_mask: ALL_MEMBERS_MASK,
            separates_other_nodes: false,
            blocked_directions: Directions::Both,
        };
        Episode {
            fault: Fault::Partition(partition),
            starts_at_us: WARMUP_US,
            ends_at_us: healing_starts_at_us + rng.below(3 * US_PER_SECOND),
        }
    };
    (0..node_count).map(draw_episode).collect()
}

fn draw_partition(rng: &mut Rng, node_mask: u64) -> Partition {
    Partition {
        node_mask,
        // Half of the partitions cut the nodes off from all coordinators, a third from two, and the
        // rest from one.
        member_mask: rng.pick(&[0b111, 0b111, 0b111, 0b011, 0b110, 0b001]),
        separates_other_nodes: rng.chance_permille(500),
        blocked_directions: rng.pick(&[
            Directions::Both,
            Directions::Both,
            Directions::Outbound,
            Directions::Inbound,
        ]),
    }
}
