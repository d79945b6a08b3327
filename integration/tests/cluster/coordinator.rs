//! Kills and restarts a cluster's single coordinator at random moments. No job may be lost or run
//! twice.

use crate::exit_code;
use crate::world::gate::Gate;
use crate::world::{COORDINATOR, Cluster, await_some, await_true};
use serde_json::Value;
use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

/// How many times the coordinator is killed.
const KILL_COUNT: u8 = 6;
/// The maximum delay from an acknowledged submission to the next kill.
const KILL_DELAY_MAX_US: u64 = 200_000;
/// One job exits during each outage of the coordinator. Its exit code is this number plus the index
/// of the outage.
const OUTAGE_EXIT_CODE_BASE: u8 = 40;

/// The seed of the kill delays. Set `YARD_TEST_SEED` to repeat a run.
fn seed() -> u64 {
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    match std::env::var("YARD_TEST_SEED") {
        Ok(text) => text.parse().expect("YARD_TEST_SEED is a number"),
        Err(_) => now.subsec_nanos().into(),
    }
}

/// SplitMix64 (Steele, Lea, Flood 2014).
fn next_random(state: &mut u64) -> u64 {
    *state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let mut z = *state;
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

/// The exit code of the job with this sequence number.
fn expected_exit_code(sequence_number: usize) -> i64 {
    (sequence_number % 5) as i64
}

/// Submits jobs one after another, and records the id and the sequence number of each that is
/// acknowledged. Whenever a job starts, it appends a line to its own file in `starts_dir`.
fn submit_until_stopped(
    cluster: &Cluster,
    starts_dir: &Path,
    should_stop: &AtomicBool,
    acked_jobs: &Mutex<Vec<(u64, usize)>>,
) {
    let mut sequence_number = 0;
    while !should_stop.load(Ordering::Relaxed) {
        let name = format!("s{sequence_number}");
        let script = format!(
            "echo $$ >> {}/{name}; exit {}",
            starts_dir.display(),
            expected_exit_code(sequence_number)
        );
        let args = ["submit", "--cpus", "0.05", "--memory", "8MiB", "--name", &name, "--"];
        let args = [&args[..], &["bash", "-c", &script]].concat();
        let result = cluster.yard(&args).run();
        // The client may time out while the coordinator is down, but must not be refused.
        assert!([0, exit_code::UNREACHABLE].contains(&result.exit_code), "{result}");
        if result.exit_code == 0 {
            let job_id = result.stdout.trim().parse().expect("an id");
            acked_jobs.lock().expect("the lock is not poisoned").push((job_id, sequence_number));
        }
        sequence_number += 1;
    }
}

/// Stops the submitting thread after the last kill, or if the test fails earlier.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// All jobs by name. Each name was submitted once, so a duplicate fails the test.
fn jobs_by_name(cluster: &Cluster) -> BTreeMap<String, Value> {
    let list = cluster.json(&["ls", "--all"]);
    let mut by_name = BTreeMap::new();
    for job in list["items"].as_array().expect("a list") {
        let name = job["name"].as_str().expect("a name").to_string();
        let duplicate = by_name.insert(name.clone(), job.clone());
        assert!(duplicate.is_none(), "{name} exists twice: {duplicate:?} and {job}");
    }
    by_name
}

fn is_finished(job: &Value) -> bool {
    ["Succeeded", "Failed", "Cancelled"].contains(&job["state"].as_str().unwrap_or_default())
}

fn assert_first_attempt_exited(job: &Value, exit_code: i64) {
    assert_eq!(job["attempt"], 1, "{job}");
    assert_eq!(job["cause"]["kind"], "Exited", "{job}");
    assert_eq!(job["cause"]["number"], exit_code, "{job}");
}

#[test]
fn no_acknowledged_job_is_lost_when_the_coordinator_is_killed() {
    let seed = seed();
    eprintln!("YARD_TEST_SEED={seed}");
    let mut rng_state = seed;
    let cluster = Cluster::start_with_short_lease(2);
    let starts_dir = cluster.home.path("starts");
    fs::create_dir(&starts_dir).expect("a directory can be created");

    // A gate keeps a job running until the test opens it with an exit code.
    let long_gate = Gate::new(&cluster, "long");
    let long_job = long_gate.submit(&cluster, &["--name", "long", "--nodes", "2"]);
    let long_ranks = [0, 1].map(|rank| long_gate.await_process_of_rank(rank));
    // Each of these jobs exits while the coordinator is down.
    let outage_gates: Vec<(Gate, u64)> = (0..KILL_COUNT)
        .map(|kill_index| {
            let gate = Gate::new(&cluster, &kill_index.to_string());
            let job = gate.submit(&cluster, &["--name", &format!("gate-{kill_index}")]);
            (gate, job)
        })
        .collect();
    let outage_ranks: Vec<_> =
        outage_gates.iter().map(|(gate, _)| gate.await_process_of_rank(0)).collect();

    let should_stop = AtomicBool::new(false);
    let acked_jobs = Mutex::new(Vec::new());
    let acked_count = || acked_jobs.lock().expect("the lock is not poisoned").len();
    std::thread::scope(|scope| {
        let _stop_guard = StopOnDrop(&should_stop);
        let submit_thread =
            scope.spawn(|| submit_until_stopped(&cluster, &starts_dir, &should_stop, &acked_jobs));
        for (kill_index, (gate, _)) in outage_gates.iter().enumerate() {
            let acked_count_before = acked_count();
            await_true("a submission is acknowledged", || {
                acked_count() > acked_count_before || submit_thread.is_finished()
            });
            // The delay is deliberately random: the kill must be harmless at any moment.
            let delay_us = next_random(&mut rng_state) % KILL_DELAY_MAX_US;
            std::thread::sleep(Duration::from_micros(delay_us));
            cluster.kill(COORDINATOR);
            gate.open_with_exit_code(OUTAGE_EXIT_CODE_BASE + kill_index as u8);
            outage_ranks[kill_index].await_exit();
            cluster.start_stopped_daemons();
        }
    });

    let acked_jobs = acked_jobs.into_inner().expect("the lock is not poisoned");
    assert!(acked_jobs.len() >= usize::from(KILL_COUNT), "{acked_jobs:?}");
    let jobs = await_some("all jobs but the long one have finished", || {
        let jobs = jobs_by_name(&cluster);
        let other_jobs = jobs.iter().filter(|(name, _)| *name != "long");
        other_jobs.map(|(_, job)| job).all(is_finished).then_some(jobs)
    });
    for (job_id, sequence_number) in acked_jobs {
        let name = format!("s{sequence_number}");
        let job = jobs.get(&name).unwrap_or_else(|| panic!("{name} was acknowledged as {job_id}"));
        assert_eq!(job["id"], job_id, "{job}");
        assert_first_attempt_exited(job, expected_exit_code(sequence_number));
        let starts = fs::read_to_string(starts_dir.join(&name)).unwrap_or_default();
        assert_eq!(starts.lines().count(), 1, "{name} must run once");
    }
    for (kill_index, (gate, job)) in outage_gates.iter().enumerate() {
        assert_eq!(gate.await_rank_starts(0, 1).len(), 1, "job {job} must not restart");
        assert_eq!(
            cluster.wait(*job),
            i32::from(OUTAGE_EXIT_CODE_BASE) + kill_index as i32,
            "an exit during the outage must be preserved"
        );
    }
    assert_eq!(
        [0, 1].map(|rank| long_gate.await_process_of_rank(rank)),
        long_ranks,
        "the long job's ranks must not be replaced"
    );
    assert_eq!(cluster.job(long_job)["state"], "Running");
    long_gate.open_with_exit_code(7);
    assert_eq!(cluster.wait(long_job), 7);
    assert_eq!(cluster.job(long_job)["attempt"], 1);
}

#[test]
fn yard_run_resumes_after_a_coordinator_restart() {
    let cluster = Cluster::start_with_short_lease(1);
    let gate = Gate::new(&cluster, "watched");
    let script = format!("echo before; {}", gate.script());
    let args = ["run", "--cpus", "0.1", "--memory", "32MiB", "--", "bash", "-c", &script];
    let client = cluster.yard(&args).spawn();
    let rank = await_some("the job runs", || {
        (gate.await_rank_starts(/* rank */ 0, /* count */ 1).len() == 1)
            .then(|| gate.await_process_of_rank(0))
    });
    cluster.kill(COORDINATOR);
    cluster.start_stopped_daemons();
    assert!(rank.is_alive());
    gate.open_with_exit_code(3);
    let result = client.wait();
    assert_eq!(result.exit_code, 3, "{result}");
    assert_eq!(result.stdout, "before\n", "no log line may be lost or repeated: {result}");
}
