//! The leader. It runs the scheduler and the autoscaler only when the state changes or a deadline
//! is reached. Its proposals commit after a delay, so they can become outdated or be lost.

use super::scenario::{MINUTE_MS, SECOND_MS};
use super::world::{Event, World};
use crate::rng::hash_words;
use yard_autoscaler::{Decisions, OrderRequest, decide};
use yard_common::id::{Incarnation, LogIndex, MachineId, TokenId};
use yard_core::command::{Actor, ClusterCommand, Command};
use yard_core::provision::{
    FirstBootInputs, NewMachine, Order, ProvisionCommand, generate_machine_name,
};
use yard_core::state::State;
use yard_scheduler::{Cache, SchedulerInputs, WorkBudget, plan};

/// The current leader. Individual coordinators are not modeled.
#[derive(Default)]
pub(super) struct Leader {
    pub(super) is_up: bool,
    pub(super) term: u64,
    /// The total time by which restores have set the cluster's clock back.
    pub(super) time_rollback_ms: u64,
    /// Earlier states that can be restored.
    pub(super) backups: Vec<State>,
    /// The backup that the next leader starts from.
    pub(super) pending_restore: Option<State>,
    /// Uncommitted commands, and the applied index of the state from which they were computed.
    proposal: Option<(Vec<Command>, LogIndex)>,
    wake_at_ms: Option<u64>,
    scheduler_cache: Cache,
}

/// The id of a machine's join token, and the hash of the token's secret. Both are derived from the
/// machine's name, so every leader computes the same values.
pub(super) fn join_token_of(name: &str) -> (TokenId, [u8; 32]) {
    let hash = hash_words(&name.bytes().map(u64::from).collect::<Vec<_>>());
    (TokenId::from_u128(hash.into()), std::array::from_fn(|index| hash.to_le_bytes()[index % 8]))
}

impl World {
    /// Schedules a step of the leader after `delay_ms`, unless an earlier one is scheduled.
    pub(super) fn wake_leader(&mut self, delay_ms: u64) {
        let at_ms = self.now_ms + delay_ms;
        if self.leader.wake_at_ms.is_none_or(|scheduled_at_ms| at_ms < scheduled_at_ms) {
            self.leader.wake_at_ms = Some(at_ms);
            self.schedule_after(delay_ms, Event::StepLeader);
        }
    }

    /// Fires the timers that are due, or else proposes the autoscaler's decisions and a plan.
    pub(super) fn step_leader(&mut self) {
        let is_due = self.leader.wake_at_ms.take_if(|at_ms| *at_ms == self.now_ms).is_some();
        if !is_due || !self.leader.is_up || self.leader.proposal.is_some() {
            return;
        }
        let now_ms = self.cluster_ms();
        let next_timer_at_ms = self.state.timers.next_due_at_ms();
        if next_timer_at_ms.is_some_and(|at_ms| at_ms <= now_ms) {
            return self
                .apply_expecting_success(Actor::Leader, &Command::Cluster(ClusterCommand::Tick));
        }
        let decisions = decide(&self.state, now_ms);
        self.check_decisions(&decisions);
        let Decisions { commands, order_requests, wake_at_ms: next_decision_at_ms } = decisions;
        let mut last_machine_id = self.state.last_machine_id;
        let orders = order_requests
            .into_iter()
            .map(|request| self.build_order(request, &mut last_machine_id));
        let mut commands: Vec<_> =
            commands.into_iter().chain(orders).map(Command::Provision).collect();
        let scheduler_inputs = SchedulerInputs { chain_len_max: 1, ..SchedulerInputs::default() };
        let round_result = plan(
            &mut self.leader.scheduler_cache,
            &self.state,
            now_ms,
            &scheduler_inputs,
            WorkBudget::UNLIMITED,
        );
        commands
            .extend((!round_result.plan.is_empty()).then_some(Command::Plan(round_result.plan)));
        if commands.is_empty() {
            if let Some(at_ms) = next_decision_at_ms.into_iter().chain(next_timer_at_ms).min() {
                self.wake_leader(at_ms.saturating_sub(now_ms).max(1));
            }
            return;
        }
        let is_slow = self.draw_fault("slow_commit", self.scenario.call_fault_permille);
        let delay_ms = self.rng.log_uniform(2, if is_slow { 10 * SECOND_MS } else { 50 });
        self.leader.proposal = Some((commands, self.state.applied_index));
        self.schedule_after(delay_ms, Event::CommitProposal(self.leader.term));
        if self.draw_fault("leader_dies_proposing", self.scenario.call_fault_permille / 6) {
            self.crash_leader();
        }
    }

    /// Commits the pending proposal if `term` is still current. A rejection is a violation, unless
    /// the state has changed or a timer has become due since the proposal was computed.
    pub(super) fn commit_proposal(&mut self, term: u64) {
        let proposal = self.leader.proposal.take_if(|_| term == self.leader.term);
        let Some((commands, computed_at_index)) = proposal else { return };
        let is_up_to_date = computed_at_index == self.state.applied_index
            && self.state.timers.next_due_at_ms().is_none_or(|at_ms| at_ms > self.cluster_ms());
        for command in &commands {
            if is_up_to_date {
                self.apply_expecting_success(Actor::Leader, command);
            } else if self.apply(Actor::Leader, command).is_err() {
                self.count_coverage("outdated_proposal");
            }
        }
    }

    /// Crashes the leader, and schedules an election. Its pending proposal is either committed or
    /// lost.
    pub(super) fn crash_leader(&mut self) {
        if !self.leader.is_up {
            return;
        }
        self.count_coverage("leader_change");
        if self.rng.chance_permille(500) {
            self.commit_proposal(self.leader.term);
        } else if self.leader.proposal.take().is_some() {
            self.count_coverage("lost_proposal");
        }
        self.leader.is_up = false;
        for instance_index in 0..self.providers.len() {
            let detection_delay_ms = self.draw_fault_duration_ms(10, 30 * SECOND_MS);
            self.disconnect_provider(instance_index, detection_delay_ms);
        }
        let outage_ms = self.draw_fault_duration_ms(200, 20 * MINUTE_MS);
        self.schedule_after(outage_ms, Event::LeaderElected);
    }

    /// Starts a new leader, from a backup if a restore is pending.
    pub(super) fn elect_leader(&mut self) {
        let restore_command = self.leader.pending_restore.take().map(|backup| {
            let incarnation = Incarnation(self.state.incarnation.0 + 1);
            self.record_restore(&backup);
            let backup_age_ms = self.cluster_ms() - backup.now_ms();
            self.leader.time_rollback_ms += backup_age_ms;
            self.leader.backups.clear();
            self.state = backup;
            ClusterCommand::Restored { incarnation, backup_age_ms }
        });
        self.leader.scheduler_cache = Cache::default();
        self.leader.is_up = true;
        self.leader.term += 1;
        for command in [ClusterCommand::LeaderStarted].into_iter().chain(restore_command) {
            self.apply_expecting_success(Actor::Leader, &Command::Cluster(command));
        }
        self.connect_providers();
    }

    /// Turns the autoscaler's request into an order, with machine names and join tokens. Advances
    /// `last_machine_id` past the ordered machines.
    fn build_order(
        &mut self,
        request: OrderRequest,
        last_machine_id: &mut u64,
    ) -> ProvisionCommand {
        let OrderRequest { pool, offering, count, gang_job, workspace } = request;
        let new_machine = |_| {
            let name = generate_machine_name(&self.state.pools[pool].name, self.rng.next_u64());
            let (token_id, secret_sha256) = join_token_of(&name);
            NewMachine { name, token_id, token_secret_sha256: secret_sha256 }
        };
        let machines = (0..count).map(new_machine).collect();
        // Each leader has a different address. This tests that a create call keeps its original
        // arguments, even if it is repeated under another leader.
        let coordinator_addresses = vec![format!("leader{}:7100", self.leader.term).into()];
        let first_boot_inputs =
            FirstBootInputs { coordinator_addresses, ..FirstBootInputs::default() };
        let order = Order {
            pool,
            offering,
            gang_job,
            first_boot_inputs,
            machines,
            last_machine_id: MachineId(*last_machine_id),
            workspace,
        };
        *last_machine_id += u64::from(count);
        ProvisionCommand::Order(Box::new(order))
    }
}
