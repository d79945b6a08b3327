//! Tracks the faults that affect each machine, and their durations. These faults are the only valid
//! reasons for the cluster to lose an attempt whose job has not failed.

use crate::clock::{Micros, US_PER_SECOND};
use crate::ground_truth::GroundTruth;
use crate::machine::PowerState;
use crate::message::Party;
use crate::world::World;
use yard_common::id::NodeId;

/// A way in which a machine can fail its jobs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MachineFaultKind {
    /// The agent cannot exchange messages with a majority of the coordinators, or they have no
    /// leader.
    Unreachable,
    /// The machine loses power, or its disk is rolled back.
    Reboot,
    /// A shim crashes.
    ShimCrash,
    /// The agent is stopped for maintenance. Ranks with `strict` isolation are then killed when the
    /// lease expires.
    Maintenance,
    /// Every preparation on the machine fails.
    PrepareFailure,
    /// The agent reports an invalid inventory. The cluster rejects the whole inventory, and so does
    /// not learn of a reboot either.
    InvalidInventory,
    /// Coordinators are overloaded. The lease may then expire, but the node must not be marked
    /// `Lost`.
    Overload,
    /// The leader replaced the lease while the agent had no control stream, and the old lease
    /// expired before the agent reconnected. Only that stream delivers a new lease.
    LeaseReplacedWithoutControlStream,
}

/// A period in which one machine had a fault.
#[derive(Clone, Copy, Debug)]
pub struct MachineFault {
    pub kind: MachineFaultKind,
    /// The start of the series that this fault belongs to. Faults of one kind form a series if they
    /// follow each other closely.
    pub series_started_at_us: Micros,
    /// When this fault began.
    pub started_at_us: Micros,
    /// When this fault ended, or the maximum value while it lasts.
    pub ended_at_us: Micros,
}

/// Faults with a shorter gap between them form one series, because the gap may be too short for a
/// lease renewal.
const SERIES_GAP_US: Micros = 3 * US_PER_SECOND;

/// How long a coordinator may still refuse renewals after it is reachable again. It may have
/// promised not to renew the lease, and that promise holds until the leader has committed the
/// node's next lease.
const RENEWAL_REFUSAL_US_MAX: Micros = 5 * US_PER_SECOND;

/// The time within which an agent must find a working route to a coordinator, if there is one.
const REROUTE_TIMEOUT_US: Micros = 10 * US_PER_SECOND;

impl GroundTruth {
    /// Records whether a machine has a fault of this kind now. A change starts or ends a
    /// `MachineFault`.
    fn set_fault_active(&mut self, machine_index: usize, kind: MachineFaultKind, is_active: bool) {
        let now_us = self.now_us;
        let faults = self.fault_periods.entry(machine_index).or_default();
        let last_fault = faults.iter_mut().rev().find(|fault| fault.kind == kind);
        let series_started_at_us = match last_fault {
            Some(last_fault) if last_fault.ended_at_us == Micros::MAX => {
                if !is_active {
                    last_fault.ended_at_us = now_us;
                }
                return;
            }
            Some(last_fault) if last_fault.ended_at_us + SERIES_GAP_US > now_us => {
                last_fault.series_started_at_us
            }
            Some(_) | None => now_us,
        };
        if is_active {
            faults.push(MachineFault {
                kind,
                series_started_at_us,
                started_at_us: now_us,
                ended_at_us: Micros::MAX,
            });
        }
    }

    /// Sets the start of a machine's latest series of `Unreachable` faults to an earlier time, so
    /// that the series includes a maintenance window.
    fn backdate_unreachable_series(&mut self, machine_index: usize, series_started_at_us: Micros) {
        let faults = self.fault_periods.entry(machine_index).or_default();
        if let Some(last_fault) =
            faults.iter_mut().rev().find(|fault| fault.kind == MachineFaultKind::Unreachable)
        {
            last_fault.series_started_at_us =
                last_fault.series_started_at_us.min(series_started_at_us);
        }
    }

    /// Records a fault without a duration.
    pub fn record_momentary_fault(&mut self, machine_index: usize, kind: MachineFaultKind) {
        for is_active in [true, false] {
            self.set_fault_active(machine_index, kind, is_active);
        }
    }
}

impl World {
    /// Updates the faults that each machine has now. Call it whenever they may have changed.
    pub fn update_machine_faults(&mut self) {
        self.update_machine_defects();
        let Some(most_advanced_index) = self.most_advanced_member_index() else {
            for machine_index in 0..self.machines.len() {
                let is_unreachable = true;
                self.ground_truth.set_fault_active(
                    machine_index,
                    MachineFaultKind::Unreachable,
                    is_unreachable,
                );
            }
            return;
        };
        // Without a leader, no node can be given its next lease.
        let has_leader =
            self.members.iter().any(|member| member.is_up && member.is_active_leader());
        let membership = self.members[most_advanced_index].disk.membership().clone();
        for machine_index in 0..self.machines.len() {
            for member_index in 0..self.members.len() {
                if !self.probe_reachability(machine_index, member_index) {
                    self.ground_truth
                        .last_unreachable_at_us
                        .insert((machine_index, member_index), self.now_us);
                }
            }
            let accepts_renewals = |id| {
                let Some(member_index) = self.members.iter().position(|member| member.id == id)
                else {
                    return false;
                };
                let unreachable_at_us =
                    self.ground_truth.last_unreachable_at_us.get(&(machine_index, member_index));
                unreachable_at_us.is_none_or(|at_us| at_us + RENEWAL_REFUSAL_US_MAX <= self.now_us)
            };
            let is_reachable = has_leader && membership.is_majority(accepts_renewals);
            self.ground_truth.set_fault_active(
                machine_index,
                MachineFaultKind::Unreachable,
                !is_reachable,
            );
            // If an agent does not return in time, its node is marked `Lost` as soon as the
            // maintenance window ends. So the window counts toward the fault.
            if !is_reachable && self.machines[machine_index].is_in_maintenance {
                self.ground_truth.backdate_unreachable_series(
                    machine_index,
                    self.machines[machine_index].maintenance_started_at_us,
                );
            }
            let is_stopped_for_maintenance = self.machines[machine_index].is_in_maintenance
                && self.machines[machine_index].agent.is_none();
            self.ground_truth.set_fault_active(
                machine_index,
                MachineFaultKind::Maintenance,
                is_stopped_for_maintenance,
            );
            self.ground_truth.set_fault_active(
                machine_index,
                MachineFaultKind::Overload,
                self.overload.is_active(),
            );
        }
    }

    /// Updates the faults that a machine can have whether or not any coordinator is up.
    fn update_machine_defects(&mut self) {
        for machine_index in 0..self.machines.len() {
            let does_prepare_fail = self.ground_truth.broken_machines.contains(&machine_index);
            self.ground_truth.set_fault_active(
                machine_index,
                MachineFaultKind::PrepareFailure,
                does_prepare_fail,
            );
            let has_invalid_inventory = self.machines[machine_index].inventory_change.has_defect();
            self.ground_truth.set_fault_active(
                machine_index,
                MachineFaultKind::InvalidInventory,
                has_invalid_inventory,
            );
        }
    }

    /// Whether a coordinator is up, and has replayed enough of its log to know the node.
    fn member_knows_node(&self, machine_index: usize, member_index: usize) -> bool {
        let member = &self.members[member_index];
        member.is_up && member.state.nodes.get(NodeId(machine_index as u32)).is_some()
    }

    /// Whether a machine can reach a coordinator, directly or through one other coordinator.
    fn has_route(&self, machine_index: usize, member_index: usize) -> bool {
        self.are_linked(Party::Machine(machine_index), Party::Member(member_index))
            || (0..self.members.len())
                .any(|relay_index| self.can_relay(relay_index, machine_index, member_index))
    }

    /// Whether a machine counts as able to reach a coordinator. Its agent must count as running,
    /// the coordinator must know its node, and the network must not endanger leases. In addition,
    /// either the agent's current route must work, or another route must have been available for
    /// `REROUTE_TIMEOUT_US`. In the second case, the agent should have switched routes, so the
    /// broken route no longer excuses a lost attempt. As a side effect, records since when the
    /// agent has had a working alternative to a broken route.
    fn probe_reachability(&mut self, machine_index: usize, member_index: usize) -> bool {
        let machine = &self.machines[machine_index];
        // During its maintenance window, a stopped agent counts as running.
        let counts_as_running = machine.power == PowerState::On
            && (machine.agent.is_some() || self.now_us < machine.maintenance_ends_at_us);
        if !counts_as_running
            || self.net.endangers_leases()
            || !self.member_knows_node(machine_index, member_index)
        {
            self.ground_truth.could_reroute_since_us.remove(&(machine_index, member_index));
            return false;
        }
        let from = Party::Machine(machine_index);
        let to = Party::Member(member_index);
        let route_works = match self.relay_between(from, to) {
            Some(relay_index) => self.can_relay(relay_index, machine_index, member_index),
            None => self.are_linked(from, to),
        };
        if route_works || !self.has_route(machine_index, member_index) {
            self.ground_truth.could_reroute_since_us.remove(&(machine_index, member_index));
            return route_works;
        }
        let now_us = self.now_us;
        let could_reroute_since_us = *self
            .ground_truth
            .could_reroute_since_us
            .entry((machine_index, member_index))
            .or_insert(now_us);
        could_reroute_since_us + REROUTE_TIMEOUT_US < now_us
    }
}
