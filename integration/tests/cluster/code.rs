//! Code that is uploaded with a job, and outputs that are downloaded from it.

use crate::members::{ReplicatedCluster, coordinator_process_name};
use crate::world::{Cluster, SMALL_JOB, await_true};
use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::process::Command;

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

/// Runs a small job with `--code .`, which must fail, and returns what `yard why` prints.
fn why_it_fails(cluster: &Cluster, args: &[&str]) -> String {
    let job = cluster.submit(&[&["--code", "."], args].concat());
    assert_ne!(cluster.wait(job), 0, "{args:?}");
    cluster.yard(&["why", &job.to_string()]).run_ok().stdout
}

/// Runs a shell line in the directory that jobs are submitted from, and returns its stdout.
fn run_locally(cluster: &Cluster, line: &str) -> String {
    let mut shell = Command::new("sh");
    let output = shell.args(["-ec", line]).current_dir(cluster.home.work_dir()).output();
    let output = output.expect("sh runs");
    assert!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).into()
}

#[test]
fn an_absolute_link_into_the_upload_reads_the_submitted_file() {
    let cluster = Cluster::start(1);
    let root = cluster.home.work_dir();
    write_files(&cluster, &[("configs/a.yaml", "submitted")]);
    symlink(root.join("configs/a.yaml"), root.join("config.yaml")).expect("the name is free");
    let job = cluster.submit(&["--code", ".", "--strict", "--hold", "--", "cat", "config.yaml"]);
    write_files(&cluster, &[("configs/a.yaml", "edited")]);
    cluster.yard(&["release", &job.to_string()]).run_ok();
    assert_eq!(cluster.wait(job), 0);
    assert_eq!(cluster.yard(&["logs", &job.to_string()]).run_ok().stdout, "submitted");
}

#[yard_test::needs("perl")]
#[test]
fn a_script_in_the_upload_finds_its_neighbors() {
    let cluster = Cluster::start(1);
    write_files(&cluster, &[("src/c", "c "), ("src/tmp/c", "c "), (".gitignore", "tmp/\n")]);
    let mut failures = Vec::new();
    for (name, text) in [
        ("src/a.sh", "#!/bin/sh\nset -e\ncd \"$(dirname \"$0\")\"\ncat c\necho \"$1\"\n"),
        ("src/b c.sh", "#!/usr/bin/env bash\ncat \"${BASH_SOURCE[0]%/*}/c\" && echo \"$@\"\n"),
        ("src/no-shebang.sh", "cd \"$(dirname \"$0\")\"; cat \"${BASH_SOURCE%/*}/c\"; echo $1"),
        ("src/windows.sh", "\u{feff}#!/bin/sh\r\ncat \"${0%/*}/c\" && echo \"$1\"\r\n"),
        ("src/tmp/ignored.sh", "#!/bin/sh\ncat \"${0%/*}/../c\" && echo \"$1\"\n"),
        ("src/tmp/ignored.py", "print(open(__file__[:-14] + 'c').read() + 'x')"),
        ("src/bare", "#!/usr/bin/env python3\nprint(open(__file__[:-4] + 'c').read() + 'x')"),
        ("src/a.pl", "open F, $0 =~ s/a.pl$/c/r or die; print <F>, \"@ARGV\\n\";"),
        // A single line gets the arguments at its end.
        ("src/line.sh", "echo c"),
    ] {
        write_files(&cluster, &[(name, text)]);
        let args = [&["run", name, "--code", ".", "--strict"][..], &SMALL_JOB, &["--", "x"]];
        let result = cluster.yard(&args.concat()).run();
        failures.extend((result.stdout != "c x\n").then(|| format!("{name}: {}", result.stderr)));
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn a_retry_with_other_code_runs_its_version_of_the_script() {
    let cluster = Cluster::start(1);
    let files =
        [("a/go.sh", "#!/bin/sh\necho a"), ("b/go.sh", "#!/bin/sh\r\necho b\r\n"), ("c/x", "")];
    write_files(&cluster, &files);
    assert_eq!(run_job(&cluster, &["a/go.sh", "--code", "a"]), "a\n");
    // Code without the script runs the submitted one.
    for (code, expected) in [("b", "b\n"), ("c", "a\n")] {
        cluster.yard(&["retry", "last", "--code", code]).run_ok();
        cluster.yard(&["wait", "last"]).run_ok();
        assert_eq!(cluster.yard(&["logs", "last"]).run_ok().stdout, expected);
    }
}

#[test]
fn a_script_in_the_upload_gets_the_shared_directory_that_it_mentions_as_root() {
    let directory = tempfile::tempdir().unwrap();
    fs::set_permissions(&directory, fs::Permissions::from_mode(0o1777)).unwrap();
    let settings = format!("shared_dir = {:?}\n", directory.path());
    let hosts = crate::multi_host::hosts::MultiHostCluster::start_with_settings(1, &settings);
    let script = "print -d $ENV{YARD_SHARED_TEMP}, \" @ARGV\\n\";";
    fs::write(hosts.home.work_dir().join("a.pl"), script).unwrap();
    let args = [&["run", "a.pl", "--code", "."][..], &SMALL_JOB, &["--", "x y"]].concat();
    assert_eq!(hosts.yard(&args).run_ok().stdout, "1 x y\n");
}

#[test]
fn a_script_that_runs_in_place_is_checked_like_a_copy() {
    let cluster = Cluster::start(1);
    for step in ["false", "export N=$(false)"] {
        write_files(&cluster, &[("a.sh", &format!("true\n{step}\necho done\n"))]);
        let why = why_it_fails(&cluster, &["a.sh"]);
        assert!(why.contains("yard: line 2 failed at"), "{why}");
    }
    let search = "search={metric: m, goal: min, pass: flags, a: [1, 2]}";
    write_files(&cluster, &[("inner.sh", "#!/bin/sh\nset -e\npython3 t.py\n"), ("t.py", "")]);
    for line in ["python3 t.py", "sh inner.sh \"$@\""] {
        write_files(&cluster, &[("a.sh", &format!("#!/bin/sh\nset -e\n{line}\n"))]);
        let refusal = cluster.yard(&["submit", "a.sh", "--code", ".", "--set", search]).run();
        refusal.assert_stderr_has(&["error", "\"$@\""]);
    }
}

#[test]
fn an_ignored_directory_exists_if_it_is_empty_and_is_named_otherwise() {
    let cluster = Cluster::start(1);
    write_files(&cluster, &[(".gitignore", "ckpt/\nlogs/\n"), ("logs/old", "")]);
    run_locally(&cluster, "mkdir -p ckpt/best");
    run_job(&cluster, &["--code", ".", "--", "echo x > ckpt/best/model.pt"]);
    let why = why_it_fails(&cluster, &["--", "echo x > logs/new"]);
    assert!(why.contains("logs was not uploaded: .gitignore:2") && why.contains("mkdir"), "{why}");
}

#[yard_test::needs("git")]
#[test]
fn the_revision_is_in_a_variable_and_missing_parts_of_a_repository_are_named() {
    let cluster = Cluster::start(1);
    write_files(&cluster, &[("t.py", "import sys\nsys.path.append('lib/m')\nimport model\n")]);
    let revision = run_locally(
        &cluster,
        &format!(
            "git init -q; git add .; mkdir -p lib/m
             git update-index --add --cacheinfo 160000,{},lib/m
             git -c user.name=a -c user.email=a@b commit -qm a; git rev-parse HEAD",
            "1".repeat(40)
        ),
    );
    let submission = cluster.yard(&["submit", "--dry-run", "--code", ".", "--", "true"]).run_ok();
    let texts = [
        (submission.stderr, "git submodule update --init"),
        (run_job(&cluster, &["--code", ".", "--", "echo $YARD_GIT_REVISION"]), revision.as_str()),
        (why_it_fails(&cluster, &["t.py"]), "git submodule update --init"),
        (why_it_fails(&cluster, &["--", "cat lib/m/a"]), "git submodule update --init"),
        (why_it_fails(&cluster, &["--", "git --git-dir=.git log"]), "$YARD_GIT_REVISION"),
        (why_it_fails(&cluster, &["--set", "prepare=cat .git/HEAD", "--", "true"]), "$YARD_GIT_"),
    ];
    let wrong: Vec<_> = texts.iter().filter(|(text, part)| !text.contains(part)).collect();
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn a_job_that_needs_a_path_outside_its_upload_is_refused() {
    let cluster = Cluster::start(1);
    write_files(&cluster, &[(".gitignore", "data/\n"), ("data/a.txt", "1"), ("src/a", "")]);
    let submit = |setting: &str, program: &str| {
        let job = ["--set", setting, "--", program];
        cluster.yard(&[&["submit", "--dry-run", "--code", "."][..], &job].concat()).run()
    };
    let mut accepted = Vec::new();
    for (setting, cause) in [
        ("inputs={data: ./data}", "inputs.data: data was not uploaded: .gitignore:1"),
        ("inputs={data: src/typo}", "inputs.data: src/typo is not among the uploaded files"),
        ("workdir=data", "workdir: data was not uploaded"),
        ("name=program", "command: data/a.txt was not uploaded"),
        ("batch={items: data/a.txt}", "batch.items: data/a.txt was not uploaded"),
        ("batch={items: data/*.txt}", "batch.items: data was not uploaded"),
        ("checkpoint={path: /tmp/run}", "/tmp/run is not in the job's own copy"),
    ] {
        let result = submit(setting, if setting == "name=program" { "data/a.txt" } else { "ls" });
        let is_refused = result.exit_code != 0 && result.stderr.contains(cause);
        accepted.extend((!is_refused).then_some((setting, result.stderr)));
    }
    assert!(accepted.is_empty(), "{accepted:#?}");
    for setting in [
        "inputs={a: ./src/, b: ., c: {path: data, optional: true}}",
        "workdir=./src",
        "batch={items: src/*}",
    ] {
        assert_eq!(submit(setting, "ls").exit_code, 0, "{setting}");
    }
}

#[test]
fn a_failure_report_shows_the_last_state_of_a_progress_bar() {
    let cluster = Cluster::start(1);
    write_files(&cluster, &[("a", "")]);
    let line =
        r"for i in $(seq 400); do printf '\r%40s/400' $i; done >&2; printf '\nboom\n' >&2; false";
    let why = why_it_fails(&cluster, &["--", "sh", "-c", line]);
    assert!(why.contains(" 400/400\n    | boom\n") && why.len() < 1_000, "{why}");
    let json = cluster.json(&["why", "last"]).to_string();
    assert!(json.contains("400/400") && !json.contains("399/400"), "{json}");
}

#[test]
fn a_file_is_downloaded_into_a_new_directory() {
    let cluster = Cluster::start(1);
    run_job(&cluster, &["--outputs", "m", "--", "echo w > $YARD_OUTPUT_M/model.pt"]);
    for (destination, path) in [("runs/1/a.pt", "runs/1/a.pt"), ("b/c/", "b/c/model.pt")] {
        cluster.yard(&["files", "get", "last:m/model.pt", destination]).run_ok();
        assert!(cluster.home.work_dir().join(path).is_file(), "{destination}");
    }
}

#[test]
fn a_comparison_of_code_names_no_temporary_directory() {
    let cluster = Cluster::start(1);
    for text in ["one\n", "two\n"] {
        write_files(&cluster, &[("a", text)]);
        cluster.submit(&["--code", ".", "--hold", "--", "true"]);
    }
    let result = cluster.yard(&["diff", "@2", "last"]).run_ok();
    assert_eq!(result.assert_stdout_has(&["-one", "+two"]).stderr, "");
}
