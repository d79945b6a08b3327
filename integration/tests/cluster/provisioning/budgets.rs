//! Costs and budgets, with the `local` provider. The tests use a price of 3600 per hour, so that
//! each second costs 1.

use super::{await_machines, create_local_pool, machines};
use crate::exit_code;
use crate::user::{User, invite};
use crate::world::gate::Gate;
use crate::world::yard::YardCommand;
use crate::world::{COORDINATOR, Cluster, await_true};
use std::time::{Duration, Instant};

/// Builds a `yard` command from arguments that are separated by spaces.
fn yard_command(cluster: &Cluster, line: &str) -> YardCommand {
    cluster.yard(&line.split_whitespace().collect::<Vec<_>>())
}

/// Runs `yard cost` with `flags`, and sums `time.FIELD` over the rows of its JSON.
fn cost_report_total(cluster: &Cluster, flags: &str, field: &str) -> u64 {
    let report = yard_command(cluster, &format!("cost -o json {flags}")).run_ok().json();
    let rows = report["items"].as_array().expect("a list");
    rows.iter().map(|row| row["time"][field].as_u64().expect("a number")).sum()
}

#[test]
fn an_exhausted_budget_lets_running_jobs_finish_and_starts_nothing_else() {
    let cluster = Cluster::start(1);
    create_local_pool(&cluster, "vms", &["--min", "1", "--idle", "1h"]);
    yard_command(&cluster, "budget set --pool vms 10/day")
        .run_expecting(exit_code::REJECTED)
        .assert_stderr_has(&["has no price", "--price"]);
    yard_command(&cluster, "pool scale vms 0 --wait").run_ok();
    yard_command(&cluster, "pool set vms --min 1 --max 4 --price 3600").run_ok();
    let gate = Gate::new(&cluster, "job");
    let running_job = gate.submit(&cluster, &["--pool", "vms"]);
    let rank_process = gate.await_process_of_rank(0);

    yard_command(&cluster, "budget set --pool vms 100000/month --warn-at 90%")
        .run_ok()
        .assert_stderr_has(&["(0%)"]);
    yard_command(&cluster, "budget set --pool vms 0.01/month")
        .run_ok()
        .assert_stderr_has(&["is exhausted"]);
    assert_eq!(cluster.json(&["budget", "ls"])["items"][0]["warn_percent"], 90);
    let exhausted_message = "the monthly budget of pool vms (0.01) is exhausted";
    let submit_result =
        yard_command(&cluster, "submit --pool vms --cpus 0.1 --memory 32MiB -- true").run_ok();
    let waiting_job = submit_result
        .assert_stderr_has(&["will stay queued", exhausted_message])
        .stdout
        .trim()
        .to_string();
    let raise_advice = "yard budget set --pool vms AMOUNT/month";
    yard_command(&cluster, &format!("why {waiting_job}"))
        .run_ok()
        .assert_stdout_has(&[exhausted_message, raise_advice]);
    yard_command(&cluster, "ls").run_ok().assert_stdout_has(&["budget exhausted"]);
    yard_command(&cluster, "doctor")
        .run_expecting(exit_code::REJECTED)
        .assert_stdout_has(&[exhausted_message]);
    yard_command(&cluster, "pool show vms")
        .run_ok()
        .assert_stdout_has(&[exhausted_message, "of 0.01 per month"]);
    assert!(rank_process.is_alive());

    // With an exhausted budget, the pool shrinks even below its minimum size.
    gate.open_with_exit_code(0);
    assert_eq!(cluster.wait(running_job), 0);
    await_true("the pool is empty", || machines(&cluster, "vms").is_empty());
    assert_eq!(cluster.json(&["show", &waiting_job])["state"], "Queued");
    yard_command(&cluster, "budget rm --pool vms")
        .run_ok()
        .assert_stderr_has(&["removed the monthly budget"]);
    yard_command(&cluster, &format!("wait {waiting_job}")).run_ok();
    yard_command(&cluster, "budget rm --pool vms").run_expecting(exit_code::NOT_FOUND);
    yard_command(&cluster, "audit pool vms").run_ok().assert_stdout_has(&[
        "set-budget",
        "0.01 per month",
        "remove-budget",
    ]);

    // The cost report still includes a pool after its removal.
    yard_command(&cluster, "pool scale vms 0 --wait").run_ok();
    let total_cost_micros =
        cluster.json(&["pool", "show", "vms"])["managed"]["time"]["cost_micros"].take();
    yard_command(&cluster, "budget set --pool vms 5000/day").run_ok();
    yard_command(&cluster, "pool rm vms").run_ok().assert_stderr_has(&["its budget was removed"]);
    assert_eq!(
        total_cost_micros,
        cost_report_total(&cluster, "--pool vms --by day,workspace", "cost_micros")
    );
    assert!(cost_report_total(&cluster, "--workspace default", "busy_ms") > 0);
    yard_command(&cluster, "cost --pool typo").run_expecting(exit_code::NOT_FOUND);
    yard_command(&cluster, "cost --since 2100-01")
        .run_expecting(exit_code::USAGE)
        .assert_stderr_has(&["in the future"]);
}

#[test]
fn exhausted_workspace_budget_affects_only_paid_vms_and_is_hidden_from_others() {
    let cluster = Cluster::start(1);
    create_local_pool(&cluster, "vms", &["--min", "1", "--price", "3600"]);
    yard_command(&cluster, "workspace create team").run_ok();
    let gate = Gate::new(&cluster, "job");
    let job = gate.submit(&cluster, &["--pool", "vms", "--workspace", "team"]);
    let rank_process = gate.await_process_of_rank(0);
    yard_command(&cluster, "budget set --workspace team 0/day --running requeue").run_ok();
    rank_process.await_exit();
    await_true("the job is requeued", || cluster.job(job)["state"] == "Queued");
    let exhausted_message = "the daily budget of workspace team (0.00) is exhausted";
    let why = yard_command(&cluster, &format!("why {job}")).run_ok();
    assert!(!why.assert_stdout_has(&[exhausted_message]).stdout.contains("never"), "{why}");
    for flags in
        [["--pool", "default", "--workspace", "team"], ["--pool", "vms", "--workspace", "default"]]
    {
        assert_eq!(cluster.wait(cluster.submit(&[&flags[..], &["--", "true"]].concat())), 0);
    }

    yard_command(&cluster, "user add ann --workspace default").run_ok();
    let ann = User::new(&cluster, "ann");
    ann.login(&invite(&cluster, "ann")).run_ok();
    for line in ["doctor", "budget ls", "cost --by workspace"] {
        let result = ann.yard(&line.split(' ').collect::<Vec<_>>()).run();
        assert!(!result.to_string().contains("team"), "{result}");
    }
    ann.yard(&["budget", "set", "--workspace", "default", "1/day"])
        .run_expecting(exit_code::DENIED);
    yard_command(&cluster, "budget set --workspace team 100000/day").run_ok();
    gate.await_rank_starts(/* rank */ 0, /* count */ 2);
}

#[test]
fn cost_includes_coordinator_outages() {
    let cluster = Cluster::start(1);
    create_local_pool(&cluster, "vms", &["--min", "1", "--price", "3600"]);
    let machine = await_machines(&cluster, "vms", 1, "Idle").remove(0);
    let started_at = Instant::now();
    let machine_before = cluster.json(&["machine", "show", &machine]);
    cluster.kill(COORDINATOR);
    // A fixed sleep is needed here: the outage is the time that must be metered.
    std::thread::sleep(Duration::from_secs(3));
    cluster.start_stopped_daemons();
    let expected_metered_time_min = started_at.elapsed() - Duration::from_secs(1);
    let machine_after = cluster.json(&["machine", "show", &machine]);
    assert_eq!(machine_after["ordered_wall_ms"], machine_before["ordered_wall_ms"]);
    // A second costs 1, so the cost in micros equals the metered time in microseconds.
    let cost_micros = machine_after["time"]["cost_micros"].as_u64().expect("a number");
    assert!(
        u128::from(cost_micros) >= expected_metered_time_min.as_micros(),
        "{expected_metered_time_min:?}: {machine_after}"
    );
    yard_command(&cluster, "cost").run_ok().assert_stderr_has(&["in which no coordinator ran"]);
}
