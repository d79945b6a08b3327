//! A fleet of simulated agents against three real coordinators.
//!
//! The cluster has the default settings. `YARD_FLEET_ONLY` names the scenarios to run. With
//! `YARD_FLEET_AGENT_LOGS`, the agents log to stderr.

use crate::agents::AgentsProcess;
use crate::harness::{
    BenchCluster, cpu_seconds, is_finished, list_jobs, new_runtime, print_elapsed, resident_kib,
    submit_request,
};
use crate::high_availability::{await_caught_up, leader_pid};
use crate::throttle::CpuThrottle;
use serde_json::{Value, json};
use std::time::{Duration, Instant};
use tokio::time::sleep;
use yard_client::Client;
use yard_common::heartbeat;
use yard_common::limits::LEASE_MS_DEFAULT;
use yard_proto::v1;

/// Each agent needs three file descriptors, so a process's open-file limit caps this number.
const AGENTS_PER_PROCESS: usize = 3_000;
const MEASUREMENT_PERIOD: Duration = Duration::from_secs(20);
const WAIT_TIMEOUT: Duration = Duration::from_secs(600);
/// The share of one core that each coordinator gets in the `throttled` scenario.
const THROTTLED_CORE_PERCENT: u32 = 10;
const THROTTLED_PERIOD: Duration = Duration::from_secs(60);
/// How long after the start of the throttling a node fails.
const THROTTLED_FAILURE_DELAY: Duration = Duration::from_secs(5);
/// The name of the job on the node that fails in the `throttled` scenario.
const FAILING_NODE_JOB_NAME: &str = "victim";
// The leader's log messages that the benchmark counts. A node that misses heartbeats becomes
// `Suspect` before it is marked `Lost`.
const SUSPECT_NODE_MESSAGE: &str = "node is missing heartbeats";
const LOST_MESSAGE: &str = "marked Lost";
const ELECTED_MESSAGE: &str = "this coordinator is now the leader";
const REACHABLE_MESSAGE: &str = "node is reachable again";

struct Fleet {
    /// Process 0 runs the agents that the `lost` scenario pauses. Process 1 runs the single agent
    /// that the `throttled` scenario pauses. The others run the remaining agents.
    agent_processes: Vec<AgentsProcess>,
    cluster: BenchCluster,
    client: Client,
    node_count: usize,
    lease_duration: Duration,
}

pub(crate) fn run(node_count: usize) {
    assert!(node_count >= 20, "a fleet has at least 20 nodes");
    let selected_scenarios = std::env::var("YARD_FLEET_ONLY").ok();
    let all_scenarios = if node_count <= heartbeat::SMALL_FLEET_NODES_MAX {
        "idle gang mixed throttled leader_killed restart upgrade lost"
    } else {
        "idle gang mixed leader_killed restart upgrade lost"
    };
    new_runtime().block_on(async {
        let mut fleet = Fleet::start(node_count).await;
        let scenarios = selected_scenarios.as_deref().unwrap_or(all_scenarios).split(' ');
        // `grow` always runs first, because it completes the fleet.
        for name in ["grow"].into_iter().chain(scenarios) {
            let suspect_count_before = fleet.count_in_logs(SUSPECT_NODE_MESSAGE);
            let lost_count_before = fleet.count_in_logs(LOST_MESSAGE);
            let election_count_before = fleet.count_in_logs(ELECTED_MESSAGE);
            let job_restart_count_before = fleet.count_job_restarts().await;
            let paused_node_count = fleet.run_scenario(name).await;
            let newly_suspect_count =
                fleet.count_in_logs(SUSPECT_NODE_MESSAGE) - suspect_count_before;
            let falsely_suspect_count = newly_suspect_count.saturating_sub(paused_node_count);
            println!("{name}_falsely_suspect {} nodes", falsely_suspect_count);
            let election_count = fleet.count_in_logs(ELECTED_MESSAGE) - election_count_before;
            println!("{name}_elections {} elections", election_count);
            let falsely_lost_count =
                fleet.count_in_logs(LOST_MESSAGE) - lost_count_before - paused_node_count;
            println!("{name}_falsely_lost {} nodes", falsely_lost_count);
            let job_restart_count = fleet.count_job_restarts().await - job_restart_count_before;
            println!("{name}_jobs_restarted {job_restart_count} jobs");
        }
    });
}

/// A quarter of the fleet, up to 1,000 nodes. It is the size of the gang, and the number of nodes
/// that the `grow` scenario adds. The `lost` scenario pauses half as many.
fn scenario_node_count(node_count: usize) -> usize {
    (node_count / 4).min(1_000)
}

impl Fleet {
    /// Starts all nodes except those that the `grow` scenario adds.
    async fn start(node_count: usize) -> Fleet {
        let lease_ms = heartbeat::recommended_lease_ms(node_count).unwrap_or(LEASE_MS_DEFAULT);
        let real_node_count = 1;
        let coordinator_count = 3;
        let cluster = BenchCluster::start_with_coordinators(real_node_count, coordinator_count);
        let started_at = Instant::now();
        let initial_count = node_count - scenario_node_count(node_count);
        // The nodes that the `lost` scenario pauses have a process of their own.
        let pausable_count = scenario_node_count(node_count) / 2;
        let mut agent_processes = vec![AgentsProcess::start(&cluster, 0..pausable_count).await];
        let failing_node = pausable_count;
        let next_node = failing_node + 1;
        agent_processes.push(AgentsProcess::start(&cluster, failing_node..next_node).await);
        for first_node in (next_node..initial_count).step_by(AGENTS_PER_PROCESS) {
            let node_numbers = first_node..initial_count.min(first_node + AGENTS_PER_PROCESS);
            agent_processes.push(AgentsProcess::start(&cluster, node_numbers).await);
        }
        print_elapsed("start", started_at);
        let fleet = Fleet {
            agent_processes,
            client: cluster.client(),
            cluster,
            node_count,
            lease_duration: Duration::from_millis(lease_ms),
        };
        println!("start_falsely_lost {} nodes", fleet.count_in_logs(LOST_MESSAGE));
        let on_failing_node = json!({"only_nodes": [format!("sim{failing_node}")]});
        fleet.submit(json!({"name": FAILING_NODE_JOB_NAME, "place": on_failing_node})).await;
        fleet
    }

    /// Runs one scenario. Returns how many nodes it paused on purpose; those are expected to be
    /// marked `Lost`.
    async fn run_scenario(&mut self, name: &str) -> usize {
        let leader_pid = leader_pid(&self.cluster, &self.client).await;
        let started_at = Instant::now();
        match name {
            "grow" => {
                let added_nodes =
                    self.node_count - scenario_node_count(self.node_count)..self.node_count;
                self.agent_processes.push(AgentsProcess::start(&self.cluster, added_nodes).await);
                print_elapsed(name, started_at);
            }
            "idle" => self.print_resource_use(name, leader_pid, MEASUREMENT_PERIOD).await,
            "gang" => {
                for _ in 0..3 {
                    self.run_gang(name, Instant::now()).await;
                }
            }
            "mixed" => {
                self.submit_mixed_workload().await;
                sleep(MEASUREMENT_PERIOD).await;
                self.print_resource_use(name, leader_pid, 2 * MEASUREMENT_PERIOD).await;
            }
            "leader_killed" => {
                self.cluster.signal(leader_pid, "KILL");
                self.submit(json!({"hold": true})).await;
                print_elapsed("leader_killed_submit", started_at);
                self.run_gang("leader_killed_gang", started_at).await;
                self.restart_after_exit(leader_pid).await;
            }
            "restart" => self.restart_coordinator(self.follower_pid(leader_pid)).await,
            "lost" => return self.measure_node_loss().await,
            "throttled" => return self.measure_throttled_node_loss().await,
            "upgrade" => {
                self.cluster.replace_program();
                for coordinator in self.cluster.coordinator_names() {
                    self.restart_coordinator(self.cluster.pid(&coordinator)).await;
                    sleep(self.settling_time()).await;
                }
            }
            _ => panic!("there is no scenario {name:?}"),
        }
        // Wait until the leases could have expired. A healthy node that is marked `Lost` then
        // counts for the scenario that caused it.
        match name {
            "idle" | "gang" | "mixed" => {}
            "grow" => sleep(self.lease_duration + Duration::from_secs(2)).await,
            _ => sleep(self.settling_time()).await,
        }
        0
    }

    /// Within this time, all nodes have reconnected, or their leases have expired.
    fn settling_time(&self) -> Duration {
        2 * self.lease_duration + Duration::from_secs(2)
    }

    fn follower_pid(&self, leader_pid: u32) -> u32 {
        let mut pids =
            self.cluster.coordinator_names().into_iter().map(|name| self.cluster.pid(&name));
        pids.find(|pid| *pid != leader_pid).expect("there are three coordinators")
    }

    /// Counts the occurrences of `message` in the logs of all coordinators.
    fn count_in_logs(&self, message: &str) -> usize {
        let files = self
            .cluster
            .coordinator_names()
            .into_iter()
            .map(|name| self.cluster.dev_dir().join(name).with_extension("log"));
        files
            .map(|file| {
                std::fs::read_to_string(file).expect("the log exists").matches(message).count()
            })
            .sum()
    }

    /// How often jobs have restarted so far, except for the job of the node that is meant to fail.
    async fn count_job_restarts(&self) -> u32 {
        let jobs = list_jobs(&self.client).await;
        let other_jobs = jobs.iter().filter(|job| job.name != FAILING_NODE_JOB_NAME);
        other_jobs.map(|job| job.attempt.saturating_sub(1)).sum()
    }

    /// Prints the CPU and memory use of the leader, a follower and the agents over `period`.
    async fn print_resource_use(&self, name: &str, leader_pid: u32, period: Duration) {
        let agent_pids = self.agent_processes.iter().map(AgentsProcess::pid).collect();
        let components = [
            ("leader", vec![leader_pid]),
            ("follower", vec![self.follower_pid(leader_pid)]),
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

    /// Submits a job that requests a GPU, which keeps it off the only real node. A simulated agent
    /// takes the run time in milliseconds from the suffix of the job's name.
    async fn submit(&self, mut spec: Value) -> u64 {
        spec["command"] = json!(["true"]);
        // A simulated node has 64 CPUs, so it runs only one such task at a time.
        spec["resources"] = json!({"gpus": 1, "cpus": 33});
        let response =
            self.client.submit(submit_request(spec.to_string(), &self.cluster.scratch_dir())).await;
        response.expect("the job is accepted").job_id
    }

    /// Submits gangs and an array that together occupy 60% of the nodes during the remaining
    /// scenarios.
    async fn submit_mixed_workload(&self) {
        for _ in 0..self.node_count / 2 / 16 {
            self.submit(json!({"name": "train", "nodes": 16, "launch": "torch"})).await;
        }
        self.submit(
            json!({"name": "score-20000", "array": format!("0-99999%{}", self.node_count / 10)}),
        )
        .await;
    }

    /// Runs a gang whose ranks exit immediately.
    async fn run_gang(&self, name: &str, started_at: Instant) {
        let node_count = scenario_node_count(self.node_count);
        let spec = json!({"name": "gang-0", "nodes": node_count, "launch": "torch"});
        let job_id = self.submit(spec).await;
        let job_state = async || {
            let job =
                self.client.job(v1::GetJobRequest { job_id }).await.expect("the job exists").job;
            job.unwrap_or_default().state
        };
        wait_until("the gang starts", async || {
            let job_state = job_state().await;
            is_finished(job_state) || job_state == i32::from(v1::JobState::Running)
        })
        .await;
        print_elapsed(&format!("{name}_running"), started_at);
        wait_until("the gang ends", async || is_finished(job_state().await)).await;
        assert_eq!(job_state().await, i32::from(v1::JobState::Succeeded));
        print_elapsed(&format!("{name}_succeeded"), started_at);
    }

    async fn restart_coordinator(&self, pid: u32) {
        self.cluster.signal(pid, "TERM");
        self.restart_after_exit(pid).await;
    }

    /// Waits for the coordinator process `pid` to exit, and restarts that coordinator.
    async fn restart_after_exit(&self, pid: u32) {
        await_exit(pid).await;
        // `yard dev` considers the old process alive until the kernel has closed its sockets.
        wait_until("the coordinator is replaced", async || {
            self.cluster.start_stopped_daemons();
            self.cluster.coordinator_names().iter().all(|name| self.cluster.pid(name) != pid)
        })
        .await;
        await_caught_up(&self.client).await;
        // The procedure for a rolling restart also waits for the nodes.
        wait_until("the nodes have reconnected", async || {
            let Ok(status) = self.client.status(v1::StatusRequest::default()).await else {
                return false;
            };
            !status.alarms.iter().any(|alarm| alarm.message.contains("have not connected"))
        })
        .await;
    }

    /// Pauses the first agent process until its nodes are marked `Lost`, and then resumes it.
    /// Returns the number of those nodes.
    async fn measure_node_loss(&self) -> usize {
        let paused_node_count = scenario_node_count(self.node_count) / 2;
        for (signal, message, name) in
            [("STOP", LOST_MESSAGE, "lost_detected"), ("CONT", REACHABLE_MESSAGE, "lost_back")]
        {
            let count_before = self.count_in_logs(message);
            let started_at = Instant::now();
            self.cluster.signal(self.agent_processes[0].pid(), signal);
            wait_until(message, async || {
                self.count_in_logs(message) >= count_before + paused_node_count
            })
            .await;
            print_elapsed(name, started_at);
        }
        paused_node_count
    }

    /// Throttles all coordinators for a minute, and pauses one node meanwhile. Returns the number
    /// of paused nodes.
    async fn measure_throttled_node_loss(&self) -> usize {
        let names = self.cluster.coordinator_names();
        let throttle =
            |name: &String| CpuThrottle::apply(self.cluster.pid(name), THROTTLED_CORE_PERCENT);
        let throttles: Vec<CpuThrottle> = names.iter().map(throttle).collect();
        let lift_throttles = async {
            sleep(THROTTLED_PERIOD).await;
            drop(throttles);
        };
        let failing_agent_pid = self.agent_processes[1].pid();
        let detect_failure = async {
            sleep(THROTTLED_FAILURE_DELAY).await;
            let failing_node_name = format!("sim{}", scenario_node_count(self.node_count) / 2);
            let message = format!("{LOST_MESSAGE} node=\"{failing_node_name}\"");
            let count_before = self.count_in_logs(&message);
            let failed_at = Instant::now();
            self.cluster.signal(failing_agent_pid, "STOP");
            wait_until(&message, async || self.count_in_logs(&message) > count_before).await;
            print_elapsed("throttled_lost_detected", failed_at);
        };
        tokio::join!(lift_throttles, detect_failure);
        self.cluster.signal(failing_agent_pid, "CONT");
        sleep(THROTTLED_PERIOD / 2).await;
        1
    }
}

/// Waits until the coordinator process `pid` has exited and released its file locks.
pub(crate) async fn await_exit(pid: u32) {
    wait_until("the coordinator exits", async || {
        // A process is a zombie once its main thread has exited. Another thread may still hold the
        // file locks until it has released all memory.
        let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok();
        status.is_none_or(|text| text.contains("(zombie)") && text.contains("Threads:\t1\n"))
    })
    .await;
}

pub(crate) async fn wait_until(description: &str, condition: impl AsyncFn() -> bool) {
    let started_at = Instant::now();
    while !condition().await {
        assert!(started_at.elapsed() < WAIT_TIMEOUT, "timed out waiting until {description}");
        sleep(Duration::from_millis(10) + started_at.elapsed() / 50).await;
    }
}
