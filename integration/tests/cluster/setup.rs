//! A pool's setup script, which each node runs before it accepts jobs.

use crate::world::gate::Gate;
use crate::world::{Cluster, await_some, await_true};
use serde_json::Value;
use std::fs;
use std::path::PathBuf;

/// A cluster of one node, with helpers that set and observe the pool's setup.
struct Fixture {
    cluster: Cluster,
}

impl Fixture {
    fn new() -> Fixture {
        Fixture { cluster: Cluster::start(1) }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.cluster.home.path(name)
    }

    /// Sets the pool's setup script. Each run appends a line to the file `ran`, and then runs
    /// `script`.
    fn set_setup_script(&self, script: &str, flags: &[&str]) {
        let file = self.path("setup.sh");
        let text = format!("echo x >> {}\n{script}\n", self.path("ran").display());
        fs::write(&file, text).expect("a file can be written");
        let file = file.display().to_string();
        let args = [&["pool", "set", "default", "--setup", &file][..], flags].concat();
        self.cluster.yard(&args).run_ok();
    }

    fn setup_run_count(&self) -> usize {
        fs::read_to_string(self.path("ran")).unwrap_or_default().lines().count()
    }

    fn setup_status(&self) -> Value {
        self.cluster.json(&["node", "show", "n1"])["setup"].clone()
    }

    /// Waits until the node reports that this revision of the setup (`told_revision` in the JSON)
    /// has reached `stage`.
    fn await_stage(&self, revision: u32, stage: &str) {
        await_true(&format!("revision {revision}: {stage}"), || {
            let setup = self.setup_status();
            setup["told_revision"] == revision && setup["stage"] == stage
        });
    }

    fn setup_log(&self, flags: &[&str]) -> String {
        self.cluster.yard(&[&["node", "logs", "n1"], flags].concat()).run_ok().stdout
    }
}

#[test]
fn node_accepts_jobs_only_after_the_setup_of_its_pool_succeeds() {
    let fixture = Fixture::new();
    let cluster = &fixture.cluster;
    let setup_release_file = fixture.path("release-setup");
    // The job's rank keeps running until the test opens this gate.
    let job_gate = Gate::new(cluster, "before");
    let running_job = job_gate.submit(cluster, &[]);
    let rank_process = job_gate.await_process_of_rank(0);
    let waiting_script = format!(
        "echo waits for $WHAT\nuntil [ -e {} ]; do sleep 0.1; done",
        setup_release_file.display()
    );
    fixture.set_setup_script(
        &waiting_script,
        &["--setup-env", "WHAT=a gate", "--setup-timeout", "5m"],
    );
    fixture.await_stage(1, "Running");
    let waiting_job = cluster.submit(&["--", "true"]);
    let why = cluster.yard(&["why", &waiting_job.to_string()]).run_ok();
    assert!(why.stdout.contains("1 with unfinished pool setup"), "{why}");
    let node_details = cluster.yard(&["node", "show", "n1"]).run_ok();
    for part in ["reason   Setup\n", "setup    revision 1 running, since ", "Setup since "] {
        assert!(node_details.stdout.contains(part), "{part:?} is not in {node_details}");
    }
    await_true("the setup's log is shown", || fixture.setup_log(&[]) == "waits for a gate\n");
    assert!(rank_process.is_alive(), "running jobs are unaffected");
    fs::write(&setup_release_file, "").expect("a file can be written");
    assert_eq!(cluster.wait(waiting_job), 0);
    job_gate.open_with_exit_code(0);
    assert_eq!(cluster.wait(running_job), 0);
    let pool = cluster.json(&["pool", "show", "default"]);
    assert_eq!(pool["setup"]["nodes_done"], 1, "{pool}");
    assert_eq!(pool["setup"]["variables"]["WHAT"], "a gate", "{pool}");

    // A restarted agent does not repeat the setup.
    cluster.kill("n1");
    cluster.start_stopped_daemons();
    assert_eq!(cluster.wait(cluster.submit(&["--", "true"])), 0);
    assert_eq!(
        (fixture.setup_status()["stage"].as_str(), fixture.setup_run_count()),
        (Some("Done"), 1)
    );

    fixture.set_setup_script("echo no mirror; exit 3", &[]);
    fixture.await_stage(2, "Failed");
    let waiting_job = cluster.submit(&["--", "true"]);
    let node_details = cluster.yard(&["node", "show", "n1"]).run_ok();
    let expected_failure = "revision 2 failed with exit code 3: no mirror, accepts no new jobs";
    assert!(node_details.stdout.contains(expected_failure), "{node_details}");
    let pool_details = cluster.yard(&["pool", "show", "default"]).run_ok();
    assert!(pool_details.stdout.contains("0 done, 1 failed"), "{pool_details}");
    assert_eq!(
        (fixture.setup_log(&[]), fixture.setup_log(&["--previous"])),
        ("no mirror\n".to_string(), "waits for a gate\n".to_string())
    );
    let previous_run_count = fixture.setup_run_count();
    cluster.yard(&["node", "check", "n1"]).run_ok();
    await_true("the setup is retried", || fixture.setup_run_count() > previous_run_count);
    assert_eq!(cluster.job(waiting_job)["state"], "Queued");

    fixture.set_setup_script("", &[]);
    assert_eq!(cluster.wait(waiting_job), 0, "the fixed script is applied");
    // In the JSON, `health` lists the problems that health checks have found, and `conditions` the
    // reasons why the node accepts no jobs.
    let conditions = await_some("the node is healthy", || {
        let node = cluster.json(&["node", "show", "n1"]);
        (node["health"] == Value::Array(Vec::new())).then(|| node["conditions"].clone())
    });
    assert_eq!(conditions, Value::Array(Vec::new()));
    cluster.yard(&["pool", "set", "default", "--no-setup"]).run_ok();
    assert_eq!(cluster.json(&["pool", "show", "default"])["setup"], Value::Null);
    assert_eq!(cluster.wait(cluster.submit(&["--", "true"])), 0);
}

#[test]
fn node_that_disallows_setup_scripts_accepts_no_jobs() {
    let fixture = Fixture::new();
    let cluster = &fixture.cluster;
    let config_file = cluster.dev_path("n1.toml");
    let config = fs::read_to_string(&config_file).expect("the agent has a configuration");
    fs::write(&config_file, config + "\n[setup]\nallowed = false\n")
        .expect("a file can be written");
    cluster.kill("n1");
    cluster.start_stopped_daemons();
    fixture.set_setup_script("", &[]);
    fixture.await_stage(1, "Refused");
    assert_eq!(fixture.setup_run_count(), 0);
    let job = cluster.submit(&["--", "true"]);
    assert_eq!(cluster.job(job)["state"], "Queued");
    let setup_logs = cluster.yard(&["node", "logs", "n1"]).run();
    assert!(
        setup_logs.exit_code != 0 && setup_logs.stderr.contains("no such setup run"),
        "{setup_logs}"
    );
    cluster.yard(&["pool", "set", "default", "--no-setup"]).run_ok();
    assert_eq!(cluster.wait(job), 0);
}
