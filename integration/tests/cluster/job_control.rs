//! Forced stops, changes to running jobs, operators' holds, and weekly reservations.

use crate::exit_code;
use crate::user::{User, invite};
use crate::world::gate::Gate;
use crate::world::yard::YardCommand;
use crate::world::{Cluster, SMALL_JOB, await_true};
use std::path::Path;

/// Builds a command from arguments that are separated by spaces.
fn yard(cluster: &Cluster, line: &str) -> YardCommand {
    cluster.yard(&line.split(' ').collect::<Vec<_>>())
}

#[test]
fn a_job_that_ignores_its_stop_signal_is_killed_by_force_or_by_the_stop_max_setting() {
    let cluster = Cluster::start(1);
    let gate = Gate::new(&cluster, "stubborn");
    let script = format!("trap '' TERM; {}", gate.script());
    let rank = 0;
    let job = cluster.submit(&["--set=stop.grace=10m", "--", "bash", "-c", &script]);
    gate.await_rank_starts(rank, 1);
    yard(&cluster, &format!("requeue {job} --force")).run_ok();
    gate.await_rank_starts(rank, 2);
    yard(&cluster, "node drain n1 --evict").run_ok().assert_stderr_has(&["add --force"]);
    yard(&cluster, "node drain n1 --evict --force --wait").run_ok();
    yard(&cluster, "node undrain n1").run_ok();
    gate.await_rank_starts(rank, 3);
    yard(&cluster, &format!("cancel {job}")).run_ok().assert_stderr_has(&["add --force"]);
    yard(&cluster, &format!("why {job}")).run_ok().assert_stdout_has(&["its ranks are killed in"]);
    yard(&cluster, &format!("cancel {job} --force")).run_ok().assert_stderr_has(&["1 task killed"]);
    assert_eq!(cluster.wait(job), exit_code::JOB_WITHOUT_EXIT_CODE);

    yard(&cluster, "queue set default --stop-max 2s").run_ok();
    let job_args = ["--set=stop.grace=30d", "--", "bash", "-c", &script];
    let submission = cluster.yard(&[&["submit"][..], &SMALL_JOB, &job_args].concat()).run_ok();
    submission.assert_stderr_has(&["stop.grace", "from 30d to 2s"]);
    let job: u64 = submission.stdout.trim().parse().unwrap();
    yard(&cluster, &format!("show {job}")).run_ok().assert_stdout_has(&["grace 2s"]);
    gate.await_rank_starts(rank, 4);
    yard(&cluster, &format!("cancel {job}")).run_ok();
    assert_eq!(cluster.wait(job), exit_code::JOB_WITHOUT_EXIT_CODE);
}

#[test]
fn a_new_time_limit_reaches_array_tasks_that_are_preparing() {
    let cluster = Cluster::start(1);
    let gate = Gate::new(&cluster, "prepare");
    let directory = gate.directory().display();
    let prepare = format!("--set=prepare=until test -s {directory}/open; do sleep 0.1; done");
    // The tasks sleep for 4 s. A node that kept the old limit of 1 s would stop them after 3 s,
    // since the shim adds a margin of 2 s to the limit.
    let job = cluster.submit(&["--array=0-1", "--time-limit=1s", &prepare, "--", "sleep", "4"]);
    await_true("the tasks are preparing", || cluster.job(job)["counts"]["preparing"] == 2);
    let result = yard(&cluster, &format!("set {job} --time-limit 1h")).run_ok();
    assert_eq!(result.stdout, "time limit: 1s -> 1h\n");
    gate.open_with_exit_code(0);
    assert_eq!(cluster.wait(job), 0);
}

#[test]
fn only_operators_lift_their_holds_and_exceed_a_queues_maximum() {
    let cluster = Cluster::start(1);
    yard(&cluster, "queue set default --time-limit-max 1h").run_ok();
    yard(&cluster, "user add ann").run_ok();
    let ann = User::new(&cluster, "ann");
    ann.login(&invite(&cluster, "ann")).run_ok();
    let submission = ann.yard(&["submit", "--hold", "--time-limit=1h", "--", "true"]).run_ok();
    let job = submission.stdout.trim();

    cluster.yard(&["hold", job]).run_ok();
    ann.yard(&["release", job])
        .run_expecting(exit_code::REJECTED)
        .assert_stderr_has(&["only an operator"]);
    ann.yard(&["why", job]).run_ok().assert_stdout_has(&["an operator has held the job"]);

    cluster
        .yard(&["set", job, "--time-limit=2h"])
        .run_expecting(exit_code::REJECTED)
        .assert_stderr_has(&["yard set --force"]);
    let forced_change = ["set", job, "--time-limit=2h", "--force"];
    ann.yard(&forced_change).run_expecting(exit_code::DENIED);
    cluster.yard(&forced_change).run_ok().assert_stdout_has(&["1h -> 2h"]);
    cluster.yard(&["release", job]).run_ok();
}

#[test]
fn a_weekly_reservation_keeps_its_local_time_and_names_the_jobs_that_it_stops() {
    let cluster = Cluster::start(1);
    let berlin = Path::new("CET-1CEST,M3.5.0,M10.5.0/3");
    let yard_in_berlin = |line: &str| yard(&cluster, line).env("TZ", berlin);
    yard(&cluster, "workspace create course").run_ok();
    let reserve = "reservation create --nodes 1 --for 1h --workspace course";
    yard_in_berlin(&format!("{reserve} --name lab --from 9am --weekly 40")).run_ok();
    yard(&cluster, "reservation ls").run_ok().assert_stdout_has(&["39 more times"]);
    // Daylight saving begins or ends within any 40 weeks.
    let details = yard_in_berlin("reservation show lab").run_ok();
    details.assert_stdout_has(&["n1", "09:00 CET to", "09:00 CEST to"]);
    assert_eq!(details.stdout.matches(" 09:00 ").count(), 40, "{details}");
    yard(&cluster, "reservation rm lab").run_ok();
    yard(&cluster, "reservation show lab").run_expecting(exit_code::NOT_FOUND);

    let gate = Gate::new(&cluster, "victim");
    let job = gate.submit(&cluster, &["--set=stop.grace=10m"]);
    let rank = 0;
    gate.await_rank_starts(rank, 1);
    yard(&cluster, &format!("{reserve} --from +5m"))
        .run_ok()
        .assert_stderr_has(&[&format!("preempts job {job} in "), "may get its nodes up to"]);
    yard(&cluster, &format!("why {job}")).run_ok().assert_stdout_has(&["will be preempted at"]);
}
