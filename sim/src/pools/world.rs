//! The event loop of a run. Every command is applied to the state here.

use super::bill::Bill;
use super::cloud::Cloud;
use super::invariants::Ledger;
use super::leader::Leader;
use super::providers::{Provider, ProviderEvent};
use super::scenario::{CALM_MS, MINUTE, SECOND, Scenario};
use super::trouble::Trouble;
use crate::event_queue::EventQueue;
use crate::invariants::Violation;
use crate::rng::Rng;
use std::collections::BTreeMap;
use std::fmt::{Arguments, Write as _};
use yard_common::id::{ClusterId, FeatureLevel, LeaderId, LogIndex, MemberId, PoolId};
use yard_common::id::{PrincipalId, RequestId};
use yard_core::command::{
    Actor, Cluster, Command, Envelope, FEATURE_LEVEL_MAX, Holder, Raise, Rejection, Reply, Setup,
    Stamp,
};
use yard_core::provision::{ProvisionCommand, ServiceKind};
use yard_core::state::State;

pub(super) const ADMIN: Actor = Actor::User(PrincipalId(0));
/// How long the cluster may take to settle. It allows for several hour-long back-offs.
const SETTLE_MS: u64 = 8 * 60 * MINUTE;
/// A run with more events than this is in a livelock.
const EVENTS_MAX: u64 = 500_000;

/// A scheduled event. A `usize` is an index into [`Cloud::vms`], unless documented otherwise.
pub(super) enum Event {
    /// The leader runs the autoscaler and the scheduler.
    Lead,
    /// The pending proposal of this term is committed.
    Commit(u64),
    Elected,
    /// The agents send their next commands, and the failure detector marks unreachable nodes.
    Agents,
    /// An event of the provider instance with this index.
    Provider(usize, ProviderEvent),
    /// The creation of a VM fails after the call has succeeded.
    CreateFails(usize),
    Deleted(usize),
    Reclaim(usize),
    Stop(usize),
    Submit,
    /// A user submits a job that the persistent fault affects.
    SubmitTroubled,
    FixTrouble,
    Fault,
    /// An operator restores the original settings of the pool with this index.
    Reconfigure(usize),
    /// Ends the run if the cluster has settled. The value is the deadline for that.
    CheckSettled(u64),
}

/// One cluster and its cloud.
pub(super) struct World {
    pub(super) seed: u64,
    pub(super) rng: Rng,
    pub(super) scenario: Scenario,
    pub(super) now_ms: u64,
    pub(super) cluster: ClusterId,
    pub(super) state: State,
    pub(super) service: PrincipalId,
    pub(super) pools: Vec<PoolId>,
    pub(super) leader: Leader,
    pub(super) providers: [Provider; 2],
    pub(super) cloud: Cloud,
    /// Before this time, no agent can reach a coordinator.
    pub(super) partition_until_ms: u64,
    /// Before this time, the coordinators have no disk space for evacuated outputs.
    pub(super) full_until_ms: u64,
    /// The time of the agents' next step.
    pub(super) agents_ms: Option<u64>,
    pub(super) ledger: Ledger,
    /// The scenario's persistent fault, until the operator fixes it.
    pub(super) trouble: Option<Trouble>,
    pub(super) bill: Bill,
    /// How often each coverage point was reached, and a few totals such as `commands`.
    pub(super) counts: BTreeMap<&'static str, u64>,
    pub(super) violation: Option<Violation>,
    pub(super) trace: Option<String>,
    queue: EventQueue<Event>,
}

impl World {
    pub(super) fn new(seed: u64, should_trace: bool) -> World {
        let mut rng = Rng::new(seed, 0);
        let scenario = Scenario::draw(&mut rng);
        World {
            seed,
            rng,
            now_ms: SECOND,
            cluster: ClusterId::from_u128(1),
            state: State::default(),
            service: PrincipalId(0),
            pools: Vec::new(),
            leader: Leader::default(),
            providers: [Provider::new(scenario.flavor), Provider::new(scenario.flavor)],
            cloud: Cloud::with_other_cluster(),
            trouble: scenario.trouble,
            bill: Bill::default(),
            scenario,
            partition_until_ms: 0,
            full_until_ms: 0,
            agents_ms: None,
            ledger: Ledger::default(),
            counts: BTreeMap::new(),
            violation: None,
            trace: should_trace.then(String::new),
            queue: EventQueue::default(),
        }
    }

    /// Runs until the cluster has settled or an invariant is violated.
    pub(super) fn run(&mut self) {
        self.set_up();
        for _ in 0..EVENTS_MAX {
            let Some((at_ms, event)) = self.queue.pop() else { break };
            self.now_ms = at_ms;
            self.check_bill();
            match event {
                Event::Lead => self.lead(),
                Event::Commit(term) => self.commit(term),
                Event::Elected => self.elect(),
                Event::Agents => self.run_agents(),
                Event::Provider(instance_index, event) => {
                    self.provider_event(instance_index, event)
                }
                Event::CreateFails(vm_index) => self.fail_creation(vm_index),
                Event::Deleted(vm_index) => self.finish_deletion(vm_index),
                Event::Reclaim(vm_index) => self.reclaim(vm_index),
                Event::Submit => self.submit(),
                Event::Stop(vm_index) => self.stop_vm(vm_index),
                Event::SubmitTroubled => self.submit_troubled_job(),
                Event::FixTrouble => self.fix_trouble(),
                Event::Fault => self.inject_fault(),
                Event::Reconfigure(pool_index) => self.reconfigure(pool_index),
                Event::CheckSettled(deadline_at_ms) => match self.unsettled() {
                    None => return self.check_end(),
                    Some((rule, message)) if self.now_ms >= deadline_at_ms => {
                        self.break_rule(rule, message)
                    }
                    Some(_) => self.after(5 * MINUTE, Event::CheckSettled(deadline_at_ms)),
                },
            }
            if self.violation.is_some() {
                return;
            }
        }
        self.break_rule("pool_settles", format!("more than {EVENTS_MAX} events"));
    }

    /// Schedules the first check that the cluster has settled, after `delay_ms`. The timeout starts
    /// then, so all faults must be over by that time.
    pub(super) fn begin_settling(&mut self, delay_ms: u64) {
        self.after(delay_ms, Event::CheckSettled(self.now_ms + delay_ms + SETTLE_MS));
    }

    pub(super) fn after(&mut self, delay_ms: u64, event: Event) {
        self.queue.at(self.now_ms + delay_ms, event);
    }

    /// Decides at random whether a fault occurs, and counts it if so. After `FAULTS_END_AT_MS`,
    /// none does.
    pub(super) fn strikes(&mut self, coverage_point: &'static str, permille: u64) -> bool {
        let occurs = self.now_ms < CALM_MS && self.rng.chance(permille);
        if occurs {
            self.count(coverage_point);
        }
        occurs
    }

    /// A random duration for a fault that starts now: usually short, and over by
    /// `FAULTS_END_AT_MS`.
    pub(super) fn fault_ms(&mut self, min_ms: u64, max_ms: u64) -> u64 {
        self.rng.magnitude(min_ms, max_ms).min(CALM_MS.saturating_sub(self.now_ms))
    }

    pub(super) fn count(&mut self, point: &'static str) {
        *self.counts.entry(point).or_default() += 1;
        self.log(format_args!("{point}"));
    }

    pub(super) fn log(&mut self, text: Arguments<'_>) {
        if let Some(trace) = &mut self.trace {
            let _ = writeln!(trace, "{:>9} {text}", self.now_ms);
        }
    }

    /// Records a violated invariant. Only the first one of a run is kept.
    pub(super) fn break_rule(&mut self, rule: &'static str, message: String) {
        self.log(format_args!("broken {rule}: {message}"));
        self.violation.get_or_insert(Violation { rule, what: message });
    }

    /// The cluster's time, which a restore sets back.
    pub(super) fn cluster_ms(&self) -> u64 {
        self.now_ms - self.leader.lost_ms
    }

    /// Commits and applies a command, unless there is no leader.
    pub(super) fn apply(&mut self, actor: Actor, command: &Command) -> Result<Reply, Rejection> {
        if !self.leader.is_up {
            return Err(Rejection::StaleLeader);
        }
        let stamp =
            Stamp { cluster_ms: self.cluster_ms(), wall_ms: 1_800_000_000_000 + self.now_ms };
        let leader = LeaderId { term: self.leader.term, member: MemberId(1) };
        let request = matches!(command, Command::Job(_))
            .then(|| RequestId::from_u128(u128::from(self.rng.bits()) + 1));
        let envelope = Envelope { actor, leader, stamp, request };
        let previous_state = matches!(command, Command::Provision(_)).then(|| self.state.clone());
        let reply = self.state.apply(LogIndex(self.state.applied.0 + 1), &envelope, command).reply;
        *self.counts.entry("commands").or_default() += 1;
        self.log(format_args!("{actor:?} {command:?} -> {reply:?}"));
        if let (Command::Provision(command), Some(previous_state), Ok(_)) =
            (command, previous_state, &reply)
        {
            self.check_command(&previous_state, command);
        }
        if matches!(command, Command::Plan(_)) {
            // A rebooted node can end an attempt before the leader's next step would record its
            // job.
            self.note_harmed_jobs();
        }
        self.wake_leader(5);
        self.wake_agents(20);
        self.send_work();
        reply
    }

    /// Applies a command, and records a violation if it is rejected.
    pub(super) fn must(&mut self, actor: Actor, command: &Command) {
        if let Err(rejection) = self.apply(actor, command) {
            self.break_rule("commands_accepted", format!("{command:?}: {rejection}"));
        }
    }

    fn set_up(&mut self) {
        self.count(self.scenario.flavor.name());
        if self.scenario.is_split_brain {
            self.count("two_active_instances");
        }
        self.leader.is_up = true;
        self.leader.term = 1;
        self.must(Actor::Leader, &Command::Cluster(Cluster::LeaderStarted));
        let initialize =
            Cluster::Initialise { cluster: self.cluster, admin: "admin".into(), unix: None };
        self.must(Actor::Leader, &Command::Cluster(initialize));
        for level in (1..=FEATURE_LEVEL_MAX.0).map(FeatureLevel) {
            let raise = Raise { level, version: "1".into(), understood_by: Default::default() };
            self.must(Actor::Leader, &Command::Cluster(Cluster::RaiseFeatureLevel(raise)));
        }
        let add_service =
            ProvisionCommand::AddService { name: "cloud".into(), kind: ServiceKind::Provider };
        self.must(ADMIN, &Command::Provision(add_service));
        self.service = self.state.service_named("cloud").expect("the service was just added");
        for pool_index in 0..self.scenario.pools.len() {
            self.scenario.pools[pool_index].provider = self.service;
            let pool_name = format!("pool{pool_index}");
            let settings = self.scenario.pools[pool_index].clone().into();
            let create = Some(Box::default());
            let initial_size = self.rng.pick(&[0, 0, 3]);
            let configure = ProvisionCommand::Configure {
                pool: pool_name.clone(),
                create,
                settings,
                initial: initial_size,
                remeasure: None,
            };
            self.must(ADMIN, &Command::Provision(configure));
            let pool_id = self.state.pools.find(&pool_name).expect("the pool was just created");
            self.pools.push(pool_id);
            if self.rng.chance(500) {
                let setup = Setup { command: "true".into(), variables: vec![], timeout_ms: MINUTE };
                self.must(ADMIN, &Command::Holder(Holder::SetSetup(pool_id, Some(setup))));
            }
            self.after(CALM_MS + MINUTE, Event::Reconfigure(pool_index));
        }
        for _ in 0..self.rng.between(3, 10) {
            let delay_ms = self.rng.below(CALM_MS - MINUTE);
            self.after(delay_ms, Event::Submit);
        }
        for _ in 0..self.rng.between(5, 40) {
            let delay_ms = self.rng.below(CALM_MS - MINUTE);
            self.after(delay_ms, Event::Fault);
        }
        if self.scenario.has_budget {
            self.set_budget();
        }
        if let Some(fault) = self.trouble {
            self.count(fault.name());
            self.after(CALM_MS + 2 * MINUTE, Event::SubmitTroubled);
            self.after(CALM_MS + 120 * MINUTE, Event::FixTrouble);
        } else {
            // The extra 15 minutes let the last delayed create call take effect.
            self.begin_settling(CALM_MS + 15 * MINUTE);
        }
        self.connect_providers();
    }
}
