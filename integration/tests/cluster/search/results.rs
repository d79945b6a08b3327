//! Retried trials, sampling without replacement, and the value by which a trial is ranked.
//!
//! In a trial's script, `$X` is the parameter `x`. `ranking` lists the trials from best to worst,
//! each as `X:STATE@STEP`.

use super::{CHECKPOINT_FIELD, ranking, read_work_file, submit_search};
use crate::exit_code;
use crate::metrics::json_items;
use crate::world::{Cluster, await_true};
use std::collections::BTreeSet;
use std::fs;

const NO_JOB_FIELDS: &str = "";

/// Runs `yard retry`, and waits until the new job has succeeded.
fn retry_and_wait(cluster: &Cluster, arguments: &[&str]) {
    cluster.yard(&[&["retry"], arguments].concat()).run_ok();
    cluster.yard(&["wait", "last"]).run_ok();
}

/// The values of `x` of all trials, sorted.
fn sorted_values(cluster: &Cluster, job: &str) -> Vec<String> {
    let trials = json_items(cluster, &["results", job]);
    let mut values: Vec<_> =
        trials.iter().map(|trial| trial["parameters"]["x"].to_string()).collect();
    values.sort();
    values
}

#[test]
fn a_retry_runs_only_the_failed_trials_and_keeps_the_other_results() {
    let cluster = Cluster::start(1);
    let script = "echo job $YARD_JOB_ID; [ $YARD_TASK_INDEX != 1 ] && yard report loss=$X";
    for space in ["x: [3, 1, 2]", "x: 0.0..1, samples: 3", "x: 0.0..1, samples: 3, method: tpe"] {
        let job = submit_search(&cluster, space, NO_JOB_FIELDS, script);
        cluster.yard(&["wait", &job]).run_ok();
        retry_and_wait(&cluster, &[&job, "--failed"]);
        assert_eq!(cluster.json(&["show", "last"])["state"], "Succeeded");
        assert_eq!(ranking(&cluster, "last").matches("Succeeded").count(), 3, "{space}");
        assert_eq!(sorted_values(&cluster, "last"), sorted_values(&cluster, &job), "{space}");
    }
    cluster.yard(&["retry", "last", "--failed"]).run().assert_stderr_has(&["no failed trials"]);
    // A retry continues the numbering of trials. The new job has kept trials 0 and 2, and has
    // replaced the failed trial 1 with trial 3.
    cluster
        .yard(&["retry", "last[1]"])
        .run_expecting(exit_code::NOT_FOUND)
        .assert_stderr_has(&["has no trial 1"]);
    retry_and_wait(&cluster, &["last", "--trials", "1"]);
    assert_eq!(BTreeSet::from_iter(sorted_values(&cluster, "last")).len(), 4);
}

#[test]
fn a_retry_whose_trials_fail_again_keeps_the_search_usable() {
    let cluster = Cluster::start(1);
    let script = "printf $X >> started; [ $X = 1 ] && yard report loss=1";
    let job = submit_search(&cluster, "x: [1, 2], max_running: 1", NO_JOB_FIELDS, script);
    cluster.yard(&["wait", &job]).run_ok();
    retry_and_wait(&cluster, &[&job, "--failed"]);
    assert_eq!(read_work_file(&cluster, "started"), "122");
    // Without `--failed`, all trials run again.
    retry_and_wait(&cluster, &["last"]);
    assert_eq!(read_work_file(&cluster, "started"), "12212");
}

#[test]
fn a_canceled_grid_is_completed_even_if_its_retry_is_canceled_too() {
    let cluster = Cluster::start(1);
    // The trial with `x` = 3 hangs unless the file `go` exists when it starts.
    let script = "printf $X >> started; [ $X != 3 ] || [ -e go ] || sleep 600
                  echo trial $X; yard report loss=$X";
    submit_search(&cluster, "x: [4, 3, 1, 2], max_running: 1", NO_JOB_FIELDS, script);
    for started_trials in ["43", "433"] {
        await_true("a trial hangs", || read_work_file(&cluster, "started") == started_trials);
        cluster.yard(&["cancel", "last"]).run_ok();
        cluster.yard(&["wait", "last"]).run();
        if started_trials == "433" {
            fs::write(cluster.home.work_dir().join("go"), "").unwrap();
        }
        cluster.yard(&["retry", "last", "--failed"]).run_ok();
    }
    cluster.yard(&["wait", "last"]).run_ok();
    assert_eq!(read_work_file(&cluster, "started"), "433123");
    let expected = "1:Succeeded@0 2:Succeeded@0 3:Succeeded@0 4:Succeeded@0";
    assert_eq!(ranking(&cluster, "last"), expected);
    assert_eq!(cluster.yard(&["logs", "last:best"]).run_ok().stdout.trim(), "trial 1");
    // If a trial that has a result is retried, the ranking lists both the old and the new result.
    retry_and_wait(&cluster, &["last[0]"]);
    assert_eq!(ranking(&cluster, "last"), format!("{expected} 4:Succeeded@0"));
}

#[test]
fn added_trials_repeat_no_combination_until_all_have_run() {
    let cluster = Cluster::start(1);
    let job = submit_search(&cluster, "x: 1..6, samples: 4", NO_JOB_FIELDS, "yard report loss=$X");
    cluster.yard(&["wait", &job]).run_ok();
    cluster
        .yard(&["retry", &job, "--trials", "3"])
        .run_ok()
        .assert_stderr_has(&["1 trial will repeat others: 2 of the 6 combinations"]);
    cluster.yard(&["wait", "last"]).run_ok();
    assert_eq!(BTreeSet::from_iter(sorted_values(&cluster, "last")).len(), 6);
}

#[test]
fn the_best_value_of_a_trial_survives_its_resumption() {
    let cluster = Cluster::start(1);
    // Each trial reports its best value at step 2, and then saves a checkpoint. The first attempt's
    // value for step 3 does not count, because the second attempt resumes from step 2. By their
    // last values, the trials would rank the other way round.
    let script = "if [ $YARD_ATTEMPT = 1 ]; then
                    yard report loss=9 --step 1; yard report loss=$X --step 2
                    touch $YARD_CHECKPOINT_DIR/2; yard report --checkpoint 2 --step 2
                    yard report loss=0 --step 3; exit 1
                  fi
                  yard report loss=8 --step 0; yard report loss=nan --step 3
                  yard report loss=$((7 - X)) --step 4";
    let job_fields = format!("{CHECKPOINT_FIELD}\nretry: {{user: 1, backoff: 0s..0s}}");
    let job = submit_search(&cluster, "x: [2, 1], rank_by: best", &job_fields, script);
    cluster.yard(&["wait", &job]).run_ok();
    assert_eq!(ranking(&cluster, &job), "1:Succeeded@2 2:Succeeded@2");
    // The second attempt begins with a report for step 0, which must not hide the first attempt's
    // points up to its checkpoint.
    let points = json_items(&cluster, &["metrics", &format!("{job}:best")]);
    let steps: Vec<_> = points.iter().map(|point| point["step"].as_u64().unwrap()).collect();
    assert_eq!(steps, [1, 2, 0, 3, 4]);
}

#[test]
fn why_begins_with_the_state_of_the_search_and_lists_the_reported_metrics() {
    let cluster = Cluster::start(1);
    let script = "yard report acc=1 loss_val/loss=$X; [ ! -e fixed ] || yard report loss=$X";
    let job = submit_search(&cluster, "x: 1..3", "name: tune", script);
    cluster.yard(&["wait", &job]).run();
    let text = cluster.yard(&["why", &job]).run_ok().stdout;
    assert!(text.starts_with(&format!("job {job} (tune) is Failed: 3 succeeded of 3")), "{text}");
    assert!(text.contains("reported these metrics: loss_val/loss, acc"), "{text}");
    fs::write(cluster.home.work_dir().join("fixed"), "").unwrap();
    retry_and_wait(&cluster, &[&format!("{job}[1]")]);
    retry_and_wait(&cluster, &["last", "--failed"]);
    assert_eq!(ranking(&cluster, "last"), "1:Succeeded@0 2:Succeeded@0 3:Succeeded@0");
}
