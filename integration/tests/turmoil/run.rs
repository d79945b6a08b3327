//! Runs one simulation, with a cluster, clients and faults from a seed. Then it replays the
//! clients' history against the Raft log, and checks it for linearizability.

use super::agent::Agent;
use super::client::Client;
use super::env::WallClock;
use super::faults::{DELAY_MS, Fault, plan};
use super::initial_cluster::{MEMBERS, Made, NODES, host, machine};
use super::member::Member;
use super::net::Sent;
use super::world::World;
use crate::calls::moves;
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
use yard_integration::linearizability::Bounds;
use yard_integration::model::Record;
use yard_integration::objects::{self, Sight};
use yard_integration::replay::{self, Needs};

const CLIENTS: u32 = 3;
/// How long after the last fault it may take until every client has its answers.
const LIVE_MS: u64 = 20_000;
/// How long it may then take until all coordinators have the same state.
const AGREE_MS: u64 = 5_000;
/// The calls that a history must contain for its check to be meaningful.
const NEEDS: Needs = Needs { answered_min: 100, unknown_max: 60 };

/// Everything that a run has recorded.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Ran {
    pub(crate) messages: Vec<Sent>,
    pub(crate) history: History,
    pub(crate) log: Vec<Record>,
    pub(crate) sights: Vec<Sight>,
    /// The encoded state on which all coordinators agreed at the end.
    pub(crate) state: Vec<u8>,
    /// The time from the last fault until every client had its answers.
    pub(crate) live_after_ms: u64,
    /// The time from the last fault until all coordinators had the same state.
    pub(crate) same_after_ms: u64,
    /// When [`Fault::KillLeader`] killed a leader.
    pub(crate) kills_ms: Vec<u64>,
}

impl Ran {
    /// The time from a leader's death until the next answer to a write, ignoring answers that were
    /// already in flight.
    pub(crate) fn back_after_ms(&self, killed_at_ms: u64) -> u64 {
        let writes = self.history.operations.iter().filter(|operation| !operation.call.is_read());
        let answers_at_ms = writes.filter_map(|write| write.ended).map(|moment| moment.at_ms);
        // Answers that were sent before the kill still arrive for a few milliseconds.
        let in_flight_ms = 5 * DELAY_MS;
        let resumed_at_ms =
            answers_at_ms.filter(|at_ms| *at_ms > killed_at_ms + in_flight_ms).min();
        resumed_at_ms.map_or(u64::MAX, |at_ms| at_ms - killed_at_ms)
    }
}

/// Holds a seed, and prints the command that reruns it if the test panics.
struct Telltale(u64);

impl Drop for Telltale {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let seed = self.0;
            eprintln!(
                "to run it again: YARD_SEED={seed} cargo test -p yard-integration --test cluster \
                 the_seed_that_is_asked_for -- --ignored --nocapture"
            );
        }
    }
}

/// A simulation in progress.
struct Run<'a> {
    sim: Sim<'a>,
    world: World,
    members: Vec<Member>,
    /// The faults that are still to come, with their times since the cluster formed.
    plan: VecDeque<(u64, Fault)>,
    /// When [`Fault::KillLeader`] killed a leader.
    kills_ms: Vec<u64>,
}

/// Runs a seed with its random faults, and checks the result.
pub(crate) fn run(seed: u64) -> Ran {
    let _rerun_hint = Telltale(seed);
    run_plan(seed, plan(seed), |_| ())
}

/// Runs a seed with the given faults, and checks the result. `prepare` can modify the cluster
/// before it starts.
pub(crate) fn run_plan(seed: u64, schedule: Vec<(u64, Fault)>, prepare: fn(&Made)) -> Ran {
    let cluster = Made::new(seed);
    prepare(&cluster);
    let shared = World::default();
    let mut sim = turmoil::Builder::new()
        .rng_seed(seed)
        .epoch(SystemTime::UNIX_EPOCH)
        .tick_duration(Duration::from_millis(1))
        .min_message_latency(Duration::from_millis(0))
        .max_message_latency(Duration::from_millis(DELAY_MS))
        .simulation_duration(Duration::from_secs(3_600))
        .tcp_capacity(4_096)
        .enable_random_order()
        .build();
    let mut members = Vec::new();
    for id in 1..=MEMBERS {
        let clock_skew = WallClock::default();
        let member =
            Member { id, folder: cluster.folder(id), disk: cluster.disk(id), wall: clock_skew };
        let coordinator = member.clone();
        let start_count = Rc::new(Cell::new(0));
        let shared = shared.clone();
        sim.host(host(id), move || {
            let start_number = start_count.replace(start_count.get() + 1);
            coordinator.clone().live(shared.clone(), seed ^ id << 32 ^ start_number << 48)
        });
        members.push(member);
    }
    for number in 0..CLIENTS {
        let client = Client::new(number, CLIENTS, seed, &cluster.admin, shared.clone());
        sim.client(format!("c{number}"), client.run());
    }
    for (node, identity) in (0..NODES).zip(&cluster.agents) {
        let shared = shared.clone();
        let run_agent = move || Agent::new(node, seed, identity, shared.clone()).run();
        sim.host(machine(node), run_agent);
    }
    let mut simulation =
        Run { sim, world: shared, members, plan: schedule.into(), kills_ms: Vec::new() };
    let recovery_duration_ms = simulation.drive();
    let final_state = simulation.agree();
    let convergence_duration_ms =
        simulation.now_ms() - simulation.world.healed_ms().expect("all faults have ended");
    let result = Ran {
        messages: simulation.world.trace.messages(),
        history: simulation.world.recorder.history(),
        log: simulation.world.log(),
        sights: simulation.world.sights(),
        state: final_state,
        live_after_ms: recovery_duration_ms,
        same_after_ms: convergence_duration_ms,
        kills_ms: simulation.kills_ms,
    };
    check(&result);
    result
}

fn check(result: &Ran) {
    let format_history = || -> String {
        result.history.operations.iter().map(|operation| format!("\n  {operation}")).collect()
    };
    replay::check(&result.history, &result.log, NEEDS).unwrap_or_else(|violation| {
        panic!("{violation}\nthe history:{}", format_history());
    });
    let coverage = objects::check(&result.history, &result.sights, moves, Bounds::default())
        .unwrap_or_else(|error| panic!("{error}\nthe history:{}", format_history()));
    assert!(coverage.jobs >= 10 && result.sights.len() >= 10, "{coverage:?}");
}

impl Run<'_> {
    fn now_ms(&self) -> u64 {
        u64::try_from(self.sim.elapsed().as_millis()).unwrap()
    }

    /// Advances the simulation by one tick. Returns whether all clients have finished.
    fn step(&mut self) -> bool {
        let are_clients_done = self.sim.step();
        if let Some(violation) = self.world.wrong() {
            panic!("at {} ms: {violation}", self.now_ms());
        }
        are_clients_done.unwrap_or_else(|error| panic!("at {} ms: {error}", self.now_ms()))
    }

    /// Injects the faults, and runs until all clients have finished. Returns how long that took
    /// after the last fault.
    fn drive(&mut self) -> u64 {
        while !self.world.joined() {
            self.step();
            assert!(self.now_ms() < 60_000, "the cluster does not form");
        }
        let formed_at_ms = self.now_ms();
        let healed_at_ms = formed_at_ms + self.plan.back().map_or(0, |(last_at_ms, _)| *last_at_ms);
        loop {
            let now_ms = self.now_ms();
            while let Some((_, fault)) =
                self.plan.pop_front_if(|(at_ms, _)| formed_at_ms + *at_ms <= now_ms)
            {
                self.inject(fault);
            }
            if now_ms >= healed_at_ms && self.world.healed_ms().is_none() {
                assert!(self.plan.is_empty(), "{:?}", self.plan);
                self.world.heal(now_ms);
            }
            if self.step() {
                return self.now_ms() - healed_at_ms;
            }
            assert!(
                now_ms < healed_at_ms + LIVE_MS,
                "the clients do not finish after the last fault"
            );
        }
    }

    fn inject(&mut self, fault: Fault) {
        match fault {
            Fault::Kill(member, crash) => self.kill(member, crash),
            Fault::KillLeader(crash) => {
                if let Some((leader, _)) = self.leader() {
                    self.kills_ms.push(self.now_ms());
                    self.kill(leader, crash);
                }
            }
            Fault::StartAll => (1..=MEMBERS).for_each(|member| {
                if !self.sim.is_host_running(host(member)) {
                    self.sim.bounce(host(member));
                }
            }),
            Fault::Break(member, steps) => {
                let disk = &self.members[member as usize - 1].disk;
                disk.fail_at(disk.steps() + steps);
                self.world.let_end(member);
            }
            Fault::Start(member) => self.sim.bounce(host(member)),
            Fault::Hold(member, peer) => self.sim.hold(host(member), host(peer)),
            Fault::Release(member, peer) => self.sim.release(host(member), host(peer)),
            Fault::Cut(member, peer) => self.sim.partition(host(member), host(peer)),
            Fault::CutOneWay(member, peer) => self.sim.partition_oneway(host(member), host(peer)),
            Fault::Mend(member, peer) => self.sim.repair(host(member), host(peer)),
            Fault::Isolate(member) => {
                self.others(member).for_each(|peer| self.sim.partition(host(member), peer));
            }
            Fault::Rejoin(member) => {
                self.others(member).for_each(|peer| self.sim.repair(host(member), peer));
            }
            Fault::Lose(node) => (1..=MEMBERS).for_each(|member| {
                self.sim.partition(machine(node), host(member));
            }),
            Fault::Find(node) => (1..=MEMBERS).for_each(|member| {
                self.sim.repair(machine(node), host(member));
            }),
            Fault::Delay(latency_ms) => {
                self.sim.set_max_message_latency(Duration::from_millis(latency_ms))
            }
            Fault::Step(member, jump_ms) => self.members[member as usize - 1].wall.step(jump_ms),
            Fault::Transfer(member) => {
                if let Some((_, leader)) = self.leader() {
                    // This only requests the transfer, which may or may not happen.
                    let _ = leader.raft().transfer_leadership(MemberId(member)).now_or_never();
                }
            }
            Fault::Snapshot(member) => {
                if let Some(handle) = self.world.running().get(&member) {
                    let _ = handle.raft().take_snapshot().now_or_never();
                }
            }
        }
    }

    /// Kills a coordinator. After a power loss, unlike a process crash, peers do not see its
    /// connections close: a temporary partition drops those packets.
    fn kill(&mut self, member: u64, crash: Crash) {
        let is_power_loss = crash != Crash::Process;
        if is_power_loss {
            self.others(member).for_each(|peer| self.sim.partition(host(member), peer));
        }
        // Crash the disk first, so that nothing more is written while the coordinator is dropped.
        self.members[member as usize - 1].disk.crash(crash);
        self.world.dies(member);
        self.sim.crash(host(member));
        if is_power_loss {
            self.others(member).for_each(|peer| self.sim.repair(host(member), peer));
        }
    }

    /// A coordinator that considers itself the leader, with its id.
    fn leader(&self) -> Option<(u64, Handle)> {
        let is_leader = |role: &Leadership| matches!(role, Leadership::Leader { .. });
        let mut running = self.world.running().into_iter();
        running.find(|(_, handle)| is_leader(&handle.raft().leadership().borrow()))
    }

    /// The names of all hosts except this coordinator's.
    fn others(&self, member: u64) -> impl Iterator<Item = String> + use<> {
        let members = (1..=MEMBERS).filter(move |id| *id != member).map(host);
        let clients = (0..CLIENTS).map(|client| format!("c{client}"));
        members.chain(clients).chain((0..NODES).map(machine))
    }

    /// Waits until all coordinators have applied the same index, asserts that their states are
    /// equal byte for byte, and returns the encoded state.
    fn agree(&mut self) -> Vec<u8> {
        let deadline_at_ms = self.now_ms() + AGREE_MS;
        loop {
            let running = self.world.running();
            let states: Vec<_> = running.values().map(|handle| handle.raft().state()).collect();
            if let [(first_index, first_state), ..] = &states[..]
                && states.len() == MEMBERS as usize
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
