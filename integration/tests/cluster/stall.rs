//! Stall detection: an inactive job is flagged as stalled, a rank that differs from the others is
//! named, and a job with `stall.kill` is killed when it stalls.

use crate::exit_code;
use crate::world::process::await_pids;
use crate::world::{Cluster, await_some, await_true};
use serde_json::Value;
use std::fs;
use std::path::PathBuf;

/// Submits a job file with small resources and the given fields.
fn submit(cluster: &Cluster, fields: &str) -> u64 {
    let file = cluster.home.work_dir().join("job.yaml");
    let job_yaml = format!("resources: {{ cpus: 0.1, memory: 32MiB }}\n{fields}");
    fs::write(&file, job_yaml).expect("a file can be written");
    let result = cluster.yard(&["submit", &file.display().to_string()]).run_ok();
    result.stdout.trim().parse().unwrap_or_else(|_| panic!("no id: {result}"))
}

/// A directory that the ranks share with the test. A rank stalls by reading from its FIFO there,
/// which uses no CPU and does no I/O.
struct StallControl {
    directory: PathBuf,
}

impl StallControl {
    fn new(cluster: &Cluster) -> StallControl {
        let directory = cluster.home.path("stall-control");
        fs::create_dir(&directory).expect("a directory can be created");
        StallControl { directory }
    }

    fn fifo(&self, rank: u32) -> PathBuf {
        self.directory.join(format!("pipe-{rank}"))
    }

    fn file(&self, name: &str) -> PathBuf {
        self.directory.join(name)
    }

    /// Unblocks a rank that is reading from its FIFO.
    fn wake(&self, rank: u32) {
        fs::write(self.fifo(rank), "x").expect("the rank reads the FIFO");
    }
}

/// Returns the activity of a job's ranks, which the JSON of `yard why` calls `progress`. Its keys
/// use `silent` for inactive.
fn job_activity(cluster: &Cluster, job: u64) -> Value {
    cluster.json(&["why", &job.to_string()])["progress"].clone()
}

/// Returns one value for each stall event of a job's first attempt: true if it stalled, false if it
/// became active again.
fn stall_transitions(cluster: &Cluster, job: u64) -> Vec<bool> {
    let stdout = cluster.yard(&["events", "-o", "json"]).run_ok().stdout;
    let events = stdout.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
    let attempt_prefix = format!("{job}[0] attempt 1 ");
    let stall_events = events.filter(|event| event["event"] == "silence");
    let texts = stall_events.filter_map(|event| event["text"].as_str().map(str::to_string));
    // Only the text of an event that starts a stall contains "nothing", in "has done nothing".
    texts
        .filter(|text| text.starts_with(&attempt_prefix))
        .map(|text| text.contains("nothing"))
        .collect()
}

#[test]
fn stalled_gang_is_flagged_and_its_outlier_rank_is_named() {
    let cluster = Cluster::start(2);
    let control = StallControl::new(&cluster);
    let stall_trigger = control.file("stall");
    let exit_trigger = control.file("exit");
    let directory = control.directory.display();
    // Rank 1 stalls immediately. Rank 0 prints lines until the stall trigger exists, then blocks
    // until it is woken, and then prints until the exit trigger exists.
    let script = format!(
        "mkfifo {directory}/pipe-$YARD_RANK; echo $$ >> {directory}/$YARD_RANK; \
         [ $YARD_RANK = 1 ] && exec cat {directory}/pipe-1; \
         until [ -e {stall_trigger} ]; do echo line; sleep 0.3; done; cat {directory}/pipe-0; \
         until [ -e {exit_trigger} ]; do echo line; sleep 0.3; done",
        stall_trigger = stall_trigger.display(),
        exit_trigger = exit_trigger.display(),
    );
    let job_yaml = format!("nodes: 2\nstall: {{ warn: 2s }}\ncommand: [bash, -c, {script:?}]\n");
    let job = submit(&cluster, &job_yaml);
    let rank_pids = [0, 1].map(|rank| await_pids(&control.file(&rank.to_string()), 1));

    // One inactive rank of two does not make the job stalled. The JSON field `contrast` describes
    // the ranks that differ from the others.
    let outliers = await_some("the outlier rank is named", || {
        let outliers = job_activity(&cluster, job)["contrast"].clone();
        (outliers["kind"] == "Silent").then_some(outliers)
    });
    assert_eq!((&outliers["ranks"][0]["rank"], &outliers["ranks_known"]), (&1.into(), &2.into()));
    assert_eq!(outliers["ranks"][0]["node"], "n2", "{outliers}");
    await_true("the rank's node is reported as inactive", || {
        job_activity(&cluster, job)["silent_nodes"] == serde_json::json!(["n2"])
    });
    assert_eq!(cluster.job(job)["silent_attempts"], 0);

    // Now both ranks are inactive, which makes the attempt stalled.
    fs::write(&stall_trigger, "").expect("a file can be written");
    await_true("the job is stalled", || cluster.job(job)["silent_attempts"] == 1);
    let assert_prints = |args: &[&str], expected: &str| {
        let result = cluster.yard(args).run_ok();
        assert!(result.stdout.contains(expected), "{expected:?} is not in {result}");
    };
    // The watchdog may already have examined the stacks.
    let listing = cluster.yard(&["ls"]).run_ok().stdout;
    assert!(listing.contains("  silent ") || listing.contains("  hung "), "{listing}");
    assert_prints(&["why", &job.to_string()], "no rank wrote, computed or moved anything for");

    // The job stays flagged across restarts of the coordinator and an agent, and the stall event is
    // not repeated.
    for process_name in ["coordinator", "n1"] {
        cluster.kill(process_name);
        cluster.start_stopped_daemons();
    }
    await_true("both nodes report", || job_activity(&cluster, job)["silent_ms"].is_number());
    assert_eq!(cluster.job(job)["silent_attempts"], 1);

    control.wake(0);
    await_true("the job is active again", || cluster.job(job)["silent_attempts"] == 0);
    // If the leader has also reported a hang, the event is emitted only after its next probe.
    await_true("the event is emitted", || stall_transitions(&cluster, job).last() == Some(&false));
    assert!(stall_transitions(&cluster, job).iter().filter(|is_stalled| **is_stalled).count() <= 1);
    assert_eq!([0, 1].map(|rank| await_pids(&control.file(&rank.to_string()), 1)), rank_pids);
    fs::write(&exit_trigger, "").expect("a file can be written");
    control.wake(1);
    assert_eq!(cluster.wait(job), 0);
}

#[test]
fn stall_kill_stops_a_stalled_job_and_stall_warnings_can_be_disabled() {
    let cluster = Cluster::start(1);
    let control = StallControl::new(&cluster);
    // The first attempt blocks on its FIFO forever. The second exits immediately.
    let fifo = control.fifo(0).display().to_string();
    let script = format!("[ $YARD_ATTEMPT = 2 ] || {{ mkfifo {fifo}; cat {fifo}; }}");
    let job_yaml = format!(
        "stall: {{ warn: 2s, kill: 3s }}\nstop: {{ grace: 1s }}\n\
         retry: {{ backoff: 1s..1s, on: {{ stalled: 1 }} }}\ncommand: [bash, -c, {script:?}]\n"
    );
    let job = submit(&cluster, &job_yaml);
    await_true("`yard why` shows when the job will be killed", || {
        // `stall_cluster_ms` is the time of the kill.
        job_activity(&cluster, job)["stall_cluster_ms"].is_number()
    });
    assert_eq!(cluster.wait(job), 0);
    let attempts = cluster.json(&["show", &job.to_string(), "--attempts"]);
    let attempt_list = attempts["items"].as_array().cloned().unwrap_or_default();
    let stalled_count =
        attempt_list.iter().filter(|attempt| attempt["cause"]["kind"] == "Stalled").count();
    assert_eq!(stalled_count, 1, "{attempts}");

    // With `warn: none`, an inactive job is never flagged.
    let job_yaml = "stall: { warn: none }\ncommand: [sleep, '1000']\n";
    let unmonitored_job = submit(&cluster, job_yaml);
    await_true("the job has been inactive for 4 s", || {
        let top = cluster.json(&["top"]);
        let items = top["items"].as_array().cloned().unwrap_or_default();
        items
            .iter()
            .any(|item| item["silent_ms"].as_u64().is_some_and(|inactive_ms| inactive_ms > 4_000))
    });
    assert_eq!(cluster.job(unmonitored_job)["silent_attempts"], 0);
    cluster.yard(&["cancel", &unmonitored_job.to_string()]).run_ok();
    assert_eq!(cluster.wait(unmonitored_job), exit_code::JOB_WITHOUT_EXIT_CODE);
}
