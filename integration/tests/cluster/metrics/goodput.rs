//! Goodput in `yard show`, `yard why` and `yard usage`, for jobs whose phases are known.
//!
//! The jobs sleep through their phases. A busy test host only makes a phase longer, so the tests
//! assert lower bounds and orderings.

use super::history::run_and_archive;
use super::{json_items, run_script_job, submit_script_job};
use crate::world::gate::Gate;
use crate::world::{Cluster, await_some};
use serde_json::{Value, json};
use std::fs;

const PHASES: [&str; 9] = [
    "waiting",
    "preparing",
    "starting",
    "training",
    "saving",
    "repeated",
    "hung",
    "recovering",
    "unknown",
];

/// Takes 1 s to start, and runs 60 steps of 50 ms. Saving a checkpoint at step 20 takes 0.5 s. The
/// first attempt fails after step 50.
const TRAINING_SCRIPT: &str = r#"
import json, os, socket, subprocess, time

time.sleep(1)
metrics = socket.socket(socket.AF_UNIX)
metrics.connect(os.environ["YARD_METRICS_SOCKET"])
for step in range(21 if os.environ["YARD_RESUME_FROM"] else 1, 61):
    time.sleep(0.05)
    metrics.sendall(json.dumps({"step": step, "loss": 1 / step}).encode() + b"\n")
    if step == 20:
        time.sleep(0.5)
        open(os.environ["YARD_CHECKPOINT_DIR"] + "/20", "w").close()
        subprocess.run(["yard", "report", "--checkpoint", "20", "--step", "20"], check=True)
    if step == 50 and os.environ["YARD_ATTEMPT"] == "1":
        raise SystemExit(1)
"#;

const RETRY_ONCE: &str = "retry: {user: 1, backoff: 1s..1s}";

fn goodput_of(cluster: &Cluster, job: &str) -> Value {
    cluster.json(&["show", job])["goodput"].clone()
}

fn ms_in(goodput: &Value, phase: &str) -> u64 {
    goodput[format!("{phase}_ms")].as_u64().unwrap_or_else(|| panic!("no {phase}: {goodput}"))
}

/// The goodput of a finished job, after checking that its phases add up to the job's wall time.
fn checked_goodput_of(cluster: &Cluster, job: &str) -> Value {
    let details = cluster.json(&["show", job]);
    let wall_ms = |key: &str| details[key]["wall_ms"].as_u64().unwrap();
    let goodput = &details["goodput"];
    let sum_ms: u64 = PHASES.iter().map(|phase| ms_in(goodput, phase)).sum();
    assert_eq!([sum_ms, ms_in(goodput, "total")], [wall_ms("ended") - wall_ms("submitted"); 2]);
    goodput.clone()
}

fn assert_at_least(goodput: &Value, bounds_ms: &[(&str, u64)]) {
    for (phase, bound_ms) in bounds_ms {
        assert!(ms_in(goodput, phase) >= *bound_ms, "{phase} is below {bound_ms} ms: {goodput}");
    }
}

#[test]
fn a_job_that_fails_once_shows_its_phases_even_after_it_is_archived() {
    let cluster = Cluster::start(1);
    let script = cluster.home.work_dir().join("train.py");
    fs::write(&script, TRAINING_SCRIPT).unwrap();
    let checkpoint_dir = cluster.home.path("checkpoints");
    let fields = format!(
        "checkpoint: {{dir: {}, mode: published}}\n{RETRY_ONCE}\n\
         resources: {{cpus: 0.5, memory: 128MiB}}",
        checkpoint_dir.display()
    );
    let (job, goodput) = run_and_archive(&cluster, || {
        let job = run_script_job(&cluster, &fields, &format!("python3 {}", script.display()));
        let goodput = checked_goodput_of(&cluster, &job);
        assert_at_least(
            &goodput,
            &[
                ("starting", 1_500),
                ("training", 2_000),
                ("saving", 200),
                ("repeated", 1_000),
                ("recovering", 500),
            ],
        );
        assert_eq!([ms_in(&goodput, "hung"), ms_in(&goodput, "unknown")], [0, 0], "{goodput}");
        cluster.yard(&["show", &job]).run_ok().assert_stdout_has(&["\ngoodput ", "  repeated "]);

        cluster.kill("coordinator");
        cluster.start_stopped_daemons();
        assert_eq!(goodput_of(&cluster, &job), goodput);
        (job, goodput)
    });
    assert_eq!(cluster.json(&["show", &job])["archived"], true);
    assert_eq!(goodput_of(&cluster, &job), goodput);

    let usage = &json_items(&cluster, &["usage", "--by", "pool"])[0]["goodput"];
    for phase in PHASES {
        let cpu_ms = usage[format!("{phase}_hours")].as_f64().unwrap() * 3_600_000.0;
        let expected_cpu_ms = 0.5 * ms_in(&goodput, phase) as f64;
        assert!((cpu_ms - expected_cpu_ms).abs() < 10.0, "{phase}: {usage} for {goodput}");
    }
    cluster.yard(&["usage"]).run_ok().assert_stdout_has(&["GOODPUT"]);
    cluster.yard(&["usage", "--goodput"]).run_ok().assert_stdout_has(&["REPEATED", "admin"]);
    let csv = cluster.yard(&["usage", "-o", "csv"]).run_ok().stdout;
    assert!(
        !csv.to_uppercase().contains("GOODPUT"),
        "the default CSV must keep the columns of earlier releases: {csv}"
    );
    assert!(
        json_items(&cluster, &["usage", "--goodput", "--since=2020-01-01", "--until=2020-01-09"])
            .is_empty()
    );
}

#[test]
fn a_running_job_that_restarted_from_scratch_is_advised_to_save() {
    let cluster = Cluster::start(1);
    let gate = Gate::new(&cluster, "gate");
    let script = format!(
        "for step in 1 2 3 4; do sleep 0.3; yard report loss=1 --step $step; done
         [ $YARD_ATTEMPT = 2 ] || exit 1
         {}",
        gate.script()
    );
    let job = submit_script_job(&cluster, RETRY_ONCE, &script);
    gate.await_process_of_rank(0);
    let goodput = await_some("the steps of the second attempt", || {
        Some(goodput_of(&cluster, &job)).filter(|goodput| ms_in(goodput, "training") > 0)
    });
    assert_at_least(&goodput, &[("repeated", 900)]);
    let advice = &goodput["checkpoint_advice"];
    assert_eq!([&advice["interval_ms"], &advice["interruption_count"]], [&Value::Null, &json!(1)]);
    for command in ["show", "why"] {
        let result = cluster.yard(&[command, &job]).run_ok();
        result.assert_stdout_has(&["save a checkpoint about every", "an assumed save time"]);
    }
    let usage = &json_items(&cluster, &["usage"])[0];
    assert!(usage["goodput"]["repeated_hours"].as_f64() > Some(0.0), "{usage}");

    let assert_advice_in_show_but_not_in_why = || {
        cluster.yard(&["show", &job]).run_ok().assert_stdout_has(&["save a checkpoint about"]);
        let explanation = cluster.yard(&["why", &job]).run_ok().stdout;
        assert!(!explanation.contains("save a checkpoint about"), "{explanation}");
    };
    cluster.yard(&["suspend", &job]).run_ok();
    assert_advice_in_show_but_not_in_why();
    cluster.yard(&["cancel", &job]).run_ok();
    cluster.yard(&["wait", &job]).run();
    assert_advice_in_show_but_not_in_why();
}

#[test]
fn a_stall_counts_as_hung_time_and_a_suspension_as_waiting_time() {
    let cluster = Cluster::start(1);
    let gate = Gate::new(&cluster, "gate");
    let steps = "for step in 1 2 3; do sleep 0.1; yard report loss=1 --step $step; done";
    let stalled_job =
        submit_script_job(&cluster, "stall: {warn: 1s, kill: 3s}", &format!("{steps}; sleep 600"));
    let suspended_job = submit_script_job(&cluster, "", &format!("{steps}\n{}", gate.script()));
    gate.await_process_of_rank(0);
    cluster.yard(&["suspend", &suspended_job]).run_ok();
    let goodput = await_some("a second of waiting", || {
        Some(goodput_of(&cluster, &suspended_job))
            .filter(|goodput| ms_in(goodput, "waiting") > 1_000 && ms_in(goodput, "repeated") > 0)
    });
    assert_eq!(ms_in(&goodput, "recovering"), 0, "{goodput}");

    cluster.yard(&["wait", &stalled_job]).run();
    assert_at_least(&checked_goodput_of(&cluster, &stalled_job), &[("hung", 2_000)]);
}

#[test]
fn no_goodput_is_invented_without_a_progress_signal() {
    let cluster = Cluster::start(1);
    let job = run_script_job(&cluster, "", "sleep 0.3; yard report accuracy=0.9 --step 100");
    let goodput = checked_goodput_of(&cluster, &job);
    assert_eq!([&goodput["fraction"], &goodput["training_ms"]], [&Value::Null, &json!(0)]);
    assert!(ms_in(&goodput, "unknown") > 0, "{goodput}");
    cluster.yard(&["show", &job]).run_ok().assert_stdout_has(&["goodput unknown: "]);

    let script = "yard report loss=2 --step 1; yard report loss=1 --step 2";
    let array = run_script_job(&cluster, "sweep: {x: [1, 2, 3]}", script);
    assert_eq!(
        goodput_of(&cluster, &array),
        Value::Null,
        "an array has no goodput if no task ran long enough to be sampled"
    );
    assert_eq!(json_items(&cluster, &["usage"])[0]["goodput"], Value::Null);
}

#[test]
#[ignore = "slow: counters in logs are sampled every 5 seconds"]
fn counters_in_the_logs_give_the_phases_of_short_attempts_and_of_arrays() {
    let cluster = Cluster::start(1);
    // Each attempt takes 4 s to start. The first one fails after 16 s of steps, and saves nothing.
    let script = "sleep 4; for step in $(seq 80); do sleep 0.2; echo \"step $step\"; done
                  [ $YARD_ATTEMPT = 2 ]";
    let array = submit_script_job(&cluster, &format!("{RETRY_ONCE}\nsweep: {{x: [1, 2]}}"), script);
    let job = run_script_job(&cluster, RETRY_ONCE, script);
    let goodput = checked_goodput_of(&cluster, &job);
    assert_at_least(&goodput, &[("starting", 5_000), ("training", 14_000), ("repeated", 14_000)]);

    cluster.yard(&["wait", &array]).run_ok();
    let goodput = goodput_of(&cluster, &array);
    assert_eq!(goodput["task_count"], 2);
    assert_at_least(&goodput, &[("starting", 10_000), ("training", 28_000), ("repeated", 28_000)]);
}
