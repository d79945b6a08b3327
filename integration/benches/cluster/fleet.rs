//! A fleet of simulated agents against three real coordinators.
//!
//! `YARD_FLEET_LEASE_MS` overrides the lease, and `YARD_FLEET_ONLY` names the scenarios to run.
//! `YARD_FLEET_CONFIG` adds lines to the coordinators' configuration.

use crate::agents::Agents;
use crate::ha::{await_whole, leader};
use crate::world::{World, cpu_seconds, has_ended, print_seconds, resident_kib, runtime, submit};
use serde_json::{Value, json};
use std::time::{Duration, Instant};
use tokio::time::sleep;
use yard_client::Client;
use yard_common::heartbeat;
use yard_common::limits::LEASE_MS;
use yard_proto::v1;

/// Each agent needs three file descriptors.
const AGENTS_PER_PROCESS: usize = 3_000;
const MEASURED: Duration = Duration::from_secs(20);
const TIMEOUT: Duration = Duration::from_secs(180);
/// The leader's log messages.
const SUSPECT: &str = "node is missing heartbeats";
const LOST: &str = "marked Lost";
const ELECTED: &str = "this coordinator is now the leader";
const RETURNED: &str = "node is reachable again";

struct Fleet {
    /// The first process has the nodes that get lost.
    agents: Vec<Agents>,
    world: World,
    client: Client,
    nodes: usize,
    lease: Duration,
}

pub(crate) fn run(nodes: usize) {
    assert!(nodes >= 20, "a fleet has at least 20 nodes");
    let only = std::env::var("YARD_FLEET_ONLY").ok();
    let all = "idle gang mixed leader_killed restart lost upgrade";
    runtime().block_on(async {
        let mut fleet = Fleet::start(nodes).await;
        for name in ["grow"].into_iter().chain(only.as_deref().unwrap_or(all).split(' ')) {
            let before = [SUSPECT, LOST, ELECTED].map(|message| fleet.logged(message));
            let stopped = fleet.scenario(name).await;
            println!(
                "{name}_falsely_suspect {} nodes",
                (fleet.logged(SUSPECT) - before[0]).saturating_sub(stopped)
            );
            println!("{name}_elections {} elections", fleet.logged(ELECTED) - before[2]);
            println!("{name}_falsely_lost {} nodes", fleet.logged(LOST) - before[1] - stopped);
        }
    });
}

/// The size of the gang and of the growth. Half as many nodes are lost.
fn part(nodes: usize) -> usize {
    (nodes / 4).min(1_000)
}

impl Fleet {
    /// Starts all nodes but those that the pool grows by.
    async fn start(nodes: usize) -> Fleet {
        let lease_ms =
            std::env::var("YARD_FLEET_LEASE_MS").ok().map(|ms| ms.parse().expect("milliseconds"));
        let lease_ms = lease_ms.or(heartbeat::recommended_lease_ms(nodes)).unwrap_or(LEASE_MS);
        println!("lease {lease_ms} ms");
        let world = World::start_with(1, 3);
        world.yard(&["dev", "stop"]);
        let extra = std::env::var("YARD_FLEET_CONFIG").unwrap_or_default();
        for name in world.coordinators() {
            let file = world.dev().join(name).with_extension("toml");
            let settings = std::fs::read_to_string(&file).expect("`yard dev` wrote it");
            std::fs::write(file, format!("longest_lease_ms = {lease_ms}\n{extra}\n{settings}"))
                .expect("there is space");
        }
        world.start_again();
        world.yard(&["pool", "set", "default", "--lease", &format!("{lease_ms}ms")]);
        let began = Instant::now();
        let end = nodes - part(nodes);
        let mut agents = vec![Agents::start(&world, 0..part(nodes) / 2).await];
        for first in (part(nodes) / 2..end).step_by(AGENTS_PER_PROCESS) {
            agents.push(Agents::start(&world, first..end.min(first + AGENTS_PER_PROCESS)).await);
        }
        print_seconds("start", began);
        let fleet = Fleet {
            agents,
            client: world.client(),
            world,
            nodes,
            lease: Duration::from_millis(lease_ms),
        };
        println!("start_falsely_lost {} nodes", fleet.logged(LOST));
        fleet
    }

    /// Returns how many nodes it has really stopped.
    async fn scenario(&mut self, name: &str) -> usize {
        let leader = leader(&self.world, &self.client).await;
        let began = Instant::now();
        match name {
            "grow" => {
                self.agents.push(
                    Agents::start(&self.world, self.nodes - part(self.nodes)..self.nodes).await,
                );
                print_seconds(name, began);
            }
            "idle" => self.measure(name, leader, MEASURED).await,
            "gang" => {
                for _ in 0..3 {
                    self.run_gang(name, Instant::now()).await;
                }
            }
            "mixed" => {
                self.submit_mix().await;
                sleep(MEASURED).await;
                self.measure(name, leader, 2 * MEASURED).await;
            }
            "leader_killed" => {
                self.world.signal(leader, "KILL");
                self.submit(json!({"hold": true})).await;
                print_seconds("leader_killed_submit", began);
                self.run_gang("leader_killed_gang", began).await;
                self.start_after(leader).await;
            }
            "restart" => self.restart(self.follower(leader)).await,
            "lost" => return self.lose_nodes().await,
            "upgrade" => {
                self.world.replace_program();
                for name in self.world.coordinators() {
                    self.restart(self.world.pid(&name)).await;
                    sleep(self.settling()).await;
                }
            }
            _ => panic!("there is no scenario {name:?}"),
        }
        if !["idle", "gang", "mixed"].contains(&name) {
            sleep(if name == "grow" {
                self.lease + Duration::from_secs(2)
            } else {
                self.settling()
            })
            .await;
        }
        0
    }

    /// Within this time, all nodes have reconnected, or their leases have expired.
    fn settling(&self) -> Duration {
        2 * self.lease + Duration::from_secs(2)
    }

    fn follower(&self, leader: u32) -> u32 {
        let mut pids = self.world.coordinators().into_iter().map(|name| self.world.pid(&name));
        pids.find(|pid| *pid != leader).expect("there are three")
    }

    fn logged(&self, message: &str) -> usize {
        let files = self
            .world
            .coordinators()
            .into_iter()
            .map(|name| self.world.dev().join(name).with_extension("log"));
        files
            .map(|file| std::fs::read_to_string(file).expect("it logs").matches(message).count())
            .sum()
    }

    async fn measure(&self, name: &str, leader: u32, period: Duration) {
        let agents = self.agents.iter().map(Agents::pid).collect();
        let parts = [
            ("leader", vec![leader]),
            ("follower", vec![self.follower(leader)]),
            ("agents", agents),
        ];
        let cpu =
            || parts.each_ref().map(|(_, pids)| pids.iter().copied().map(cpu_seconds).sum::<f64>());
        let before = cpu();
        sleep(period).await;
        for (((part, pids), before), after) in parts.iter().zip(before).zip(cpu()) {
            println!("{name}_{part}_cpu {:.3} cores", (after - before) / period.as_secs_f64());
            println!(
                "{name}_{part}_memory {} MiB",
                pids.iter().copied().map(resident_kib).sum::<u64>() >> 10
            );
        }
    }

    /// The one real node has no GPU, so every job asks for one.
    async fn submit(&self, mut spec: Value) -> u64 {
        (spec["command"], spec["resources"]) = (json!(["true"]), json!({"gpus": 1, "cpus": 33}));
        let answer = self.client.submit(submit(spec.to_string(), &self.world.scratch())).await;
        answer.expect("the job is accepted").job_id
    }

    /// Occupies 60% of the nodes for the remaining scenarios.
    async fn submit_mix(&self) {
        for _ in 0..self.nodes / 2 / 16 {
            self.submit(json!({"name": "train", "nodes": 16, "launch": "torch"})).await;
        }
        self.submit(
            json!({"name": "score-20000", "array": format!("0-99999%{}", self.nodes / 10)}),
        )
        .await;
    }

    /// Runs a gang whose processes exit immediately.
    async fn run_gang(&self, name: &str, began: Instant) {
        let job_id = self
            .submit(json!({"name": "gang-0", "nodes": part(self.nodes), "launch": "torch"}))
            .await;
        let state = async || {
            let job = self.client.job(v1::GetJobRequest { job_id }).await.expect("it exists").job;
            job.unwrap_or_default().state
        };
        until("the gang starts", async || {
            let state = state().await;
            has_ended(state) || state == i32::from(v1::JobState::Running)
        })
        .await;
        print_seconds(&format!("{name}_running"), began);
        until("the gang ends", async || has_ended(state().await)).await;
        assert_eq!(state().await, i32::from(v1::JobState::Succeeded));
        print_seconds(&format!("{name}_succeeded"), began);
    }

    async fn restart(&self, pid: u32) {
        self.world.signal(pid, "TERM");
        self.start_after(pid).await;
    }

    /// Starts the successor of a coordinator that is exiting.
    async fn start_after(&self, pid: u32) {
        await_exit(pid).await;
        // It counts as running until the kernel has closed its sockets.
        until("the coordinator is replaced", async || {
            self.world.start_again();
            self.world.coordinators().iter().all(|name| self.world.pid(name) != pid)
        })
        .await;
        await_whole(&self.client).await;
    }

    async fn lose_nodes(&self) -> usize {
        let count = part(self.nodes) / 2;
        for (signal, message, name) in
            [("STOP", LOST, "lost_detected"), ("CONT", RETURNED, "lost_back")]
        {
            let before = self.logged(message);
            let began = Instant::now();
            self.world.signal(self.agents[0].pid(), signal);
            until(message, async || self.logged(message) >= before + count).await;
            print_seconds(name, began);
        }
        count
    }
}

pub(crate) async fn await_exit(pid: u32) {
    until("the coordinator exits", async || {
        // Its last thread holds the locks until all memory is released.
        let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok();
        status.is_none_or(|text| text.contains("(zombie)") && text.contains("Threads:\t1\n"))
    })
    .await;
}

pub(crate) async fn until(what: &str, condition: impl AsyncFn() -> bool) {
    let began = Instant::now();
    while !condition().await {
        assert!(began.elapsed() < TIMEOUT, "timed out waiting until {what}");
        sleep(Duration::from_millis(10) + began.elapsed() / 50).await;
    }
}
