//! Arrays, operations on ranges of their tasks, and dependencies between jobs.

use crate::exit_code;
use crate::world::gate::Gate;
use crate::world::{Cluster, await_true};
use serde_json::Value;

/// The only rank of each task in these tests.
const FIRST_RANK: u32 = 0;
/// The exit code with which an opened gate lets its tasks succeed.
const SUCCESS_EXIT_CODE: u8 = 0;

/// The state and the exit code of each task.
fn task_results(cluster: &Cluster, job: u64) -> Vec<(String, Option<i64>)> {
    let list = cluster.json(&["results", &job.to_string()]);
    let rows = list["items"].as_array().expect("a list").iter().enumerate();
    let to_result = |(task_index, row): (usize, &Value)| {
        assert_eq!(row["task"], task_index, "a row for each task, in order: {list}");
        let state = row["state"].as_str().expect("a state").to_string();
        (state, row["cause"]["number"].as_i64().filter(|_| row["cause"]["kind"] == "Exited"))
    };
    rows.map(to_result).collect()
}

fn successful_result() -> (String, Option<i64>) {
    ("Succeeded".into(), Some(0))
}

#[test]
fn results_list_every_task_with_its_exit_code() {
    let cluster = Cluster::start(2);
    let starts_dir = cluster.home.path("starts");
    std::fs::create_dir(&starts_dir).expect("a directory can be created");
    let script = format!(
        "echo $$ >> {}/$YARD_TASK_INDEX; \
         [ $((YARD_TASK_INDEX % 5)) != 2 ] || exit $YARD_TASK_INDEX",
        starts_dir.display()
    );
    let job = cluster.submit(&["--array", "0-19%4", "--", "bash", "-c", &script]);
    assert_eq!(cluster.wait(job), 2, "the first failed task must set the exit code");
    let expected = (0..20).map(|task| match task % 5 {
        2 => ("Failed".to_string(), Some(task)),
        _ => successful_result(),
    });
    assert_eq!(task_results(&cluster, job), expected.collect::<Vec<_>>());
    for task in 0..20 {
        let text = std::fs::read_to_string(starts_dir.join(task.to_string())).unwrap_or_default();
        assert_eq!(text.lines().count(), 1, "task {task} must run once");
    }
    let job_json = cluster.job(job);
    assert_eq!(job_json["state"], "Failed");
    assert_eq!(job_json["counts"]["succeeded"], 16, "{job_json}");
    assert_eq!(job_json["counts"]["failed"], 4, "{job_json}");

    // The CSV output has the same rows, after a header.
    let csv = cluster.yard(&["results", &job.to_string(), "-o", "csv"]).run_ok();
    let lines: Vec<&str> = csv.stdout.lines().collect();
    assert_eq!(lines.len(), 21, "{csv}");
    let task_7_row = lines[8];
    assert!(task_7_row.starts_with("7,Failed,Exited(7),1,"), "{csv}");
    assert!(task_7_row.contains(&format!(",yard logs {job}[7],")), "{csv}");
}

#[test]
fn array_respects_its_concurrency_limit() {
    let cluster = Cluster::start(2);
    let gate = Gate::new(&cluster, "limited");
    let job = gate.submit(&cluster, &["--array", "0-9%3"]);
    let running_count = |cluster: &Cluster| cluster.job(job)["counts"]["running"].clone();
    await_true("3 tasks run", || running_count(&cluster) == 3);
    // Running a later job proves that the scheduler has had another round.
    cluster.yard(&["run", "--cpus", "0.1", "--", "true"]).run_ok();
    assert_eq!(running_count(&cluster), 3);
    assert_eq!(gate.await_rank_starts(FIRST_RANK, 3).len(), 3);
    gate.open_with_exit_code(SUCCESS_EXIT_CODE);
    assert_eq!(cluster.wait(job), 0);
    assert_eq!(task_results(&cluster, job), vec![successful_result(); 10]);
}

#[test]
fn range_of_tasks_can_be_cancelled() {
    let cluster = Cluster::start(1);
    let gate = Gate::new(&cluster, "cancelled");
    let job = gate.submit(&cluster, &["--array", "0-9%5"]);
    // The cancelled range has both running and queued tasks.
    assert_eq!(gate.await_rank_starts(FIRST_RANK, 5).len(), 5);
    let result = cluster.yard(&["cancel", &format!("{job}[3-7]")]).run_ok();
    result.assert_stderr_has(&["5 tasks"]);
    gate.open_with_exit_code(SUCCESS_EXIT_CODE);
    assert_eq!(
        cluster.wait(job),
        exit_code::JOB_WITHOUT_EXIT_CODE,
        "cancelled tasks have no exit status"
    );
    let expected = (0..10).map(|task| match task {
        3..=7 => ("Cancelled".to_string(), None),
        _ => successful_result(),
    });
    assert_eq!(task_results(&cluster, job), expected.collect::<Vec<_>>());
}

#[test]
fn commands_default_to_the_first_task_if_the_array_does_not_start_at_0() {
    let cluster = Cluster::start(1);
    let gate = Gate::new(&cluster, "one-based");
    let script = format!("echo task $YARD_TASK_INDEX; {}", gate.script());
    let job = cluster.submit(&["--array", "1-3", "--", "bash", "-c", &script]);
    gate.await_rank_starts(FIRST_RANK, 3);
    let job_id = job.to_string();
    let yard = |args: &[&str]| cluster.yard(args);
    let log_follower = yard(&["logs", &job_id, "-f"]).spawn();
    assert_eq!(yard(&["logs", &job_id]).run_ok().stdout, "task 1\n");
    assert_eq!(yard(&["logs", &format!("{job_id}[2]")]).run_ok().stdout, "task 2\n");
    assert_eq!(yard(&["files", "cat", &job_id, "logs/0.out"]).run_ok().stdout, "task 1\n");
    let print_index_args = ["exec", &job_id, "--", "sh", "-c", "echo $YARD_TASK_INDEX"];
    assert_eq!(yard(&print_index_args).run_ok().stdout, "1\n");
    // The request reaches the first task's node, which refuses it because the job has no
    // checkpoints.
    yard(&["checkpoint", &job_id])
        .run_expecting(1)
        .assert_stderr_has(&["on n1: the job has no checkpoints"]);
    // Naming a task that does not exist is an error, with no fallback to the first task.
    let missing_task = format!("{job_id}[0]");
    for args in [
        &["logs", &missing_task][..],
        &["exec", &missing_task, "--", "true"],
        &["forward", &missing_task, "0:1"],
    ] {
        yard(args)
            .run_expecting(exit_code::NOT_FOUND)
            .assert_stderr_has(&["there is no task \"0\""]);
    }
    gate.open_with_exit_code(SUCCESS_EXIT_CODE);
    assert_eq!(cluster.wait(job), 0);
    let result = log_follower.wait();
    assert_eq!((result.exit_code, result.stdout.as_str()), (0, "task 1\n"), "{result}");
}

#[test]
fn sweep_results_show_the_parameters() {
    let cluster = Cluster::start(1);
    // Only the task with lr 0.1 and seed 2 fails: its two parameters concatenate to `0.12`.
    let script = "[ $YARD_PARAM_LR$YARD_PARAM_SEED != 0.12 ]";
    let sweep = "sweep={lr: [0.1, 0.2], seed: 1..3}";
    let job = cluster.submit(&["--set", sweep, "--", "bash", "-c", script]);
    assert_eq!(cluster.wait(job), 1);
    let csv = cluster.yard(&["results", &job.to_string(), "-o", "csv"]).run_ok();
    // Omit the last columns, which hold each task's duration and its logs command.
    let stable_columns = |line: &str| line.split(',').take(6).collect::<Vec<_>>().join(",");
    let lines: Vec<String> = csv.stdout.lines().map(stable_columns).collect();
    assert_eq!(
        lines,
        [
            "task,lr,seed,state,exit,try",
            "0,0.1,1,Succeeded,Exited(0),1",
            "1,0.1,2,Failed,Exited(1),1",
            "2,0.1,3,Succeeded,Exited(0),1",
            "3,0.2,1,Succeeded,Exited(0),1",
            "4,0.2,2,Succeeded,Exited(0),1",
            "5,0.2,3,Succeeded,Exited(0),1",
        ],
        "{csv}"
    );
}

#[test]
fn dependencies_delay_or_fail_jobs() {
    let cluster = Cluster::start(1);
    // An unrelated job, whose success must not satisfy the dependencies below.
    cluster.submit(&["--", "true"]);
    let gate = Gate::new(&cluster, "first");
    let first_job = gate.submit(&cluster, &[]);
    let submit_after = |kind: &str, job: u64| {
        cluster.submit(&["--set", &format!("after.{kind}=[{job}]"), "--", "true"])
    };
    let after_ok_job = submit_after("ok", first_job);
    let after_any_job = submit_after("any", first_job);
    let after_failed_job = submit_after("failed", first_job);
    let transitively_dependent_job = submit_after("ok", after_ok_job);
    let why = cluster.json(&["why", &after_ok_job.to_string()]);
    assert_eq!(why["reason"], "Dependency", "{why}");
    assert_eq!(why["constraint_details"][0]["kind"], "Dependency", "{why}");
    assert_eq!(why["constraint_details"][0]["job_ids"][0], first_job, "{why}");
    let failure_exit_code: u8 = 6;
    gate.open_with_exit_code(failure_exit_code);
    assert_eq!(cluster.wait(first_job), i32::from(failure_exit_code));
    assert_eq!(cluster.wait(after_any_job), 0);
    assert_eq!(cluster.wait(after_failed_job), 0);
    for (job, state) in [(after_ok_job, "Failed"), (transitively_dependent_job, "Failed")] {
        assert_eq!(cluster.wait(job), exit_code::JOB_WITHOUT_EXIT_CODE);
        let job_json = cluster.job(job);
        assert_eq!(job_json["state"], state, "{job_json}");
        assert_eq!(job_json["cause"]["kind"], "DependencyFailed", "{job_json}");
    }

    let gate = Gate::new(&cluster, "second");
    let second_job = gate.submit(&cluster, &[]);
    let after_ok_job = submit_after("ok", second_job);
    gate.open_with_exit_code(SUCCESS_EXIT_CODE);
    assert_eq!(cluster.wait(after_ok_job), 0);
    // With several jobs, `yard wait` exits with the code of the first listed one that did not
    // succeed.
    let wait_args = [
        "wait",
        &after_ok_job.to_string(),
        &first_job.to_string(),
        &transitively_dependent_job.to_string(),
    ];
    cluster.yard(&wait_args).run_expecting(i32::from(failure_exit_code));
}

#[test]
fn a_running_attempt_is_listed_after_a_thousand_tasks_with_mixed_results() {
    let cluster = Cluster::start(1);
    let gate = Gate::new(&cluster, "exit");
    // Consecutive tasks with the same status are stored as one range. Alternating exit codes put
    // the running task beyond the first 1,000 ranges, where a truncated list would miss it.
    let last_task = 1_010;
    let script = format!(
        "[ $YARD_TASK_INDEX = {last_task} ] || exit $((YARD_TASK_INDEX % 2)); {}",
        gate.script()
    );
    let indices = format!("0-{last_task}%1");
    let job = cluster.submit(&["--array", &indices, "--", "bash", "-c", &script]);
    let start_count = 1;
    gate.await_rank_starts(FIRST_RANK, start_count);
    await_true("the last task to have a running attempt", || {
        let attempts = cluster.json(&["show", &job.to_string(), "--attempts"]);
        let mut items = attempts["items"].as_array().into_iter().flatten();
        items.any(|attempt| attempt["state"] == "Running")
            && cluster.job(job)["counts"]["failed"] == last_task / 2
    });
    gate.open_with_exit_code(SUCCESS_EXIT_CODE);
    assert_eq!(cluster.wait(job), 1);
}
