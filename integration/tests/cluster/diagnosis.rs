//! The diagnosis of failed attempts, and what `auto_resume` does with it. The scripts print the
//! error messages of CUDA and Gloo, so that these tests need neither library.

use crate::world::{Cluster, await_some, await_true};
use serde_json::Value;
use std::fs;

const CUDA_ERROR: &str = "RuntimeError: CUDA error: unspecified launch failure";
const PEER_CLOSED_ERROR: &str =
    "RuntimeError: [gloo/transport/tcp/pair.cc:553] Connection closed by peer";
const TIMEOUT_ERROR: &str = "RuntimeError: [gloo/transport/tcp/unbound_buffer.cc:78] Timed out \
                             waiting 3000ms for recv operation to complete";
/// Shell functions for the scripts: `steps N` prints steps up to N, and `raise TEXT` prints a
/// traceback.
const SHELL_FUNCTIONS: &str = r#"
steps() { for step in $(seq $1); do echo "step $step"; done; }
raise() {
  printf 'Traceback (most recent call last):\n  File "/code/train.py", line 31, in train\n' >&2
  echo "$1" >&2
}
"#;

/// Submits a script, waits until its job has finished, and returns the job's id. `fields` are
/// further lines of the job file.
fn run_script(cluster: &Cluster, fields: &str, script: &str) -> String {
    let file = cluster.home.path("train.sh");
    fs::write(&file, format!("{SHELL_FUNCTIONS}{script}")).expect("a file can be written");
    let spec =
        format!("resources: {{ cpus: 0.1, memory: 64MiB }}\n{fields}\ncommand: [bash, {file:?}]\n");
    let job = cluster.yard(&["submit", "-"]).input(&spec).run_ok().stdout.trim().to_string();
    await_true("the job has finished", || {
        let state = &cluster.json(&["show", &job])["state"];
        state == "Failed" || state == "Succeeded"
    });
    job
}

fn assert_outcome(cluster: &Cluster, job: &str, state: &str, attempt_count: u32) {
    let shown = cluster.json(&["show", job]);
    assert!(shown["state"] == state && shown["attempt"] == attempt_count, "{shown:#}");
}

fn assert_why_has(cluster: &Cluster, job: &str, texts: &[&str]) {
    let why = cluster.yard(&["why", job]).run_ok();
    for text in texts {
        assert!(why.stdout.contains(text), "{text:?} is not in {why}");
    }
}

/// The last diagnosis that the leader has committed for the job.
fn await_recorded_diagnosis(cluster: &Cluster, job: &str) -> Value {
    await_some("a diagnosis in the attempt history", || {
        let shown = cluster.json(&["show", job]);
        let attempts = shown["attempts"].as_array()?.iter();
        let diagnosed = attempts.filter(|attempt| attempt.get("diagnosis").is_some());
        Some(diagnosed.max_by_key(|attempt| attempt["attempt"].as_u64())?["diagnosis"].clone())
    })
}

#[test]
fn auto_resume_restarts_after_transient_errors_unless_they_repeat_without_progress() {
    let cluster = Cluster::start(1);
    let fields = "ranks_per_node: 2\nauto_resume: true";
    // Rank 1 fails in five attempts, each time at a later step. Without that progress, the job
    // would not be restarted so often.
    let script = format!(
        "[ $YARD_ATTEMPT = 6 ] && exit 0; [ $YARD_RANK = 0 ] && exec sleep 600\n\
         steps $((YARD_ATTEMPT * 5)); raise '{CUDA_ERROR}'; exit 1"
    );
    let job = run_script(&cluster, fields, &script);
    assert_outcome(&cluster, &job, "Succeeded", 6);
    let diagnosis = await_recorded_diagnosis(&cluster, &job);
    assert!(diagnosis["kind"] == "Gpu" && diagnosis["step"] == 25, "{diagnosis}");
    assert_eq!(diagnosis["culprit"]["rank"], 1);

    let fields = "auto_resume: true";
    let job = run_script(&cluster, fields, &format!("steps 20; raise \"{CUDA_ERROR} $$\"; exit 1"));
    assert_outcome(&cluster, &job, "Failed", 2);
    assert_why_has(&cluster, &job, &["the same error occurred at step 20 twice"]);

    let job = run_script(&cluster, fields, "steps 20; raise 'ValueError: bad batch'; exit 1");
    assert_outcome(&cluster, &job, "Failed", 1);
    assert_why_has(&cluster, &job, &["whose fault: yours", "the error is not transient"]);

    let job = run_script(&cluster, fields, "ulimit -c 0; kill -SEGV $$");
    assert_outcome(&cluster, &job, "Failed", 4);
    let failure = &cluster.json(&["why", &job])["failure"];
    assert_eq!(failure["diagnosis"]["kind"], "Crash");
    assert_eq!(failure["resume"]["decision"], "NoProgress");
}

#[test]
fn a_banner_is_no_step_and_any_error_is_retried_after_a_new_checkpoint() {
    let cluster = Cluster::start(2);
    let saves = cluster.home.work_dir();
    let fields =
        format!("nodes: 2\nauto_resume: true\ncheckpoint: {{ dir: {saves:?}, mode: published }}");
    // As with the Hugging Face `Trainer`, only rank 0 logs steps. Attempt 3 has no new save.
    let script = format!(
        "echo 'Gradient Accumulation steps = 1'; echo 'Total optimization steps = 400'\n\
         last=$((YARD_ATTEMPT < 3 ? YARD_ATTEMPT * 40 : 80)); saved={:?}-$YARD_ATTEMPT\n\
         if [ $YARD_RANK = 0 ]; then\n\
           touch $YARD_CHECKPOINT_DIR/$last; yard report --checkpoint $last --step $last --wait\n\
           steps $((last + 5))\n\
           touch $saved; exec sleep 600\n\
         fi\n\
         until [ -e $saved ]; do sleep 0.05; done; raise 'hub.NewError: try again'; exit 1",
        cluster.home.path("saved")
    );
    let job = run_script(&cluster, &fields, &script);
    assert_outcome(&cluster, &job, "Failed", 3);
    assert_why_has(&cluster, &job, &["(last step: 85)", "not continued past a new checkpoint"]);
}

#[test]
fn ls_shows_the_step_its_age_and_the_loss_of_a_progress_bar() {
    let cluster = Cluster::start(1);
    let bar = r"printf '\r 5%%|# | %s/60 [00:03<00:06, 6.5it/s, loss=0.%s]' $step $step >&2";
    let script = format!("for step in $(seq 25); do {bar}; done; exec sleep 600");
    cluster.submit(&["--", "sh", "-c", &script]);
    await_true("the step is listed", || {
        let table = cluster.yard(&["ls"]).run_ok().stdout;
        table.contains("25/60 (") && table.trim_end().ends_with(" ago)  0.25")
    });
    let listed = cluster.yard(&["ls", "-o", "jsonl"]).run_ok().stdout;
    let training = &serde_json::from_str::<Value>(&listed).expect("the job is JSON")["training"];
    assert!(training["step"] == 25 && training["loss"] == 0.25, "{training}");
}

#[test]
fn a_dry_run_notes_that_the_queue_turns_auto_resume_on() {
    let cluster = Cluster::start(1);
    let has_note = || {
        let dry_run = cluster.yard(&["submit", "--dry-run", "--", "true"]).run_ok();
        dry_run.stderr.contains("turns auto_resume on")
    };
    assert!(!has_note());
    cluster.yard(&["queue", "set", "default", "--auto-resume", "true"]).run_ok();
    assert!(has_note());
}

#[test]
fn without_auto_resume_a_failure_is_only_explained() {
    let cluster = Cluster::start(2);
    let job = run_script(&cluster, "", &format!("steps 20; raise '{CUDA_ERROR}'; exit 1"));
    assert_outcome(&cluster, &job, "Failed", 1);
    assert_why_has(&cluster, &job, &["a GPU error in rank 0", "set auto_resume: true"]);

    // Rank 0 exits first, but only because rank 1 has failed.
    let marker = cluster.home.path("raised").display().to_string();
    let script = format!(
        "if [ $YARD_RANK = 1 ]; then raise 'ValueError: bad batch'; touch {marker}; \
         exec sleep 600; fi; until [ -e {marker} ]; do sleep 0.05; done; \
         raise '{PEER_CLOSED_ERROR}'; exit 1"
    );
    let job = run_script(&cluster, "nodes: 2", &script);
    assert_outcome(&cluster, &job, "Failed", 1);
    let texts = ["first at rank 1 on", "whose fault: yours", "| ValueError: bad batch"];
    assert_why_has(&cluster, &job, &texts);
    assert_eq!(await_recorded_diagnosis(&cluster, &job)["kind"], "Program");
}

#[test]
fn after_a_timeout_the_awaited_rank_is_named() {
    let cluster = Cluster::start(2);
    // Rank 0 sleeps before it fails, because the shim samples stacks only for a task that has run
    // for at least three seconds.
    let script = format!(
        "[ $YARD_RANK = 1 ] && exec sleep 600; steps 19; sleep 3.5; raise '{TIMEOUT_ERROR}'; exit 1"
    );
    for fields in ["nodes: 2", "ranks_per_node: 2"] {
        let job = run_script(&cluster, fields, &script);
        let texts = ["waiting for rank 1 on", "(last step: 19)", "a rank that waited for it"];
        assert_why_has(&cluster, &job, &texts);
        let diagnosis = await_recorded_diagnosis(&cluster, &job);
        assert_eq!(diagnosis["kind"], "CollectiveTimeout");
        let stacks = cluster.yard(&["stacks", &job, "--attempt", "1"]).run_ok();
        assert!(stacks.stdout.contains("(sleep): sleeping"), "{fields}: {stacks}");
        assert_eq!(diagnosis["culprit"]["rank"], 1);
    }
}
