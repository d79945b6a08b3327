//! One fault trial, a fault-injection experiment (unrelated to the trials of a search): jobs start,
//! a fault hits their hosts, the jobs resume, and the fault is reverted.
//!
//! The jobs run the *witness*, a program that records when each rank ran, and obeys the test's
//! instructions. A *host* runs an agent, and a *machine* is a host or a coordinator; the two are
//! numbered separately.

use super::Fleet;
use super::witness::{RankRecord, now_ms, overlap_ms};
use crate::world::await_true;
use crate::world::process::Process;
use std::time::Duration;

/// The number of the attempt that the fault hits.
const OLD_ATTEMPT: u32 = 1;
/// The exit code of the new attempt. The old one never exits with this code, so the job's exit code
/// shows which attempt's result the cluster accepted.
const NEW_ATTEMPT_EXIT_CODE: i32 = 7;

/// The fault that hits a host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The host is switched off.
    PowerOff,
    /// The host is switched off, and immediately on again.
    Reboot,
    /// The host is frozen until its job runs elsewhere.
    Freeze,
    /// All packets to and from the host are dropped.
    FullPartition,
    /// All packets to the host are dropped.
    InboundPartition,
    /// All packets from the host are dropped.
    OutboundPartition,
    /// The host reaches the other hosts, but no coordinator.
    CoordinatorPartition,
}

/// A second failure, at the same time as the [`Fault`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExtraFailure {
    Nothing,
    /// The host's agent is killed, and restarts.
    AgentKilled,
    /// The host's shims are killed.
    ShimsKilled,
    /// The leader's process is killed.
    LeaderKilled,
    /// The leader's machine is switched off.
    LeaderPoweredOff,
}

/// What the test does with a partitioned attempt, after the next attempt has started.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OldAttemptFate {
    /// The attempt exists until its node kills it.
    RunsUntilKilled,
    /// The attempt is instructed to exit with code 0.
    Succeeds,
    /// The partition heals while the attempt still runs.
    Reconnects,
}

/// The parameters of one fault trial.
#[derive(Clone, Copy, Debug)]
pub struct FaultTrial {
    pub fault: Fault,
    pub extra_failure: ExtraFailure,
    pub old_attempt_fate: OldAttemptFate,
    /// The value of the job field `isolation`: `fenced` or `strict`.
    pub isolation: &'static str,
    /// The number of jobs that the fault hits at the same time.
    pub job_count: usize,
    /// The number of nodes of each job, and how many of them the fault hits.
    pub total_and_failed_nodes: (usize, usize),
    /// The delay before the fault. Different delays let the fault hit at different times after the
    /// last lease renewal.
    pub fault_delay_ms: u64,
}

/// The outcome of a trial for one job.
#[derive(Clone, Debug)]
pub struct TrialOutcome {
    /// The ranks of the attempt that the fault hit.
    pub old_ranks: Vec<RankRecord>,
    /// The ranks of the attempt that replaced it.
    pub new_ranks: Vec<RankRecord>,
    /// The job's hosts that the fault hit.
    pub failed_hosts: Vec<u8>,
    /// The time from just before the fault until all ranks of the new attempt had started.
    pub resume_delay_ms: f64,
    /// The time from just after the fault until the last timestamp of the old attempt.
    pub old_attempt_linger_ms: f64,
    /// How long both attempts ran at the same time.
    pub overlap_ms: f64,
    /// Describes each effect that the old attempt wrongly had on the job or on the new attempt.
    pub violations: Vec<String>,
}

impl TrialOutcome {
    /// Counts the old attempt's surviving hosts that the new attempt uses again.
    pub fn reused_survivor_count(&self) -> usize {
        let survivors =
            self.old_ranks.iter().filter(|old_rank| !self.failed_hosts.contains(&old_rank.host));
        survivors
            .filter(|old_rank| self.new_ranks.iter().any(|new_rank| new_rank.host == old_rank.host))
            .count()
    }
}

impl FaultTrial {
    /// Returns a trial of one `fenced` job on one host.
    pub fn new(fault: Fault, extra_failure: ExtraFailure) -> FaultTrial {
        let old_attempt_fate = OldAttemptFate::RunsUntilKilled;
        let isolation = "fenced";
        FaultTrial {
            fault,
            extra_failure,
            old_attempt_fate,
            isolation,
            job_count: 1,
            total_and_failed_nodes: (1, 1),
            fault_delay_ms: 0,
        }
    }

    /// Runs the trial, and returns one outcome per job. The fleet must have no jobs before the
    /// call, and has none after it.
    pub fn run(&self, fleet: &mut Fleet) -> Vec<TrialOutcome> {
        let leader = fleet.undrain_and_await_healthy();
        let (node_count, failed_node_count) = self.total_and_failed_nodes;
        let jobs = self.start_jobs(fleet);
        let choose_hosts_to_fail = |job: &u64| {
            fleet
                .witness
                .attempt_ranks(*job, OLD_ATTEMPT)
                .iter()
                .take(failed_node_count)
                .map(|rank| rank.host)
                .collect()
        };
        let failed_hosts_by_job: Vec<Vec<u8>> = jobs.iter().map(choose_hosts_to_fail).collect();
        let failed_hosts = failed_hosts_by_job.concat();
        let publish_checkpoint = |job: &u64| {
            let step = fleet.witness.save_checkpoint(*job, OLD_ATTEMPT);
            await_true("the checkpoint is published", || {
                fleet.job_details(*job)["checkpoint"]["step"] == step
            });
            step
        };
        let published_steps: Vec<u64> = jobs.iter().map(publish_checkpoint).collect();
        let victims = self.find_processes_to_kill(fleet, &failed_hosts);
        std::thread::sleep(Duration::from_millis(self.fault_delay_ms));

        let injection_started_at_ms = now_ms();
        self.inject_fault(fleet, &failed_hosts, leader, &victims);
        let injection_ended_at_ms = now_ms();
        let await_new_attempt =
            |job: &u64| fleet.witness.await_later_attempt(*job, OLD_ATTEMPT, node_count)[0].attempt;
        let new_attempts: Vec<u32> = jobs.iter().map(await_new_attempt).collect();
        self.let_old_attempts_interfere(fleet, &jobs);
        self.revert_fault(fleet, &failed_hosts, leader);
        // Once the failed hosts hold no allocation, they have sent all reports about the old
        // attempts. The trial does not wait for a rebooted host that already runs a new attempt.
        let new_ranks = jobs
            .iter()
            .zip(&new_attempts)
            .flat_map(|(job, attempt)| fleet.witness.attempt_ranks(*job, *attempt));
        let new_attempt_hosts: Vec<u8> = new_ranks.map(|rank| rank.host).collect();
        let hosts_to_await: Vec<u8> =
            failed_hosts.into_iter().filter(|host| !new_attempt_hosts.contains(host)).collect();
        fleet.undrain_and_await_free(&hosts_to_await);

        let finish_job = |job_index: usize| {
            let job = jobs[job_index];
            let attempt = new_attempts[job_index];
            let old_ranks = fleet.witness.await_end(job, OLD_ATTEMPT);
            let violations =
                finish_and_list_violations(fleet, job, attempt, published_steps[job_index]);
            let new_ranks = fleet.witness.await_end(job, attempt);
            let resumed_at_ms =
                new_ranks.iter().map(|rank| rank.started_at_ms).fold(f64::MIN, f64::max);
            let old_ended_at_ms =
                old_ranks.iter().map(|rank| rank.last_seen_at_ms).fold(f64::MIN, f64::max);
            TrialOutcome {
                failed_hosts: failed_hosts_by_job[job_index].clone(),
                resume_delay_ms: resumed_at_ms - injection_started_at_ms,
                old_attempt_linger_ms: old_ended_at_ms - injection_ended_at_ms,
                overlap_ms: overlap_ms(&old_ranks, &new_ranks),
                old_ranks,
                new_ranks,
                violations,
            }
        };
        (0..jobs.len()).map(finish_job).collect()
    }

    /// Starts the jobs, and waits until they run.
    fn start_jobs(&self, fleet: &Fleet) -> Vec<u64> {
        let (node_count, _) = self.total_and_failed_nodes;
        // The trial must show that a gang resumes on its surviving hosts. The scheduler prefers the
        // first hosts anyway, so resuming on those would prove nothing. Drain them while the gangs
        // start, so that the gangs run on the last hosts.
        let unused_host_count = if node_count > 1 {
            fleet.hosts.host_numbers().len() - node_count * self.job_count
        } else {
            0
        };
        let apply_to_unused_nodes = |subcommand: &str| {
            for host in 1..=unused_host_count {
                fleet.hosts.yard(&["node", subcommand, &format!("n{host}")]).run_ok();
            }
        };
        apply_to_unused_nodes("drain");
        let job_fields = format!("nodes: {node_count}\nisolation: {}\n", self.isolation);
        // The worst case for a partitioned or frozen rank is that it keeps running.
        let should_ignore_sigterm = !matches!(self.fault, Fault::PowerOff | Fault::Reboot);
        let jobs: Vec<u64> = (0..self.job_count)
            .map(|_| fleet.submit_witness_job(&job_fields, should_ignore_sigterm))
            .collect();
        jobs.iter().for_each(|job| drop(fleet.await_running(*job, node_count)));
        apply_to_unused_nodes("undrain");
        jobs
    }

    /// Finds the processes that the extra failure kills. This is slow, so it precedes the fault.
    fn find_processes_to_kill(&self, fleet: &Fleet, failed_hosts: &[u8]) -> Vec<Process> {
        let hosts = failed_hosts.iter();
        match self.extra_failure {
            ExtraFailure::AgentKilled => hosts.map(|host| fleet.hosts.agent(*host)).collect(),
            ExtraFailure::ShimsKilled => {
                let processes = hosts.flat_map(|host| fleet.hosts.processes(*host));
                let shims: Vec<Process> =
                    processes.filter(|process| process.command_line().contains(" shim ")).collect();
                assert!(shims.len() >= failed_hosts.len(), "each rank has a shim");
                shims
            }
            ExtraFailure::Nothing | ExtraFailure::LeaderKilled | ExtraFailure::LeaderPoweredOff => {
                Vec::new()
            }
        }
    }

    fn inject_fault(
        &self,
        fleet: &mut Fleet,
        failed_hosts: &[u8],
        leader: u8,
        victims: &[Process],
    ) {
        let hosts = &mut fleet.hosts;
        let failed_machines: Vec<u8> =
            failed_hosts.iter().map(|host| hosts.host_machine(*host)).collect();
        let coordinator_machines: Vec<u8> = hosts
            .coordinator_ids()
            .map(|coordinator| hosts.coordinator_machine(coordinator))
            .collect();
        let all_machines = hosts.network.machines();
        match self.fault {
            Fault::PowerOff | Fault::Reboot => {
                failed_hosts.iter().for_each(|host| hosts.switch_host_off(*host))
            }
            Fault::Freeze => {
                failed_machines.iter().for_each(|machine| hosts.freeze_machine(*machine))
            }
            Fault::FullPartition => hosts.network.set_partitions(&[
                (&failed_machines, &all_machines),
                (&all_machines, &failed_machines),
            ]),
            Fault::InboundPartition => {
                hosts.network.set_partitions(&[(&all_machines, &failed_machines)])
            }
            Fault::OutboundPartition => {
                hosts.network.set_partitions(&[(&failed_machines, &all_machines)])
            }
            Fault::CoordinatorPartition => hosts.network.set_partitions(&[
                (&failed_machines, &coordinator_machines),
                (&coordinator_machines, &failed_machines),
            ]),
        }
        match self.extra_failure {
            ExtraFailure::LeaderKilled => hosts.kill_coordinator(leader),
            ExtraFailure::LeaderPoweredOff => hosts.switch_coordinator_off(leader),
            ExtraFailure::Nothing | ExtraFailure::AgentKilled | ExtraFailure::ShimsKilled => {
                victims.iter().for_each(|process| process.kill())
            }
        }
        if self.fault == Fault::Reboot {
            failed_hosts.iter().for_each(|host| hosts.switch_host_on(*host));
        }
    }

    /// Makes the old attempts try to affect their jobs with an exit code. Then
    /// waits for those attempts that are expected to end before the fault is reverted.
    fn let_old_attempts_interfere(&self, fleet: &Fleet, jobs: &[u64]) {
        if self.old_attempt_fate == OldAttemptFate::Succeeds {
            for job in jobs {
                fleet.witness.send_instruction(*job, OLD_ATTEMPT, "exit 0");
            }
        }
        if self.old_attempt_fate != OldAttemptFate::Reconnects && self.fault != Fault::Freeze {
            for job in jobs {
                fleet.witness.await_end(*job, OLD_ATTEMPT);
            }
        }
    }

    /// Reverts the fault and the extra failure.
    fn revert_fault(&self, fleet: &mut Fleet, failed_hosts: &[u8], leader: u8) {
        let hosts = &mut fleet.hosts;
        match self.fault {
            Fault::PowerOff => failed_hosts.iter().for_each(|host| hosts.switch_host_on(*host)),
            Fault::Reboot => {}
            Fault::Freeze => {
                failed_hosts.iter().for_each(|host| hosts.thaw_machine(hosts.host_machine(*host)))
            }
            Fault::FullPartition
            | Fault::InboundPartition
            | Fault::OutboundPartition
            | Fault::CoordinatorPartition => hosts.network.set_partitions(&[]),
        }
        match self.extra_failure {
            ExtraFailure::LeaderKilled => hosts.start_coordinator(leader),
            ExtraFailure::LeaderPoweredOff => hosts.switch_coordinator_on(leader),
            ExtraFailure::Nothing | ExtraFailure::AgentKilled | ExtraFailure::ShimsKilled => {}
        }
    }
}

/// Checks that the old attempt had no effect, and lets the job finish. Returns the violations.
fn finish_and_list_violations(
    fleet: &Fleet,
    job: u64,
    attempt: u32,
    published_step: u64,
) -> Vec<String> {
    let new_ranks = fleet.witness.attempt_ranks(job, attempt);
    let mut violations = Vec::new();
    let job_details = fleet.job_details(job);
    if job_details["state"] != "Running" || job_details["attempt"] != attempt {
        violations.push(format!("attempt {attempt} should run: {job_details}"));
    }
    if job_details["checkpoint"]["step"] != published_step
        || new_ranks.iter().any(|rank| rank.resumed_step != published_step)
    {
        violations.push(format!(
            "step {published_step} should be the last checkpoint: {job_details} {new_ranks:?}"
        ));
    }
    let all_ranks = fleet.witness.all_ranks(job);
    if all_ranks.iter().filter(|rank| rank.is_alive).count() != new_ranks.len() {
        violations.push(format!("attempt {attempt} alone should be alive: {all_ranks:?}"));
    }
    let latest_attempt = all_ranks.last().map_or(attempt, |rank| rank.attempt);
    let job_exit_code = fleet.finish_job(job, latest_attempt, NEW_ATTEMPT_EXIT_CODE);
    if job_exit_code != NEW_ATTEMPT_EXIT_CODE {
        violations.push(format!(
            "the job ended with {job_exit_code}, its last attempt with {NEW_ATTEMPT_EXIT_CODE}"
        ));
    }
    violations
}
