//! Tests of `yard logs`: its timestamps, and following logs while agents and leaders are killed and
//! while new attempts start.

use super::{assert_counting_log_is_complete, counting_script};
use crate::exit_code;
use crate::members::{ReplicatedCluster, coordinator_process_name};
use crate::world::gate::Gate;
use crate::world::{Cluster, await_true};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use yard_client::{Client, Options};
use yard_runtime::identity::Identity;
use yard_sdk::follow::LogFollower;
use yard_sdk::{ConnectOptions, Notice};

#[test]
fn followed_lines_arrive_exactly_once_while_agents_and_leaders_are_killed() {
    let replicated =
        ReplicatedCluster::add_coordinators_to(Cluster::start(1), "longest_lease_ms = 60000\n");
    let cluster = &replicated.cluster;
    let stop_file = cluster.home.path("stop");
    let job = cluster.submit(&["--", "bash", "-c", &counting_script(&stop_file)]).to_string();
    await_true("the job runs", || cluster.json(&["show", &job])["state"] == "Running");
    let log_follower = cluster.yard(&["logs", &job, "-f"]).spawn();
    for round in 0..6 {
        if round % 3 == 2 {
            let leader = replicated.await_leader();
            cluster.kill(&coordinator_process_name(leader));
            replicated.await_leader();
        } else {
            cluster.kill("n1");
        }
        cluster.start_stopped_daemons();
        await_true("n1 is up", || {
            let node_result = cluster.yard(&["node", "show", "n1", "-o", "json"]).run();
            node_result.exit_code == 0 && node_result.json()["state"] == "Up"
        });
    }
    std::fs::write(&stop_file, "").expect("a file can be written");
    let result = log_follower.wait();
    assert_eq!(result.exit_code, 0, "{}", result.stderr);
    assert_counting_log_is_complete(&result.stdout);
    // A reader that starts after the job has ended gets the same lines.
    assert_counting_log_is_complete(&cluster.yard(&["logs", &job]).run_ok().stdout);
}

#[test]
fn following_waits_for_an_agent_that_is_down_for_longer_than_the_retry_timeout() {
    let cluster = Cluster::start(1);
    let stop_file = cluster.home.path("stop");
    let job = cluster.submit(&["--", "bash", "-c", &counting_script(&stop_file)]).to_string();
    await_true("the job runs", || cluster.json(&["show", &job])["state"] == "Running");
    cluster.kill("n1");

    let stderr_file = cluster.home.path("notes");
    let redirect_stderr = format!("exec \"$@\" 2> {}", stderr_file.display());
    let log_follower = cluster
        .yard(&["logs", &job, "-f"])
        .wrapped_in(&["sh", "-c", &redirect_stderr, "sh"])
        .spawn();
    await_true("the retry timeout expires", || {
        let notes = std::fs::read_to_string(&stderr_file).unwrap_or_default();
        notes.contains("its agent is not connected")
    });
    cluster.start_stopped_daemons();
    std::fs::write(&stop_file, "").expect("a file can be written");

    let result = log_follower.wait();
    assert_eq!(result.exit_code, 0, "{result}");
    assert_counting_log_is_complete(&result.stdout);
}

#[yard_test::needs("the programs that scripts/test installs")]
#[tokio::test]
async fn the_sdk_waits_for_an_agent_that_is_down_for_longer_than_the_retry_timeout() {
    let cluster = Cluster::start(1);
    let stop_file = cluster.home.path("stop");
    let job = cluster.submit(&["--", "bash", "-c", &counting_script(&stop_file)]);
    await_true("the job runs", || cluster.job(job)["state"] == "Running");
    cluster.kill("n1");

    let identity = Identity::load(&cluster.home.path("config/yard/contexts/dev")).unwrap();
    let mut client_options = Options::new(vec![cluster.port.address()], identity);
    client_options.patience = Duration::from_secs(1);
    let timed_out = Arc::new(Notify::new());
    let notify_of_timeout = Arc::clone(&timed_out);
    let on_notice = Arc::new(move |notice| {
        if matches!(notice, Notice::Note(note) if note.contains("its agent is not connected")) {
            notify_of_timeout.notify_one();
        }
    });
    let connection = yard_sdk::Cluster::with_client(
        Client::connect(&client_options).unwrap(),
        ConnectOptions { on_notice, ..ConnectOptions::default() },
    );
    let mut follower = LogFollower::new(&connection, job, None);
    tokio::select! {
        () = timed_out.notified() => {}
        result = follower.next() => panic!("the follower did not wait: {result:?}"),
    }

    cluster.start_stopped_daemons();
    std::fs::write(&stop_file, "").expect("a file can be written");
    let mut log = Vec::new();
    while let Some(chunk) = follower.next().await.unwrap() {
        log.extend_from_slice(&chunk.data);
    }
    assert_counting_log_is_complete(&String::from_utf8(log).unwrap());
}

#[test]
fn following_resumes_after_a_graceful_restart_of_the_coordinator() {
    let cluster = Cluster::start(1);
    let gate = Gate::new(&cluster, "restarted");
    // Make the gate's script print a second line after the gate opens, just before it exits.
    let wait_then_print = gate.script().replace("exit $(cat", "echo after; exit $(cat");
    let script = format!("echo before; {wait_then_print}");
    let job = cluster.submit(&["--", "bash", "-c", &script]).to_string();
    let stdout_file = cluster.home.path("followed");
    let redirect_stdout = format!("exec \"$@\" > {}", stdout_file.display());
    let log_follower = cluster
        .yard(&["logs", &job, "-f"])
        .wrapped_in(&["sh", "-c", &redirect_stdout, "sh"])
        .spawn();
    let followed_text = || std::fs::read_to_string(&stdout_file).unwrap_or_default();
    await_true("the first line arrives", || followed_text() == "before\n");

    let coordinator = cluster.daemon("coordinator");
    coordinator.terminate();
    coordinator.await_exit();
    cluster.start_stopped_daemons();
    gate.open_with_exit_code(0);

    let result = log_follower.wait();
    assert_eq!((result.exit_code, followed_text().as_str()), (0, "before\nafter\n"), "{result}");
}

#[test]
fn the_next_attempt_is_announced_and_followed() {
    let cluster = Cluster::start(1);
    // The first attempt fails, and the second waits until the test opens this gate.
    let gate = Gate::new(&cluster, "second");
    let script = format!(
        "echo out $YARD_ATTEMPT; echo err $YARD_ATTEMPT >&2; [ $YARD_ATTEMPT = 2 ] || exit 3; {}",
        gate.script()
    );
    let retry_field = "retry={user: 1, backoff: 1s}";
    let job = cluster.submit(&["--set", retry_field, "--", "bash", "-c", &script]).to_string();
    let log_follower = cluster.yard(&["logs", &job, "-f"]).spawn();
    let rank = 0;
    let start_count = 1;
    gate.await_rank_starts(rank, start_count);
    gate.open_with_exit_code(0);
    let result = log_follower.wait();
    assert_eq!((result.exit_code, result.stdout.as_str()), (0, "out 1\nout 2\n"), "{result}");
    result.assert_stderr_has(&[
        "note: attempt 1 finished; following attempt 2",
        "err 1\n",
        "err 2\n",
    ]);
    let previous_attempt_logs = cluster.yard(&["logs", &job, "--previous"]).run_ok();
    assert_eq!(previous_attempt_logs.stdout, "out 1\n");
    let stderr_logs = cluster.yard(&["logs", &job, "--stderr"]).run_ok();
    assert_eq!((stderr_logs.stdout.as_str(), stderr_logs.stderr.as_str()), ("", "err 2\n"));
}

#[test]
fn logs_support_timestamps_since_and_raw() {
    let cluster = Cluster::start(1);
    let gate = Gate::new(&cluster, "later");
    // The gate's script waits until the test opens the gate, and then exits. Make it print a second
    // line in between.
    let wait_then_print = gate.script().replace("exit $(cat", "echo new; exit $(cat");
    let script = format!(r"printf '\033]0;old\007\n'; {wait_then_print}");
    let job = cluster.submit(&["--", "bash", "-c", &script]).to_string();
    let log_file = super::await_log_file(&cluster, "n1", job.parse().expect("a number"), "0.out");
    let timestamps_file = log_file.with_extension("out.times");
    // One timestamp record has 16 bytes.
    await_true("the first line has a timestamp", || {
        timestamps_file.metadata().is_ok_and(|metadata| metadata.len() == 16)
    });
    gate.open_with_exit_code(0);
    assert_eq!(cluster.wait(job.parse().expect("a number")), 0);
    let stdout = cluster.yard(&["logs", &job, "--timestamps"]).run_ok().stdout;
    let lines: Vec<&str> = stdout.lines().collect();
    assert_eq!(lines.len(), 2, "{stdout}");
    let Some((old_time, old_text)) = lines[0].split_once(' ') else { panic!("{stdout:?}") };
    let Some((new_time, "new")) = lines[1].split_once(' ') else { panic!("{stdout:?}") };
    assert_eq!(old_text, "\x1b]0;old\x07");
    assert!(old_time.ends_with('Z') && old_time <= new_time, "{stdout}");
    // Both lines are less than an hour old, and neither is from the future.
    let logs_since = |since: &str| cluster.yard(&["logs", &job, "--since", since]).run_ok().stdout;
    assert_eq!(logs_since("1h"), "\x1b]0;old\x07\nnew\n");
    let future_logs = cluster.yard(&["logs", &job, "--since", "2999-01-01T00:00:00Z"]).run_ok();
    assert_eq!(future_logs.stdout, "");
    future_logs.assert_stderr_has(&["is in the future", "UTC"]);
    // On a terminal, which the program `script` provides, the escape sequence that renames the
    // window is removed, except with `--raw`.
    for (flag, expected) in [("", "\r\nnew\r\n"), ("--raw", "\x1b]0;old\x07\r\nnew\r\n")] {
        let command_line = format!("{} logs {job} {flag}", crate::world::yard::program().display());
        let args = ["script", "-qec", &command_line, "/dev/null"];
        assert_eq!(cluster.yard::<&str>(&[]).with_argv(&args).run_ok().stdout, expected);
    }
    cluster
        .yard(&["logs", &job, "--since", "noon"])
        .run_expecting(exit_code::USAGE)
        .assert_stderr_has(&["10m"]);
}
