//! The routes from agents to coordinators: direct, or relayed by another coordinator while the
//! direct link is partitioned. The simulator calls a coordinator a *member*, as Raft does.

use crate::clock::{Micros, US_PER_MS, US_PER_SECOND};
use crate::message::Party;
use crate::world::World;

/// How long an agent waits for a coordinator's response before it tries another route.
const RESPONSE_TIMEOUT_US: Micros = 1_000 * US_PER_MS;
/// How long an agent uses a relay before it checks whether the direct route works again.
const DIRECT_RETRY_DELAY_US: Micros = 10 * US_PER_SECOND;

/// An agent's route to one coordinator.
#[derive(Clone, Copy, Debug)]
pub struct Route {
    /// The index of the coordinator that relays the connection; `None` for a direct connection.
    pub relay_index: Option<usize>,
    chosen_at_us: Micros,
    last_response_at_us: Micros,
}

impl Route {
    /// A direct route.
    #[must_use]
    pub fn new(now_us: Micros) -> Route {
        Route { relay_index: None, chosen_at_us: now_us, last_response_at_us: now_us }
    }
}

impl World {
    /// The coordinator that relays the messages between a machine and a coordinator, if any.
    #[must_use]
    pub fn relay_between(&self, from: Party, to: Party) -> Option<usize> {
        let (machine_index, member_index) = match (from, to) {
            (Party::Machine(machine_index), Party::Member(member_index))
            | (Party::Member(member_index), Party::Machine(machine_index)) => {
                (machine_index, member_index)
            }
            _ => return None,
        };
        self.machines[machine_index].agent.as_ref()?.routes[member_index].relay_index
    }

    /// Whether the network connects two parties in both directions.
    #[must_use]
    pub fn are_linked(&self, first: Party, second: Party) -> bool {
        !self.net.is_blocked(first, second) && !self.net.is_blocked(second, first)
    }

    /// Whether a coordinator could relay the messages between a machine and another coordinator.
    #[must_use]
    pub fn can_relay(&self, relay_index: usize, machine_index: usize, member_index: usize) -> bool {
        let relay = Party::Member(relay_index);
        relay_index != member_index
            && self.members[relay_index].is_up
            && self.are_linked(Party::Machine(machine_index), relay)
            && self.are_linked(relay, Party::Member(member_index))
    }

    /// Records that a machine's agent has received a response from a coordinator.
    pub fn record_coordinator_response(&mut self, machine_index: usize, member_index: usize) {
        let now_us = self.now_us;
        if let Some(agent) = &mut self.machines[machine_index].agent {
            agent.routes[member_index].last_response_at_us = now_us;
        }
    }

    /// Updates an agent's routes. If a coordinator does not respond, the agent relays through
    /// another one that responds directly. A relayed route becomes direct again once the direct
    /// link works.
    pub fn update_routes(&mut self, machine_index: usize) {
        let now_us = self.now_us;
        for member_index in 0..self.members.len() {
            let Some(agent) = &self.machines[machine_index].agent else { return };
            let route = agent.routes[member_index];
            let is_unresponsive =
                now_us > route.last_response_at_us.max(route.chosen_at_us) + RESPONSE_TIMEOUT_US;
            let is_direct_link_restored = route.relay_index.is_some()
                && now_us > route.chosen_at_us + DIRECT_RETRY_DELAY_US
                && self.members[member_index].is_up
                && self.are_linked(Party::Machine(machine_index), Party::Member(member_index));
            if !is_unresponsive && !is_direct_link_restored {
                continue;
            }
            let usable_relay = |(relay_index, relay_route): (usize, &Route)| {
                let is_other_coordinator = relay_index != member_index;
                let is_direct = relay_route.relay_index.is_none();
                let is_responsive = now_us <= relay_route.last_response_at_us + RESPONSE_TIMEOUT_US;
                (is_direct && is_other_coordinator && is_responsive).then_some(relay_index)
            };
            let relay_indexes: Vec<usize> =
                agent.routes.iter().enumerate().filter_map(usable_relay).collect();
            let chosen_relay = if is_direct_link_restored || relay_indexes.is_empty() {
                None
            } else {
                Some(self.rng.pick(&relay_indexes))
            };
            if chosen_relay.is_some() && self.members[member_index].is_active_leader() {
                self.record_coverage("leader reached through a relay");
            }
            if let Some(agent) = &mut self.machines[machine_index].agent {
                agent.routes[member_index] =
                    Route { relay_index: chosen_relay, chosen_at_us: now_us, ..route };
            }
        }
    }
}
