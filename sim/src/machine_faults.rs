//! Tracks the faults that affect each machine, and their durations. Only these faults may cost a
//! task its attempt through no fault of its own.

use crate::clock::{SECOND, Us};
use crate::ground_truth::GroundTruth;
use crate::machine::Power;
use crate::message::Party;
use crate::world::World;
use yard_common::id::NodeId;

/// A way in which a machine can fail its jobs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// The agent cannot exchange messages with a majority of the coordinators, or they have no
    /// leader.
    Silence,
    /// The machine loses power, or its disk is rolled back.
    Boot,
    /// A shim crashes.
    Shim,
    /// The agent is stopped for maintenance. `strict` ranks run only until the lease expires.
    Away,
    /// Every preparation on the machine fails.
    Bad,
    /// The agent reports an invalid inventory. The cluster rejects all of it, including the report
    /// of a reboot.
    Odd,
}

/// A period in which one machine had a fault.
#[derive(Clone, Copy, Debug)]
pub struct MachineFault {
    pub kind: Kind,
    /// When the series of faults began to which this one belongs. Faults of one kind form a series
    /// if they follow each other closely.
    pub since_us: Us,
    /// When this fault began.
    pub from_us: Us,
    /// When this fault ended, or the maximum value while it lasts.
    pub until_us: Us,
}

/// Faults that are less far apart form one series, because the lease may not be renewed between
/// them.
const BREATH_US: Us = 3 * SECOND;

/// How long a coordinator may still refuse renewals after it is reachable again. It may have
/// promised not to renew the lease, and then waits until the leader has committed the next one.
const LIFT_US: Us = 5 * SECOND;

/// The time within which an agent must find a working route to a coordinator, if there is one.
const DETOUR_US: Us = 10 * SECOND;

impl GroundTruth {
    /// Records whether a machine has a fault of this kind now, which may start or end its period.
    fn harmed(&mut self, machine_index: usize, kind: Kind, is_active: bool) {
        let now_us = self.now_us;
        let faults = self.harms.entry(machine_index).or_default();
        let last_fault = faults.iter_mut().rev().find(|fault| fault.kind == kind);
        let series_started_at_us = match last_fault {
            Some(last_fault) if last_fault.until_us == Us::MAX => {
                if !is_active {
                    last_fault.until_us = now_us;
                }
                return;
            }
            Some(last_fault) if last_fault.until_us + BREATH_US > now_us => last_fault.since_us,
            Some(_) | None => now_us,
        };
        if is_active {
            faults.push(MachineFault {
                kind,
                since_us: series_started_at_us,
                from_us: now_us,
                until_us: Us::MAX,
            });
        }
    }

    /// Moves the start of a machine's latest series of `Unreachable` faults back, so that it
    /// includes a maintenance window.
    fn silent_since(&mut self, machine_index: usize, series_started_at_us: Us) {
        let faults = self.harms.entry(machine_index).or_default();
        if let Some(last_fault) = faults.iter_mut().rev().find(|fault| fault.kind == Kind::Silence)
        {
            last_fault.since_us = last_fault.since_us.min(series_started_at_us);
        }
    }

    /// Records a fault without a duration.
    pub fn hit(&mut self, machine_index: usize, kind: Kind) {
        for is_active in [true, false] {
            self.harmed(machine_index, kind, is_active);
        }
    }
}

impl World {
    /// Updates the faults that each machine has now. Call it whenever they may have changed.
    pub fn look_at_harm(&mut self) {
        let Some(latest_member_index) = self.latest_member() else {
            for machine_index in 0..self.machines.len() {
                let is_unreachable = true;
                self.truth.harmed(machine_index, Kind::Silence, is_unreachable);
            }
            return;
        };
        // Without a leader, no node can be given its next lease.
        let has_leader = self.members.iter().any(|member| member.up && member.leads());
        let membership = self.members[latest_member_index].disk.membership().clone();
        for machine_index in 0..self.machines.len() {
            for member_index in 0..self.members.len() {
                if !self.is_heard_by(machine_index, member_index) {
                    self.truth.unheard_us.insert((machine_index, member_index), self.now_us);
                }
            }
            let accepts_renewals = |id| {
                let Some(member_index) = self.members.iter().position(|member| member.id == id)
                else {
                    return false;
                };
                let unreachable_at_us = self.truth.unheard_us.get(&(machine_index, member_index));
                unreachable_at_us.is_none_or(|at_us| at_us + LIFT_US <= self.now_us)
            };
            let is_reachable = has_leader && membership.is_majority(accepts_renewals);
            self.truth.harmed(machine_index, Kind::Silence, !is_reachable);
            // An agent that does not return in time is marked `Lost` as soon as its maintenance
            // window ends, so the window counts toward the fault.
            if !is_reachable && self.machines[machine_index].left {
                self.truth.silent_since(machine_index, self.machines[machine_index].away_from_us);
            }
            let is_in_maintenance =
                self.machines[machine_index].left && self.machines[machine_index].agent.is_none();
            self.truth.harmed(machine_index, Kind::Away, is_in_maintenance);
            let is_broken = self.truth.bad.contains(&machine_index);
            self.truth.harmed(machine_index, Kind::Bad, is_broken);
            let has_invalid_inventory = self.machines[machine_index].change.is_odd();
            self.truth.harmed(machine_index, Kind::Odd, has_invalid_inventory);
        }
    }

    /// Whether a coordinator is up, and has replayed enough of its log to know the node.
    fn answers(&self, machine_index: usize, member_index: usize) -> bool {
        let member = &self.members[member_index];
        member.up && member.state.nodes.get(NodeId(machine_index as u32)).is_some()
    }

    /// Whether a machine can reach a coordinator, directly or through one other coordinator.
    fn has_way(&self, machine_index: usize, member_index: usize) -> bool {
        self.are_linked(Party::Machine(machine_index), Party::Member(member_index))
            || (0..self.members.len())
                .any(|relay_index| self.carries(relay_index, machine_index, member_index))
    }

    /// Whether a machine counts as reaching a coordinator: over its agent's current route, or over
    /// one that the agent should have found by now. Also records when the current route failed.
    fn is_heard_by(&mut self, machine_index: usize, member_index: usize) -> bool {
        let machine = &self.machines[machine_index];
        // During its maintenance window, a stopped agent counts as running.
        let is_agent_expected = machine.power == Power::On
            && (machine.agent.is_some() || self.now_us < machine.away_until_us);
        if !is_agent_expected || self.net.is_rough() || !self.answers(machine_index, member_index) {
            self.truth.lost_way_us.remove(&(machine_index, member_index));
            return false;
        }
        let from = Party::Machine(machine_index);
        let to = Party::Member(member_index);
        let route_works = match self.carrier(from, to) {
            Some(relay_index) => self.carries(relay_index, machine_index, member_index),
            None => self.are_linked(from, to),
        };
        if route_works || !self.has_way(machine_index, member_index) {
            self.truth.lost_way_us.remove(&(machine_index, member_index));
            return route_works;
        }
        let now_us = self.now_us;
        let route_failed_at_us =
            *self.truth.lost_way_us.entry((machine_index, member_index)).or_insert(now_us);
        route_failed_at_us + DETOUR_US < now_us
    }
}
