//! `yard run`: logs, exit codes, and whose fault a failure is.

use crate::exit_code;
use crate::world::gate::Gate;
use crate::world::{Cluster, SMALL_JOB};

/// Runs a small job with `yard run`.
fn run_script(
    cluster: &Cluster,
    flags: &[&str],
    script: &str,
) -> crate::world::yard::CommandResult {
    let args = [&["run"][..], &SMALL_JOB, flags, &["--", "bash", "-c", script]].concat();
    cluster.yard(&args).run()
}

#[test]
fn logs_are_merged_and_tagged_by_rank() {
    let cluster = Cluster::start(2);
    let script = "echo rank $YARD_RANK of $YARD_WORLD_SIZE on $YARD_NODE_NAME; \
                  echo trouble $YARD_RANK >&2";
    let result =
        run_script(&cluster, &["--nodes", "2", "--ranks-per-node", "2", "--name", "four"], script);
    assert_eq!(result.exit_code, 0, "{result}");
    // Ranks print in no fixed order.
    let mut lines: Vec<&str> = result.stdout.lines().collect();
    lines.sort_unstable();
    assert_eq!(
        lines,
        [
            "[r0] rank 0 of 4 on n1",
            "[r1] rank 1 of 4 on n1",
            "[r2] rank 2 of 4 on n2",
            "[r3] rank 3 of 4 on n2",
        ],
        "{result}"
    );
    result.assert_stderr_has(&[
        "job 0 (four) is submitted\n",
        "attempt 1 placed on n1, n2\n",
        "[r0] trouble 0\n",
        "[r1] trouble 1\n",
        "[r2] trouble 2\n",
        "[r3] trouble 3\n",
        "attempt 1 ended: Exited(0)\n",
        "job 0 is Succeeded (Exited(0))\n",
    ]);

    // `yard logs` later reads the same lines from the nodes.
    let logs = cluster.yard(&["logs", "0"]).run_ok();
    let mut logged_lines: Vec<&str> = logs.stdout.lines().collect();
    logged_lines.sort_unstable();
    assert_eq!(logged_lines, lines, "{logs}");
    let rank_3_logs = cluster.yard(&["logs", "0", "--rank", "3", "--stderr"]).run_ok();
    assert_eq!(
        (rank_3_logs.stdout.as_str(), rank_3_logs.stderr.as_str()),
        ("", "[r3] trouble 3\n"),
        "{rank_3_logs}"
    );

    // A single rank gets no tag, and its bytes are unchanged.
    let result = run_script(&cluster, &[], "printf 'a\\n\\n b'");
    assert_eq!((result.exit_code, result.stdout.as_str()), (0, "a\n\n b"), "{result}");
}

#[test]
fn failing_rank_sets_the_exit_code_and_is_named() {
    let cluster = Cluster::start(2);
    // Rank 2 fails. The others would keep running, so they are stopped, but not blamed.
    let script = "[ $YARD_RANK = 2 ] || exec sleep 1000; echo last words >&2; exit 42";
    let result = run_script(&cluster, &["--nodes", "2", "--ranks-per-node", "2"], script);
    assert_eq!(result.exit_code, 42, "{result}");
    result.assert_stderr_has(&[
        "[r2] last words\n",
        "attempt 1 ended: Exited(42)\n",
        "job 0 is Failed (Exited(42))\n",
        "attempt 1 ended: Exited(42), first at rank 2 on n2",
        "whose fault: yours: the code failed, or exceeded a limit\n",
        "next: nothing; the task is not retried\n",
    ]);
    assert_eq!(result.stderr.matches("last words").count(), 1, "the line is shown once: {result}");
    assert_eq!(cluster.wait(0), 42);
    let why = cluster.yard(&["why", "0"]).run_ok();
    let stderr_tail = "the last lines of its standard error:\n    | last words\n";
    assert!(why.stdout.contains(stderr_tail), "{why}");
    let attempts = cluster.json(&["show", "0", "--attempts"]);
    // The JSON calls assignments `shares`.
    let assignments = &attempts["items"][0]["shares"];
    for node_index in [0, 1] {
        assert_eq!(assignments[node_index]["state"], "Exited", "{attempts}");
    }
    assert_eq!(assignments[1]["exit"]["number"], 42, "{attempts}");
    let why = cluster.json(&["why", "0"]);
    assert_eq!(why["failure"]["rank"], 2, "{why}");
    assert_eq!(why["failure"]["node"], "n2", "{why}");
    assert_eq!(why["failure"]["cause"]["fault"], "User", "{why}");
}

#[test]
fn signals_timeouts_and_cancellation_have_their_own_exit_codes() {
    let cluster = Cluster::start(1);
    for (signal, signal_number) in [("SEGV", 11), ("KILL", 9), ("TERM", 15)] {
        let result = run_script(&cluster, &["--name", "hit"], &format!("kill -{signal} $$"));
        assert_eq!(result.exit_code, 128 + signal_number, "{result}");
        result
            .assert_stderr_has(&[&format!("ended: Signaled(SIG{signal}), first at rank 0 on n1")]);
    }

    let result = run_script(&cluster, &["--time-limit", "300ms"], "exec sleep 1000");
    assert_eq!(result.exit_code, exit_code::TIMED_OUT, "{result}");
    result.assert_stderr_has(&["is Failed (TimedOut)", "try: raise time_limit"]);

    // A job that is submitted through a gate keeps running until the test opens the gate.
    let gate = Gate::new(&cluster, "cancelled");
    let job = gate.submit(&cluster, &[]);
    let rank = 0;
    let rank_process = gate.await_process_of_rank(rank);
    let job_id = job.to_string();
    let wait_command = cluster.yard(&["wait", &job_id]).spawn();
    cluster.yard(&["cancel", &job_id, "--reason", "wrong data"]).run_ok();
    assert_eq!(wait_command.wait().exit_code, exit_code::JOB_WITHOUT_EXIT_CODE);
    assert!(!rank_process.is_alive(), "a cancelled rank is still running");
    assert_eq!(cluster.job(job)["state"], "Cancelled");

    // The timeout of `yard wait` does not affect the job.
    let gate = Gate::new(&cluster, "waited");
    let job_id = gate.submit(&cluster, &[]).to_string();
    cluster.yard(&["wait", &job_id, "--timeout", "100ms"]).run_expecting(exit_code::TIMED_OUT);
    gate.open_with_exit_code(0);
    cluster.yard(&["wait", &job_id]).run_ok();
}

#[test]
fn sweep_prints_a_table_and_few_status_lines() {
    let cluster = Cluster::start(1);
    let script = "[ $YARD_PARAM_SEED != 3 ] || exit 4";
    let flags = ["--set", "sweep={seed: 1..24}", "--set", "retry={user: 0}"];
    let result = run_script(&cluster, &flags, script);
    assert_eq!(result.exit_code, 4, "{result}");
    assert_eq!(result.stdout.lines().count(), 25, "a header and a row for each task: {result}");
    assert!(result.stdout.lines().nth(3).is_some_and(|row| row.contains("Exited(4)")), "{result}");
    let status_line_count =
        result.stderr.lines().take_while(|line| !line.contains("is Failed")).count();
    assert!(status_line_count <= 5, "{status_line_count} lines before the end: {result}");
}

#[test]
fn job_and_yard_run_survive_a_coordinator_restart() {
    let cluster = Cluster::start(1);
    let gate = Gate::new(&cluster, "outlives");
    let script =
        format!("echo before; {}", gate.script().replace("exit $(cat", "echo after; exit $(cat"));
    let args = [&["run"][..], &SMALL_JOB, &["--", "bash", "-c", &script]].concat();
    let stderr_file = cluster.home.path("stderr");
    let redirect_script = format!("exec \"$@\" 2> {}", stderr_file.display());
    let run_command = cluster.yard(&args).wrapped_in(&["sh", "-c", &redirect_script, "sh"]).spawn();
    let rank = 0;
    let start_count = 1;
    gate.await_rank_starts(rank, start_count);
    cluster.kill("coordinator");
    let read_stderr = || std::fs::read_to_string(&stderr_file).unwrap_or_default();
    crate::world::await_true("`yard run` reports that the job keeps running", || {
        read_stderr().contains("job 0 is not affected")
    });
    gate.open_with_exit_code(5);
    cluster.start_stopped_daemons();
    let result = run_command.wait();
    assert_eq!(
        (result.exit_code, result.stdout.as_str()),
        (5, "before\nafter\n"),
        "{result}{}",
        read_stderr()
    );
    assert!(read_stderr().contains("reconnected to a coordinator"), "{}", read_stderr());
}

#[test]
fn trailing_arguments_are_passed_to_the_job_and_not_executed() {
    let cluster = Cluster::start(1);
    let shell_script = "#!/bin/sh\n#YARD resources.cpus=0.1\necho \"$2\"\n";
    let python_script =
        "#!/usr/bin/env python3\n#YARD resources.cpus=0.1\nimport sys\nprint(sys.argv[2])\n";
    let job_yaml = "resources: { cpus: 0.1 }\ncommand: |\n  printf '%s+'\n";
    for (file, text, expected_stdout) in [
        ("a.sh", shell_script, "b c\n"),
        ("a.py", python_script, "b c\n"),
        ("a.yaml", job_yaml, "touch+b c+"),
    ] {
        std::fs::write(cluster.home.work_dir().join(file), text).expect("a file can be written");
        // `touch` is a valid command, but must reach the job as a mere argument.
        let result = cluster.yard(&["run", file, "--", "touch", "b c"]).run_ok();
        assert_eq!(result.stdout, expected_stdout, "{file}: {result}");
    }
}

#[test]
fn cancel_continues_with_the_other_jobs_after_an_error() {
    let cluster = Cluster::start(1);
    let ids = [0, 1, 2].map(|_| cluster.submit(&["--hold", "--", "true"]).to_string());
    cluster.yard(&["cancel", &ids[1]]).run_ok();
    let [first, second, third] = &ids;
    let result = cluster.yard(&["cancel", second, first, third]).run_expecting(exit_code::REJECTED);
    result.assert_stderr_has(&[
        &format!("{second}: job {second} is Cancelled"),
        &format!("{third}: 1 task"),
    ]);
    for id in ids {
        assert_eq!(cluster.json(&["show", &id])["state"], "Cancelled");
    }
}

#[test]
fn missing_workdir_or_program_is_reported() {
    let cluster = Cluster::start(1);
    let result = run_script(&cluster, &["--workdir", "/nonexistent/place"], "true");
    assert_eq!(result.exit_code, exit_code::JOB_WITHOUT_EXIT_CODE, "{result}");
    result.assert_stderr_has(&["PrepareFailed(Workdir)"]);
    let args = [&["run"][..], &SMALL_JOB, &["--", "/nonexistent/program"]].concat();
    let result = cluster.yard(&args).run();
    assert_eq!(result.exit_code, exit_code::JOB_WITHOUT_EXIT_CODE, "{result}");
    result.assert_stderr_has(&["StartFailed("]);
}
