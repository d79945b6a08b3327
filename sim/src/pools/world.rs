//! The event loop of a schedule, and the log: every command is applied here.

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
/// More events than this are a livelock.
const EVENTS_MAX: u64 = 500_000;

/// Something that happens at a time. Numbers are positions in [`Cloud::vms`] unless noted.
pub(super) enum Event {
    /// The leader plans and decides.
    Lead,
    /// The proposals of this term are committed.
    Commit(u64),
    Elected,
    /// The agents act, and the failure detector marks nodes.
    Agents,
    /// For the provider instance with this number.
    Provider(usize, ProviderEvent),
    /// The creation of a VM fails after the call has succeeded.
    CreateFails(usize),
    Deleted(usize),
    Reclaim(usize),
    Stop(usize),
    Submit,
    SubmitTroubled,
    FixTrouble,
    Fault,
    /// An operator gives the pool with this number its original settings back.
    Reconfigure(usize),
    /// The cluster must have settled by this time.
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
    /// Until when no agent reaches a coordinator.
    pub(super) partition_until_ms: u64,
    /// Until when the coordinators have no space for results.
    pub(super) full_until_ms: u64,
    /// When the agents act next.
    pub(super) agents_ms: Option<u64>,
    pub(super) ledger: Ledger,
    /// The scenario's trouble, until it is fixed.
    pub(super) trouble: Option<Trouble>,
    pub(super) bill: Bill,
    pub(super) counts: BTreeMap<&'static str, u64>,
    pub(super) violation: Option<Violation>,
    pub(super) trace: Option<String>,
    queue: EventQueue<Event>,
}

impl World {
    pub(super) fn new(seed: u64, trace: bool) -> World {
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
            trace: trace.then(String::new),
            queue: EventQueue::default(),
        }
    }

    /// Runs until the cluster has settled or a rule is broken.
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
                Event::Provider(instance, event) => self.provider_event(instance, event),
                Event::CreateFails(vm) => self.fail_creation(vm),
                Event::Deleted(vm) => self.finish_deletion(vm),
                Event::Reclaim(vm) => self.reclaim(vm),
                Event::Submit => self.submit(),
                Event::Stop(vm) => self.stop_vm(vm),
                Event::SubmitTroubled => self.submit_troubled_job(),
                Event::FixTrouble => self.fix_trouble(),
                Event::Fault => self.inject_fault(),
                Event::Reconfigure(pool) => self.reconfigure(pool),
                Event::CheckSettled(by_ms) => match self.unsettled() {
                    None => return self.check_end(),
                    Some((rule, what)) if self.now_ms >= by_ms => self.break_rule(rule, what),
                    Some(_) => self.after(5 * MINUTE, Event::CheckSettled(by_ms)),
                },
            }
            if self.violation.is_some() {
                return;
            }
        }
        self.break_rule("pool_settles", format!("more than {EVENTS_MAX} events"));
    }

    /// After a delay, nothing is wrong any more, and the cluster has to settle.
    pub(super) fn begin_settling(&mut self, delay_ms: u64) {
        self.after(delay_ms, Event::CheckSettled(self.now_ms + delay_ms + SETTLE_MS));
    }

    /// Schedules an event.
    pub(super) fn after(&mut self, delay_ms: u64, event: Event) {
        self.queue.at(self.now_ms + delay_ms, event);
    }

    /// Whether a fault strikes that has this probability, in thousandths. If so, it is counted.
    pub(super) fn strikes(&mut self, fault: &'static str, permille: u64) -> bool {
        let strikes = self.now_ms < CALM_MS && self.rng.chance(permille);
        if strikes {
            self.count(fault);
        }
        strikes
    }

    /// The duration of a fault that starts now: mostly short, and over when the calm begins.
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

    pub(super) fn break_rule(&mut self, rule: &'static str, what: String) {
        self.log(format_args!("broken {rule}: {what}"));
        self.violation.get_or_insert(Violation { rule, what });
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
        let before = matches!(command, Command::Provision(_)).then(|| self.state.clone());
        let reply = self.state.apply(LogIndex(self.state.applied.0 + 1), &envelope, command).reply;
        *self.counts.entry("commands").or_default() += 1;
        self.log(format_args!("{actor:?} {command:?} -> {reply:?}"));
        if let (Command::Provision(command), Some(before), Ok(_)) = (command, before, &reply) {
            self.check_command(&before, command);
        }
        if matches!(command, Command::Plan(_)) {
            // A rebooted node can end an attempt before the leader's next round.
            self.note_harmed_jobs();
        }
        self.wake_leader(5);
        self.wake_agents(20);
        self.send_work();
        reply
    }

    /// Applies a command that must be accepted.
    pub(super) fn must(&mut self, actor: Actor, command: &Command) {
        if let Err(why) = self.apply(actor, command) {
            self.break_rule("commands_accepted", format!("{command:?}: {why}"));
        }
    }

    fn set_up(&mut self) {
        self.count(self.scenario.flavor.name());
        if self.scenario.is_split_brain {
            self.count("two_active_instances");
        }
        (self.leader.is_up, self.leader.term) = (true, 1);
        self.must(Actor::Leader, &Command::Cluster(Cluster::LeaderStarted));
        let initialise =
            Cluster::Initialise { cluster: self.cluster, admin: "admin".into(), unix: None };
        self.must(Actor::Leader, &Command::Cluster(initialise));
        for level in (1..=FEATURE_LEVEL_MAX.0).map(FeatureLevel) {
            let raise = Raise { level, version: "1".into(), understood_by: Default::default() };
            self.must(Actor::Leader, &Command::Cluster(Cluster::RaiseFeatureLevel(raise)));
        }
        let add =
            ProvisionCommand::AddService { name: "cloud".into(), kind: ServiceKind::Provider };
        self.must(ADMIN, &Command::Provision(add));
        self.service = self.state.service_named("cloud").expect("the service was just added");
        for nth in 0..self.scenario.pools.len() {
            self.scenario.pools[nth].provider = self.service;
            let pool = format!("pool{nth}");
            let settings = self.scenario.pools[nth].clone().into();
            let create = Some(Box::default());
            let initial = self.rng.pick(&[0, 0, 3]);
            let configure = ProvisionCommand::Configure {
                pool: pool.clone(),
                create,
                settings,
                initial,
                remeasure: None,
            };
            self.must(ADMIN, &Command::Provision(configure));
            let id = self.state.pools.find(&pool).expect("the pool was just created");
            self.pools.push(id);
            if self.rng.chance(500) {
                let setup = Setup { command: "true".into(), variables: vec![], timeout_ms: MINUTE };
                self.must(ADMIN, &Command::Holder(Holder::SetSetup(id, Some(setup))));
            }
            self.after(CALM_MS + MINUTE, Event::Reconfigure(nth));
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
        if let Some(trouble) = self.trouble {
            self.count(trouble.name());
            self.after(CALM_MS + 2 * MINUTE, Event::SubmitTroubled);
            self.after(CALM_MS + 120 * MINUTE, Event::FixTrouble);
        } else {
            // By then the last delayed create call has taken effect.
            self.begin_settling(CALM_MS + 15 * MINUTE);
        }
        self.connect_providers();
    }
}
