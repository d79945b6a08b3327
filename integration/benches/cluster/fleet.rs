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
// The leader's log messages that the benchmark counts.
const SUSPECT: &str = "node is missing heartbeats";
const LOST: &str = "marked Lost";
const ELECTED: &str = "this coordinator is now the leader";
const RETURNED: &str = "node is reachable again";

struct Fleet {
    /// The first process runs the agents that the `lost` scenario pauses.
    agents: Vec<Agents>,
    world: World,
    client: Client,
    nodes: usize,
    lease: Duration,
}

pub(crate) fn run(node_count: usize) {
    assert!(node_count >= 20, "a fleet has at least 20 nodes");
    let selected_scenarios = std::env::var("YARD_FLEET_ONLY").ok();
    let all_scenarios = "idle gang mixed leader_killed restart lost upgrade";
    runtime().block_on(async {
        let mut fleet = Fleet::start(node_count).await;
        for name in ["grow"]
            .into_iter()
            .chain(selected_scenarios.as_deref().unwrap_or(all_scenarios).split(' '))
        {
            let [suspect_before, lost_before, elections_before] =
                [SUSPECT, LOST, ELECTED].map(|message| fleet.logged(message));
            let paused_nodes = fleet.scenario(name).await;
            let falsely_suspect =
                (fleet.logged(SUSPECT) - suspect_before).saturating_sub(paused_nodes);
            println!("{name}_falsely_suspect {} nodes", falsely_suspect);
            println!("{name}_elections {} elections", fleet.logged(ELECTED) - elections_before);
            println!(
                "{name}_falsely_lost {} nodes",
                fleet.logged(LOST) - lost_before - paused_nodes
            );
        }
    });
}

/// The number of nodes in the gang, and the number that the `grow` scenario adds. The `lost`
/// scenario pauses half as many.
fn part(node_count: usize) -> usize {
    (node_count / 4).min(1_000)
}

impl Fleet {
    /// Starts all nodes except those that the `grow` scenario adds.
    async fn start(node_count: usize) -> Fleet {
        let lease_ms =
            std::env::var("YARD_FLEET_LEASE_MS").ok().map(|ms| ms.parse().expect("milliseconds"));
        let lease_ms = lease_ms.or(heartbeat::recommended_lease_ms(node_count)).unwrap_or(LEASE_MS);
        println!("lease {lease_ms} ms");
        let cluster = World::start_with(1, 3);
        cluster.yard(&["dev", "stop"]);
        let extra_config = std::env::var("YARD_FLEET_CONFIG").unwrap_or_default();
        for name in cluster.coordinators() {
            let file = cluster.dev().join(name).with_extension("toml");
            let settings = std::fs::read_to_string(&file).expect("`yard dev` wrote it");
            std::fs::write(
                file,
                format!("longest_lease_ms = {lease_ms}\n{extra_config}\n{settings}"),
            )
            .expect("the disk has free space");
        }
        cluster.start_again();
        cluster.yard(&["pool", "set", "default", "--lease", &format!("{lease_ms}ms")]);
        let started_at = Instant::now();
        let initial_count = node_count - part(node_count);
        let mut agents = vec![Agents::start(&cluster, 0..part(node_count) / 2).await];
        for first_node in (part(node_count) / 2..initial_count).step_by(AGENTS_PER_PROCESS) {
            agents.push(
                Agents::start(
                    &cluster,
                    first_node..initial_count.min(first_node + AGENTS_PER_PROCESS),
                )
                .await,
            );
        }
        print_seconds("start", started_at);
        let fleet = Fleet {
            agents,
            client: cluster.client(),
            world: cluster,
            nodes: node_count,
            lease: Duration::from_millis(lease_ms),
        };
        println!("start_falsely_lost {} nodes", fleet.logged(LOST));
        fleet
    }

    /// Runs one scenario. Returns how many nodes it paused, which are correctly marked `Lost`.
    async fn scenario(&mut self, name: &str) -> usize {
        let leader_pid = leader(&self.world, &self.client).await;
        let started_at = Instant::now();
        match name {
            "grow" => {
                self.agents.push(
                    Agents::start(&self.world, self.nodes - part(self.nodes)..self.nodes).await,
                );
                print_seconds(name, started_at);
            }
            "idle" => self.measure(name, leader_pid, MEASURED).await,
            "gang" => {
                for _ in 0..3 {
                    self.run_gang(name, Instant::now()).await;
                }
            }
            "mixed" => {
                self.submit_mix().await;
                sleep(MEASURED).await;
                self.measure(name, leader_pid, 2 * MEASURED).await;
            }
            "leader_killed" => {
                self.world.signal(leader_pid, "KILL");
                self.submit(json!({"hold": true})).await;
                print_seconds("leader_killed_submit", started_at);
                self.run_gang("leader_killed_gang", started_at).await;
                self.start_after(leader_pid).await;
            }
            "restart" => self.restart(self.follower(leader_pid)).await,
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

    fn follower(&self, leader_pid: u32) -> u32 {
        let mut pids = self.world.coordinators().into_iter().map(|name| self.world.pid(&name));
        pids.find(|pid| *pid != leader_pid).expect("there are three coordinators")
    }

    /// Counts the occurrences of `message` in the logs of all coordinators.
    fn logged(&self, message: &str) -> usize {
        let files = self
            .world
            .coordinators()
            .into_iter()
            .map(|name| self.world.dev().join(name).with_extension("log"));
        files
            .map(|file| {
                std::fs::read_to_string(file).expect("the log exists").matches(message).count()
            })
            .sum()
    }

    /// Prints the CPU and memory use of the leader, a follower and the agents over `period`.
    async fn measure(&self, name: &str, leader_pid: u32, period: Duration) {
        let agent_pids = self.agents.iter().map(Agents::pid).collect();
        let components = [
            ("leader", vec![leader_pid]),
            ("follower", vec![self.follower(leader_pid)]),
            ("agents", agent_pids),
        ];
        let read_cpu_seconds = || {
            components
                .each_ref()
                .map(|(_, pids)| pids.iter().copied().map(cpu_seconds).sum::<f64>())
        };
        let cpu_before = read_cpu_seconds();
        sleep(period).await;
        for (((component, pids), cpu_before), cpu_after) in
            components.iter().zip(cpu_before).zip(read_cpu_seconds())
        {
            println!(
                "{name}_{component}_cpu {:.3} cores",
                (cpu_after - cpu_before) / period.as_secs_f64()
            );
            println!(
                "{name}_{component}_memory {} MiB",
                pids.iter().copied().map(resident_kib).sum::<u64>() >> 10
            );
        }
    }

    /// Submits a job that requests a GPU, which keeps it off the only real node.
    async fn submit(&self, mut spec: Value) -> u64 {
        spec["command"] = json!(["true"]);
        spec["resources"] = json!({"gpus": 1, "cpus": 33});
        let response = self.client.submit(submit(spec.to_string(), &self.world.scratch())).await;
        response.expect("the job is accepted").job_id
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
    async fn run_gang(&self, name: &str, started_at: Instant) {
        let job_id = self
            .submit(json!({"name": "gang-0", "nodes": part(self.nodes), "launch": "torch"}))
            .await;
        let job_state = async || {
            let job =
                self.client.job(v1::GetJobRequest { job_id }).await.expect("the job exists").job;
            job.unwrap_or_default().state
        };
        until("the gang starts", async || {
            let job_state = job_state().await;
            has_ended(job_state) || job_state == i32::from(v1::JobState::Running)
        })
        .await;
        print_seconds(&format!("{name}_running"), started_at);
        until("the gang ends", async || has_ended(job_state().await)).await;
        assert_eq!(job_state().await, i32::from(v1::JobState::Succeeded));
        print_seconds(&format!("{name}_succeeded"), started_at);
    }

    async fn restart(&self, pid: u32) {
        self.world.signal(pid, "TERM");
        self.start_after(pid).await;
    }

    /// Waits for the coordinator process `pid` to exit, and restarts that coordinator.
    async fn start_after(&self, pid: u32) {
        await_exit(pid).await;
        // `yard dev` considers the old process alive until the kernel has closed its sockets.
        until("the coordinator is replaced", async || {
            self.world.start_again();
            self.world.coordinators().iter().all(|name| self.world.pid(name) != pid)
        })
        .await;
        await_whole(&self.client).await;
    }

    /// Pauses the first agent process until its nodes are marked `Lost`, and then resumes it.
    /// Returns the number of those nodes.
    async fn lose_nodes(&self) -> usize {
        let paused_nodes = part(self.nodes) / 2;
        for (signal, message, name) in
            [("STOP", LOST, "lost_detected"), ("CONT", RETURNED, "lost_back")]
        {
            let count_before = self.logged(message);
            let started_at = Instant::now();
            self.world.signal(self.agents[0].pid(), signal);
            until(message, async || self.logged(message) >= count_before + paused_nodes).await;
            print_seconds(name, started_at);
        }
        paused_nodes
    }
}

pub(crate) async fn await_exit(pid: u32) {
    until("the coordinator exits", async || {
        // A zombie's last thread holds the file locks until all memory is released.
        let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok();
        status.is_none_or(|text| text.contains("(zombie)") && text.contains("Threads:\t1\n"))
    })
    .await;
}

pub(crate) async fn until(description: &str, condition: impl AsyncFn() -> bool) {
    let started_at = Instant::now();
    while !condition().await {
        assert!(started_at.elapsed() < TIMEOUT, "timed out waiting until {description}");
        sleep(Duration::from_millis(10) + started_at.elapsed() / 50).await;
    }
}
