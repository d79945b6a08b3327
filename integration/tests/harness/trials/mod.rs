//! Repeatable experiments (*fault trials*) that inject faults under running jobs, in a cluster with
//! three coordinators.
//!
//! The jobs run `yard-witness`, which records when each rank ran. Tests assert the order of those
//! times and the job's outcome; `scripts/bench resume` repeats the trials and times them.

pub mod fault;
pub mod resilience;
pub mod stop;
pub mod witness;

use super::hosts::MultiHostCluster;
use crate::world::await_true;
use serde_json::Value;
use witness::{RankRecord, Witness};

/// The fence time of [`Fleet::start_with_short_fence`], in seconds.
pub const SHORT_FENCE_S: u32 = 10;
/// The jobs' `checkpoint.notice`, in seconds: the time that a job gets to save a checkpoint before
/// its time limit or a planned stop.
const CHECKPOINT_NOTICE_S: u32 = 3;

/// A cluster for fault trials. Its hosts have one GPU each, so that no two jobs share a host.
pub struct Fleet {
    pub hosts: MultiHostCluster,
    pub witness: Witness,
}

impl Fleet {
    /// Starts the hosts and three coordinators, with default settings.
    pub fn start(host_count: u8) -> Fleet {
        let coordinator_count = 3;
        let hosts = MultiHostCluster::start_with_coordinators(
            coordinator_count,
            host_count,
            "gpus_fake = 1\n",
        );
        Fleet { witness: Witness::new(hosts.home.path("witness")), hosts }
    }

    /// Like [`Fleet::start`], with a fence time that is short enough for a test to wait for.
    pub fn start_with_short_fence(host_count: u8) -> Fleet {
        let fleet = Fleet::start(host_count);
        fleet
            .hosts
            .yard(&["pool", "set", "default", "--fence", &format!("{SHORT_FENCE_S}s")])
            .run_ok();
        fleet
    }

    /// Submits a job that runs `yard-witness`, with `extra_fields` in its job file. Returns its id.
    pub fn submit_witness_job(&self, extra_fields: &str, should_ignore_sigterm: bool) -> u64 {
        let ignore_sigterm_wrapper =
            ["sh", "-c", "trap '' TERM; exec \"$0\" \"$1\""].map(String::from);
        let wrapper = if should_ignore_sigterm { &ignore_sigterm_wrapper[..] } else { &[] };
        let command = [wrapper, &self.witness.command_line()].concat();
        let job_yaml = format!(
            "resources: {{gpus: 1, cpus: 0.1, memory: 64MiB}}\ncommand: {command:?}\n{extra_fields}\
             checkpoint: {{dir: {:?}, mode: published, notice: {CHECKPOINT_NOTICE_S}s}}\n",
            self.hosts.home.path("checkpoints")
        );
        std::fs::write(self.hosts.home.work_dir().join("job.yaml"), job_yaml)
            .expect("the disk has space");
        self.hosts
            .yard(&["submit", "job.yaml"])
            .run_ok()
            .stdout
            .trim()
            .parse()
            .expect("submit prints the job id")
    }

    /// Waits until `rank_count` ranks of a new job have started and the job is `Running`. Returns
    /// the ranks.
    pub fn await_running(&self, job: u64, rank_count: usize) -> Vec<RankRecord> {
        let no_attempt_yet = 0;
        let ranks = self.witness.await_later_attempt(job, no_attempt_yet, rank_count);
        await_true("the job is Running", || self.job_details(job)["state"] == "Running");
        ranks
    }

    /// Returns the JSON of a `yard` command, or null if it fails, as it does while there is no
    /// leader.
    pub fn json(&self, args: &[&str]) -> Value {
        let result = self.hosts.yard(&[args, &["-o", "json"]].concat()).run();
        if result.exit_code == 0 { result.json() } else { Value::Null }
    }

    /// Returns the JSON of `yard show`, or null if the command fails.
    pub fn job_details(&self, job: u64) -> Value {
        self.json(&["show", &job.to_string()])
    }

    /// Makes an attempt exit with `code`, waits for the job, and returns the exit code of `yard
    /// wait`.
    pub fn finish_job(&self, job: u64, attempt: u32, code: i32) -> i32 {
        self.witness.send_instruction(job, attempt, &format!("exit {code}"));
        self.hosts.yard(&["wait", &job.to_string()]).run().exit_code
    }

    /// Calls [`Fleet::undrain_and_await_free`] for all hosts, and waits until all coordinators are
    /// up to date. Returns the leader's id.
    pub fn undrain_and_await_healthy(&self) -> u8 {
        self.undrain_and_await_free(&self.hosts.host_numbers().collect::<Vec<u8>>());
        self.hosts.await_coordinators()
    }

    /// Waits until these hosts accept jobs and hold no allocation. The allocation of a lost attempt
    /// is freed only once its node has reported the attempt's end.
    ///
    /// A node that was cordoned for being lost repeatedly is undrained, as an operator would do.
    pub fn undrain_and_await_free(&self, host_numbers: &[u8]) {
        let names: Vec<String> = host_numbers.iter().map(|host| format!("n{host}")).collect();
        await_true(&format!("{names:?} are up and free"), || {
            let node_list = self.json(&["node", "ls"]);
            let undrain_and_check_free = |name: &String| {
                let mut nodes = node_list["items"].as_array().into_iter().flatten();
                let Some(node) = nodes.find(|node| node["name"] == **name) else { return false };
                if node["cordoned"] == true {
                    self.hosts.yard(&["node", "undrain", name]).run();
                }
                let is_empty_list = |field: &str| node[field].as_array().is_some_and(Vec::is_empty);
                node["state"] == "Up" && node["gpus_free"] == 1 && is_empty_list("conditions")
            };
            // Unlike `all`, counting visits every node, so that each cordoned one is undrained.
            names.iter().filter(|name| undrain_and_check_free(name)).count() == names.len()
        });
    }
}
