//! The leader. It runs the scheduler and the autoscaler only when the state changes or a deadline
//! is reached. Its proposals commit after a delay, so they can become outdated or be lost.

use super::scenario::{MINUTE, SECOND};
use super::world::{Event, World};
use crate::rng::mix;
use yard_autoscaler::{Decisions, Request, decide};
use yard_common::id::{Incarnation, LogIndex, MachineId, TokenId};
use yard_core::command::{Actor, Cluster, Command};
use yard_core::provision::{Bootstrap, NewMachine, Order, ProvisionCommand, machine_name};
use yard_core::state::State;
use yard_scheduler::{Budget, Cache, Policy, plan};

/// The current leader. Individual coordinators are not modeled.
#[derive(Default)]
pub(super) struct Leader {
    pub(super) is_up: bool,
    pub(super) term: u64,
    /// The total by which restores have set the cluster's time back.
    pub(super) lost_ms: u64,
    /// Earlier states that can be restored.
    pub(super) backups: Vec<State>,
    /// The backup that the next leader starts from.
    pub(super) restoring: Option<State>,
    /// Uncommitted commands, and the applied index of the state from which they were computed.
    proposal: Option<(Vec<Command>, LogIndex)>,
    wake_ms: Option<u64>,
    cache: Cache,
}

/// A machine's join token and the hash of its secret. Any leader derives the same from the name.
pub(super) fn token_of(name: &str) -> (TokenId, [u8; 32]) {
    let hash = mix(&name.bytes().map(u64::from).collect::<Vec<_>>());
    (TokenId::from_u128(hash.into()), std::array::from_fn(|index| hash.to_le_bytes()[index % 8]))
}

impl World {
    /// Schedules a step of the leader after `delay_ms`, unless an earlier one is scheduled.
    pub(super) fn wake_leader(&mut self, delay_ms: u64) {
        let at_ms = self.now_ms + delay_ms;
        if self.leader.wake_ms.is_none_or(|scheduled_at_ms| at_ms < scheduled_at_ms) {
            self.leader.wake_ms = Some(at_ms);
            self.after(delay_ms, Event::Lead);
        }
    }

    /// Fires the timers that are due, or else proposes the autoscaler's decisions and a plan.
    pub(super) fn lead(&mut self) {
        let is_due = self.leader.wake_ms.take_if(|at_ms| *at_ms == self.now_ms).is_some();
        if !is_due || !self.leader.is_up || self.leader.proposal.is_some() {
            return;
        }
        let now_ms = self.cluster_ms();
        let next_timer_at_ms = self.state.timers.next_ms();
        if next_timer_at_ms.is_some_and(|at_ms| at_ms <= now_ms) {
            return self.must(Actor::Leader, &Command::Cluster(Cluster::Tick));
        }
        let decisions = decide(&self.state, now_ms);
        self.check_decisions(&decisions);
        let Decisions { commands, requests, next_ms: next_decision_at_ms } = decisions;
        let mut last_machine_id = self.state.machine_last;
        let orders =
            requests.into_iter().map(|request| self.complete(request, &mut last_machine_id));
        let mut commands: Vec<_> =
            commands.into_iter().chain(orders).map(Command::Provision).collect();
        let policy = Policy { chain_max: 1, ..Policy::default() };
        let planned = plan(&mut self.leader.cache, &self.state, now_ms, &policy, Budget::UNLIMITED);
        commands.extend((!planned.plan.is_empty()).then_some(Command::Plan(planned.plan)));
        if commands.is_empty() {
            if let Some(at_ms) = next_decision_at_ms.into_iter().chain(next_timer_at_ms).min() {
                self.wake_leader(at_ms.saturating_sub(now_ms).max(1));
            }
            return;
        }
        let is_slow = self.strikes("slow_commit", self.scenario.call_faults);
        let delay_ms = self.rng.magnitude(2, if is_slow { 10 * SECOND } else { 50 });
        self.leader.proposal = Some((commands, self.state.applied));
        self.after(delay_ms, Event::Commit(self.leader.term));
        if self.strikes("leader_dies_proposing", self.scenario.call_faults / 6) {
            self.depose();
        }
    }

    /// Commits the pending proposal if `term` is still current. Only an outdated proposal may be
    /// rejected.
    pub(super) fn commit(&mut self, term: u64) {
        let proposal = self.leader.proposal.take_if(|_| term == self.leader.term);
        let Some((commands, computed_at_index)) = proposal else { return };
        let is_current = computed_at_index == self.state.applied
            && self.state.timers.next_ms().is_none_or(|at_ms| at_ms > self.cluster_ms());
        for command in &commands {
            if is_current {
                self.must(Actor::Leader, command);
            } else if self.apply(Actor::Leader, command).is_err() {
                self.count("outdated_proposal");
            }
        }
    }

    /// Crashes the leader, and schedules an election. Its pending proposal is either committed or
    /// lost.
    pub(super) fn depose(&mut self) {
        if !self.leader.is_up {
            return;
        }
        self.count("leader_change");
        if self.rng.chance(500) {
            self.commit(self.leader.term);
        } else if self.leader.proposal.take().is_some() {
            self.count("lost_proposal");
        }
        self.leader.is_up = false;
        for instance_index in 0..self.providers.len() {
            let detection_delay_ms = self.fault_ms(10, 30 * SECOND);
            self.cut_provider(instance_index, detection_delay_ms);
        }
        let outage_ms = self.fault_ms(200, 20 * MINUTE);
        self.after(outage_ms, Event::Elected);
    }

    /// Starts a new leader, from a backup if a restore is pending.
    pub(super) fn elect(&mut self) {
        let restore_command = self.leader.restoring.take().map(|backup| {
            let incarnation = Incarnation(self.state.incarnation.0 + 1);
            self.note_restore(&backup);
            let backup_age_ms = self.cluster_ms() - backup.now_ms();
            self.leader.lost_ms += backup_age_ms;
            self.leader.backups.clear();
            self.state = backup;
            Cluster::Restored { incarnation, after_ms: backup_age_ms }
        });
        self.leader.cache = Cache::default();
        self.leader.is_up = true;
        self.leader.term += 1;
        for command in [Cluster::LeaderStarted].into_iter().chain(restore_command) {
            self.must(Actor::Leader, &Command::Cluster(command));
        }
        self.connect_providers();
    }

    /// Turns the autoscaler's request into an order, with machine names and join tokens. Advances
    /// `last_machine_id` past the ordered machines.
    fn complete(&mut self, request: Request, last_machine_id: &mut u64) -> ProvisionCommand {
        let Request { pool, offering, count, gang, workspace } = request;
        let new_machine = |_| {
            let name = machine_name(&self.state.pools[pool].name, self.rng.bits());
            let (token, secret_sha256) = token_of(&name);
            NewMachine { name, token, secret_sha256 }
        };
        let machines = (0..count).map(new_machine).collect();
        // The address differs for each leader, to check that a repeated create call still has the
        // same arguments.
        let servers = vec![format!("leader{}:7100", self.leader.term).into()];
        let bootstrap = Bootstrap { servers, ..Bootstrap::default() };
        let order = Order {
            pool,
            offering,
            gang,
            bootstrap,
            machines,
            after: MachineId(*last_machine_id),
            workspace,
        };
        *last_machine_id += u64::from(count);
        ProvisionCommand::Order(Box::new(order))
    }
}
