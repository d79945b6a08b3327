//! Jobs that meet faults on hosts of their own, under three coordinators, and what a witness saw of
//! it. Tests assert order and outcome of these trials; `scripts/bench resume` repeats and times
//! them.

pub(crate) mod calm;
pub(crate) mod fault;
pub(crate) mod stop;
pub(crate) mod witness;

use super::hosts::Hosts;
use crate::world::await_true;
use serde_json::Value;
use witness::{Life, Witness};

/// How long `fenced` ranks of a fleet outlive their last renewal, in seconds.
pub(crate) const FENCE_S: u32 = 10;
/// How long before its time limit a job is asked for a checkpoint, and how long stops wait for one.
const NOTICE_S: u32 = 3;

/// Hosts with one GPU each, so that a job has its machines to itself.
pub(crate) struct Fleet {
    pub(crate) hosts: Hosts,
    pub(crate) witness: Witness,
}

impl Fleet {
    /// Starts so many, with all settings as they come.
    pub(crate) fn start(count: u8) -> Fleet {
        let hosts = Hosts::start_under(3, count, "gpus_fake = 1\n");
        Fleet { witness: Witness::new(hosts.home.path("witness")), hosts }
    }

    /// Starts so many, with a fence that a test can wait out.
    pub(crate) fn start_with_short_fence(count: u8) -> Fleet {
        let fleet = Fleet::start(count);
        fleet.hosts.yard(&["pool", "set", "default", "--fence", &format!("{FENCE_S}s")]).ok();
        fleet
    }

    /// Submits a witness, with further lines of its job file. One that is `stubborn` ignores TERM.
    pub(crate) fn submit(&self, lines: &str, stubborn: bool) -> u64 {
        let shell = ["sh", "-c", "trap '' TERM; exec \"$0\" \"$1\""].map(String::from);
        let words = [if stubborn { &shell[..] } else { &[] }, &self.witness.words()].concat();
        let job = format!(
            "resources: {{gpus: 1, cpus: 0.1, memory: 64MiB}}\ncommand: {words:?}\n{lines}\
             checkpoint: {{dir: {:?}, mode: published, notice: {NOTICE_S}s}}\n",
            self.hosts.home.path("checkpoints")
        );
        std::fs::write(self.hosts.home.work().join("job.yaml"), job).expect("there is room");
        self.hosts.yard(&["submit", "job.yaml"]).ok().out.trim().parse().expect("it tells the id")
    }

    /// Waits until so many ranks of a new job run, and the cluster knows it.
    pub(crate) fn await_running(&self, job: u64, ranks: usize) -> Vec<Life> {
        let lives = self.witness.await_after(job, 0, ranks);
        await_true("the cluster knows that it runs", || self.job(job)["state"] == "Running");
        lives
    }

    /// What a verb says as JSON; null while nobody leads.
    pub(crate) fn json(&self, words: &[&str]) -> Value {
        let ran = self.hosts.yard(&[words, &["-o", "json"]].concat()).run();
        if ran.code == 0 { ran.json() } else { Value::Null }
    }

    pub(crate) fn job(&self, job: u64) -> Value {
        self.json(&["show", &job.to_string()])
    }

    /// Has an attempt exit with a code; the code with which the job ends.
    pub(crate) fn finish(&self, job: u64, attempt: u32, code: i32) -> i32 {
        self.witness.order(job, attempt, &format!("exit {code}"));
        self.hosts.yard(&["wait", &job.to_string()]).run().code
    }

    /// Waits until all hosts are free, and the coordinators up to date; the one that leads.
    pub(crate) fn await_whole(&self) -> u8 {
        self.await_free(&self.hosts.numbers().collect::<Vec<u8>>());
        self.hosts.await_coordinators()
    }

    /// Waits until these hosts take work, and hold nothing: what a lost attempt held is free only
    /// once its machine has told of its end. One that was cordoned for being lost again and again
    /// is let in, as by an operator.
    pub(crate) fn await_free(&self, hosts: &[u8]) {
        let names: Vec<String> = hosts.iter().map(|host| format!("n{host}")).collect();
        await_true(&format!("{names:?} are up and free"), || {
            let list = self.json(&["node", "ls"]);
            let is_free = |name: &String| {
                let mut nodes = list["items"].as_array().into_iter().flatten();
                let Some(node) = nodes.find(|node| node["name"] == **name) else { return false };
                if node["cordoned"] == true {
                    self.hosts.yard(&["node", "undrain", name]).run();
                }
                let lacks = |field: &str| node[field].as_array().is_some_and(Vec::is_empty);
                node["state"] == "Up" && node["gpus_free"] == 1 && lacks("conditions")
            };
            names.iter().filter(|name| is_free(name)).count() == names.len()
        });
    }
}
