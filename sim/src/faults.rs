//! Fault injection: which component fails, when, and for how long. Each seed enables a random
//! subset of the fault kinds, so that rare combinations occur (swarm testing: Groce et al. 2012).

use crate::clock::{MS, Us};
use crate::inventory::Change;
use crate::machine::Power;
use crate::member::{Member, Role, Stop};
use crate::message::{Event, Fault, Message, Party};
use crate::net::NORMAL_DELAY_RANGE_US;
use crate::scenario::VOTERS_LEAST;
use crate::world::{Phase, World};

/// The longest partition that keeps two rival candidates apart.
const RIVAL_PARTITION_MS_MAX: u64 = 800;

/// A kind of fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A coordinator's process crashes. Its page cache survives.
    MemberCrash,
    /// A coordinator loses power, and with it unflushed writes.
    MemberPower,
    /// A coordinator is partitioned from all other parties.
    MemberCut,
    /// One direction of one of a coordinator's links is blocked.
    OneWay,
    /// The link between a machine and the leader is blocked for a long time, in one or both
    /// directions.
    Link,
    /// A machine reaches only one coordinator, for a long time.
    OneLink,
    /// The network splits into two random halves.
    Halves,
    /// One machine is partitioned from some or all coordinators.
    MachineCut,
    /// Many machines are partitioned from the coordinators together.
    MassCut,
    /// Messages are dropped, delayed and duplicated.
    Storm,
    /// A coordinator's disk becomes slow.
    SlowDisk,
    /// A coordinator's next flush fails.
    DiskFails,
    /// Two coordinators start an election at almost the same time.
    Campaigns,
    /// An agent crashes immediately.
    AgentCrash,
    /// An agent crashes between two of its next actions.
    AgentCrashSoon,
    /// An agent's next flush fails.
    AgentDiskFails,
    /// An agent stops for maintenance.
    AgentLeave,
    /// A machine loses power.
    MachinePower,
    /// A machine's disk is rolled back to an earlier state.
    PutBack,
    /// A machine is paused, like a suspended VM.
    Freeze,
    /// A shim crashes.
    ShimCrash,
    /// A coordinator's wall clock jumps.
    WallJump,
    /// A spare coordinator replaces an existing one.
    Replace,
    /// A coordinator writes a snapshot and compacts its log.
    Compact,
    /// A machine's resources shrink or grow.
    Change,
    /// A machine starts failing every preparation, or recovers if it already does.
    BadMachine,
    /// All coordinators stop at the same time.
    Blackout,
}

/// Every kind of fault. The order affects which kinds a seed draws.
pub const KINDS: [Kind; 27] = [
    Kind::MemberCrash,
    Kind::MemberPower,
    Kind::MemberCut,
    Kind::OneWay,
    Kind::Link,
    Kind::OneLink,
    Kind::Halves,
    Kind::MachineCut,
    Kind::MassCut,
    Kind::Storm,
    Kind::SlowDisk,
    Kind::DiskFails,
    Kind::Campaigns,
    Kind::AgentDiskFails,
    Kind::AgentCrash,
    Kind::AgentCrashSoon,
    Kind::AgentLeave,
    Kind::MachinePower,
    Kind::PutBack,
    Kind::Freeze,
    Kind::ShimCrash,
    Kind::WallJump,
    Kind::Replace,
    Kind::Compact,
    Kind::Change,
    Kind::BadMachine,
    Kind::Blackout,
];

impl World {
    /// Injects the next fault, or performs a scheduled recovery or follow-up of an earlier one.
    pub fn on_fault(&mut self, fault: Fault) {
        match fault {
            Fault::Next => {
                if self.phase == Phase::Busy {
                    let kind = self.rng_faults.pick(&self.scenario.kinds);
                    self.stats.faults += 1;
                    self.note(|_| format!("fault: {kind:?}"));
                    self.inject(kind);
                    let wait_us = self.rng_faults.magnitude(300, self.scenario.calm_ms) * MS;
                    self.after(wait_us, Event::Fault(Fault::Next));
                }
            }
            Fault::Mend(partition_id) => self.net.mend(partition_id),
            Fault::MemberUp(member_index) => self.start_member(member_index),
            Fault::MachineUp(machine_index) => self.boot_machine(machine_index),
            Fault::Thaw(machine_index) => self.thaw(machine_index),
            Fault::AgentUp(machine_index) => self.start_agent(machine_index),
            Fault::Campaign(member_index) => {
                self.rivals = None;
                self.campaign(member_index);
            }
            Fault::DiskFast(member_index) => self.members[member_index].disk_factor = 1,
            Fault::LeaveOver => {}
            Fault::Calm => {
                self.net.loss = 0;
                self.net.repeat = 0;
                self.net.delay_us = NORMAL_DELAY_RANGE_US;
            }
        }
    }

    fn lasting_us(&mut self, min_ms: u64, max_ms: u64) -> Us {
        self.rng_faults.magnitude(min_ms, max_ms) * MS
    }

    /// Lets the rival of a new leader campaign before the voters receive that leader's first entry.
    /// Only then can both win the same term, and chance alone rarely hits that moment.
    pub fn start_rival_of(&mut self, winner_index: usize) {
        let Some((_, rival_index)) =
            self.rivals.take_if(|(candidate_index, _)| *candidate_index == winner_index)
        else {
            return;
        };
        if self.phase == Phase::Busy {
            let other_members =
                (0..self.members.len()).filter(|index| *index != winner_index).map(Party::Member);
            self.cut_for(
                both_ways(Party::Member(winner_index), other_members),
                RIVAL_PARTITION_MS_MAX,
            );
            self.campaign(rival_index);
        }
    }

    /// Blocks the directed links for a random time of up to `duration_ms_max`.
    fn cut_for(&mut self, links: Vec<(Party, Party)>, duration_ms_max: u64) {
        for (from, to) in &links {
            for party in [from, to] {
                if let Party::Machine(machine_index) = party {
                    self.truth.broke(*machine_index, self.now_us);
                }
            }
        }
        let partition_id = self.net.cut(links);
        let wait_us = self.lasting_us(200, duration_ms_max);
        self.after(wait_us, Event::Fault(Fault::Mend(partition_id)));
    }

    /// Picks a coordinator, preferring the leader.
    fn some_member(&mut self) -> usize {
        let leader_index = self.members.iter().position(Member::leads_now);
        let random_index = self.rng_faults.below(self.members.len() as u64) as usize;
        if self.rng_faults.chance(500) {
            leader_index.unwrap_or(random_index)
        } else {
            random_index
        }
    }

    /// Picks a machine, preferring those on which ranks are running.
    fn some_machine(&mut self) -> usize {
        let busy_machines: Vec<usize> =
            self.truth.running().map(|execution| execution.machine).collect();
        if !busy_machines.is_empty() && self.rng_faults.chance(600) {
            return self.rng_faults.pick(&busy_machines);
        }
        self.rng_faults.below(self.machines.len() as u64) as usize
    }

    // One arm for each kind of fault.
    #[allow(clippy::too_many_lines)]
    fn inject(&mut self, kind: Kind) {
        let outage_ms = self.scenario.outage_ms;
        match kind {
            Kind::MemberCrash | Kind::MemberPower => {
                let member_index = self.some_member();
                let is_power_loss = kind == Kind::MemberPower;
                self.take_member_down(
                    member_index,
                    if is_power_loss { Stop::Power } else { Stop::Crash },
                );
            }
            Kind::Blackout => {
                let stop_cause =
                    if self.rng_faults.chance(300) { Stop::Power } else { Stop::Crash };
                let wait_us = self.lasting_us(100, outage_ms);
                for member_index in 0..self.members.len() {
                    self.take_member_down_for(member_index, stop_cause, wait_us);
                }
            }
            Kind::MemberCut => {
                let member_index = self.some_member();
                let other_parties = self
                    .parties()
                    .into_iter()
                    .filter(|party| *party != Party::Member(member_index));
                let links = both_ways(Party::Member(member_index), other_parties);
                self.cut_for(links, outage_ms);
            }
            Kind::OneWay => {
                let member = Party::Member(self.some_member());
                let parties = self.parties();
                let peer = self.rng_faults.pick(&parties);
                let link =
                    if self.rng_faults.chance(500) { (member, peer) } else { (peer, member) };
                self.cut_for(vec![link], outage_ms);
            }
            Kind::Link => {
                let leader_index = self.members.iter().position(Member::leads_now).unwrap_or(0);
                let leader = Party::Member(leader_index);
                let machine = Party::Machine(self.some_machine());
                let from_leader = (leader, machine);
                let to_leader = (machine, leader);
                let choices: [&[_]; 3] = [&[from_leader], &[to_leader], &[from_leader, to_leader]];
                let links = self.rng_faults.pick(&choices).to_vec();
                let partition_id = self.net.cut(links);
                let wait_us = self.rng_faults.between(outage_ms / 2, outage_ms) * MS;
                self.after(wait_us, Event::Fault(Fault::Mend(partition_id)));
            }
            Kind::OneLink => {
                let machine_index = self.some_machine();
                let reachable_index = self.some_member();
                let unreachable_members =
                    (0..self.members.len()).filter(|index| *index != reachable_index);
                let links = both_ways(
                    Party::Machine(machine_index),
                    unreachable_members.map(Party::Member),
                );
                let partition_id = self.net.cut(links);
                let wait_us = self.rng_faults.between(outage_ms / 2, outage_ms) * MS;
                self.after(wait_us, Event::Fault(Fault::Mend(partition_id)));
            }
            Kind::Halves => {
                let mut first_half = Vec::new();
                let mut second_half = Vec::new();
                for party in self.parties() {
                    if self.rng_faults.chance(500) {
                        first_half.push(party)
                    } else {
                        second_half.push(party)
                    }
                }
                let links = first_half
                    .into_iter()
                    .flat_map(|party| both_ways(party, second_half.iter().copied()));
                let links = links.collect();
                self.cut_for(links, outage_ms / 4);
            }
            Kind::MachineCut => {
                let machine_index = self.some_machine();
                let partial_permille = if self.scenario.lease_trouble { 800 } else { 300 };
                let is_partial = self.rng_faults.chance(partial_permille);
                let members = (0..self.members.len()).map(Party::Member);
                let members: Vec<_> =
                    members.filter(|_| !is_partial || self.rng_faults.chance(600)).collect();
                let links = both_ways(Party::Machine(machine_index), members.into_iter());
                self.truth.broke_alone(machine_index, self.now_us);
                if self.scenario.grows {
                    // Long enough to exceed the fence time of a cluster with several coordinators.
                    let partition_id = self.net.cut(links);
                    let wait_us = self.rng_faults.between(outage_ms / 2, outage_ms) * MS;
                    return self.after(wait_us, Event::Fault(Fault::Mend(partition_id)));
                }
                self.cut_for(links, outage_ms);
            }
            Kind::MassCut => {
                let isolated_permille = self.rng_faults.between(300, 900);
                let machines = (0..self.machines.len()).map(Party::Machine);
                let (isolated_machines, mut other_side): (Vec<_>, Vec<_>) =
                    machines.partition(|_| self.rng_faults.chance(isolated_permille));
                // In half of the cases, the isolated machines still reach the other machines.
                if self.rng_faults.chance(500) {
                    other_side.clear();
                }
                other_side.extend((0..self.members.len()).map(Party::Member));
                let links = isolated_machines
                    .into_iter()
                    .flat_map(|machine| both_ways(machine, other_side.iter().copied()));
                self.cut_for(links.collect(), outage_ms);
            }
            Kind::Storm => {
                self.net.loss = self.rng_faults.pick(&[0, 20, 150]);
                self.net.repeat = self.rng_faults.pick(&[0, 50, 200]);
                self.net.delay_us = (200, self.rng_faults.pick(&[20, 300, 2_500]) * MS);
                let wait_us = self.lasting_us(500, 12_000);
                self.after(wait_us, Event::Fault(Fault::Calm));
                for machine_index in 0..self.machines.len() {
                    self.truth.broke(machine_index, self.now_us);
                }
            }
            Kind::SlowDisk => {
                let member_index = self.some_member();
                self.members[member_index].disk_factor = self.rng_faults.pick(&[10, 60, 200]);
                let wait_us = self.lasting_us(500, 10_000);
                self.after(wait_us, Event::Fault(Fault::DiskFast(member_index)));
            }
            Kind::DiskFails => {
                let member_index = self.some_member();
                self.members[member_index].disk_fails = self.members[member_index].up;
            }
            Kind::Campaigns => {
                // The second candidate receives nothing from the first, so both may win the same
                // term.
                let first_index = self.some_member();
                let second_index = self.some_member();
                if first_index != second_index {
                    self.cut_for(
                        both_ways(
                            Party::Member(first_index),
                            [Party::Member(second_index)].into_iter(),
                        ),
                        RIVAL_PARTITION_MS_MAX,
                    );
                }
                self.rivals = (self.members[first_index].id < self.members[second_index].id)
                    .then_some((first_index, second_index));
                self.campaign(first_index);
                let wait_us = self.lasting_us(5, 120);
                self.after(wait_us, Event::Fault(Fault::Campaign(second_index)));
            }
            Kind::AgentCrash => {
                let machine_index = self.some_machine();
                self.truth.broke_alone(machine_index, self.now_us);
                self.crash_agent(machine_index);
            }
            Kind::AgentCrashSoon => {
                let machine_index = self.some_machine();
                let action_count = self.rng_faults.below(6);
                self.truth.broke_alone(machine_index, self.now_us);
                if let Some(host) = &mut self.machines[machine_index].agent {
                    host.crash_in = Some(action_count);
                }
            }
            Kind::AgentDiskFails => {
                let machine_index = self.some_machine();
                self.truth.broke_alone(machine_index, self.now_us);
                if let Some(host) = &mut self.machines[machine_index].agent {
                    host.flush_fails = true;
                }
            }
            Kind::AgentLeave => {
                let machine_index = self.some_machine();
                self.truth.broke_alone(machine_index, self.now_us);
                self.leave(machine_index);
            }
            Kind::MachinePower => {
                let machine_index = self.some_machine();
                self.truth.broke_alone(machine_index, self.now_us);
                if self.machines[machine_index].power == Power::On {
                    self.cut_power(machine_index);
                    let wait_us = self.lasting_us(1_500, outage_ms);
                    self.after(wait_us, Event::Fault(Fault::MachineUp(machine_index)));
                }
            }
            Kind::PutBack => {
                let machine_index = self.some_machine();
                self.truth.broke_alone(machine_index, self.now_us);
                self.put_back(machine_index);
            }
            Kind::Freeze => {
                let machine_index = self.some_machine();
                if self.machines[machine_index].power == Power::On {
                    self.truth.broke_alone(machine_index, self.now_us);
                    self.freeze(machine_index);
                    let wait_us = self.lasting_us(300, outage_ms);
                    self.after(wait_us, Event::Fault(Fault::Thaw(machine_index)));
                }
            }
            Kind::ShimCrash => {
                let machine_index = self.some_machine();
                self.truth.broke_alone(machine_index, self.now_us);
                let assignment_ids: Vec<_> =
                    self.machines[machine_index].shims.keys().copied().collect();
                if !assignment_ids.is_empty() && self.machines[machine_index].power == Power::On {
                    let id = self.rng_faults.pick(&assignment_ids);
                    self.crash_shim(machine_index, id);
                }
            }
            Kind::WallJump => {
                let member_index = self.some_member();
                let hour_ms = 3_600_000;
                let year_ms = 8_766 * hour_ms;
                let errors_ms = [-10 * year_ms, -hour_ms, 0, 7_000, hour_ms, 30 * year_ms];
                let error_ms = self.rng_faults.pick(&errors_ms);
                self.members[member_index].clock.set_wall_error(error_ms);
                self.reached("wall clock jumped");
            }
            Kind::Replace => self.replace_member(),
            Kind::Compact => {
                let member_index = self.some_member();
                self.take_snapshot(member_index);
            }
            Kind::Change => {
                let machine_index = self.some_machine();
                self.change_machine(machine_index);
            }
            Kind::BadMachine => {
                let machine_index = self.some_machine();
                self.truth.broke_alone(machine_index, self.now_us);
                if !self.truth.bad.remove(&machine_index) {
                    self.truth.bad.insert(machine_index);
                }
            }
        }
    }

    /// Stops a coordinator, and restarts it after a random time.
    pub fn take_member_down(&mut self, member_index: usize, stop_cause: Stop) {
        let downtime_us = self.lasting_us(100, self.scenario.outage_ms / 2);
        self.take_member_down_for(member_index, stop_cause, downtime_us);
    }

    fn take_member_down_for(&mut self, member_index: usize, stop_cause: Stop, downtime_us: Us) {
        if self.members[member_index].up {
            self.stop_member(member_index, stop_cause);
            self.after(downtime_us, Event::Fault(Fault::MemberUp(member_index)));
        }
    }

    /// Starts replacing a random coordinator with a spare one, unless a membership change is in
    /// progress.
    fn replace_member(&mut self) {
        let spare_index =
            self.members.iter().position(|member| !member.enrolled && member.life == 0);
        let (Some(new_index), None) = (spare_index, self.replacement) else { return };
        let old_index = self.rng_faults.below(self.members.len() as u64) as usize;
        // A cluster that is still growing needs all of its spare coordinators.
        if !self.members[old_index].enrolled || self.enrolled() < VOTERS_LEAST {
            return;
        }
        self.let_in(new_index, Some(old_index));
    }

    /// Adds a coordinator to a cluster that is still below its target size, if growth is due and no
    /// membership change is in progress.
    pub fn grow(&mut self) {
        let is_due = self.now_us > self.scenario.grows_from_ms * MS;
        let spare_index =
            self.members.iter().position(|member| !member.enrolled && member.life == 0);
        if let (Some(new_index), None) = (spare_index, self.replacement)
            && is_due
            && self.enrolled() < VOTERS_LEAST
        {
            self.let_in(new_index, None);
        }
    }

    fn enrolled(&self) -> usize {
        self.members.iter().filter(|member| member.enrolled).count()
    }

    /// Starts a spare coordinator. The leader makes it a voter once it has caught up.
    fn let_in(&mut self, new_index: usize, replaced_index: Option<usize>) {
        self.members[new_index].enrolled = true;
        self.start_member(new_index);
        self.replacement = Some((new_index, replaced_index));
    }

    /// Ends all faults, and restarts every stopped coordinator, machine and agent.
    pub fn heal(&mut self) {
        self.net.calm();
        self.truth.bad.clear();
        for member_index in 0..self.members.len() {
            self.members[member_index].disk_factor = 1;
            self.members[member_index].disk_fails = false;
            self.members[member_index].clock.set_wall_error(0);
            if self.members[member_index].enrolled {
                self.start_member(member_index);
            }
        }
        for machine_index in 0..self.machines.len() {
            self.tell_change(machine_index, Change::NONE);
            self.thaw(machine_index);
            self.boot_machine(machine_index);
            self.start_agent(machine_index);
            if let Some(host) = &mut self.machines[machine_index].agent {
                host.crash_in = None;
                host.flush_fails = false;
            }
        }
    }

    fn parties(&self) -> Vec<Party> {
        let members = (0..self.members.len()).map(Party::Member);
        let machines = (0..self.machines.len()).map(Party::Machine);
        members.chain(machines).chain((0..self.clients.len()).map(Party::Client)).collect()
    }

    /// Delivers a message to its recipient.
    pub fn on_arrive(&mut self, from: Party, to: Party, message: Message) {
        match to {
            Party::Member(member_index) => {
                if self.members[member_index].up {
                    self.member_hears(member_index, from, message);
                }
            }
            Party::Machine(machine_index) => self.machine_hears(machine_index, from, message),
            Party::Client(client_index) => {
                if let Message::Answer { request, answer: result, hint: leader_hint } = message {
                    self.on_answer(client_index, request, result, leader_hint);
                }
            }
        }
    }
}

impl Member {
    /// Whether the coordinator is up and has the leader's role, even if it has not yet applied its
    /// first entry.
    fn leads_now(&self) -> bool {
        self.up && matches!(self.role, Role::Leader(_))
    }
}

/// The directed links in both directions between `party` and each of `peers`.
fn both_ways(party: Party, peers: impl Iterator<Item = Party>) -> Vec<(Party, Party)> {
    peers.flat_map(|peer| [(party, peer), (peer, party)]).collect()
}
