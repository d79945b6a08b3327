//! Unkillable processes: `yard node show` and `yard why` report them, and their resources stay
//! allocated.
//!
//! A test whose name ends in `_as_root` needs root.

use crate::exit_code;
use crate::world::hung_filesystem::HungFilesystem;
use crate::world::{Cluster, await_some, await_true};
use std::fs;

#[test]
fn unkillable_process_is_reported_and_keeps_its_resources_as_root() {
    let cluster = Cluster::start(1);
    let mut filesystem = HungFilesystem::mount();
    let node_cpu_milli = cluster.json(&["node", "show", "n1"])["amounts"]["cpu_milli"].as_u64();
    let cpus = node_cpu_milli.expect("a node has CPUs") as f64 / 1000.0;
    let job_file = cluster.home.work_dir().join("job.yaml");
    let job_yaml = format!(
        "command: [cat, {}]\nresources: {{ cpus: {cpus}, memory: 32MiB }}\nstop: {{ grace: 1s }}\n",
        filesystem.file().display()
    );
    fs::write(&job_file, job_yaml).expect("a file can be written");
    let submission = cluster.yard(&["submit", &job_file.display().to_string()]).run_ok();
    let hung_job = submission.stdout.trim().to_string();
    // The process becomes unkillable only once the FUSE server has received the process's request.
    await_true("the job is blocked on the file system", || filesystem.has_pending_request());
    cluster.yard(&["cancel", &hung_job]).run_ok();
    let node_details = await_some("the node reports the unkillable process", || {
        let stdout = cluster.yard(&["node", "show", "n1"]).run_ok().stdout;
        stdout.contains("killed but has not exited").then_some(stdout)
    });
    let stuck_message = format!("killed but has not exited: job {hung_job}, cat (");
    assert!(
        node_details.contains(&stuck_message) && node_details.contains("in state D"),
        "{node_details}"
    );
    let why = cluster.yard(&["why", &hung_job]).run_ok();
    assert!(why.stdout.contains("killed on n1 and does not end: cat ("), "{why}");
    assert_eq!(cluster.job(hung_job.parse().expect("an id"))["state"], "Stopping");
    // The hung job's CPUs stay allocated, so the next job must wait.
    let node = cluster.json(&["node", "show", "n1"]);
    assert_eq!(node["used"]["cpu_milli"], node["amounts"]["cpu_milli"], "{node}");
    let waiting_job = cluster.submit(&["--", "true"]);
    let why = await_some("the next job has a pending reason", || {
        let why = cluster.yard(&["why", &waiting_job.to_string()]).run_ok();
        why.stdout.contains("pending reason: Resources\n").then_some(why)
    });
    let blocker_message = format!("nodes in use by job {hung_job} (1 node)\n");
    for expected_text in ["1 of 1 node could ever run it, 0 can now\n", &blocker_message] {
        assert!(why.stdout.contains(expected_text), "{expected_text:?} is not in {why}");
    }
    // The process is still reported after an agent restart.
    cluster.kill("n1");
    cluster.start_stopped_daemons();
    await_true("the restarted agent reports the process", || {
        cluster.yard(&["node", "show", "n1"]).run_ok().stdout.contains(&stuck_message)
    });
    assert_eq!(cluster.job(waiting_job)["state"], "Queued");
    filesystem.abort();
    assert_eq!(cluster.wait(hung_job.parse().expect("an id")), exit_code::JOB_WITHOUT_EXIT_CODE);
    assert_eq!(cluster.wait(waiting_job), 0);
    await_true("the node reports no leftover process, and its CPUs are free", || {
        let used_cpu_milli = &cluster.json(&["node", "show", "n1"])["used"]["cpu_milli"];
        let details = cluster.yard(&["node", "show", "n1"]).run_ok().stdout;
        *used_cpu_milli == 0
            && !details.contains("has not exited")
            && !details.contains("leftover of job")
    });
}
