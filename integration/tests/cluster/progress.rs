//! Progress tracking on nodes, and the *library state* that is saved next to a job's logs when its
//! progress stops: the status of NCCL, and the dumps of PyTorch's flight recorder.
//!
//! NCCL's RAS server and PyTorch's dump pipe are faked by `fake_nccl_job.py`.

use crate::world::{Cluster, await_true};
use std::fs;

/// Submits the fake job on two nodes, and waits until it hangs. `step_source` selects where the job
/// reports its steps: `log` or `metrics`.
fn submit_hanging_job(cluster: &Cluster, step_source: &str) -> u64 {
    let script = cluster.home.path("fake_nccl_job.py");
    fs::write(&script, include_str!("fake_nccl_job.py")).expect("a file can be written");
    let script = script.display().to_string();
    let flags = ["--nodes", "2", "--set", "auto_resume=true", "--"];
    let job = cluster.submit(&[&flags[..], &["python3", &script, step_source]].concat());
    await_true("the job hangs", || {
        cluster.yard(&["logs", &job.to_string()]).run().stdout.contains("hanging")
    });
    job
}

fn log_directory_listing(cluster: &Cluster, job: u64) -> String {
    cluster.yard(&["files", "ls", &format!("{job}:logs")]).run_ok().stdout
}

/// Waits for a file in the job's log directory, and returns its content.
fn await_kept_file(cluster: &Cluster, job: u64, name: &str) -> String {
    await_true(&format!("{name} is kept"), || {
        log_directory_listing(cluster, job).split_whitespace().any(|word| word == name)
    });
    cluster.yard(&["files", "cat", &format!("{job}:logs/{name}")]).run_ok().stdout
}

/// Waits for the library state of a hanging job, and checks its content. The nodes save that state
/// when the leader probes them, which the leader does once the attempt is suspect.
fn assert_library_state_is_kept(cluster: &Cluster, job: u64) {
    for rank in 0..2 {
        let dump = await_kept_file(cluster, job, &format!("flight-recorder-{rank}"));
        assert_eq!(dump, format!("dump of rank {rank}"));
    }
    assert!(await_kept_file(cluster, job, "nccl-ras-0.json").contains(r#""AllReduce": 21"#));
}

#[test]
#[ignore = "slow: progress is overdue only after 15 s"]
fn a_hang_after_logged_steps_keeps_the_library_state_even_if_the_agent_restarts() {
    let cluster = Cluster::start(2);
    let job = submit_hanging_job(&cluster, "log");
    cluster.kill("n1");
    cluster.kill("n2");
    cluster.start_stopped_daemons();
    assert_library_state_is_kept(&cluster, job);
}

#[test]
fn a_hang_after_reported_metrics_keeps_the_library_state() {
    let cluster = Cluster::start(2);
    let job = submit_hanging_job(&cluster, "metrics");
    assert_library_state_is_kept(&cluster, job);
}

#[test]
fn a_dump_that_no_probe_requested_is_kept_and_the_jobs_own_variables_are_not_changed() {
    let cluster = Cluster::start(2);
    let script = "echo \"$NCCL_RAS_ADDR [$TORCH_FR_BUFFER_SIZE]\"; \
                  [ -z \"$TORCH_NCCL_DEBUG_INFO_PIPE_FILE\" ] || exit 1; \
                  [ $YARD_RANK = 0 ] || printf pickle > ${TORCH_FR_DUMP_TEMP_FILE}1";
    let own_variables = "env={NCCL_RAS_ADDR: own, TORCH_NCCL_TRACE_BUFFER_SIZE: '5'}";
    let job = cluster.submit(&["--nodes", "2", "--set", own_variables, "--", "sh", "-c", script]);
    assert_eq!(cluster.wait(job), 0);
    // The job sets the buffer size by its old name, so the shim leaves the new name unset.
    assert!(cluster.yard(&["logs", &job.to_string()]).run_ok().stdout.contains("own []"));
    assert_eq!(await_kept_file(&cluster, job, "flight-recorder-1"), "pickle");
    let listing = log_directory_listing(&cluster, job);
    assert!(!listing.contains("flight-recorder-0") && !listing.contains("nccl"), "{listing}");
}
