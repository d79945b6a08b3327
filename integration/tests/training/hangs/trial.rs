//! Runs many trials concurrently on one cluster, and measures their outcomes.
//!
//! Here a *trial* is one test job, and is unrelated to searches. Its *event* is the hang or the
//! pause that the program performs at one step.

use super::super::{path_in_crate, python_bin_dir};
use crate::world::Cluster;
use serde_json::Value;
use std::collections::{BTreeMap, VecDeque};
use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant, SystemTime};

/// The value of `Trial::rank` if all ranks have the event.
pub(super) const ALL_RANKS: i32 = -1;
/// The step at which the programs have their event.
const EVENT_STEP: u64 = 20;
/// The most Python ranks that run concurrently. Each needs 150 to 400 MB.
const PYTHON_RANKS_MAX: u32 = 44;
/// The most Python ranks that start concurrently. Each computes for some seconds.
const STARTING_PYTHON_RANKS_MAX: u32 = 8;
/// The nodes share this machine and would choose the same ports, so each trial gets its own.
const FIRST_RENDEZVOUS_PORT: usize = 9_300;
const POLL_INTERVAL: Duration = Duration::from_secs(2);
const TRIAL_TIMEOUT: Duration = Duration::from_secs(20 * 60);

/// The program of a trial, and its launcher.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Program {
    /// solve.c.
    Mpi,
    /// train.py.
    Torch,
    /// train.py under `torchrun`.
    Torchrun,
    /// stock.py.
    Stock,
}

/// One run on two nodes, with one event.
#[derive(Clone, Copy)]
pub(super) struct Trial {
    pub(super) program: Program,
    /// The program's name for the kind of hang or pause, such as `poll_file`.
    pub(super) event: &'static str,
    /// The rank that has the event, or [`ALL_RANKS`].
    pub(super) rank: i32,
    /// The length of a pause; 0 for a hang.
    pub(super) length_s: u64,
    /// The name of an environment variable that is set for the program; empty for none.
    pub(super) env_variable: &'static str,
    /// The function in which the rank hangs.
    pub(super) expected_function: &'static str,
}

/// What happened to a trial.
#[derive(Debug)]
pub(super) struct Outcome {
    pub(super) has_succeeded: bool,
    pub(super) attempt_count: u64,
    /// The rank and the function that the attempt history names.
    pub(super) culprit: Option<(i64, String)>,
    /// The text of the first entry of `yard events` that reports a hang; empty if there is none.
    pub(super) first_report: String,
    /// The time from the last step of the first attempt until that report.
    pub(super) reported_after_s: Option<u64>,
    /// The time from that step until a poll found the second attempt.
    pub(super) restarted_after_s: Option<u64>,
}

/// The two-node cluster on which trials run. The compiled MPI program is in its home directory.
pub(super) struct TrialCluster {
    pub(super) cluster: Cluster,
}

/// A trial whose job has been submitted.
struct Run<'a> {
    trial: &'a Trial,
    submitted_at: Instant,
    /// When the first attempt made its last step, in milliseconds since 1970.
    last_step_at_ms: Option<u64>,
    /// When a poll first found the second attempt, in milliseconds since 1970.
    restarted_at_ms: Option<u64>,
}

impl Trial {
    pub(super) fn hang(
        program: Program,
        event: &'static str,
        rank: i32,
        env_variable: &'static str,
    ) -> Trial {
        Trial { program, event, rank, length_s: 0, env_variable, expected_function: "" }
    }

    pub(super) fn pause(program: Program, event: &'static str, rank: i32, length_s: u64) -> Trial {
        Trial { length_s, ..Trial::hang(program, event, rank, /* env_variable */ "") }
    }

    pub(super) fn name(&self) -> String {
        let Trial { program, event, rank, length_s, env_variable, .. } = self;
        let ranks = if *rank == ALL_RANKS { "all".to_string() } else { format!("rank{rank}") };
        format!("{program:?}{env_variable}-{event}-{ranks}-{length_s}s").to_lowercase()
    }

    /// A Python trial with a pause has only one rank per node, to save memory.
    fn ranks_per_node(&self) -> u32 {
        if self.program == Program::Mpi || self.length_s == 0 { 2 } else { 1 }
    }

    fn python_rank_count(&self) -> u32 {
        if self.program == Program::Mpi { 0 } else { 2 * self.ranks_per_node() }
    }
}

impl TrialCluster {
    pub(super) fn start() -> TrialCluster {
        let cluster = Cluster::start(2);
        let mut compiler = Command::new("mpicc");
        compiler.args(["-g", "-rdynamic", "-o"]).arg(cluster.home.path("solve"));
        let status = compiler.arg(path_in_crate("tests/training/hangs/solve.c")).status();
        assert!(status.expect("mpicc runs: apt-get install libopenmpi-dev").success());
        TrialCluster { cluster }
    }

    /// The directory in which the trial's program records its last step, in the file `step`.
    pub(super) fn directory(&self, trial: &Trial) -> PathBuf {
        self.cluster.home.path(&trial.name())
    }

    /// Submits a trial that starts at [`EVENT_STEP`], so that its event occurs immediately. The job
    /// is probed once it has stalled for 2 s.
    pub(super) fn submit_with_immediate_event(&self, trial: &Trial, extra_job_fields: &str) -> u64 {
        let directory = self.directory(trial);
        fs::create_dir(&directory).expect("a directory can be created");
        fs::write(directory.join("step"), EVENT_STEP.to_string()).expect("a file can be written");
        self.submit(trial, &format!("stall: {{ warn: 2s }}\n{extra_job_fields}"))
    }

    /// Runs the trials with `auto_resume`, and prints and checks the outcome of each.
    pub(super) fn run_all(&self, trials: &[Trial], mut check: impl FnMut(&Trial, &Outcome)) {
        let selection = std::env::var("YARD_ONLY").unwrap_or_default();
        let mut waiting: VecDeque<&Trial> =
            trials.iter().filter(|trial| trial.name().contains(&selection)).collect();
        assert!(!waiting.is_empty(), "no trial's name contains {selection:?}");
        let mut runs: BTreeMap<u64, Run<'_>> = BTreeMap::new();
        while !waiting.is_empty() || !runs.is_empty() {
            if let Some(trial) = waiting.pop_front_if(|trial| has_capacity(&runs, trial)) {
                let port = FIRST_RENDEZVOUS_PORT + waiting.len();
                let port_field = match trial.program {
                    Program::Mpi => String::new(),
                    _ => format!("launch_options: {{ port: {port} }}"),
                };
                let job = self.submit(trial, &format!("auto_resume: true\n{port_field}"));
                let submitted_at = Instant::now();
                let run = Run { trial, submitted_at, last_step_at_ms: None, restarted_at_ms: None };
                runs.insert(job, run);
            }
            std::thread::sleep(POLL_INTERVAL);
            let step_times_ms: BTreeMap<u64, Option<u64>> =
                runs.iter().map(|(job, run)| (*job, self.last_step_at_ms(run.trial))).collect();
            let jobs = self.cluster.json(&["ls", "--all", "--limit", "100"]);
            for job in jobs["items"].as_array().expect("jobs are listed") {
                let id = job["id"].as_u64().expect("a job has an id");
                let Some(run) = runs.get_mut(&id) else { continue };
                if job["attempt"] == 1 {
                    run.last_step_at_ms = step_times_ms[&id];
                }
                if job["attempt"] == 2 && run.restarted_at_ms.is_none() {
                    run.restarted_at_ms = Some(unix_ms(SystemTime::now()));
                }
                if !job["ended"].is_null() || run.submitted_at.elapsed() > TRIAL_TIMEOUT {
                    let outcome = self.outcome(job, run);
                    eprintln!("{}: {outcome:?}", run.trial.name());
                    check(run.trial, &outcome);
                    runs.remove(&id);
                }
            }
        }
    }

    /// The rank and the function that the history of a job's attempts names.
    pub(super) fn recorded_culprit(&self, job: u64) -> Option<(i64, String)> {
        let attempts = self.cluster.json(&["show", &job.to_string(), "--attempts"]);
        let culprit = find_object(&attempts, "culprit")?;
        Some((culprit["rank"].as_i64()?, culprit["function"].as_str()?.to_string()))
    }

    fn submit(&self, trial: &Trial, extra_job_fields: &str) -> u64 {
        let directory = self.directory(trial);
        fs::create_dir_all(&directory).expect("a directory can be created");
        let script = |name: &str| path_in_crate("tests/training/hangs").join(name);
        let ranks_per_node = trial.ranks_per_node();
        let launch = |launcher: &str| format!("{launcher}\nranks_per_node: {ranks_per_node}");
        let torchrun = format!("torchrun --nproc-per-node {ranks_per_node}");
        let (launch, interpreter, program) = match trial.program {
            Program::Mpi => (launch("mpi"), "", self.cluster.home.path("solve")),
            Program::Torch => (launch("torch"), "python3", script("train.py")),
            Program::Torchrun => ("torchrun".to_string(), &*torchrun, script("train.py")),
            Program::Stock => (launch("torch"), "python3", script("stock.py")),
        };
        let Trial { event, rank, length_s, env_variable, .. } = trial;
        let env_variable = if env_variable.is_empty() { "UNUSED" } else { env_variable };
        let job_yaml = format!(
            "nodes: 2\nlaunch: {launch}\n\
             resources: {{ cpus: 0.01, memory: {memory} }}\nstop: {{ grace: 2s }}\n\
             env: {{ PATH: '{python_bin_dir}:/usr/bin:/bin', OMP_NUM_THREADS: '1', \
             OMPI_MCA_mpi_yield_when_idle: '1', ACCELERATE_TORCH_DEVICE: cpu, \
             HF_HUB_OFFLINE: '1', HF_HUB_DISABLE_TELEMETRY: '1', {env_variable}: '1' }}\n\
             command: {interpreter} {program} {directory} {event} {rank} {length_s}\n\
             {extra_job_fields}\n",
            memory = if trial.program == Program::Mpi { "128MiB" } else { "800MiB" },
            python_bin_dir = python_bin_dir().display(),
            program = program.display(),
            directory = directory.display(),
        );
        let file = directory.join("job.yaml");
        fs::write(&file, job_yaml).expect("a file can be written");
        let result = self.cluster.yard(&["submit", &file.display().to_string()]).run_ok();
        result.stdout.trim().parse().unwrap_or_else(|_| panic!("no id: {result}"))
    }

    fn last_step_at_ms(&self, trial: &Trial) -> Option<u64> {
        let modified_at = fs::metadata(self.directory(trial).join("step")).ok()?.modified().ok()?;
        Some(unix_ms(modified_at))
    }

    fn outcome(&self, job: &Value, run: &Run<'_>) -> Outcome {
        let id = job["id"].as_u64().expect("a job has an id");
        let stdout = self.cluster.yard(&["events", "-o", "json"]).run_ok().stdout;
        let mut entries =
            stdout.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
        let attempt_prefix = format!("{id}[0] attempt 1 ");
        // `yard events` lists a hang report under the kind `silence`.
        let first_report = entries.find(|entry| {
            entry["event"] == "silence"
                && entry["text"].as_str().is_some_and(|text| text.starts_with(&attempt_prefix))
        });
        let first_report = first_report.unwrap_or_default();
        let reported_at_ms = first_report["at"]["wall_ms"].as_u64();
        let has_succeeded = job["state"] == "Succeeded";
        if !has_succeeded || job["attempt"] != 1 && first_report.is_null() {
            let logs = self.cluster.yard(&["logs", &id.to_string(), "--attempt", "1"]).run();
            eprintln!("{}\n{logs}", self.cluster.yard(&["why", &id.to_string()]).run());
        }
        Outcome {
            has_succeeded,
            attempt_count: job["attempt"].as_u64().expect("a job has an attempt number"),
            culprit: self.recorded_culprit(id),
            first_report: first_report["text"].as_str().unwrap_or_default().to_string(),
            reported_after_s: run.seconds_from_last_step_to(reported_at_ms),
            restarted_after_s: run.seconds_from_last_step_to(run.restarted_at_ms),
        }
    }
}

impl Run<'_> {
    fn seconds_from_last_step_to(&self, at_ms: Option<u64>) -> Option<u64> {
        Some(at_ms?.checked_sub(self.last_step_at_ms?)?.div_ceil(1_000))
    }
}

fn unix_ms(time: SystemTime) -> u64 {
    time.duration_since(SystemTime::UNIX_EPOCH).expect("the time is after 1970").as_millis() as u64
}

/// Whether `trial` can start without exceeding the limits on Python ranks.
fn has_capacity(runs: &BTreeMap<u64, Run<'_>>, trial: &Trial) -> bool {
    let rank_count = |run: &Run<'_>| run.trial.python_rank_count();
    let running_count: u32 = runs.values().map(rank_count).sum();
    let starting_count: u32 =
        runs.values().filter(|run| run.last_step_at_ms.is_none()).map(rank_count).sum();
    running_count + trial.python_rank_count() <= PYTHON_RANKS_MAX
        && starting_count + trial.python_rank_count() <= STARTING_PYTHON_RANKS_MAX
}

/// The first object under `key`, at any depth.
fn find_object<'a>(value: &'a Value, key: &str) -> Option<&'a Value> {
    match value {
        Value::Object(fields) => fields
            .get(key)
            .filter(|field| field.is_object())
            .or_else(|| fields.values().find_map(|field| find_object(field, key))),
        Value::Array(items) => items.iter().find_map(|item| find_object(item, key)),
        _ => None,
    }
}
