//! Runs one simulation, with a cluster, clients and faults from a seed. Then it replays the
//! clients' history against the Raft log, and checks it for linearizability.

use super::agent::FakeAgent;
use super::client::Client;
use super::env::ClockSkew;
use super::faults::{FaultEvent, NORMAL_LATENCY_MAX_MS, random_schedule};
use super::initial_cluster::{
    InitialCluster, MEMBER_COUNT, NODE_COUNT, coordinator_host, node_host,
};
use super::member::Member;
use super::net::SentMessage;
use super::shared_state::SharedState;
use crate::calls::can_job_start;
use futures_util::FutureExt;
use std::cell::Cell;
use std::collections::VecDeque;
use std::rc::Rc;
use std::time::{Duration, SystemTime};
use turmoil::Sim;
use yard_common::id::MemberId;
use yard_coordinator::Handle;
use yard_coordinator::env::Crash;
use yard_coordinator::proposer::Leadership;
use yard_integration::history::History;
use yard_integration::linearizability::SearchLimits;
use yard_integration::model::LogRecord;
use yard_integration::objects::{self, GpuObservation};
use yard_integration::replay::{self, HistoryRequirements};

const CLIENT_COUNT: u32 = 3;
/// The time after the last fault within which every client must get its answers.
const RECOVERY_TIMEOUT_MS: u64 = 20_000;
/// The time within which all coordinators must reach the same state, once all clients have
/// finished.
const CONVERGENCE_TIMEOUT_MS: u64 = 5_000;
/// The check of a history is meaningful only if many calls were answered, and few have an unknown
/// outcome.
const HISTORY_REQUIREMENTS: HistoryRequirements =
    HistoryRequirements { answered_calls_min: 100, unknown_calls_max: 60 };

/// Everything that a run has recorded.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct RunResult {
    pub(crate) messages: Vec<SentMessage>,
    pub(crate) history: History,
    pub(crate) log: Vec<LogRecord>,
    pub(crate) gpu_events: Vec<GpuObservation>,
    /// The encoded state on which all coordinators agreed at the end.
    pub(crate) final_state: Vec<u8>,
    /// The time from the last fault until every client had its answers.
    pub(crate) recovery_duration_ms: u64,
    /// The time from the last fault until all coordinators had the same state.
    pub(crate) convergence_duration_ms: u64,
    /// When [`FaultEvent::KillLeader`] killed a leader.
    pub(crate) leader_kills_at_ms: Vec<u64>,
}

impl RunResult {
    /// The time from a leader's death until the next answer to a write, ignoring answers that were
    /// already in flight.
    pub(crate) fn write_outage_ms(&self, killed_at_ms: u64) -> u64 {
        let writes = self.history.operations.iter().filter(|operation| !operation.call.is_read());
        let answers_at_ms = writes.filter_map(|write| write.ended_at).map(|moment| moment.at_ms);
        // Answers that were sent before the kill still arrive for a few milliseconds.
        let in_flight_ms = 5 * NORMAL_LATENCY_MAX_MS;
        let resumed_at_ms =
            answers_at_ms.filter(|at_ms| *at_ms > killed_at_ms + in_flight_ms).min();
        resumed_at_ms.map_or(u64::MAX, |at_ms| at_ms - killed_at_ms)
    }
}

/// Holds a seed, and prints the command that reruns it if the test panics.
struct RerunHint(u64);

impl Drop for RerunHint {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let seed = self.0;
            eprintln!(
                "to run it again: YARD_SEED={seed} cargo test -p yard-integration --test cluster \
                 selected_seeds -- --ignored --nocapture"
            );
        }
    }
}

/// A simulation in progress.
struct Simulation<'a> {
    sim: Sim<'a>,
    shared: SharedState,
    members: Vec<Member>,
    /// The faults that are still to come, with their times since the cluster formed.
    schedule: VecDeque<(u64, FaultEvent)>,
    /// When [`FaultEvent::KillLeader`] killed a leader.
    leader_kills_at_ms: Vec<u64>,
}

/// Runs a seed with its random faults, and checks the result.
pub(crate) fn run_seed(seed: u64) -> RunResult {
    let _rerun_hint = RerunHint(seed);
    run_schedule(seed, random_schedule(seed), |_| ())
}

/// Runs a seed with the given faults, and checks the result. `prepare` can modify the cluster
/// before it starts.
pub(crate) fn run_schedule(
    seed: u64,
    schedule: Vec<(u64, FaultEvent)>,
    prepare: fn(&InitialCluster),
) -> RunResult {
    let cluster = InitialCluster::new(seed);
    prepare(&cluster);
    let shared = SharedState::default();
    let (mut sim, members) = start_coordinators(seed, &cluster, &shared);
    for number in 0..CLIENT_COUNT {
        let client = Client::new(number, CLIENT_COUNT, seed, &cluster.admin, shared.clone());
        sim.client(format!("c{number}"), client.run());
    }
    for (node, identity) in (0..NODE_COUNT).zip(&cluster.agents) {
        let shared = shared.clone();
        let run_agent = move || FakeAgent::new(node, seed, identity, shared.clone()).run();
        sim.host(node_host(node), run_agent);
    }
    let mut simulation = Simulation {
        sim,
        shared,
        members,
        schedule: schedule.into(),
        leader_kills_at_ms: Vec::new(),
    };
    let recovery_duration_ms = simulation.run_faults();
    let final_state = simulation.await_convergence();
    let convergence_duration_ms =
        simulation.now_ms() - simulation.shared.healed_at_ms().expect("all faults have ended");
    let result = RunResult {
        messages: simulation.shared.trace.messages(),
        history: simulation.shared.recorder.history(),
        log: simulation.shared.model_records(),
        gpu_events: simulation.shared.gpu_observations(),
        final_state,
        recovery_duration_ms,
        convergence_duration_ms,
        leader_kills_at_ms: simulation.leader_kills_at_ms,
    };
    check_history(&result);
    result
}

/// Creates a simulated network with a host for each coordinator.
pub(crate) fn start_coordinators<'a>(
    seed: u64,
    cluster: &InitialCluster,
    shared: &SharedState,
) -> (Sim<'a>, Vec<Member>) {
    let mut sim = turmoil::Builder::new()
        .rng_seed(seed)
        .epoch(SystemTime::UNIX_EPOCH)
        .tick_duration(Duration::from_millis(1))
        .min_message_latency(Duration::from_millis(0))
        .max_message_latency(Duration::from_millis(NORMAL_LATENCY_MAX_MS))
        .simulation_duration(Duration::from_secs(3_600))
        .tcp_capacity(4_096)
        .enable_random_order()
        .build();
    let mut members = Vec::new();
    for id in 1..=MEMBER_COUNT {
        let clock_skew = ClockSkew::default();
        let member =
            Member { id, data_dir: cluster.data_dir(id), disk: cluster.disk(id), clock_skew };
        let coordinator = member.clone();
        let start_count = Rc::new(Cell::new(0));
        let shared = shared.clone();
        sim.host(coordinator_host(id), move || {
            let start_number = start_count.replace(start_count.get() + 1);
            // Each start of each coordinator gets its own seed.
            coordinator.clone().run(shared.clone(), seed ^ id << 32 ^ start_number << 48)
        });
        members.push(member);
    }
    (sim, members)
}

fn check_history(result: &RunResult) {
    let format_history = || -> String {
        result.history.operations.iter().map(|operation| format!("\n  {operation}")).collect()
    };
    replay::check(&result.history, &result.log, HISTORY_REQUIREMENTS).unwrap_or_else(|violation| {
        panic!("{violation}\nthe history:{}", format_history());
    });
    // Check that the calls are linearizable for each object: each job, and each GPU.
    let summary = objects::check_linearizability(
        &result.history,
        &result.gpu_events,
        can_job_start,
        SearchLimits::default(),
    )
    .unwrap_or_else(|error| panic!("{error}\nthe history:{}", format_history()));
    assert!(summary.job_count >= 10 && result.gpu_events.len() >= 10, "{summary:?}");
}

impl Simulation<'_> {
    fn now_ms(&self) -> u64 {
        u64::try_from(self.sim.elapsed().as_millis()).unwrap()
    }

    /// Advances the simulation by one tick. Returns whether all clients have finished.
    fn step(&mut self) -> bool {
        let step_result = self.sim.step();
        if let Some(violation) = self.shared.violation() {
            panic!("at {} ms: {violation}", self.now_ms());
        }
        step_result.unwrap_or_else(|error| panic!("at {} ms: {error}", self.now_ms()))
    }

    /// Injects the faults, and runs until all clients have finished. Returns how long that took
    /// after the last fault.
    fn run_faults(&mut self) -> u64 {
        while !self.shared.is_cluster_formed() {
            self.step();
            assert!(self.now_ms() < 60_000, "the cluster does not form");
        }
        let formed_at_ms = self.now_ms();
        let healed_at_ms =
            formed_at_ms + self.schedule.back().map_or(0, |(last_at_ms, _)| *last_at_ms);
        loop {
            let now_ms = self.now_ms();
            while let Some((_, fault)) =
                self.schedule.pop_front_if(|(at_ms, _)| formed_at_ms + *at_ms <= now_ms)
            {
                self.inject(fault);
            }
            if now_ms >= healed_at_ms && self.shared.healed_at_ms().is_none() {
                assert!(self.schedule.is_empty(), "{:?}", self.schedule);
                self.shared.mark_healed(now_ms);
            }
            if self.step() {
                return self.now_ms() - healed_at_ms;
            }
            assert!(
                now_ms < healed_at_ms + RECOVERY_TIMEOUT_MS,
                "the clients do not finish after the last fault"
            );
        }
    }

    fn inject(&mut self, fault: FaultEvent) {
        match fault {
            FaultEvent::Kill(member, crash) => self.kill(member, crash),
            FaultEvent::KillLeader(crash) => {
                if let Some((leader, _)) = self.leader() {
                    self.leader_kills_at_ms.push(self.now_ms());
                    self.kill(leader, crash);
                }
            }
            FaultEvent::RestartStopped => (1..=MEMBER_COUNT).for_each(|member| {
                if !self.sim.is_host_running(coordinator_host(member)) {
                    // Turmoil's `bounce` restarts a host.
                    self.sim.bounce(coordinator_host(member));
                }
            }),
            FaultEvent::FailDisk(member, remaining_steps) => {
                let disk = &self.members[member as usize - 1].disk;
                disk.fail_from_step(disk.step_count() + remaining_steps);
                // A coordinator exits when its disk fails, which must not fail the test.
                self.shared.allow_exit(member);
            }
            FaultEvent::Restart(member) => self.sim.bounce(coordinator_host(member)),
            FaultEvent::HoldMessages(member, peer) => {
                self.sim.hold(coordinator_host(member), coordinator_host(peer))
            }
            FaultEvent::ReleaseMessages(member, peer) => {
                self.sim.release(coordinator_host(member), coordinator_host(peer))
            }
            FaultEvent::Partition(member, peer) => {
                self.sim.partition(coordinator_host(member), coordinator_host(peer))
            }
            FaultEvent::PartitionOneWay(member, peer) => {
                self.sim.partition_oneway(coordinator_host(member), coordinator_host(peer))
            }
            FaultEvent::Heal(member, peer) => {
                self.sim.repair(coordinator_host(member), coordinator_host(peer))
            }
            FaultEvent::Isolate(member) => {
                self.other_hosts(member)
                    .for_each(|peer| self.sim.partition(coordinator_host(member), peer));
            }
            FaultEvent::Rejoin(member) => {
                self.other_hosts(member)
                    .for_each(|peer| self.sim.repair(coordinator_host(member), peer));
            }
            FaultEvent::DisconnectNode(node) => (1..=MEMBER_COUNT).for_each(|member| {
                self.sim.partition(node_host(node), coordinator_host(member));
            }),
            FaultEvent::ReconnectNode(node) => (1..=MEMBER_COUNT).for_each(|member| {
                self.sim.repair(node_host(node), coordinator_host(member));
            }),
            FaultEvent::SetMaxLatency(latency_ms) => {
                self.sim.set_max_message_latency(Duration::from_millis(latency_ms))
            }
            FaultEvent::JumpClock(member, jump_ms) => {
                self.members[member as usize - 1].clock_skew.jump(jump_ms)
            }
            FaultEvent::TransferLeadership(member) => {
                if let Some((_, leader)) = self.leader() {
                    // This only requests the transfer, which may not happen.
                    let _ = leader.raft().transfer_leadership(MemberId(member)).now_or_never();
                }
            }
            FaultEvent::WriteSnapshot(member) => {
                if let Some(handle) = self.shared.running_coordinators().get(&member) {
                    let _ = handle.raft().trigger_snapshot().now_or_never();
                }
            }
        }
    }

    /// Kills a coordinator. After a power loss, unlike a process crash, peers do not see its
    /// connections close: a temporary partition drops those packets.
    fn kill(&mut self, member: u64, crash: Crash) {
        let is_power_loss = crash != Crash::Process;
        if is_power_loss {
            self.other_hosts(member)
                .for_each(|peer| self.sim.partition(coordinator_host(member), peer));
        }
        // Crash the disk first, so that nothing more is written while the coordinator is dropped.
        self.members[member as usize - 1].disk.crash(crash);
        self.shared.unregister_before_kill(member);
        self.sim.crash(coordinator_host(member));
        if is_power_loss {
            self.other_hosts(member)
                .for_each(|peer| self.sim.repair(coordinator_host(member), peer));
        }
    }

    /// A coordinator that considers itself the leader, with its id.
    fn leader(&self) -> Option<(u64, Handle)> {
        let is_leader = |role: &Leadership| matches!(role, Leadership::Leader { .. });
        let mut running = self.shared.running_coordinators().into_iter();
        running.find(|(_, handle)| is_leader(&handle.raft().watch_leadership().borrow()))
    }

    /// The names of all hosts except this coordinator's.
    fn other_hosts(&self, member: u64) -> impl Iterator<Item = String> + use<> {
        let members = (1..=MEMBER_COUNT).filter(move |id| *id != member).map(coordinator_host);
        let clients = (0..CLIENT_COUNT).map(|client| format!("c{client}"));
        members.chain(clients).chain((0..NODE_COUNT).map(node_host))
    }

    /// Waits until all coordinators have applied the same index, asserts that their states are
    /// equal byte for byte, and returns the encoded state.
    fn await_convergence(&mut self) -> Vec<u8> {
        let deadline_at_ms = self.now_ms() + CONVERGENCE_TIMEOUT_MS;
        loop {
            let running = self.shared.running_coordinators();
            let states: Vec<_> = running.values().map(|handle| handle.raft().state()).collect();
            if let [(first_index, first_state), ..] = &states[..]
                && states.len() == MEMBER_COUNT as usize
                && states.iter().all(|(index, _)| index == first_index)
            {
                let encoded = first_state.to_bytes();
                let are_equal = states.iter().all(|(_, state)| state.to_bytes() == encoded);
                assert!(are_equal, "the coordinators' states differ");
                assert_eq!(first_state.check(), []);
                return encoded;
            }
            assert!(self.now_ms() < deadline_at_ms, "the coordinators do not converge");
            self.step();
        }
    }
}
