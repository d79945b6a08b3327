//! Hang detection on one node with the [fake of CUDA](crate::fake_cuda).

use crate::fake_cuda;
use crate::world::{Cluster, await_some, await_true};
use serde_json::Value;
use std::fs;
use std::time::{Duration, Instant};

/// The length of a hang, in seconds.
const FOREVER_S: u64 = 86_400;
/// The length of a healthy pause: longer than the time until a hang of the same ranks is restarted.
const PAUSE_S: u64 = 220;
/// A hang is restarted three minutes after its last step. The next longer timeout is ten minutes.
const TRIAL_TIMEOUT: Duration = Duration::from_secs(330);

/// A run of `train.py`.
#[derive(Clone, Copy)]
struct Trial {
    event: &'static str,
    length_s: u64,
    rank_count: u32,
    /// Per rank.
    worker_count: u32,
    /// Before the event.
    step_count: u32,
}

/// Eight ranks whose stacks, with those of their workers, exceed the size limit of a node.
const FULL_NODE: Trial =
    Trial { event: "item", length_s: FOREVER_S, rank_count: 8, worker_count: 16, step_count: 10 };
const SMALL_GANG: Trial = Trial { rank_count: 4, worker_count: 0, ..FULL_NODE };

#[derive(Debug, PartialEq, Eq)]
struct Outcome {
    is_reported: bool,
    is_restarted: bool,
    culprit_rank: Option<u64>,
}

impl Trial {
    fn submit(self, cluster: &Cluster, extra_fields: &str) -> String {
        let Trial { event, length_s, rank_count, worker_count, step_count } = self;
        let directory = cluster.home.path("cuda");
        fs::create_dir(&directory).expect("a directory can be created");
        fake_cuda::build_libraries(&directory);
        let packages = fake_cuda::source_dir().join("site-packages");
        let program = fake_cuda::source_dir().join("../gpu_hangs/train.py");
        let job_file = format!(
            "launch: torch\nranks_per_node: {rank_count}\nresources: {{cpus: 0.1, memory: 2GiB}}\n\
             env: {{PYTHONPATH: {packages:?}, LD_LIBRARY_PATH: {directory:?}, \
             PYTHONDONTWRITEBYTECODE: '1'}}\nstop: {{grace: 2s}}\n{extra_fields}\n\
             command: [python3, {program:?}, {event}, '{length_s}', '{worker_count}', \
             '{step_count}']"
        );
        cluster.yard(&["submit", "-"]).input(&job_file).run_ok().stdout.trim().to_string()
    }

    /// Runs the trial with `auto_resume` until it has succeeded.
    fn run(self) -> Outcome {
        let cluster = Cluster::start(1);
        let job = self.submit(&cluster, "auto_resume: true");
        let started_at = Instant::now();
        let result = cluster.yard(&["wait", &job]).timeout(TRIAL_TIMEOUT).run();
        assert_eq!(result.exit_code, 0, "{result}\n{}", cluster.yard(&["why", &job]).run());
        let events = cluster.yard(&["events"]).run_ok().stdout;
        eprintln!("{}: finished after {:?}\n{events}", self.event, started_at.elapsed());
        let attempts = cluster.json(&["show", &job, "--attempts"]);
        let events = cluster.yard(&["events", "-o", "json"]).run_ok().stdout;
        let mut events = events.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
        Outcome {
            // `yard events` lists a hang report under the kind `silence`.
            is_reported: events.any(|event| event["event"] == "silence"),
            is_restarted: cluster.json(&["show", &job])["attempt"] != 1,
            culprit_rank: culprit_rank(&attempts),
        }
    }
}

fn culprit_rank(value: &Value) -> Option<u64> {
    match value {
        Value::Object(fields) => {
            value["culprit"]["rank"].as_u64().or_else(|| fields.values().find_map(culprit_rank))
        }
        Value::Array(items) => items.iter().find_map(culprit_rank),
        _ => None,
    }
}

fn restarted(culprit_rank: Option<u64>) -> Outcome {
    Outcome { is_reported: true, is_restarted: true, culprit_rank }
}

const UNDISTURBED: Outcome =
    Outcome { is_reported: false, is_restarted: false, culprit_rank: None };

#[test]
#[ignore = "slow: samples 136 processes"]
fn stacks_of_a_full_node_show_the_stuck_worker_although_they_are_trimmed() {
    let cluster = Cluster::start(1);
    let job = Trial { event: "loader", step_count: 1, ..FULL_NODE }.submit(&cluster, "");
    await_true("all ranks have started", || {
        cluster.yard(&["logs", &job, "--rank", "all"]).run().stdout.matches("step 1").count() == 8
    });
    let stacks = await_some("the ranks are sampled", || {
        let result = cluster.yard(&["stacks", &job]).run().to_string();
        result.contains("exceed 256 KiB").then_some(result)
    });
    assert!(stacks.contains("rank 5 on n1 in read_sample at train.py"), "{stacks}");
    assert!(stacks.contains("in item at train.py"), "{stacks}");
}

#[test]
#[ignore = "slow: the job stalls for 20 s"]
fn the_line_that_a_dump_logs_does_not_postpone_stall_kill() {
    let cluster = Cluster::start(1);
    let trial = Trial { rank_count: 2, step_count: 0, ..SMALL_GANG };
    let job = trial.submit(&cluster, "auto_resume: true\nstall: {warn: 2s, kill: 20s}");
    // A stall that the line ends is reported again only after a minute.
    cluster.yard(&["wait", &job]).timeout(Duration::from_secs(55)).run();
    let logs = cluster.yard(&["logs", &job, "--attempt", "1"]).run_ok().to_string();
    assert!((1..=2).contains(&logs.matches("[rank0]").count()), "{logs}");
}

#[test]
#[ignore = "slow: a restart takes three minutes"]
fn a_full_node_that_waits_for_a_loader_is_restarted_and_the_rank_is_named() {
    assert_eq!(Trial { event: "loader", ..FULL_NODE }.run(), restarted(Some(5)));
}

#[test]
#[ignore = "slow: a restart takes three minutes"]
fn a_full_node_that_hangs_in_item_is_restarted() {
    assert_eq!(FULL_NODE.run(), restarted(None));
}

#[test]
#[ignore = "slow: a restart takes three minutes"]
fn a_hung_pipeline_is_restarted_and_its_last_stage_is_not_named() {
    assert_eq!(Trial { event: "pipeline", ..SMALL_GANG }.run(), restarted(None));
}

#[test]
#[ignore = "slow: the pause takes four minutes"]
fn a_silent_evaluation_on_the_gpu_is_no_hang() {
    let trial = Trial { event: "evaluation", length_s: PAUSE_S, rank_count: 2, ..SMALL_GANG };
    assert_eq!(trial.run(), UNDISTURBED);
}

#[test]
#[ignore = "slow: the pause takes four minutes"]
fn compiling_the_backward_pass_on_a_full_node_is_no_hang() {
    assert_eq!(Trial { event: "compilation", length_s: PAUSE_S, ..FULL_NODE }.run(), UNDISTURBED);
}

#[test]
#[ignore = "slow: the pause takes four minutes"]
fn a_slow_initialization_in_the_first_collective_is_not_restarted() {
    let trial = Trial { event: "initialization", length_s: PAUSE_S, step_count: 0, ..SMALL_GANG };
    assert!(!trial.run().is_restarted);
}
