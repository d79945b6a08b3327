//! The event loop of a run. Every command is applied to the state here.

use super::bill::WasteTracker;
use super::cloud::Cloud;
use super::invariants::RunFacts;
use super::leader::Leader;
use super::persistent_faults::PersistentFault;
use super::providers::{ProviderEvent, ProviderInstance};
use super::scenario::{FAULTS_END_AT_MS, MINUTE_MS, SECOND_MS, Scenario};
use crate::event_queue::EventQueue;
use crate::invariants::Violation;
use crate::rng::Rng;
use std::collections::BTreeMap;
use std::fmt::{Arguments, Write as _};
use yard_common::id::{ClusterId, FeatureLevel, LeaderId, LogIndex, MemberId, PoolId};
use yard_common::id::{PrincipalId, RequestId};
use yard_core::command::{
    Actor, ClusterCommand, Command, ConfigCommand, Envelope, FEATURE_LEVEL_MAX, FeatureLevelRaise,
    PoolSetupScript, Rejection, Reply, Stamp,
};
use yard_core::provision::{ProvisionCommand, ServiceKind};
use yard_core::state::State;

pub(super) const ADMIN: Actor = Actor::User(PrincipalId(0));
/// How long the cluster may take to *settle* after the last fault: to finish all jobs, and bring
/// its pools to their expected state. It allows for several hour-long back-offs.
const SETTLE_TIMEOUT_MS: u64 = 8 * 60 * MINUTE_MS;
/// A run with more events than this is in a livelock.
const EVENTS_MAX: u64 = 500_000;

/// A scheduled event. A `usize` is an index into [`Cloud::vms`], unless documented otherwise.
pub(super) enum Event {
    /// The leader runs the autoscaler and the scheduler.
    StepLeader,
    /// The pending proposal of this term is committed.
    CommitProposal(u64),
    LeaderElected,
    /// The agents send their next commands, and the failure detector marks unreachable nodes.
    StepAgents,
    /// An event of the provider instance with this index.
    Provider(usize, ProviderEvent),
    /// The creation of a VM fails after the call has succeeded.
    VmCreationFailed(usize),
    VmDeleted(usize),
    ReclaimVm(usize),
    StopVm(usize),
    SubmitJob,
    /// A user submits a job that the persistent fault affects.
    SubmitAffectedJob,
    FixPersistentFault,
    InjectFault,
    /// An operator restores the original settings of the pool with this index. This happens some
    /// time after each resize, and once more after all faults have stopped. That last reset also
    /// removes the budget.
    ResetPoolSettings(usize),
    /// Ends the run if the cluster has settled. The value is the deadline for settling: until then,
    /// an invariant about the end of the run may be *unsettled*, that is, not hold yet.
    CheckSettled(u64),
}

/// One cluster and its cloud.
pub(super) struct World {
    pub(super) seed: u64,
    pub(super) rng: Rng,
    pub(super) scenario: Scenario,
    pub(super) now_ms: u64,
    pub(super) cluster_id: ClusterId,
    pub(super) state: State,
    pub(super) provider_service: PrincipalId,
    pub(super) pool_ids: Vec<PoolId>,
    pub(super) leader: Leader,
    pub(super) providers: [ProviderInstance; 2],
    pub(super) cloud: Cloud,
    /// Before this time, no agent can reach a coordinator.
    pub(super) partition_ends_at_ms: u64,
    /// Before this time, the coordinators have no disk space for evacuated outputs.
    pub(super) disk_full_ends_at_ms: u64,
    /// The time of the agents' next step.
    pub(super) agents_wake_at_ms: Option<u64>,
    /// The facts that the invariants need, and that a restore does not undo.
    pub(super) run_facts: RunFacts,
    /// The scenario's persistent fault, until the operator fixes it.
    pub(super) persistent_fault: Option<PersistentFault>,
    /// The machine time that each pool has spent since it last finished a task.
    pub(super) waste: WasteTracker,
    /// How often each *coverage point* (a named situation that runs should reach) was reached, and
    /// a few totals such as `commands`.
    pub(super) counts: BTreeMap<&'static str, u64>,
    pub(super) violation: Option<Violation>,
    pub(super) trace: Option<String>,
    event_queue: EventQueue<Event>,
}

impl World {
    pub(super) fn new(seed: u64, should_trace: bool) -> World {
        let rng_stream = 0;
        let mut rng = Rng::new(seed, rng_stream);
        let scenario = Scenario::random(&mut rng);
        World {
            seed,
            rng,
            now_ms: SECOND_MS,
            cluster_id: ClusterId::from_u128(1),
            state: State::default(),
            provider_service: PrincipalId(0),
            pool_ids: Vec::new(),
            leader: Leader::default(),
            providers: [
                ProviderInstance::new(scenario.cloud_kind),
                ProviderInstance::new(scenario.cloud_kind),
            ],
            cloud: Cloud::with_foreign_vms(),
            persistent_fault: scenario.persistent_fault,
            waste: WasteTracker::default(),
            scenario,
            partition_ends_at_ms: 0,
            disk_full_ends_at_ms: 0,
            agents_wake_at_ms: None,
            run_facts: RunFacts::default(),
            counts: BTreeMap::new(),
            violation: None,
            trace: should_trace.then(String::new),
            event_queue: EventQueue::default(),
        }
    }

    /// Runs until the cluster has settled or an invariant is violated.
    pub(super) fn run(&mut self) {
        self.set_up();
        for _ in 0..EVENTS_MAX {
            let Some((at_ms, event)) = self.event_queue.pop() else { break };
            self.now_ms = at_ms;
            self.update_and_check_waste();
            match event {
                Event::StepLeader => self.step_leader(),
                Event::CommitProposal(term) => self.commit_proposal(term),
                Event::LeaderElected => self.elect_leader(),
                Event::StepAgents => self.step_agents(),
                Event::Provider(instance_index, event) => {
                    self.on_provider_event(instance_index, event)
                }
                Event::VmCreationFailed(vm_index) => self.fail_creation(vm_index),
                Event::VmDeleted(vm_index) => self.finish_deletion(vm_index),
                Event::ReclaimVm(vm_index) => self.reclaim_vm(vm_index),
                Event::SubmitJob => self.submit_random_job(),
                Event::StopVm(vm_index) => self.stop_vm(vm_index),
                Event::SubmitAffectedJob => self.submit_affected_job(),
                Event::FixPersistentFault => self.fix_persistent_fault(),
                Event::InjectFault => self.inject_fault(),
                Event::ResetPoolSettings(pool_index) => {
                    self.reset_pool_settings_and_budget(pool_index)
                }
                Event::CheckSettled(deadline_at_ms) => match self.first_unsettled_invariant() {
                    None => return self.check_final_state(),
                    Some((rule, message)) if self.now_ms >= deadline_at_ms => {
                        self.record_violation(rule, message)
                    }
                    Some(_) => {
                        self.schedule_after(5 * MINUTE_MS, Event::CheckSettled(deadline_at_ms))
                    }
                },
            }
            if self.violation.is_some() {
                return;
            }
        }
        self.record_violation("pool_settles", format!("more than {EVENTS_MAX} events"));
    }

    /// Schedules the first check that the cluster has settled, after `delay_ms`. The timeout starts
    /// then, so all faults must be over by that time.
    pub(super) fn schedule_settle_check(&mut self, delay_ms: u64) {
        self.schedule_after(
            delay_ms,
            Event::CheckSettled(self.now_ms + delay_ms + SETTLE_TIMEOUT_MS),
        );
    }

    pub(super) fn schedule_after(&mut self, delay_ms: u64, event: Event) {
        self.event_queue.schedule_at(self.now_ms + delay_ms, event);
    }

    /// Decides at random whether a fault occurs, and counts it if so. After `FAULTS_END_AT_MS`,
    /// none does.
    pub(super) fn draw_fault(&mut self, coverage_point: &'static str, permille: u64) -> bool {
        let occurs = self.now_ms < FAULTS_END_AT_MS && self.rng.chance_permille(permille);
        if occurs {
            self.count_coverage(coverage_point);
        }
        occurs
    }

    /// A random duration for a fault that starts now: usually short, and over by
    /// `FAULTS_END_AT_MS`.
    pub(super) fn draw_fault_duration_ms(&mut self, min_ms: u64, max_ms: u64) -> u64 {
        self.rng.log_uniform(min_ms, max_ms).min(FAULTS_END_AT_MS.saturating_sub(self.now_ms))
    }

    pub(super) fn count_coverage(&mut self, point: &'static str) {
        *self.counts.entry(point).or_default() += 1;
        self.write_trace(format_args!("{point}"));
    }

    pub(super) fn write_trace(&mut self, text: Arguments<'_>) {
        if let Some(trace) = &mut self.trace {
            let _ = writeln!(trace, "{:>9} {text}", self.now_ms);
        }
    }

    /// Records a violated invariant. Only the first one of a run is kept.
    pub(super) fn record_violation(&mut self, rule: &'static str, message: String) {
        self.write_trace(format_args!("broken {rule}: {message}"));
        self.violation.get_or_insert(Violation { rule, description: message });
    }

    /// The cluster's time, which a restore sets back.
    pub(super) fn cluster_ms(&self) -> u64 {
        self.now_ms - self.leader.time_rollback_ms
    }

    /// Commits and applies a command, unless there is no leader.
    pub(super) fn apply(&mut self, actor: Actor, command: &Command) -> Result<Reply, Rejection> {
        if !self.leader.is_up {
            return Err(Rejection::StaleLeader);
        }
        let stamp =
            Stamp { cluster_ms: self.cluster_ms(), wall_ms: 1_800_000_000_000 + self.now_ms };
        let leader = LeaderId { term: self.leader.term, member: MemberId(1) };
        let request_id = matches!(command, Command::Job(_))
            .then(|| RequestId::from_u128(u128::from(self.rng.next_u64()) + 1));
        let envelope = Envelope { actor, leader, stamp, request_id };
        let previous_state = matches!(command, Command::Provision(_)).then(|| self.state.clone());
        let reply =
            self.state.apply(LogIndex(self.state.applied_index.0 + 1), &envelope, command).reply;
        *self.counts.entry("commands").or_default() += 1;
        self.write_trace(format_args!("{actor:?} {command:?} -> {reply:?}"));
        if let (Command::Provision(command), Some(previous_state), Ok(_)) =
            (command, previous_state, &reply)
        {
            self.record_and_check_command(&previous_state, command);
        }
        if matches!(command, Command::Plan(_)) {
            // Record right away which jobs the plan has placed on faulted VMs, because a node's
            // reboot may end their attempts before the leader's next step.
            self.record_jobs_on_faulted_vms();
        }
        let leader_delay_ms = 5;
        let agent_delay_ms = 20;
        self.wake_leader(leader_delay_ms);
        self.wake_agents(agent_delay_ms);
        self.send_intents();
        reply
    }

    /// Applies a command, and records a violation if it is rejected.
    pub(super) fn apply_expecting_success(&mut self, actor: Actor, command: &Command) {
        if let Err(rejection) = self.apply(actor, command) {
            self.record_violation("commands_accepted", format!("{command:?}: {rejection}"));
        }
    }

    fn set_up(&mut self) {
        self.count_coverage(self.scenario.cloud_kind.name());
        if self.scenario.has_two_active_instances {
            self.count_coverage("two_active_instances");
        }
        self.leader.is_up = true;
        self.leader.term = 1;
        self.apply_expecting_success(
            Actor::Leader,
            &Command::Cluster(ClusterCommand::LeaderStarted),
        );
        let initialize = ClusterCommand::Initialize {
            cluster: self.cluster_id,
            admin_name: "admin".into(),
            unix_login: None,
        };
        self.apply_expecting_success(Actor::Leader, &Command::Cluster(initialize));
        for level in (1..=FEATURE_LEVEL_MAX.0).map(FeatureLevel) {
            let raise =
                FeatureLevelRaise { level, version: "1".into(), supported_by: Default::default() };
            self.apply_expecting_success(
                Actor::Leader,
                &Command::Cluster(ClusterCommand::RaiseFeatureLevel(raise)),
            );
        }
        let add_service =
            ProvisionCommand::AddService { name: "cloud".into(), kind: ServiceKind::Provider };
        self.apply_expecting_success(ADMIN, &Command::Provision(add_service));
        self.provider_service =
            self.state.service_named("cloud").expect("the service was just added");
        for pool_index in 0..self.scenario.pools.len() {
            self.set_up_pool(pool_index);
        }
        for _ in 0..self.rng.between(3, 10) {
            let delay_ms = self.rng.below(FAULTS_END_AT_MS - MINUTE_MS);
            self.schedule_after(delay_ms, Event::SubmitJob);
        }
        for _ in 0..self.rng.between(5, 40) {
            let delay_ms = self.rng.below(FAULTS_END_AT_MS - MINUTE_MS);
            self.schedule_after(delay_ms, Event::InjectFault);
        }
        if self.scenario.has_budget {
            self.set_budget();
        }
        if let Some(fault) = self.persistent_fault {
            self.count_coverage(fault.coverage_point());
            self.schedule_after(FAULTS_END_AT_MS + 2 * MINUTE_MS, Event::SubmitAffectedJob);
            self.schedule_after(FAULTS_END_AT_MS + 120 * MINUTE_MS, Event::FixPersistentFault);
        } else {
            // The extra 15 minutes let the last delayed create call take effect.
            self.schedule_settle_check(FAULTS_END_AT_MS + 15 * MINUTE_MS);
        }
        self.connect_providers();
    }

    /// Creates a managed pool, sometimes with a setup script, and schedules the reset of its
    /// settings after the last fault.
    fn set_up_pool(&mut self, pool_index: usize) {
        self.scenario.pools[pool_index].provider = self.provider_service;
        let pool_name = format!("pool{pool_index}");
        let settings = self.scenario.pools[pool_index].clone().into();
        let initial_count = self.rng.pick(&[0, 0, 3]);
        let configure = ProvisionCommand::ConfigurePool {
            pool: pool_name.clone(),
            new_pool_config: Some(Box::default()),
            settings,
            initial_count,
            should_remeasure: None,
        };
        self.apply_expecting_success(ADMIN, &Command::Provision(configure));
        let pool_id = self.state.pools.find(&pool_name).expect("the pool was just created");
        self.pool_ids.push(pool_id);
        if self.rng.chance_permille(500) {
            let setup =
                PoolSetupScript { script: "true".into(), variables: vec![], timeout_ms: MINUTE_MS };
            self.apply_expecting_success(
                ADMIN,
                &Command::Config(ConfigCommand::SetPoolSetup(pool_id, Some(setup))),
            );
        }
        self.schedule_after(FAULTS_END_AT_MS + MINUTE_MS, Event::ResetPoolSettings(pool_index));
    }
}
