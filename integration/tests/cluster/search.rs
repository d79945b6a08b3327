//! Hyperparameter searches.
#![allow(clippy::unwrap_used)]

mod results;

use crate::exit_code;
use crate::metrics::{json_items, run_script_job, submit_script_job};
use crate::world::{Cluster, await_true};
use std::fs;

/// Submits a search for the lowest `loss`, and returns its job id. In `script`, `$X` is the
/// parameter `x`.
fn submit_search(cluster: &Cluster, search_fields: &str, job_fields: &str, script: &str) -> String {
    let job_fields = format!("search: {{metric: loss, goal: min, {search_fields}}}\n{job_fields}");
    submit_script_job(cluster, &job_fields, &format!("X=$YARD_PARAM_X\n{script}"))
}

/// Returns the trials from best to worst, as `X:STATE@STEP`, separated by spaces.
fn ranking(cluster: &Cluster, job: &str) -> String {
    let rows = json_items(cluster, &["results", job]).into_iter();
    let rows = rows
        .map(|trial| format!("{}:{}@{}", trial["parameters"]["x"], trial["state"], trial["step"]));
    rows.collect::<Vec<_>>().join(" ").replace('"', "")
}

fn read_work_file(cluster: &Cluster, name: &str) -> String {
    fs::read_to_string(cluster.home.work_dir().join(name)).unwrap_or_default()
}

#[test]
fn worse_trials_stop_at_their_rung_and_a_dependent_job_gets_the_best_output() {
    let cluster = Cluster::start(2);
    // Only rank 0's reports count. The trial with `x` = 0 fails, the one with 1 reports nothing,
    // and the others report `x` as their loss.
    let script = "[ $YARD_RANK = 0 ] || exec yard report loss=-$X --step 4
                  [ $X != 0 ] || exit 3
                  [ $X != 1 ] || exit 0
                  for step in 1 2 3 4; do printf $X >> steps; yard report loss=$X --step $step; done
                  echo model $X | tee $YARD_OUTPUT_MODEL/m";
    let search_fields = "x: [5, nan, 7, 0, 1, 3], max_running: 1, early_stop: {min_steps: 2}";
    let job = submit_search(
        &cluster,
        search_fields,
        "name: tune\nnodes: 2\noutputs: [model]\nhold: true",
        script,
    );
    let consumer_job =
        submit_script_job(&cluster, "inputs: {m: 'tune:best:model'}", "cat $YARD_INPUT_M/m");
    cluster
        .yard(&["logs", "tune:best"])
        .run_expecting(exit_code::NOT_FOUND)
        .assert_stderr_has(&["no trial of job"]);
    cluster.yard(&["release", &job]).run_ok();
    let warnings = ["1 trial failed", "1 trial never reported loss", "NaN", "empty in task 4:"];
    cluster.yard(&["wait", &job, &consumer_job]).run_ok().assert_stderr_has(&warnings);
    // Each trial has appended its `x` once per step.
    assert_eq!(read_work_file(&cluster, "steps"), "5555nannan773333");
    let expected =
        "3:Succeeded@4 5:Succeeded@4 7:Stopped@2 nan:Stopped@2 0:Failed@null 1:Succeeded@null";
    assert_eq!(ranking(&cluster, &job), expected);
    for command in [
        &["logs", &consumer_job][..],
        &["logs", "tune[best]"],
        &["files", "cat", "tune:best:model/m"],
    ] {
        assert!(cluster.yard(command).run_ok().stdout.contains("model 3"), "{command:?}");
    }
    assert!(
        cluster
            .yard(&["why", "tune[2]"])
            .run_ok()
            .stdout
            .contains("at rung 1; its last loss was 7, at step 2")
    );
    cluster
        .yard(&["logs", "last:best"])
        .run_expecting(exit_code::USAGE)
        .assert_stderr_has(&["is not a search"]);
}

/// A script that trains for three steps, and logs each to the file `trial-INDEX`. It saves a
/// checkpoint on request, and resumes from that checkpoint.
const RESUMABLE_SCRIPT: &str = "for step in $(seq $((YARD_RESUME_STEP + 1)) 3); do
      echo $X $step >> trial-$YARD_TASK_INDEX
      yard report loss=$X --step $step
      [ -e $YARD_CHECKPOINT_REQUEST ] || continue
      touch $YARD_CHECKPOINT_DIR/$step; yard report --checkpoint $step --step $step
    done";
const CHECKPOINT_FIELD: &str = "checkpoint: {dir: saved, mode: published}";
const EARLY_STOP_WITH_PAUSE_FIELD: &str = "early_stop: {min_steps: 2, factor: 2, pause: true}";

#[test]
fn a_promoted_trial_repeats_no_step() {
    let cluster = Cluster::start(1);
    let job = submit_search(
        &cluster,
        &format!("x: 1..4, max_running: 1, {EARLY_STOP_WITH_PAUSE_FIELD}"),
        CHECKPOINT_FIELD,
        RESUMABLE_SCRIPT,
    );
    assert!(!cluster.yard(&["wait", &job]).run_ok().stderr.contains("warning"));
    assert_eq!(ranking(&cluster, &job), "1:Succeeded@3 2:Succeeded@3 3:Stopped@2 4:Stopped@2");
    assert_eq!(
        (read_work_file(&cluster, "trial-1"), read_work_file(&cluster, "trial-2")),
        ("2 1\n2 2\n2 3\n".into(), "3 1\n3 2\n".into())
    );
    assert_eq!(cluster.json(&["show", &job])["attempt"], 2);
    // With `notice: 0s`, a trial gets no time to save a checkpoint before it is paused.
    let checkpoint_without_notice = "checkpoint: {dir: saved, notice: 0s}";
    let job = submit_search(
        &cluster,
        &format!("x: 1..2, max_running: 1, {EARLY_STOP_WITH_PAUSE_FIELD}"),
        checkpoint_without_notice,
        "yard report loss=$X --step 2",
    );
    cluster
        .yard(&["wait", &job])
        .run_ok()
        .assert_stderr_has(&["1 trial had no checkpoint when paused"]);
}

#[test]
fn paused_trial_is_promoted_when_the_better_one_fails() {
    let cluster = Cluster::start(1);
    // The worse trial (`x` = 2) trains only after the better one has reached its last step. The
    // better trial then waits for the file `fail`, and fails.
    let script = format!(
        "[ $X = 1 ] || until grep -qs '1 3' trial-0; do sleep 0.02; done\n{RESUMABLE_SCRIPT}
         [ $X = 2 ] || {{ until [ -e fail ]; do sleep 0.02; done; exit 3; }}"
    );
    let fields = format!("{CHECKPOINT_FIELD}\nresources: {{cpus: 0.1}}");
    let job = submit_search(
        &cluster,
        &format!("x: 1..2, {EARLY_STOP_WITH_PAUSE_FIELD}"),
        &fields,
        &script,
    );
    await_true("the worse trial is paused", || ranking(&cluster, &job).contains("2:Paused"));
    fs::write(cluster.home.work_dir().join("fail"), "").unwrap();
    cluster.yard(&["wait", &job]).run_ok();
    assert_eq!(ranking(&cluster, &job), "2:Succeeded@3 1:Failed@3");
}

#[test]
fn searches_do_not_share_checkpoints() {
    let cluster = Cluster::start(1);
    for values in ["x: [1, 2]", "x: [3, 4]"] {
        let script = "mkdir $YARD_CHECKPOINT_DIR/model && yard report loss=$X";
        let job = submit_search(&cluster, values, "checkpoint: {dir: saved}", script);
        cluster.yard(&["wait", &job]).run_ok();
        // `yard show` must not print U+FFFD, which is its replacement for a control character.
        assert!(!cluster.yard(&["show", &job]).run_ok().stdout.contains('\u{fffd}'));
    }
}

#[test]
fn parameters_are_passed_as_arguments_without_shell_expansion() {
    let cluster = Cluster::start(1);
    for (argument_style, expected) in
        [("flags", "<--a-b=$(x) ${y}><--model.lr=1>"), ("hydra", "<a-b='$(x) ${y}'><model.lr=1>")]
    {
        let fields = format!(
            "search: {{model.lr: [1], a-b: ['$(x) ${{y}}'], metric: m, goal: max, \
             pass: {argument_style}}}"
        );
        let fields = format!("{fields}\nmetrics: {{patterns: ['m=(?P<m>.)']}}");
        // The parameters are appended to the script, and so become the arguments of `printf`.
        let job = run_script_job(&cluster, &fields, "echo m=$YARD_PARAM_MODEL_LR; printf '<%s>'");
        assert!(cluster.yard(&["logs", &format!("{job}:best")]).run_ok().stdout.contains(expected));
    }
}

#[test]
fn csv_columns_have_distinct_names() {
    let cluster = Cluster::start(1);
    let job = submit_search(
        &cluster,
        "loss: [mse], step: [1]",
        "hold: true\nskip_checks: [variables]",
        "true",
    );
    let csv = cluster.yard(&["results", &job, "-ocsv"]).run_ok().stdout;
    assert_eq!(csv.lines().next(), Some("job,task,state,loss,step,loss_,step_"));
}

#[test]
fn added_trials_continue_the_sample_sequence_and_are_ranked_with_earlier_trials() {
    let cluster = Cluster::start(1);
    let [five_trial_search, three_trial_search] = [5, 3].map(|samples| {
        let job = submit_search(
            &cluster,
            &format!("x: 0.0..1, seed: 7, samples: {samples}"),
            "",
            "echo job $YARD_JOB_ID; yard report loss=$YARD_TASK_INDEX",
        );
        cluster.yard(&["wait", &job]).run_ok();
        job
    });
    // Three trials and 1,998 more exceed the limit of 2,000.
    cluster
        .yard(&["retry", &three_trial_search, "--trials", "1998"])
        .run()
        .assert_stderr_has(&["search.samples", "2000"]);
    cluster.yard(&["retry", &three_trial_search, "--trials", "2"]).run_ok();
    cluster.yard(&["wait", "last"]).run_ok();
    assert_eq!(ranking(&cluster, "last"), ranking(&cluster, &five_trial_search));
    assert_eq!(
        cluster.yard(&["logs", "last:best"]).run_ok().stdout.trim(),
        format!("job {three_trial_search}")
    );
    let submit_with_other_goal = [
        "submit",
        "job.yaml",
        "--set=search.goal=max",
        &format!("--set=search.extends={three_trial_search}"),
    ];
    cluster
        .yard(&submit_with_other_goal)
        .run()
        .assert_stderr_has(&["with the same parameter names, metric, goal"]);
}

#[test]
fn a_misspelled_metric_or_a_spent_budget_ends_the_search() {
    let cluster = Cluster::start_with_flags(1, &["--gpus-fake=1"]);
    let job = submit_search(&cluster, "x: 1..50, max_running: 1", "", "yard report los=1");
    cluster
        .yard(&["wait", &job])
        .run()
        .assert_stderr_has(&["3 trials never reported loss", "no best trial"]);
    assert_eq!(cluster.json(&["show", &job])["state"], "Failed");
    let job = submit_search(&cluster, "x: 1..9, max_running: 1, max_failures: 2", "", "false");
    cluster.yard(&["wait", &job]).run().assert_stderr_has(&["max_failures (2) is reached"]);
    let job = submit_search(
        &cluster,
        "x: 1..3, max_gpu_hours: 0.0002",
        "resources: {gpus: 1}",
        "sleep 600",
    );
    cluster.yard(&["wait", &job]).run().assert_stderr_has(&["max_gpu_hours is used up"]);
    assert!(cluster.json(&["show", &job])["search"]["gpu_hours"].as_f64().unwrap() >= 0.0002);
}

/// Runs a search, and kills a coordinator and an agent three times during it. Then checks in the
/// trials' files that each step ran exactly once.
fn run_search_with_kills(cluster: &Cluster, seed: usize) {
    let search_fields =
        format!("x: 0.0..1, samples: 16, method: tpe, seed: {seed}, {EARLY_STOP_WITH_PAUSE_FIELD}");
    let job = submit_search(
        cluster,
        &search_fields,
        CHECKPOINT_FIELD,
        &format!("mkdir -p {seed}; cd {seed}; sleep 0.2\n{RESUMABLE_SCRIPT}"),
    );
    for round in 0..3 {
        let file = format!("{seed}/trial-{}", 4 * round + seed % 4);
        await_true("a trial runs", || !read_work_file(cluster, &file).is_empty());
        cluster.kill(["coordinator", "coordinator-2", "coordinator-3"][(seed + round) % 3]);
        cluster.kill(["n1", "n2"][round % 2]);
        cluster.start_stopped_daemons();
    }
    cluster.yard(&["wait", &job]).run_ok();
    let trials = json_items(cluster, &["results", &job]);
    let attempts = json_items(cluster, &["show", &job, "--attempts"]);
    assert_eq!(trials.len(), 16);
    for trial in &trials {
        let parameter = trial["parameters"]["x"].as_str().unwrap();
        let task = &trial["task"];
        let expected_steps: String = (1..=trial["step"].as_u64().unwrap())
            .map(|step| format!("{parameter} {step}\n"))
            .collect();
        assert_eq!(
            read_work_file(cluster, &format!("{seed}/trial-{task}")),
            expected_steps,
            "{trial} {attempts:?}"
        );
        assert_eq!(trial["value"], parameter.parse::<f64>().unwrap());
    }
    let mut trials_by_loss = trials.clone();
    trials_by_loss.sort_by(|left, right| {
        left["value"].as_f64().partial_cmp(&right["value"].as_f64()).unwrap()
    });
    // With a reduction factor of 2, the better half of the trials is promoted.
    assert!(
        trials_by_loss[..8]
            .iter()
            .all(|trial| trial["state"] == "Succeeded" && trial["rungs_passed"] == 1),
        "{trials:?}"
    );
}

#[test]
fn search_neither_loses_nor_repeats_trials_when_daemons_are_killed() {
    let cluster = Cluster::start_with_flags(2, &["--coordinators=3"]);
    // `start_with_flags` gives the nodes a lease of one minute, and sets `longest_lease_ms` to
    // match on the first coordinator. Check that `yard dev` has copied that setting to the other
    // coordinators, which would otherwise refuse to renew the leases.
    assert!(
        fs::read_to_string(cluster.dev_path("coordinator-3.toml"))
            .unwrap()
            .contains("longest_lease_ms = 60000")
    );
    run_search_with_kills(&cluster, 0);
}

#[test]
#[ignore = "slow: needs several minutes"]
fn twenty_searches_neither_lose_nor_repeat_trials_when_daemons_are_killed() {
    let cluster = Cluster::start_with_flags(2, &["--coordinators=3"]);
    (1..=20).for_each(|seed| run_search_with_kills(&cluster, seed));
}
