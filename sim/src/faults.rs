//! Fault injection: which component fails, when, and for how long. Each seed enables a random
//! subset of the fault kinds, so that rare combinations occur (swarm testing: Groce et al. 2012).
//!
//! Most faults that affect a machine are recorded in `ground_truth`, for the invariants to check
//! against. A fault is recorded as *local* if it is specific to one machine, unlike a wider network
//! fault.
//!
//! This file also grows the cluster, and delivers messages to the *parties* (coordinators, machines
//! and clients) that are up.

use crate::clock::{Micros, US_PER_MS};
use crate::inventory_changes::InventoryChange;
use crate::machine::PowerState;
use crate::member::{Member, Role, StopCause};
use crate::message::{Event, FaultEvent, Message, Party};
use crate::net::NORMAL_DELAY_RANGE_US;
use crate::scenario::GROWN_VOTER_COUNT;
use crate::world::{Phase, World};

/// The longest duration of each partition in a `RivalCampaigns` fault: first between the two
/// candidates, and then between the winner and all other coordinators.
const RIVAL_PARTITION_MS_MAX: u64 = 800;

/// A kind of fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FaultKind {
    /// A coordinator's process crashes. Its page cache survives.
    MemberCrash,
    /// A coordinator loses power, and with it unflushed writes.
    MemberPowerLoss,
    /// A coordinator is partitioned from all other parties.
    MemberPartition,
    /// One direction of one of a coordinator's links is blocked.
    OneWayLinkDown,
    /// The link between a machine and the leader is blocked for a long time, in one or both
    /// directions.
    LeaderLinkDown,
    /// A machine reaches only one coordinator, for a long time.
    SingleMemberReachable,
    /// The network splits into two random halves.
    NetworkSplit,
    /// One machine is partitioned from some or all coordinators.
    MachinePartition,
    /// Many machines are partitioned from the coordinators together.
    MassPartition,
    /// Messages are dropped, delayed and duplicated.
    LossyNetwork,
    /// A coordinator's disk becomes slow.
    SlowDisk,
    /// A coordinator's next flush fails.
    MemberFlushFailure,
    /// Two coordinators start an election at almost the same time.
    RivalCampaigns,
    /// An agent crashes immediately.
    AgentCrash,
    /// An agent crashes between two of its next actions.
    AgentCrashBetweenActions,
    /// An agent's next flush fails.
    AgentFlushFailure,
    /// An agent stops for maintenance.
    AgentMaintenance,
    /// A machine loses power.
    MachinePowerLoss,
    /// A machine's disk is rolled back to an earlier state.
    DiskRollback,
    /// A machine is paused, like a suspended VM.
    Freeze,
    /// A shim crashes.
    ShimCrash,
    /// A coordinator's wall clock jumps.
    WallClockJump,
    /// A new coordinator replaces an existing one.
    MemberReplacement,
    /// A coordinator writes a snapshot and compacts its log.
    LogCompaction,
    /// A machine's resources shrink or grow.
    InventoryChange,
    /// A machine starts failing every preparation, or recovers if it already does.
    BrokenMachine,
    /// All coordinators stop at the same time.
    AllMembersDown,
    /// Coordinators are overloaded.
    Overload,
}

/// The kinds of faults that any seed may draw: all except `Overload`, which `scenario.rs` adds for
/// certain seeds only. The order affects which kinds a seed draws.
pub const GENERAL_FAULT_KINDS: [FaultKind; 27] = [
    FaultKind::MemberCrash,
    FaultKind::MemberPowerLoss,
    FaultKind::MemberPartition,
    FaultKind::OneWayLinkDown,
    FaultKind::LeaderLinkDown,
    FaultKind::SingleMemberReachable,
    FaultKind::NetworkSplit,
    FaultKind::MachinePartition,
    FaultKind::MassPartition,
    FaultKind::LossyNetwork,
    FaultKind::SlowDisk,
    FaultKind::MemberFlushFailure,
    FaultKind::RivalCampaigns,
    FaultKind::AgentFlushFailure,
    FaultKind::AgentCrash,
    FaultKind::AgentCrashBetweenActions,
    FaultKind::AgentMaintenance,
    FaultKind::MachinePowerLoss,
    FaultKind::DiskRollback,
    FaultKind::Freeze,
    FaultKind::ShimCrash,
    FaultKind::WallClockJump,
    FaultKind::MemberReplacement,
    FaultKind::LogCompaction,
    FaultKind::InventoryChange,
    FaultKind::BrokenMachine,
    FaultKind::AllMembersDown,
];

impl World {
    /// Injects the next fault, or performs a scheduled recovery or follow-up of an earlier one.
    pub fn on_fault_event(&mut self, fault: FaultEvent) {
        match fault {
            FaultEvent::InjectNext => {
                if self.phase == Phase::InjectingFaults {
                    let kind = self.fault_rng.pick(&self.scenario.fault_kinds);
                    self.stats.faults_injected += 1;
                    self.write_trace(|_| format!("fault: {kind:?}"));
                    self.inject_fault(kind);
                    let wait_us =
                        self.fault_rng.log_uniform(300, self.scenario.fault_interval_max_ms)
                            * US_PER_MS;
                    self.schedule_after(wait_us, Event::Fault(FaultEvent::InjectNext));
                }
            }
            FaultEvent::HealPartition(partition_id) => self.net.heal_partition(partition_id),
            FaultEvent::StartMember(member_index) => self.start_member(member_index),
            FaultEvent::BootMachine(machine_index) => self.boot_machine(machine_index),
            FaultEvent::ThawMachine(machine_index) => self.thaw_machine(machine_index),
            FaultEvent::StartAgent(machine_index) => self.start_agent(machine_index),
            FaultEvent::Campaign(member_index) => {
                self.rival_candidates = None;
                self.campaign(member_index);
            }
            FaultEvent::RestoreDiskSpeed(member_index) => {
                self.members[member_index].disk_slowdown_factor = 1
            }
            // Nothing is left to do here. The simulator updates its record of the machines' faults
            // after every fault event, and this event exists only to trigger that update.
            FaultEvent::MaintenanceExpired => {}
            FaultEvent::EndOverload => self.overload.end(),
            FaultEvent::EndLossyNetwork => {
                self.net.loss_permille = 0;
                self.net.duplication_permille = 0;
                self.net.delay_range_us = NORMAL_DELAY_RANGE_US;
            }
        }
    }

    fn draw_duration_us(&mut self, min_ms: u64, max_ms: u64) -> Micros {
        self.fault_rng.log_uniform(min_ms, max_ms) * US_PER_MS
    }

    /// Called whenever a coordinator wins an election. If the winner is the first candidate of a
    /// `RivalCampaigns` fault, continues that fault: partitions the winner, and starts the second
    /// candidate's election before the voters receive the winner's first log entry.
    ///
    /// Leaders are ordered by (term, coordinator id), so the second candidate can then win the same
    /// term. Random timing alone rarely produces that.
    pub fn maybe_start_rival_election(&mut self, winner_index: usize) {
        let Some((_, rival_index)) =
            self.rival_candidates.take_if(|(candidate_index, _)| *candidate_index == winner_index)
        else {
            return;
        };
        if self.phase == Phase::InjectingFaults {
            let other_members =
                (0..self.members.len()).filter(|index| *index != winner_index).map(Party::Member);
            self.partition_temporarily(
                bidirectional_links(Party::Member(winner_index), other_members),
                RIVAL_PARTITION_MS_MAX,
            );
            self.campaign(rival_index);
        }
    }

    /// Blocks the directed links for a random time of up to `duration_ms_max`, and records a fault
    /// for each machine at an end of one.
    fn partition_temporarily(&mut self, links: Vec<(Party, Party)>, duration_ms_max: u64) {
        for (from, to) in &links {
            for party in [from, to] {
                if let Party::Machine(machine_index) = party {
                    self.ground_truth.record_fault(*machine_index, self.now_us);
                }
            }
        }
        let partition_id = self.net.add_partition(links);
        let duration_us = self.draw_duration_us(200, duration_ms_max);
        self.schedule_after(duration_us, Event::Fault(FaultEvent::HealPartition(partition_id)));
    }

    /// Picks a coordinator, preferring the leader.
    fn pick_member_index(&mut self) -> usize {
        let leader_index = self.members.iter().position(Member::has_leader_role);
        let random_index = self.fault_rng.below(self.members.len() as u64) as usize;
        if self.fault_rng.chance_permille(500) {
            leader_index.unwrap_or(random_index)
        } else {
            random_index
        }
    }

    /// Picks a machine, preferring those on which ranks are running.
    fn pick_machine_index(&mut self) -> usize {
        let busy_machines: Vec<usize> = self
            .ground_truth
            .running_executions()
            .map(|execution| execution.machine_index)
            .collect();
        if !busy_machines.is_empty() && self.fault_rng.chance_permille(600) {
            return self.fault_rng.pick(&busy_machines);
        }
        self.fault_rng.below(self.machines.len() as u64) as usize
    }

    // One arm for each kind of fault.
    #[allow(clippy::too_many_lines)]
    fn inject_fault(&mut self, kind: FaultKind) {
        let outage_max_ms = self.scenario.outage_max_ms;
        match kind {
            FaultKind::MemberCrash | FaultKind::MemberPowerLoss => {
                let member_index = self.pick_member_index();
                let is_power_loss = kind == FaultKind::MemberPowerLoss;
                self.take_member_down(
                    member_index,
                    if is_power_loss { StopCause::PowerLoss } else { StopCause::Crash },
                );
            }
            FaultKind::AllMembersDown => {
                let stop_cause = if self.fault_rng.chance_permille(300) {
                    StopCause::PowerLoss
                } else {
                    StopCause::Crash
                };
                let wait_us = self.draw_duration_us(100, outage_max_ms);
                for member_index in 0..self.members.len() {
                    self.take_member_down_for(member_index, stop_cause, wait_us);
                }
            }
            FaultKind::MemberPartition => {
                let member_index = self.pick_member_index();
                let other_parties = self
                    .parties()
                    .into_iter()
                    .filter(|party| *party != Party::Member(member_index));
                let links = bidirectional_links(Party::Member(member_index), other_parties);
                self.partition_temporarily(links, outage_max_ms);
            }
            FaultKind::OneWayLinkDown => {
                let member = Party::Member(self.pick_member_index());
                let parties = self.parties();
                let peer = self.fault_rng.pick(&parties);
                let link = if self.fault_rng.chance_permille(500) {
                    (member, peer)
                } else {
                    (peer, member)
                };
                self.partition_temporarily(vec![link], outage_max_ms);
            }
            FaultKind::LeaderLinkDown => {
                let leader_index =
                    self.members.iter().position(Member::has_leader_role).unwrap_or(0);
                let leader = Party::Member(leader_index);
                let machine = Party::Machine(self.pick_machine_index());
                let from_leader = (leader, machine);
                let to_leader = (machine, leader);
                let choices: [&[_]; 3] = [&[from_leader], &[to_leader], &[from_leader, to_leader]];
                let links = self.fault_rng.pick(&choices).to_vec();
                let partition_id = self.net.add_partition(links);
                let wait_us = self.fault_rng.between(outage_max_ms / 2, outage_max_ms) * US_PER_MS;
                self.schedule_after(wait_us, Event::Fault(FaultEvent::HealPartition(partition_id)));
            }
            FaultKind::SingleMemberReachable => {
                let machine_index = self.pick_machine_index();
                let reachable_index = self.pick_member_index();
                let unreachable_members =
                    (0..self.members.len()).filter(|index| *index != reachable_index);
                let links = bidirectional_links(
                    Party::Machine(machine_index),
                    unreachable_members.map(Party::Member),
                );
                let partition_id = self.net.add_partition(links);
                let wait_us = self.fault_rng.between(outage_max_ms / 2, outage_max_ms) * US_PER_MS;
                self.schedule_after(wait_us, Event::Fault(FaultEvent::HealPartition(partition_id)));
            }
            FaultKind::NetworkSplit => {
                let mut first_half = Vec::new();
                let mut second_half = Vec::new();
                for party in self.parties() {
                    if self.fault_rng.chance_permille(500) {
                        first_half.push(party)
                    } else {
                        second_half.push(party)
                    }
                }
                let links = first_half
                    .into_iter()
                    .flat_map(|party| bidirectional_links(party, second_half.iter().copied()));
                let links = links.collect();
                self.partition_temporarily(links, outage_max_ms / 4);
            }
            FaultKind::MachinePartition => {
                let machine_index = self.pick_machine_index();
                // A partial partition separates the machine from only some coordinators.
                let partial_permille = if self.scenario.stresses_leases { 800 } else { 300 };
                let is_partial = self.fault_rng.chance_permille(partial_permille);
                let members = (0..self.members.len()).map(Party::Member);
                let members: Vec<_> = members
                    .filter(|_| !is_partial || self.fault_rng.chance_permille(600))
                    .collect();
                let links = bidirectional_links(Party::Machine(machine_index), members.into_iter());
                self.ground_truth.record_local_fault(machine_index, self.now_us);
                if self.scenario.should_grow {
                    // In a cluster that grows from one coordinator, make the partition long: it
                    // must outlast the fence time of a cluster with several coordinators.
                    let partition_id = self.net.add_partition(links);
                    let wait_us =
                        self.fault_rng.between(outage_max_ms / 2, outage_max_ms) * US_PER_MS;
                    return self.schedule_after(
                        wait_us,
                        Event::Fault(FaultEvent::HealPartition(partition_id)),
                    );
                }
                self.partition_temporarily(links, outage_max_ms);
            }
            FaultKind::MassPartition => {
                let isolated_permille = self.fault_rng.between(300, 900);
                let machines = (0..self.machines.len()).map(Party::Machine);
                let (isolated_machines, mut other_side): (Vec<_>, Vec<_>) =
                    machines.partition(|_| self.fault_rng.chance_permille(isolated_permille));
                // In half of the cases, the isolated machines still reach the other machines.
                if self.fault_rng.chance_permille(500) {
                    other_side.clear();
                }
                other_side.extend((0..self.members.len()).map(Party::Member));
                let links = isolated_machines
                    .into_iter()
                    .flat_map(|machine| bidirectional_links(machine, other_side.iter().copied()));
                self.partition_temporarily(links.collect(), outage_max_ms);
            }
            FaultKind::LossyNetwork => {
                self.net.loss_permille = self.fault_rng.pick(&[0, 20, 150]);
                self.net.duplication_permille = self.fault_rng.pick(&[0, 50, 200]);
                self.net.delay_range_us = (200, self.fault_rng.pick(&[20, 300, 2_500]) * US_PER_MS);
                let wait_us = self.draw_duration_us(500, 12_000);
                self.schedule_after(wait_us, Event::Fault(FaultEvent::EndLossyNetwork));
                for machine_index in 0..self.machines.len() {
                    self.ground_truth.record_fault(machine_index, self.now_us);
                }
            }
            FaultKind::SlowDisk => {
                let member_index = self.pick_member_index();
                self.members[member_index].disk_slowdown_factor =
                    self.fault_rng.pick(&[10, 60, 200]);
                let wait_us = self.draw_duration_us(500, 10_000);
                self.schedule_after(
                    wait_us,
                    Event::Fault(FaultEvent::RestoreDiskSpeed(member_index)),
                );
            }
            FaultKind::MemberFlushFailure => {
                let member_index = self.pick_member_index();
                self.members[member_index].should_fail_flush = self.members[member_index].is_up;
            }
            FaultKind::RivalCampaigns => {
                // The second candidate receives nothing from the first. Leaders are ordered by
                // (term, coordinator id), so it can then win the same term if its id is higher.
                let first_index = self.pick_member_index();
                let second_index = self.pick_member_index();
                if first_index != second_index {
                    self.partition_temporarily(
                        bidirectional_links(
                            Party::Member(first_index),
                            [Party::Member(second_index)].into_iter(),
                        ),
                        RIVAL_PARTITION_MS_MAX,
                    );
                }
                self.rival_candidates = (self.members[first_index].id
                    < self.members[second_index].id)
                    .then_some((first_index, second_index));
                self.campaign(first_index);
                let wait_us = self.draw_duration_us(5, 120);
                self.schedule_after(wait_us, Event::Fault(FaultEvent::Campaign(second_index)));
            }
            FaultKind::AgentCrash => {
                let machine_index = self.pick_machine_index();
                self.ground_truth.record_local_fault(machine_index, self.now_us);
                self.crash_agent(machine_index);
            }
            FaultKind::AgentCrashBetweenActions => {
                let machine_index = self.pick_machine_index();
                let action_count = self.fault_rng.below(6);
                self.ground_truth.record_local_fault(machine_index, self.now_us);
                if let Some(agent) = &mut self.machines[machine_index].agent {
                    agent.actions_until_crash = Some(action_count);
                }
            }
            FaultKind::AgentFlushFailure => {
                let machine_index = self.pick_machine_index();
                self.ground_truth.record_local_fault(machine_index, self.now_us);
                if let Some(agent) = &mut self.machines[machine_index].agent {
                    agent.should_fail_flush = true;
                }
            }
            FaultKind::AgentMaintenance => {
                let machine_index = self.pick_machine_index();
                self.ground_truth.record_local_fault(machine_index, self.now_us);
                self.request_maintenance(machine_index);
            }
            FaultKind::MachinePowerLoss => {
                let machine_index = self.pick_machine_index();
                self.ground_truth.record_local_fault(machine_index, self.now_us);
                if self.machines[machine_index].power == PowerState::On {
                    self.cut_power(machine_index);
                    let wait_us = self.draw_duration_us(1_500, outage_max_ms);
                    self.schedule_after(
                        wait_us,
                        Event::Fault(FaultEvent::BootMachine(machine_index)),
                    );
                }
            }
            FaultKind::DiskRollback => {
                let machine_index = self.pick_machine_index();
                self.ground_truth.record_local_fault(machine_index, self.now_us);
                self.roll_back_disk(machine_index);
            }
            FaultKind::Freeze => {
                let machine_index = self.pick_machine_index();
                if self.machines[machine_index].power == PowerState::On {
                    self.ground_truth.record_local_fault(machine_index, self.now_us);
                    self.freeze_machine(machine_index);
                    let wait_us = self.draw_duration_us(300, outage_max_ms);
                    self.schedule_after(
                        wait_us,
                        Event::Fault(FaultEvent::ThawMachine(machine_index)),
                    );
                }
            }
            FaultKind::ShimCrash => {
                let machine_index = self.pick_machine_index();
                self.ground_truth.record_local_fault(machine_index, self.now_us);
                let assignment_ids: Vec<_> =
                    self.machines[machine_index].shims.keys().copied().collect();
                if !assignment_ids.is_empty()
                    && self.machines[machine_index].power == PowerState::On
                {
                    let id = self.fault_rng.pick(&assignment_ids);
                    self.crash_shim(machine_index, id);
                }
            }
            FaultKind::WallClockJump => {
                let member_index = self.pick_member_index();
                let hour_ms = 3_600_000;
                let year_ms = 8_766 * hour_ms;
                let offsets_ms = [-10 * year_ms, -hour_ms, 0, 7_000, hour_ms, 30 * year_ms];
                let offset_ms = self.fault_rng.pick(&offsets_ms);
                self.members[member_index].clock.set_wall_offset(offset_ms);
                self.record_coverage("wall clock jumped");
            }
            FaultKind::Overload => self.start_overload(),
            FaultKind::MemberReplacement => self.replace_member(),
            FaultKind::LogCompaction => {
                let member_index = self.pick_member_index();
                self.take_snapshot(member_index);
            }
            FaultKind::InventoryChange => {
                let machine_index = self.pick_machine_index();
                self.change_inventory_randomly(machine_index);
            }
            FaultKind::BrokenMachine => {
                let machine_index = self.pick_machine_index();
                self.ground_truth.record_local_fault(machine_index, self.now_us);
                // Toggles the machine between broken and healthy.
                if !self.ground_truth.broken_machines.remove(&machine_index) {
                    self.ground_truth.broken_machines.insert(machine_index);
                }
            }
        }
    }

    /// Stops a coordinator, and restarts it after a random time.
    pub fn take_member_down(&mut self, member_index: usize, stop_cause: StopCause) {
        let downtime_us = self.draw_duration_us(100, self.scenario.outage_max_ms / 2);
        self.take_member_down_for(member_index, stop_cause, downtime_us);
    }

    fn take_member_down_for(
        &mut self,
        member_index: usize,
        stop_cause: StopCause,
        downtime_us: Micros,
    ) {
        if self.members[member_index].is_up {
            self.stop_member(member_index, stop_cause);
            self.schedule_after(downtime_us, Event::Fault(FaultEvent::StartMember(member_index)));
        }
    }

    /// Starts replacing a random coordinator with an *unused* one, which has never run. Does
    /// nothing while a membership change is in progress.
    fn replace_member(&mut self) {
        let unused_index =
            self.members.iter().position(|member| !member.is_in_cluster && member.start_count == 0);
        let (Some(new_index), None) = (unused_index, self.pending_member_change) else { return };
        let old_index = self.fault_rng.below(self.members.len() as u64) as usize;
        // A cluster that is still growing needs all of its unused coordinators.
        if !self.members[old_index].is_in_cluster
            || self.members_in_cluster_count() < GROWN_VOTER_COUNT
        {
            return;
        }
        self.add_member_to_cluster(new_index, Some(old_index));
    }

    /// Adds a coordinator to a cluster that is still below its target size, if growth is due and no
    /// membership change is in progress.
    pub fn grow_cluster_if_due(&mut self) {
        let is_due = self.now_us > self.scenario.grow_at_ms * US_PER_MS;
        let unused_index =
            self.members.iter().position(|member| !member.is_in_cluster && member.start_count == 0);
        if let (Some(new_index), None) = (unused_index, self.pending_member_change)
            && is_due
            && self.members_in_cluster_count() < GROWN_VOTER_COUNT
        {
            self.add_member_to_cluster(new_index, None);
        }
    }

    fn members_in_cluster_count(&self) -> usize {
        self.members.iter().filter(|member| member.is_in_cluster).count()
    }

    /// Adds an unused coordinator to the cluster, and starts it. The leader makes it a voter once
    /// it has caught up.
    fn add_member_to_cluster(&mut self, new_index: usize, replaced_index: Option<usize>) {
        self.members[new_index].is_in_cluster = true;
        self.start_member(new_index);
        self.pending_member_change = Some((new_index, replaced_index));
    }

    /// Ends all faults, and restarts every stopped coordinator, machine and agent.
    pub fn heal_all_faults(&mut self) {
        self.net.heal_all();
        self.overload.end();
        self.ground_truth.broken_machines.clear();
        for member_index in 0..self.members.len() {
            self.members[member_index].disk_slowdown_factor = 1;
            self.members[member_index].should_fail_flush = false;
            self.members[member_index].clock.set_wall_offset(0);
            if self.members[member_index].is_in_cluster {
                self.start_member(member_index);
            }
        }
        for machine_index in 0..self.machines.len() {
            self.set_inventory_change(machine_index, InventoryChange::NONE);
            self.thaw_machine(machine_index);
            self.boot_machine(machine_index);
            self.start_agent(machine_index);
            if let Some(agent) = &mut self.machines[machine_index].agent {
                agent.actions_until_crash = None;
                agent.should_fail_flush = false;
            }
        }
    }

    fn parties(&self) -> Vec<Party> {
        let members = (0..self.members.len()).map(Party::Member);
        let machines = (0..self.machines.len()).map(Party::Machine);
        members.chain(machines).chain((0..self.clients.len()).map(Party::Client)).collect()
    }

    /// Delivers a message to its recipient.
    pub fn deliver_message(&mut self, from: Party, to: Party, message: Message) {
        match to {
            Party::Member(member_index) => {
                if self.members[member_index].is_up {
                    self.measure_overload(member_index);
                    self.deliver_to_member(member_index, from, message);
                }
            }
            Party::Machine(machine_index) => self.deliver_to_machine(machine_index, from, message),
            Party::Client(client_index) => {
                if let Message::ClientResponse { request, result, leader_hint } = message {
                    self.on_client_response(client_index, request, result, leader_hint);
                }
            }
        }
    }
}

impl Member {
    /// Whether the coordinator is up and has the leader's role, even if it has not yet applied the
    /// first log entry of its term.
    fn has_leader_role(&self) -> bool {
        self.is_up && matches!(self.role, Role::Leader(_))
    }
}

/// The directed links in both directions between `party` and each of `peers`.
fn bidirectional_links(party: Party, peers: impl Iterator<Item = Party>) -> Vec<(Party, Party)> {
    peers.flat_map(|peer| [(party, peer), (peer, party)]).collect()
}
