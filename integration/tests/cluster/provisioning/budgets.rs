//! Costs and budgets, with the `local` provider. The tests use a price of 3600 per hour, so that
//! each second costs 1.

use super::{await_machines, create_local_pool, machines};
use crate::exit_code;
use crate::user::{User, invite};
use crate::world::gate::Gate;
use crate::world::yard::Yard;
use crate::world::{COORDINATOR, Cluster, await_true};
use std::time::{Duration, Instant};

/// Builds a `yard` command from arguments that are separated by spaces.
fn yard(cluster: &Cluster, line: &str) -> Yard {
    cluster.yard(&line.split_whitespace().collect::<Vec<_>>())
}

/// Sums a field of `time` over the rows of `yard cost`.
fn cost(cluster: &Cluster, flags: &str, field: &str) -> u64 {
    let report = yard(cluster, &format!("cost -o json {flags}")).ok().json();
    let rows = report["items"].as_array().expect("a list");
    rows.iter().map(|row| row["time"][field].as_u64().expect("a number")).sum()
}

#[test]
fn an_exhausted_budget_lets_running_jobs_finish_and_starts_nothing_else() {
    let cluster = Cluster::start(1);
    create_local_pool(&cluster, "vms", &["--min", "1", "--idle", "1h"]);
    yard(&cluster, "budget set --pool vms 10/day").exits(1).says(&["has no price", "--price"]);
    yard(&cluster, "pool scale vms 0 --wait").ok();
    yard(&cluster, "pool set vms --min 1 --max 4 --price 3600").ok();
    let gate = Gate::new(&cluster, "job");
    let running_job = gate.submit(&cluster, &["--pool", "vms"]);
    let rank = gate.only_process(0);

    yard(&cluster, "budget set --pool vms 100000/month --warn-at 90%").ok().says(&["(0%)"]);
    yard(&cluster, "budget set --pool vms 0.01/month").ok().says(&["is exhausted"]);
    assert_eq!(cluster.json(&["budget", "ls"])["items"][0]["warn_percent"], 90);
    let exhausted_message = "the monthly budget of pool vms (0.01) is exhausted";
    let submit_result = yard(&cluster, "submit --pool vms --cpus 0.1 --memory 32MiB -- true").ok();
    let waiting_job =
        submit_result.says(&["will stay queued", exhausted_message]).out.trim().to_string();
    let raise_advice = "yard budget set --pool vms AMOUNT/month";
    yard(&cluster, &format!("why {waiting_job}")).ok().prints(&[exhausted_message, raise_advice]);
    yard(&cluster, "ls").ok().prints(&["budget exhausted"]);
    yard(&cluster, "doctor").exits(1).prints(&[exhausted_message]);
    yard(&cluster, "pool show vms").ok().prints(&[exhausted_message, "of 0.01 per month"]);
    assert!(rank.lives());

    // With an exhausted budget, the pool shrinks even below its minimum size.
    gate.open(0);
    assert_eq!(cluster.wait(running_job), 0);
    await_true("the pool is empty", || machines(&cluster, "vms").is_empty());
    assert_eq!(cluster.json(&["show", &waiting_job])["state"], "Queued");
    yard(&cluster, "budget rm --pool vms").ok().says(&["removed the monthly budget"]);
    yard(&cluster, &format!("wait {waiting_job}")).ok();
    yard(&cluster, "budget rm --pool vms").exits(exit_code::NOT_FOUND);
    yard(&cluster, "audit pool vms").ok().prints(&[
        "set-budget",
        "0.01 per month",
        "remove-budget",
    ]);

    // The report outlives the pool.
    yard(&cluster, "pool scale vms 0 --wait").ok();
    let total_cost_micros =
        cluster.json(&["pool", "show", "vms"])["managed"]["time"]["cost_micros"].take();
    yard(&cluster, "budget set --pool vms 5000/day").ok();
    yard(&cluster, "pool rm vms").ok().says(&["its budget was removed"]);
    assert_eq!(total_cost_micros, cost(&cluster, "--pool vms --by day,workspace", "cost_micros"));
    assert!(cost(&cluster, "--workspace default", "busy_ms") > 0);
    yard(&cluster, "cost --pool typo").exits(exit_code::NOT_FOUND);
    yard(&cluster, "cost --since 2100-01").exits(exit_code::USAGE).says(&["in the future"]);
}

#[test]
fn a_workspace_at_its_limit_loses_paid_vms_only_and_others_cannot_see_that() {
    let cluster = Cluster::start(1);
    create_local_pool(&cluster, "vms", &["--min", "1", "--price", "3600"]);
    yard(&cluster, "workspace create team").ok();
    let gate = Gate::new(&cluster, "job");
    let job = gate.submit(&cluster, &["--pool", "vms", "--workspace", "team"]);
    let rank = gate.only_process(0);
    yard(&cluster, "budget set --workspace team 0/day --running requeue").ok();
    rank.await_end();
    await_true("the job is requeued", || cluster.job(job)["state"] == "Queued");
    let exhausted_message = "the daily budget of workspace team (0.00) is exhausted";
    let why = yard(&cluster, &format!("why {job}")).ok();
    assert!(!why.prints(&[exhausted_message]).out.contains("never"), "{why}");
    for flags in
        [["--pool", "default", "--workspace", "team"], ["--pool", "vms", "--workspace", "default"]]
    {
        assert_eq!(cluster.wait(cluster.submit(&[&flags[..], &["--", "true"]].concat())), 0);
    }

    yard(&cluster, "user add ann --workspace default").ok();
    let ann = User::new(&cluster, "ann");
    ann.login(&invite(&cluster, "ann")).ok();
    for line in ["doctor", "budget ls", "cost --by workspace"] {
        let result = ann.yard(&line.split(' ').collect::<Vec<_>>()).run();
        assert!(!result.to_string().contains("team"), "{result}");
    }
    ann.yard(&["budget", "set", "--workspace", "default", "1/day"]).exits(exit_code::DENIED);
    yard(&cluster, "budget set --workspace team 100000/day").ok();
    gate.starts(0, 2);
}

#[test]
fn the_cost_includes_the_time_in_which_no_coordinator_runs() {
    let cluster = Cluster::start(1);
    create_local_pool(&cluster, "vms", &["--min", "1", "--price", "3600"]);
    let machine = await_machines(&cluster, "vms", 1, "Idle").remove(0);
    let started_at = Instant::now();
    let machine_before = cluster.json(&["machine", "show", &machine]);
    cluster.kill(COORDINATOR);
    // A fixed sleep is needed here: the outage is the time that must be metered.
    std::thread::sleep(Duration::from_secs(3));
    cluster.start_again();
    let metered_time_min = started_at.elapsed() - Duration::from_secs(1);
    let machine_after = cluster.json(&["machine", "show", &machine]);
    assert_eq!(machine_after["ordered_wall_ms"], machine_before["ordered_wall_ms"]);
    let cost_micros = machine_after["time"]["cost_micros"].as_u64().expect("a number");
    assert!(
        u128::from(cost_micros) >= metered_time_min.as_micros(),
        "{metered_time_min:?}: {machine_after}"
    );
    yard(&cluster, "cost").ok().says(&["in which no coordinator ran"]);
}
