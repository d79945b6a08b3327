//! Faults of single machines, and how long they last. They may take attempts from jobs; nothing
//! else may.

use crate::clock::{SECOND, Us};
use crate::ground_truth::GroundTruth;
use crate::machine::Power;
use crate::message::Party;
use crate::world::World;
use yard_common::id::NodeId;

/// A kind of harm.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Most members do not hear its agent, it does not hear them, or nobody leads them.
    Silence,
    /// It loses its power, or its disk is put back.
    Boot,
    /// A shim dies.
    Shim,
    /// Its agent is away with leave: `strict` ranks live as long as the lease, and no longer.
    Away,
    /// Nothing can be prepared on it.
    Bad,
    /// Its agent contradicts itself, and the cluster takes in nothing of what it tells: a boot too.
    Odd,
}

/// A harm to one machine.
#[derive(Clone, Copy, Debug)]
pub struct MachineFault {
    /// Which.
    pub kind: Kind,
    /// When it began, or the one before it, if that had hardly ended.
    pub since_us: Us,
    /// When it began.
    pub from_us: Us,
    /// When it ended.
    pub until_us: Us,
}

/// Silences that are no further apart add up: a lease has no time to be renewed between them.
const BREATH_US: Us = 3 * SECOND;

/// A member that heard nothing may have promised the lease away: it answers again when the leader
/// has told of the next one.
const LIFT_US: Us = 5 * SECOND;

/// An agent that does not reach a member has found another way to it by then, if there is one.
const DETOUR_US: Us = 10 * SECOND;

impl GroundTruth {
    /// A machine is harmed in this way, or no more.
    fn harmed(&mut self, machine: usize, kind: Kind, is_so: bool) {
        let now_us = self.now_us;
        let all = self.harms.entry(machine).or_default();
        let last = all.iter_mut().rev().find(|harm| harm.kind == kind);
        let since_us = match last {
            Some(last) if last.until_us == Us::MAX => {
                if !is_so {
                    last.until_us = now_us;
                }
                return;
            }
            Some(last) if last.until_us + BREATH_US > now_us => last.since_us,
            Some(_) | None => now_us,
        };
        if is_so {
            all.push(MachineFault { kind, since_us, from_us: now_us, until_us: Us::MAX });
        }
    }

    /// A machine that is not heard was silent before, with leave: since then.
    fn silent_since(&mut self, machine: usize, since_us: Us) {
        let harms = self.harms.entry(machine).or_default();
        if let Some(last) = harms.iter_mut().rev().find(|harm| harm.kind == Kind::Silence) {
            last.since_us = last.since_us.min(since_us);
        }
    }

    /// Something happened to a machine that takes no time.
    pub fn hit(&mut self, machine: usize, kind: Kind) {
        self.harmed(machine, kind, true);
        self.harmed(machine, kind, false);
    }
}

impl World {
    /// Notes which machines are harmed now. To be asked whenever that may have changed.
    pub fn look_at_harm(&mut self) {
        let Some(latest) = self.latest_member() else {
            for at in 0..self.machines.len() {
                self.truth.harmed(at, Kind::Silence, true);
            }
            return;
        };
        // Without a leader nobody is told of a next lease.
        let is_led = self.members.iter().any(|member| member.up && member.leads());
        let membership = self.members[latest].disk.membership().clone();
        for at in 0..self.machines.len() {
            for member in 0..self.members.len() {
                if !self.is_heard_by(at, member) {
                    self.truth.unheard_us.insert((at, member), self.now_us);
                }
            }
            let is_heard = is_led
                && membership.is_majority(|id| {
                    let member = self.members.iter().position(|member| member.id == id);
                    let since_us = member.and_then(|by| self.truth.unheard_us.get(&(at, by)));
                    member.is_some() && since_us.is_none_or(|us| us + LIFT_US <= self.now_us)
                });
            self.truth.harmed(at, Kind::Silence, !is_heard);
            // Who does not come back in time is given up as its leave ends.
            if !is_heard && self.machines[at].left {
                self.truth.silent_since(at, self.machines[at].away_from_us);
            }
            let is_away = self.machines[at].left && self.machines[at].agent.is_none();
            self.truth.harmed(at, Kind::Away, is_away);
            let is_bad = self.truth.bad.contains(&at);
            self.truth.harmed(at, Kind::Bad, is_bad);
            let is_odd = self.machines[at].change.is_odd();
            self.truth.harmed(at, Kind::Odd, is_odd);
        }
    }

    /// Whether a member runs, and has read so much of its log again that it knows the node.
    fn answers(&self, at: usize, member: usize) -> bool {
        let member = &self.members[member];
        member.up && member.state.nodes.get(NodeId(at as u32)).is_some()
    }

    /// Whether there is a way between a machine and a member, through one other at most.
    fn has_way(&self, at: usize, member: usize) -> bool {
        self.are_linked(Party::Machine(at), Party::Member(member))
            || (0..self.members.len()).any(|through| self.carries(through, at, member))
    }

    /// Whether a member hears a machine: on the way that its agent takes, or on one that it should
    /// have found by now.
    fn is_heard_by(&mut self, at: usize, member: usize) -> bool {
        let machine = &self.machines[at];
        let runs = machine.power == Power::On
            && (machine.agent.is_some() || self.now_us < machine.away_until_us);
        if !runs || self.net.is_rough() || !self.answers(at, member) {
            self.truth.lost_way_us.remove(&(at, member));
            return false;
        }
        let from = Party::Machine(at);
        let to = Party::Member(member);
        let reaches = match self.carrier(from, to) {
            Some(through) => self.carries(through, at, member),
            None => self.are_linked(from, to),
        };
        if reaches || !self.has_way(at, member) {
            self.truth.lost_way_us.remove(&(at, member));
            return reaches;
        }
        let now_us = self.now_us;
        let since_us = *self.truth.lost_way_us.entry((at, member)).or_insert(now_us);
        since_us + DETOUR_US < now_us
    }
}
