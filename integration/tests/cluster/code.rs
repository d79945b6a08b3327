//! Code that is uploaded with a job, and outputs that are downloaded from it.

use crate::members::{ReplicatedCluster, coordinator_process_name};
use crate::world::{Cluster, SMALL_JOB, await_true};
use std::fs;

/// Writes files into the directory that jobs are submitted from.
fn write_files(cluster: &Cluster, files: &[(&str, &str)]) {
    for (name, text) in files {
        let path = cluster.home.work_dir().join(name);
        fs::create_dir_all(path.parent().expect("the path has a parent"))
            .expect("the disk has free space");
        fs::write(path, text).expect("the disk has free space");
    }
}

/// Runs a small job, and returns its stdout.
fn run_job(cluster: &Cluster, args: &[&str]) -> String {
    cluster.yard(&[&["run"][..], &SMALL_JOB, args].concat()).run_ok().stdout
}

#[test]
fn a_job_runs_the_files_as_they_were_when_it_was_submitted() {
    let cluster = Cluster::start(1);
    let script = "import os, lib\nprint(lib.word, *sorted(os.listdir())[:3])\n";
    let files = [
        ("train.py", script),
        ("lib.py", "word = 'one'"),
        (".gitignore", "data\n"),
        ("data/x", ""),
    ];
    write_files(&cluster, &files);
    let original_logs = "one .gitignore __pycache__ lib.py\n";
    assert_eq!(run_job(&cluster, &["train.py", "--code", "."]), original_logs);

    let held_job = cluster.submit(&["train.py", "--code", ".", "--hold"]);
    write_files(&cluster, &[("lib.py", "word = 'two'")]);
    cluster.yard(&["release", &held_job.to_string()]).run_ok();
    assert_eq!(cluster.wait(held_job), 0);
    let logs_of = |job: &str| cluster.yard(&["logs", job]).run_ok().stdout;
    assert_eq!(logs_of(&held_job.to_string()), original_logs);
    assert!(run_job(&cluster, &["train.py", "--code", "."]).starts_with("two "));

    // A retry uses the uploaded code, even from a directory without these files.
    let retry_result =
        cluster.yard(&["retry", &held_job.to_string()]).wrapped_in(&["env", "-C", "/"]).run_ok();
    let retry_job = retry_result.stdout.trim();
    assert_eq!(cluster.wait(retry_job.parse().expect("an id")), 0);
    assert_eq!(logs_of(retry_job), original_logs);

    // A script in a subdirectory imports its sibling. In a job file, `code` is relative to that
    // file.
    write_files(&cluster, &[("src/a.py", "import b"), ("src/b.py", "print('b')")]);
    assert_eq!(run_job(&cluster, &["src/a.py", "--code", "."]), "b\n");
    let job_file = "command: ls\ncode: ../src\nresources: {cpus: 0.1, memory: 32MiB}\n";
    write_files(&cluster, &[("jobs/job.yaml", job_file)]);
    assert_eq!(cluster.yard(&["run", "jobs/job.yaml"]).run_ok().stdout, "a.py\nb.py\n");
}

#[test]
fn code_outlives_the_coordinator_that_received_it() {
    let cluster = Cluster::start_with_short_lease(1);
    let submit_held = |cluster: &Cluster, text: &str| {
        write_files(cluster, &[("a", text)]);
        cluster.submit(&["--code", ".", "--hold", "--", "cat", "a"])
    };
    let release_and_check = |cluster: &Cluster, job: u64, text: &str| {
        cluster.yard(&["release", &job.to_string()]).run_ok();
        assert_eq!(cluster.wait(job), 0);
        assert_eq!(cluster.yard(&["logs", &job.to_string()]).run_ok().stdout, text);
    };
    // New coordinators copy the code before they become voters.
    let first_job = submit_held(&cluster, "1");
    let replicated = ReplicatedCluster::add_coordinators_to(cluster, /* settings */ "");
    let cluster = &replicated.cluster;
    cluster.kill(&coordinator_process_name(1));
    replicated.await_leader();
    release_and_check(cluster, first_job, "1");
    // An upload succeeds even if one of three coordinators is down.
    let second_job = submit_held(cluster, "2");
    cluster.start_stopped_daemons();
    cluster.kill(&coordinator_process_name(replicated.await_leader()));
    replicated.await_leader();
    release_and_check(cluster, second_job, "2");
}

#[test]
fn outputs_can_be_downloaded_even_without_their_node() {
    let cluster = Cluster::start_with_short_lease(1);
    let job_file = "outputs: [model]\nresources: {cpus: 0.1, memory: 32MiB}\n\
               command: cd $YARD_OUTPUT_MODEL && mkdir a && echo weights > a/w && echo $PWD\n";
    write_files(&cluster, &[("job.yaml", job_file)]);
    cluster.yard(&["run", "job.yaml", "--fetch=fetched"]).run_ok();
    let read_file =
        |path: &str| fs::read_to_string(cluster.home.work_dir().join(path)).unwrap_or_default();
    assert_eq!(read_file("fetched/model/a/w"), "weights\n");
    // Until the node is marked `Lost`, downloads still try to reach it, and fail.
    cluster.kill("n1");
    let download_args = ["files", "get", "last", "model", "downloaded"];
    await_true("the coordinator's copy is downloaded", || {
        cluster.yard(&download_args).run().exit_code == 0
    });
    assert_eq!(read_file("downloaded/a/w"), "weights\n");
}

#[test]
fn excluded_files_are_listed_and_reported_as_the_cause_of_a_failure() {
    let cluster = Cluster::start(1);
    write_files(&cluster, &[(".gitignore", "data/\n"), ("data/a.csv", "1"), ("t.py", "")]);
    let dry_run_args = ["submit", "--dry-run", "--code", ".", "--", "true"];
    let listing = cluster.yard(&dry_run_args).run_ok().stdout;
    assert!(
        listing.ends_with("#   t.py (0B)\n# left out:\n#   data/ (.gitignore:1)\n"),
        "{listing}"
    );

    let args = [&["run"][..], &SMALL_JOB, &["--code", ".", "--", "cat", "data/a.csv"]].concat();
    let cause = "data/a.csv was not uploaded: .gitignore:1 excludes data/";
    cluster
        .yard(&args)
        .run_expecting(1)
        .assert_stderr_has(&["left out of the code: data/ (.gitignore:1)", cause]);
    let why = cluster.yard(&["why", "last"]).run_ok().stdout;
    assert!(why.contains(cause) && why.contains("add the line !/data/a.csv"), "{why}");

    // A negated pattern in `.yardignore` includes the file after all.
    write_files(&cluster, &[(".yardignore", "!/data/a.csv\n")]);
    let retry_result = cluster.yard(&["retry", "last", "--failed", "--code", "."]).run_ok();
    assert_eq!(cluster.wait(retry_result.stdout.trim().parse().expect("an id")), 0);

    // For a held job, `yard why` says which version of the files it will run.
    let why_of_new_held_job = |args: &[&str]| {
        let job = cluster.submit(&[args, &["--hold", "--", "true"]].concat());
        cluster.yard(&["why", &job.to_string()]).run_ok().stdout
    };
    assert!(
        why_of_new_held_job(&["--code", "."])
            .ends_with("the code that was uploaded at submission\n")
    );
    assert!(why_of_new_held_job(&[]).ends_with("as they are when it starts\n"));
}

#[test]
fn csv_file_larger_than_the_spec_size_limit_is_split_among_tasks() {
    let cluster = Cluster::start(1);
    let rows: String = (0..6_000).map(|row| format!("/data/{row:070}.jpg\n")).collect();
    write_files(&cluster, &[("paths.csv", &format!("path\n{rows}"))]);
    let script = "cp $YARD_INPUT_ROWS/$YARD_TASK_INDEX.txt .";
    run_job(&cluster, &["--each", "paths.csv", "--rows-per-task", "2500", "--", script]);
    let read_task_file =
        |task| fs::read_to_string(cluster.home.work_dir().join(format!("{task}.txt")));
    assert!(
        (0..3).map(|task| read_task_file(task).expect("the task ran")).collect::<String>() == rows
    );
}

#[test]
fn damaged_code_is_repaired_by_an_upload_or_fails_its_job_immediately() {
    let cluster = Cluster::start(1);
    let submit_held = || cluster.submit(&["--code", ".", "--hold", "--", "cat", "a"]);
    let damage_stored_text = |text: &str| {
        for bundle in fs::read_dir(cluster.dev_path("coordinator/packs")).expect("code was stored")
        {
            let path = bundle.expect("the directory can be listed").path();
            let mut bytes = fs::read(&path).expect("the file can be read");
            if let Some(offset) =
                bytes.windows(text.len()).position(|window| window == text.as_bytes())
            {
                bytes[offset] ^= 1;
                fs::write(path, bytes).expect("the file can be written");
            }
        }
    };
    let release_and_wait = |job: u64| {
        cluster.yard(&["release", &job.to_string()]).run_ok();
        cluster.wait(job)
    };
    write_files(&cluster, &[("a", "first version")]);
    let job_with_repaired_code = submit_held();
    damage_stored_text("first version");
    // Submitting the same files again replaces the damaged copy.
    submit_held();
    assert_eq!(release_and_wait(job_with_repaired_code), 0);

    write_files(&cluster, &[("a", "second version")]);
    let failing_job = submit_held();
    damage_stored_text("second version");
    assert_ne!(release_and_wait(failing_job), 0);
    let why = cluster.yard(&["why", &failing_job.to_string()]).run_ok().stdout;
    for expected in ["PrepareFailed(CodeLost)", "the cluster's", "submit the job again"] {
        assert!(why.contains(expected), "{expected}: {why}");
    }
    // The job was not retried.
    cluster
        .yard(&["logs", &failing_job.to_string(), "--attempt", "2"])
        .run()
        .assert_stderr_has(&["no attempt"]);
}

#[test]
fn downloading_an_empty_output_prints_a_note() {
    let cluster = Cluster::start(1);
    let empty_output_job = cluster.submit(&["--set", "outputs=[model]", "--", "true"]);
    assert_eq!(cluster.wait(empty_output_job), 0);
    let download = cluster.yard(&["files", "get", &format!("{empty_output_job}:model")]).run_ok();
    download.assert_stderr_has(&["no files were downloaded"]);
}
