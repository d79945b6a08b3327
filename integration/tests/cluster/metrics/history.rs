//! The history database: archived jobs, usage, audit records, and who may read them.
//!
//! `run_script_job` takes additional fields of the job file, and a shell script. `metric_points`
//! formats each data point as `NAME@STEP=VALUE`.

use super::{json_items, metric_points, run_script_job, submit_script_job};
use crate::exit_code;
use crate::user::{User, invite};
use crate::world::gate::Gate;
use crate::world::{Cluster, await_some, await_true};
use serde_json::{Value, json};
use std::fs;
use yard_client::{Client, Options};
use yard_common::id::{Incarnation, LogIndex};
use yard_coordinator_history::Database;
use yard_proto::convert::request_id_to_bytes;
use yard_proto::v1::SubmitRequest;
use yard_runtime::identity::Identity;

/// Builds a `yard` command from arguments that are separated by spaces.
fn yard_from_line(cluster: &Cluster, line: &str) -> crate::world::yard::YardCommand {
    cluster.yard(&line.split(' ').collect::<Vec<_>>())
}

fn add_and_log_in_user<'a>(cluster: &'a Cluster, name: &str, role_flags: &str) -> User<'a> {
    yard_from_line(cluster, &format!("user add {name} {role_flags}")).run_ok();
    let user = User::new(cluster, name);
    user.login(&invite(cluster, name)).run_ok();
    user
}

/// Calls `run_jobs`, archives the jobs that it ran, and returns its result.
///
/// A job normally leaves the state after 30 days. Restoring a backup from before the jobs removes
/// them from the state immediately, while the history database keeps them.
pub(super) fn run_and_archive<T>(cluster: &Cluster, run_jobs: impl FnOnce() -> T) -> T {
    yard_from_line(cluster, "cluster snapshot save backup").run_ok();
    let result = run_jobs();
    yard_from_line(cluster, "dev stop").run_ok();
    fs::rename(cluster.dev_path("coordinator"), cluster.home.work_dir().join("old")).unwrap();
    let config = cluster.dev_path("coordinator.toml");
    let address = cluster.port.address();
    let location_flags = format!("--config {} --address {address}", config.display());
    yard_from_line(
        cluster,
        &format!("coordinator restore backup --copies-from old {location_flags} --yes"),
    )
    .run_ok();
    cluster.start_stopped_daemons();
    result
}

/// Asserts that `outsider` can neither read `job` nor find a trace of it in any list.
fn assert_job_is_hidden_from(outsider: &User<'_>, job: &str) {
    for command in ["show", "metrics", "results"] {
        outsider.yard(&[command, job]).run_expecting(exit_code::NOT_FOUND);
    }
    for list_command in
        [&["ls", "--all", "-a"][..], &["usage"], &["experiment", "ls"], &["audit", "job", job]]
    {
        assert_eq!(
            outsider.yard(&[list_command, &["-o", "name"]].concat()).run_ok().stdout,
            "",
            "{list_command:?}"
        );
    }
}

#[test]
fn an_archived_job_can_be_queried_and_removed() {
    let cluster = Cluster::start(1);
    yard_from_line(&cluster, "workspace create other").run_ok();
    let colleague = add_and_log_in_user(&cluster, "ann", "--role user");
    let outsider = add_and_log_in_user(&cluster, "bo", "--role user --workspace other");
    let first_job = run_script_job(&cluster, "labels: {size: 1}", "true");
    let fields = "name: old\nexperiment: e\nlabels: {size: 1, m: a}\n\
                  env: {API_TOKEN: abc123}\nsweep: {x: [7, 5]}";
    let archived_job = run_and_archive(&cluster, || {
        run_script_job(&cluster, fields, "yard report loss=$YARD_PARAM_X")
    });
    let held_job = submit_script_job(&cluster, "experiment: e\nhold: true", "true");

    for (flags, expected) in [
        ("--limit 9", vec![&first_job, &held_job]),
        ("--all", vec![&first_job, &archived_job, &held_job]),
        ("--all --limit 2", vec![&archived_job, &held_job]),
        ("--all --label size=1", vec![&first_job, &archived_job]),
        ("--all --label size=1 --label m=a", vec![&archived_job]),
        ("--since 2020-01-01 --experiment e --state succeeded", vec![&archived_job]),
        ("--until 1d", vec![]),
    ] {
        let listed_ids = yard_from_line(&cluster, &format!("ls -o name {flags}")).run_ok().stdout;
        assert_eq!(listed_ids.lines().collect::<Vec<_>>(), expected, "{flags}");
    }
    // Filters also apply to jobs that are given as arguments. `--since` never excludes an
    // unfinished job.
    for (flags, expected) in [
        ("--since 1d", vec![&archived_job, &held_job]),
        ("--since 2999-01-01", vec![&held_job]),
        ("--state running,succeeded", vec![&archived_job]),
        ("--state nonsense", vec![]),
        ("--queue nonsense", vec![]),
    ] {
        let line = format!("ls {archived_job} {held_job} -o name {flags}");
        let listed_ids = yard_from_line(&cluster, &line).run_ok().stdout;
        assert_eq!(listed_ids.lines().collect::<Vec<_>>(), expected, "{flags}");
    }
    let job_details = cluster.json(&["show", "old"]);
    assert_eq!(
        (&job_details["archived"], &job_details["spec"]["env"]["API_TOKEN"]),
        (&json!(true), &json!("abc123"))
    );
    let best_result = &json_items(&cluster, &["results", &archived_job, "--sort", "loss"])[0];
    assert!(
        best_result["parameters"]["x"] == "5" && best_result["duration_ms"].is_u64(),
        "{best_result}"
    );
    assert_eq!(metric_points(&cluster, &[&archived_job]), "loss@0=7.0 loss@0=5.0");
    let experiment = &json_items(&cluster, &["experiment", "ls"])[0];
    assert_eq!((&experiment["jobs"], &experiment["unfinished_jobs"]), (&json!(2), &json!(1)));
    assert_eq!(json_items(&cluster, &["audit", "job", "old"]).len(), 1);
    cluster
        .yard(&["logs", &archived_job])
        .run_expecting(exit_code::NOT_FOUND)
        .assert_stderr_has(&["only in the history"]);

    // Permissions still apply to the archived job.
    assert!(
        !colleague.yard(&["show", &archived_job, "-o", "json"]).run_ok().stdout.contains("abc123")
    );
    colleague.yard(&["rm", &archived_job]).run_expecting(exit_code::DENIED);
    colleague.yard(&["audit", "--user", "admin"]).run_expecting(exit_code::DENIED);
    assert_job_is_hidden_from(&outsider, &archived_job);

    yard_from_line(&cluster, "experiment rm e --yes")
        .run_expecting(exit_code::REJECTED)
        .assert_stderr_has(&["has not finished"]);
    cluster.yard(&["cancel", &held_job]).run_ok();
    yard_from_line(&cluster, "experiment rm e --yes").run_ok();
    assert_eq!(yard_from_line(&cluster, "ls --all -o name").run_ok().stdout.trim(), first_job);
    let actions: Vec<Value> = json_items(&cluster, &["audit", "job", &archived_job])
        .iter()
        .map(|record| record["action"].clone())
        .collect();
    assert_eq!(actions, ["submit", "remove"]);
}

#[test]
fn an_archived_job_lists_its_attempts_in_the_same_order_as_before() {
    let cluster = Cluster::start(1);
    let attempt_numbers = |job: &str| -> Vec<Value> {
        let job_details = cluster.json(&["show", job]);
        let attempts = job_details["attempts"].as_array().unwrap();
        attempts.iter().map(|attempt| attempt["attempt"].clone()).collect()
    };
    let (job, order_before_archiving) = run_and_archive(&cluster, || {
        let job =
            run_script_job(&cluster, "retry: {user: 1, backoff: 0s..0s}", "test $YARD_ATTEMPT = 2");
        let attempt_order = attempt_numbers(&job);
        (job, attempt_order)
    });
    assert_eq!(order_before_archiving, [1, 2]);
    assert_eq!(attempt_numbers(&job), order_before_archiving);
}

#[test]
fn full_database_evicts_jobs_and_metrics_but_keeps_audit_records() {
    let cluster = Cluster::start(1);
    cluster.kill("coordinator");
    let config_file = cluster.dev_path("coordinator.toml");
    fs::write(&config_file, fs::read_to_string(&config_file).unwrap() + "\nhistory_mib = 1\n")
        .unwrap();
    cluster.start_stopped_daemons();
    let oldest_job = run_and_archive(&cluster, || {
        let oldest_job = run_script_job(&cluster, "name: oldest", "yard report loss=1");
        let padding = "x".repeat(55_000);
        let fields =
            format!("hold: true\nenv: {{A: {padding}, B: {padding}, C: {padding}, D: {padding}}}");
        for _ in 0..6 {
            cluster.yard(&["cancel", &submit_script_job(&cluster, &fields, "true")]).run_ok();
        }
        yard_from_line(&cluster, "user add eve --role admin").run_ok();
        assert_eq!(json_items(&cluster, &["audit", "user", "eve"]).len(), 1);
        cluster
            .yard(&["metrics", &oldest_job])
            .run()
            .assert_stderr_has(&["evicted", "history_mib"]);
        assert_eq!(
            metric_points(&cluster, &[&run_script_job(&cluster, "", "yard report loss=2")]),
            "loss@0=2.0"
        );
        for command in ["cluster status", "doctor"] {
            let result = yard_from_line(&cluster, command).run();
            assert!(result.stdout.contains("limit of 1MiB, and has evicted"), "{result}");
        }
        oldest_job
    });
    for job in [oldest_job.as_str(), "oldest"] {
        cluster
            .yard(&["show", job])
            .run_expecting(exit_code::NOT_FOUND)
            .assert_stderr_has(&["evicted"]);
    }
    yard_from_line(&cluster, "ls --all").run_ok().assert_stderr_has(&["evicted"]);
    let audit = cluster.yard(&["audit", "job", &oldest_job]).run_ok();
    assert!(audit.stdout.contains("submit") && !audit.stderr.contains("warning"), "{audit}");
}

#[test]
fn usage_splits_a_job_between_adjacent_periods_and_reports_its_wait_times() {
    let cluster = Cluster::start(1);
    let fields = "retry: {user: 1, backoff: 300ms..300ms}";
    let job = submit_script_job(&cluster, fields, "sleep 0.2; [ $YARD_ATTEMPT = 2 ]");
    cluster.yard(&["wait", &job]).run_ok();
    let ended_wall_ms = cluster.json(&["show", &job])["ended"]["wall_ms"].as_u64().unwrap();
    // The boundary between the two periods is within the second attempt.
    let boundary_wall_ms = ended_wall_ms - 100;
    let boundary = yard_common::spec::time::format_rfc3339(boundary_wall_ms);
    let usage = |arguments: &[&str]| {
        json_items(&cluster, &[&["usage", "--by", "workspace,user"], arguments].concat()).remove(0)
    };
    // The usage grows until the second attempt's allocation is released, so wait until two
    // consecutive reports agree.
    let whole = await_some("the release of the second attempt", || {
        Some(usage(&[])).filter(|whole| whole["cpu_hours"] == usage(&[])["cpu_hours"])
    });
    let before = usage(&["--until", &boundary]);
    let after = usage(&["--since", &boundary, "--time-zone", "local"]);
    let hours = |row: &Value| row["cpu_hours"].as_f64().unwrap();
    assert!(hours(&before) > 0.0 && hours(&after) > 0.0, "{before} {after}");
    assert!((hours(&before) + hours(&after) - hours(&whole)).abs() < 1e-12, "{before} {after}");
    assert_eq!([&before["until_wall_ms"], &after["since_wall_ms"]], [boundary_wall_ms; 2]);
    // Only the first attempt failed, so no work was lost after the boundary.
    assert_eq!(after["lost_cpu_hours"], 0.0);
    assert_eq!([&before["wait_count"], &after["wait_count"]], [2, 0]);
    assert!(whole["wait_max_ms"].as_u64() >= Some(300), "{whole}");
    assert_eq!(whole["name"], "default/admin");
    let by_day = cluster.yard(&["usage", "--by", "day", "--time-zone", "Asia/Kathmandu"]).run_ok();
    by_day.assert_stderr_has(&["+05:45 (Asia/Kathmandu)"]);
}

#[test]
fn usage_counts_running_and_failed_jobs_once_even_after_a_crash() {
    let cluster = Cluster::start(1);
    // The job runs until the gate is opened.
    let gate = Gate::new(&cluster, "gate");
    let job = submit_script_job(&cluster, "experiment: e", &gate.script());
    gate.await_process_of_rank(/* rank */ 0);
    let usage_hours = |key: &str| {
        json_items(&cluster, &["usage", "--by", "experiment"])[0][key].as_f64().unwrap()
    };
    // `lost_cpu_hours` counts the work of failed attempts since their last checkpoint.
    assert!(usage_hours("cpu_hours") > 0.0 && usage_hours("lost_cpu_hours") == 0.0);
    gate.open_with_exit_code(/* exit_code */ 3);
    cluster.yard(&["wait", &job]).run_expecting(3);
    for _ in 0..2 {
        cluster.kill("coordinator");
        cluster.start_stopped_daemons();
        let job_details = cluster.json(&["show", &job]);
        let cluster_time_ms = |key: &str| job_details[key]["cluster_ms"].as_f64().unwrap();
        // The job holds 0.1 CPUs for at most its whole lifetime. An hour has 3.6e6 ms.
        let cpu_hours_max =
            0.1 * (cluster_time_ms("ended") - cluster_time_ms("submitted") + 1.0) / 3.6e6;
        assert!(0.0 < usage_hours("cpu_hours") && usage_hours("cpu_hours") <= cpu_hours_max);
        assert_eq!(usage_hours("cpu_hours"), usage_hours("lost_cpu_hours"));
        assert_eq!(json_items(&cluster, &["audit", "job", &job]).len(), 1);
    }
}

#[yard_test::needs("the programs that scripts/test installs")]
#[tokio::test]
async fn a_retried_request_is_audited_once() {
    let cluster = Cluster::start(1);
    let identity = Identity::load(&cluster.home.path("config/yard/contexts/dev")).unwrap();
    let client = Client::connect(&Options::new(vec![cluster.port.address()], identity)).unwrap();
    let request = SubmitRequest {
        spec: "{command: [/bin/true], hold: true, workdir: /}".into(),
        request_id: request_id_to_bytes(yard_client::new_request_id()),
        ..SubmitRequest::default()
    };
    let job = client.submit(request.clone()).await.unwrap().job_id;
    assert_eq!(client.submit(request).await.unwrap().job_id, job);
    assert_eq!(json_items(&cluster, &["audit", "job", &job.to_string()]).len(), 1);
}

#[yard_test::needs("the programs that scripts/test installs")]
#[tokio::test]
async fn crash_loses_no_record_before_or_after_the_recorder_checkpoint() {
    let cluster = Cluster::start(1);
    let identity = Identity::load(&cluster.home.path("config/yard/contexts/dev")).unwrap();
    let client = Client::connect(&Options::new(vec![cluster.port.address()], identity)).unwrap();
    let submit_held_jobs = async |count| {
        for _ in 0..count {
            let spec = "{command: [/bin/true], hold: true, workdir: /}".into();
            client.submit(SubmitRequest { spec, ..SubmitRequest::default() }).await.unwrap();
        }
    };
    // Submit enough jobs for the recorder to store its position in the Raft log. That position is
    // called its checkpoint, and is unrelated to the checkpoints of jobs.
    submit_held_jobs(260).await;
    await_true("the database has a checkpoint", || {
        let database = Database::open_read_only(&cluster.dev_path("coordinator/history")).unwrap();
        database.is_some_and(|database| {
            let checkpoint =
                database.read(|reader| reader.last_processed_index(Incarnation(1))).unwrap();
            checkpoint != LogIndex(0)
        })
    });
    submit_held_jobs(10).await;
    cluster.kill("coordinator");
    cluster.start_stopped_daemons();
    let records = json_items(&cluster, &["audit", "--limit", "1000"]);
    assert_eq!(records.iter().filter(|record| record["action"] == "submit").count(), 270);
}

#[test]
fn a_damaged_database_is_reported_and_stops_no_job() {
    let cluster = Cluster::start(1);
    cluster.kill("coordinator");
    let directory = cluster.dev_path("coordinator/history");
    fs::remove_dir_all(&directory).and_then(|()| fs::create_dir(&directory)).unwrap();
    fs::write(directory.join("history.db"), [7; 8_192]).unwrap();
    cluster.start_stopped_daemons();
    let job = run_script_job(&cluster, "", "yard report a=1");
    assert_eq!(
        yard_from_line(&cluster, "ls --all -o name")
            .run_ok()
            .assert_stderr_has(&["not a database"])
            .stdout
            .trim(),
        job
    );
    assert!(yard_from_line(&cluster, "cluster status").run_ok().stdout.contains("job history"));
    yard_from_line(&cluster, "cluster snapshot save backup")
        .run_expecting(exit_code::REJECTED)
        .assert_stderr_has(&["job history"]);

    cluster.kill("coordinator");
    fs::remove_dir_all(&directory).unwrap();
    cluster.start_stopped_daemons();
    await_true("the node has resent its metrics", || metric_points(&cluster, &[&job]) == "a@0=1.0");
}

#[test]
fn an_experiment_shows_the_arguments_in_which_its_runs_differ() {
    let cluster = Cluster::start(1);
    for command in ["t.py --lr 0.1 --epochs 3 --amp", "t.py --epochs=3 --lr=0.2"] {
        yard_from_line(&cluster, &format!("submit --hold --set experiment=e -- echo {command}"))
            .run_ok();
    }
    let runs = json_items(&cluster, &["experiment", "show", "e"]);
    let parameters = Vec::from_iter(runs.iter().map(|run| &run["parameters"]));
    assert_eq!(json!(parameters), json!([{"lr": "0.1", "amp": "true"}, {"lr": "0.2"}]));
}
