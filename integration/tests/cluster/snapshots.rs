//! Snapshots of `checkpoint.path`, for scripts that know nothing about the cluster.

use crate::managed_checkpoints::checkpoint_archives;
use crate::multi_host::hosts::MultiHostCluster;
use crate::world::image::{Image, Layer};
use crate::world::{Cluster, Home, await_some, await_true};
use serde_json::Value;
use std::fs;
use std::os::unix::fs::MetadataExt;

/// Continues from `out/ckpt` if it gets `--resume`, saves one step, and then waits. With
/// `--finish`, it writes its model and exits instead.
const FIXED_NAME_SCRIPT: &str = r#"
step=0
case "$*" in *--resume*) step=$(tr -d '\0' < out/ckpt); echo "loaded $step from $2";; esac
mkdir -p out model
[ -e model/best ] || echo "best of attempt $YARD_ATTEMPT" > model/best
printf '\0%s' $((step + 1)) > out/ckpt
[ $YARD_ATTEMPT = "$LAST_ATTEMPT" ] || exec sleep 1000
echo final > out/final"#;

/// Writes `train.sh`, and a job file that runs it. `fields` are further lines of that file.
fn write_job(home: &Home, fields: &str, script: &str) {
    let code = home.work_dir().join("code");
    fs::create_dir_all(&code).expect("the disk has free space");
    fs::write(code.join("train.sh"), script).expect("the disk has free space");
    let job_file = format!(
        "resources: {{cpus: 0.1, memory: 64MiB}}\ncode: code\ncommand: [sh, train.sh]\n{fields}\n"
    );
    fs::write(home.work_dir().join("job.yaml"), job_file).expect("the disk has free space");
}

pub(crate) fn submit(home: &Home, fields: &str, script: &str) -> String {
    write_job(home, fields, script);
    home.yard(&["submit", "job.yaml"]).run_ok().stdout.trim().into()
}

fn status(home: &Home, job: &str) -> Value {
    home.yard(&["show", job, "-o", "json"]).run_ok().json()["managed_checkpoints"].take()
}

fn await_durable_snapshot(home: &Home, job: &str, number: u64) {
    await_true(&format!("snapshot {number} is durable"), || {
        status(home, job)["durable_step"] == number
    });
}

fn read(home: &Home, path: &str) -> String {
    fs::read_to_string(home.work_dir().join(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
}

#[test]
fn a_fixed_name_is_restored_in_place_and_the_outputs_of_all_attempts_are_fetched() {
    let cluster = Cluster::start(1);
    let home = &cluster.home;
    let fields = "checkpoint: {path: out, resume_args: --resume $YARD_RESUME_FROM}\n\
                  outputs: {model: {path: model}}\nenv: {LAST_ATTEMPT: 2}";
    write_job(home, fields, FIXED_NAME_SCRIPT);
    let run = cluster.yard(&["run", "job.yaml", "--fetch=results"]).spawn();
    await_true("the job exists", || cluster.yard(&["show", "last"]).run().exit_code == 0);
    let rehearsal = cluster.yard(&["rehearse", "last", "--in-place"]).run();
    rehearsal.assert_stderr_has(&["restarting, and waiting"]);
    let run = run.wait();
    assert_eq!(run.exit_code, 0, "{run}");
    run.assert_stdout_has(&["loaded 1 from /", "/code/out/ckpt"]);
    run.assert_stderr_has(&["attempt 2 resumes from out/ckpt (snapshot 1)"]);
    assert_eq!(read(home, "results/model/best"), "best of attempt 1\n");
    assert_eq!(read(home, "results/checkpoint/out/final"), "final\n");
    assert!(!home.work_dir().join("results/checkpoint/.yard-snapshot-0").exists());
}

#[test]
fn a_rehearsal_tests_a_copy_and_leaves_the_job_running() {
    let cluster = Cluster::start(1);
    let home = &cluster.home;
    let script = format!("[ \"$1\" != --wrong ] || exit 2{FIXED_NAME_SCRIPT}");
    let submit_with = |flag: &str| {
        let fields = format!("checkpoint: {{path: out, resume_args: {flag} $YARD_RESUME_FROM}}");
        submit(home, &fields, &script)
    };
    let (right, wrong) = (submit_with("--resume"), submit_with("--wrong"));
    let failing = cluster.yard(&["rehearse", &wrong]).spawn();
    cluster.yard(&["rehearse", &right]).run_ok().assert_stderr_has(&["passed: its copy"]);
    failing.wait().assert_stderr_has(&["ended before it saved"]);
    for job in [&right, &wrong] {
        let shown = cluster.yard(&["show", job, "-o", "json"]).run_ok().json();
        assert_eq!((&shown["state"], &shown["attempt"]), (&"Running".into(), &1.into()));
    }
    let listing = cluster.yard(&["ls", "--all"]).run_ok().stdout;
    assert_eq!(listing.matches("rehearsal-").count(), 1, "only the failed copy stays: {listing}");
    let next_command = "next attempt: sh train.sh --resume out/ckpt";
    cluster.yard(&["show", &right]).run_ok().assert_stdout_has(&[next_command]);
}

#[test]
fn a_running_job_is_protected_with_the_saves_that_it_has_made() {
    let cluster = Cluster::start(1);
    let script = r#"[ -e 2.pt ] && exec cat 1.pt 2.pt train.sh $YARD_OUTPUT_MODEL/best
        printf 'one,' > 1.pt; printf 'two,' > 2.pt; printf best > $YARD_OUTPUT_MODEL/best
        echo saved; exec sleep 1000"#;
    let job = submit(&cluster.home, "outputs: [model]", script);
    await_true("the job has saved", || {
        cluster.yard(&["logs", &job]).run().stdout.contains("saved")
    });
    let protection = cluster.yard(&["set", &job, "--checkpoint"]).run_ok();
    protection.assert_stdout_has(&["checkpoint: false -> true"]);
    await_durable_snapshot(&cluster.home, &job, 1);
    cluster.yard(&["requeue", &job]).run_ok();
    cluster.yard(&["wait", &job]).run_ok();
    let logs = cluster.yard(&["logs", &job]).run_ok().stdout;
    assert_eq!(logs.trim_end(), format!("one,two,{script}best"));
}

#[test]
fn an_output_has_no_shard_of_a_save_that_rank_0_deleted_just_before_its_exit() {
    let cluster = Cluster::start(2);
    let script = r#"save() { mkdir -p out/step-$1; printf '\0' > out/step-$1/$YARD_RANK; }
        save 1; until [ -e $YARD_CHECKPOINT_REQUEST ]; do sleep 0.05; done
        save 2; [ $YARD_RANK != 0 ] || rm -r out/step-1"#;
    let fields = "nodes: 2\ncheckpoint: out\noutputs: {model: {path: out}}";
    let job = submit(&cluster.home, fields, script);
    await_durable_snapshot(&cluster.home, &job, 1);
    cluster.yard(&["checkpoint", &job]).run_ok();
    cluster.yard(&["wait", &job]).run_ok();
    cluster.yard(&["files", "get", &format!("{job}:model"), "got"]).run_ok();
    let has = |name: &str| cluster.home.work_dir().join("got").join(name).exists();
    assert_eq!(["step-1", "step-2/0", "step-2/1"].map(has), [false, true, true]);
}

#[test]
fn neither_a_download_nor_a_restore_has_a_shard_of_a_save_that_rank_0_deleted() {
    let cluster = Cluster::start(2);
    let script = r#"[ -z "$YARD_RESUME_FROM" ] || { cd $YARD_RESUME_FROM/..; echo has *; exit; }
        save() { mkdir -p $SAVES/step-$1; printf '\0' > $SAVES/step-$1/$YARD_RANK; }
        finish() { [ $YARD_RANK != 0 ] || { rm -rf $SAVES/step-$2; touch $SAVES/step-$1/DONE; }; }
        save 1; finish 1 0; until [ -e $YARD_CHECKPOINT_REQUEST ]; do sleep 0.05; done
        save 2; finish 2 1; exec sleep 1000"#;
    let cases =
        [("out", "out", "got0/out"), ("{format: step-*/DONE}", "$YARD_CHECKPOINT_DIR", "got1")];
    let jobs = cases.map(|(checkpoint, saves, _)| {
        let fields = format!("nodes: 2\ncheckpoint: {checkpoint}");
        submit(&cluster.home, &fields, &format!("SAVES={saves}\n{script}"))
    });
    for job in &jobs {
        await_durable_snapshot(&cluster.home, job, 1);
        cluster.yard(&["checkpoint", job]).run_ok();
    }
    for (index, (job, (.., saves))) in jobs.iter().zip(cases).enumerate() {
        await_durable_snapshot(&cluster.home, job, 2);
        let download = format!("got{index}");
        cluster.yard(&["files", "get", &format!("{job}:checkpoint"), &download]).run_ok();
        let has = |name: &str| cluster.home.work_dir().join(saves).join(name).exists();
        assert_eq!(["step-1", "step-2/0"].map(has), [false, true], "{saves}");
        cluster.yard(&["cancel", job]).run_ok();
        cluster.yard(&["wait", job]).run();
        let retry = cluster.yard(&["retry", job]).run_ok().stdout;
        cluster.yard(&["wait", retry.trim()]).run_ok();
        let logs = cluster.yard(&["logs", retry.trim()]).run_ok().stdout;
        assert_eq!(logs.matches("has step-2\n").count(), 2, "{logs}");
    }
}

#[test]
fn a_job_that_continues_the_best_trial_gets_its_parameters() {
    let cluster = Cluster::start(1);
    let script = r#"echo "$*"; case $* in *--lr=3*) loss=1;; *) loss=2;; esac
        printf '\0' > weights; yard report loss=$loss"#;
    let search = "search: {lr: [3, 5], depth: [7], metric: loss, goal: min, pass: flags}";
    let search = submit(&cluster.home, &format!("checkpoint: true\n{search}"), script);
    cluster.yard(&["wait", &search]).run_ok();
    let fields = format!("checkpoint: {{path: ., from: '{search}:best'}}\nargs: [--depth, 9]");
    let job = submit(&cluster.home, &fields, script);
    cluster.yard(&["wait", &job]).run_ok();
    assert_eq!(cluster.yard(&["logs", &job]).run_ok().stdout, "--depth 9 --lr=3\n");

    let best = format!("{search}:best");
    let retry =
        cluster.yard(&["retry", &best, "--set", &format!("checkpoint.from={best}")]).run_ok();
    cluster.yard(&["wait", retry.stdout.trim()]).run_ok();
    let logs = cluster.yard(&["logs", retry.stdout.trim()]).run_ok();
    logs.assert_stdout_has(&["--lr=3"]);
    logs.assert_stderr_has(&["resumes from weights"]);
}

#[test]
#[ignore = "waits for several saves to settle"]
fn a_rehearsal_shows_that_a_job_starts_over_and_a_new_job_continues_from_the_kept_snapshot() {
    let cluster = Cluster::start(1);
    let home = &cluster.home;
    let script = r#"step=10
        case "$*" in *--resume*) step=$(($2 + 10)); cat out/step-$YARD_RESUME_STEP;; esac
        [ $YARD_ATTEMPT = 1 ] && [ -z "$1" ] && step=50
        mkdir -p out; printf '\0' > out/step-$step; exec sleep 1000"#;
    let job = submit(home, "checkpoint: {path: out}", script);
    let rehearsal = cluster.yard(&["rehearse", &job, "--in-place"]).run_expecting(1);
    rehearsal
        .assert_stderr_has(&["failed: attempt 2 did not continue from snapshot 1", "resume_args"]);
    cluster.yard(&["why", &job]).run_ok().assert_stdout_has(&["did not continue from snapshot 1"]);
    cluster.yard(&["cancel", &job]).run_ok();
    cluster.yard(&["wait", &job]).run();

    let fields = |step| {
        format!(
            "checkpoint: {{path: out, resume_args: --resume $YARD_RESUME_STEP, from: {job}, \
             from_step: {step}}}"
        )
    };
    let refused = submit(home, &fields(9), script);
    cluster.yard(&["wait", &refused]).run_expecting(125);
    cluster
        .yard(&["why", &refused])
        .run_ok()
        .assert_stdout_has(&["does not keep from_step 9; it keeps: 2, 1"]);
    let continued = submit(home, &fields(1), script);
    cluster
        .yard(&["rehearse", &continued, "--in-place"])
        .run_ok()
        .assert_stderr_has(&["passed: attempt 2 continued"]);
    let listing =
        ["snapshot 2: out/step-70, attempt 2, repeated", "snapshot 1: out/step-60, attempt 1"];
    cluster.yard(&["show", &continued]).run_ok().assert_stdout_has(&listing);

    cluster.yard(&["cancel", &continued]).run_ok();
    cluster.yard(&["wait", &continued]).run();
    let retried = cluster.yard(&["retry", &continued]).run_ok().stdout.trim().to_string();
    await_true("the retry resumes from the newest snapshot", || {
        cluster.yard(&["logs", &retried]).run().stderr.contains("from out/step-70 (snapshot 2)")
    });
}

#[test]
#[ignore = "waits for several saves to settle"]
fn a_snapshot_that_does_not_load_is_replaced_by_the_previous_one() {
    let cluster = Cluster::start(1);
    let script = r#"if [ -e ckpt ]; then grep -aq good ckpt && echo "loaded the good save"; exit; fi
        printf '\0good' > ckpt
        until [ -e $YARD_CHECKPOINT_REQUEST ]; do sleep 0.05; done
        printf '\0corrupt' > ckpt; exec sleep 1000"#;
    let job = submit(&cluster.home, "checkpoint: {path: .}", script);
    await_durable_snapshot(&cluster.home, &job, 1);
    cluster.yard(&["checkpoint", &job]).run_ok();
    await_durable_snapshot(&cluster.home, &job, 2);
    cluster.yard(&["requeue", &job]).run_ok();
    cluster.yard(&["wait", &job]).run_ok();
    let logs = cluster.yard(&["logs", &job]).run_ok();
    logs.assert_stdout_has(&["loaded the good save"]);
    logs.assert_stderr_has(&["attempt 4 resumes from ckpt (snapshot 1), because attempts failed"]);
}

#[test]
#[ignore = "waits for the search of the working directory"]
fn a_model_outside_the_path_causes_a_warning_with_the_line_to_write() {
    let cluster = Cluster::start(1);
    let script = "mkdir output; while sleep 1; do echo weights > output/ckpt.pt; done";
    let job = submit(&cluster.home, "checkpoint: {path: out}", script);
    let without_checkpoint = submit(&cluster.home, "", script);
    await_true("the job without checkpoints has a warning", || {
        let logs = cluster.yard(&["logs", &without_checkpoint]).run();
        logs.stderr.contains("add to the job file: checkpoint: true")
    });
    let why = await_some("the warning", || {
        Some(cluster.yard(&["why", &job]).run_ok())
            .filter(|why| why.stdout.contains("output/ckpt.pt"))
    });
    why.assert_stdout_has(&["write checkpoint: {path: output}"]);
}

#[test]
#[ignore = "waits for a lease to expire"]
fn a_gang_survives_a_power_cut_during_a_save_with_a_late_rank_as_root() {
    let mut hosts = MultiHostCluster::start_with_private_disks(3);
    // Rank 1 saves 4 seconds after rank 0, and never makes its third save.
    let script = r#"if [ -n "$1" ]; then echo "$PWD has" $(cat out/* | tr -d '\0'); exit; fi
        mkdir out; echo $YARD_NODE_NAME
        for step in 1 2 3; do
          sleep $((YARD_RANK * 4))
          [ $YARD_RANK$step = 13 ] || printf '\0rank%s:%s ' $YARD_RANK $step > out/rank$YARD_RANK
          sleep $((10 - YARD_RANK * 4))
        done
        echo interrupted; exec sleep 1000"#;
    let job =
        submit(&hosts.home, "nodes: 2\ncheckpoint: {path: out, resume_args: --resume}", script);
    let logs = await_some("rank 0 has made its third save", || {
        let logs = hosts.yard(&["logs", &job, "--rank", "0"]).run().stdout;
        logs.contains("interrupted").then_some(logs)
    });
    let host = hosts.host_numbers().find(|host| logs.contains(&hosts.node_name(*host)));
    hosts.switch_host_off(host.expect("rank 0 has printed its node"));
    hosts.yard(&["wait", &job]).run_ok();
    let logs = hosts.yard(&["logs", &job]).run_ok();
    let expected = "/run/yard-code/3/2/1/code has rank0:2 rank1:2\n";
    assert_eq!(logs.stdout.matches(expected).count(), 2, "{logs}");
}

#[test]
fn an_unchanged_file_is_copied_once_and_its_damaged_copies_are_skipped_as_root() {
    let hosts = MultiHostCluster::start(2);
    let script = r#"base() { printf '\0'; seq 200000; }
        if [ -e base ]; then base | cmp - base && echo "loaded $(tr -d '\0' < last)"; exit; fi
        base > base; printf '\0first' > last
        until [ -e $YARD_CHECKPOINT_REQUEST ]; do sleep 0.05; done
        printf '\0second' > last; mv base best; cp best base; exec sleep 1000"#;
    let job = submit(&hosts.home, "checkpoint: {path: .}", script);
    let large_archives = || {
        let directories =
            hosts.host_numbers().map(|host| hosts.home.path(&format!("n{host}/agent")));
        let paths = directories.flat_map(|directory| checkpoint_archives(&directory));
        let archives = paths.filter_map(|path| Some((path.metadata().ok()?, path)));
        let large = archives.filter(|(metadata, _)| metadata.len() > 1 << 20);
        large.map(|(metadata, path)| (metadata.ino(), path)).collect::<Vec<_>>()
    };
    await_durable_snapshot(&hosts.home, &job, 1);
    let first_archives = large_archives();
    assert_eq!(first_archives.len(), 2, "the job's node and the replica's have one each");
    hosts.yard(&["checkpoint", &job]).run_ok();
    await_durable_snapshot(&hosts.home, &job, 2);
    let archives = large_archives();
    assert_eq!(archives.len(), 2, "`best` and its copy share the archive of the first snapshot");
    assert!(archives.iter().any(|archive| first_archives.contains(archive)), "it was sent again");

    for (_, path) in archives {
        let mut bytes = fs::read(&path).expect("the test can read the archive");
        *bytes.last_mut().expect("the archive has a file") ^= 1;
        fs::write(path, bytes).expect("the test can write the archive");
    }
    hosts.yard(&["requeue", &job]).run_ok();
    hosts.yard(&["wait", &job]).run_ok();
    assert_eq!(hosts.yard(&["logs", &job]).run_ok().stdout, "loaded second\n");
}

#[test]
#[ignore = "waits for a save to settle"]
fn paths_in_an_image_and_in_the_code_are_restored_as_root() {
    let cluster = Cluster::start(1);
    let home = &cluster.home;
    let layer = Layer::new().directory("app", 0o777).directory("app/run", 0o777);
    let layer = layer.file("app/run/obsolete", 0o666, "image");
    let image = Image::busybox().with_layer(layer).write_layout(&home.work_dir().join("image"));
    let script = r#"if [ -e /app/run/a/ckpt ]; then
          echo $(ls /app/run) $(cat /app/run/a/ckpt out/ckpt | tr -d '\0'); exit
        fi
        rm /app/run/obsolete; mkdir /app/run/a out
        printf '\0image ' > /app/run/a/ckpt; printf '\0code' > out/ckpt; exec sleep 1000"#;
    let job =
        submit(home, &format!("image: '{image}'\ncheckpoint: {{path: [/app/run, out]}}"), script);
    await_durable_snapshot(home, &job, 1);
    cluster.yard(&["requeue", &job]).run_ok();
    cluster.yard(&["wait", &job]).run_ok();
    assert_eq!(cluster.yard(&["logs", &job]).run_ok().stdout, "a image code\n");
}

#[test]
fn a_path_outside_the_jobs_own_copy_is_refused() {
    let cluster = Cluster::start(1);
    let refusal = cluster.yard(&["submit", "--set", "checkpoint.path=out", "--", "true"]).run();
    refusal.assert_stderr_has(&["the job has neither", "add code: ."]);
}

#[test]
fn a_resumed_job_has_all_of_its_numbered_saves() {
    let cluster = Cluster::start(1);
    let script = r"if [ $YARD_ATTEMPT = 2 ]; then echo out/*/model.pkl; exit; fi
        for fold in 0 1 2 3; do mkdir -p out/$fold; printf '\0%s' $fold > out/$fold/model.pkl; done
        exec sleep 1000";
    let job = submit(&cluster.home, "checkpoint: {path: out}", script);
    await_durable_snapshot(&cluster.home, &job, 1);
    cluster.yard(&["requeue", &job]).run_ok();
    cluster.yard(&["wait", &job]).run_ok();
    let logs = cluster.yard(&["logs", &job]).run_ok().stdout;
    assert_eq!(logs, "out/0/model.pkl out/1/model.pkl out/2/model.pkl out/3/model.pkl\n");
}

#[test]
fn a_save_in_place_that_a_stop_interrupts_is_not_resumed() {
    let cluster = Cluster::start(1);
    // The writer is stopped first, and its parent exits after the files have become quiet.
    let script = r#"if [ $YARD_ATTEMPT = 2 ]; then tr -d '\0' < out/w; exit; fi
        mkdir out; printf '\0oldold' > out/w
        until [ -e $YARD_CHECKPOINT_REQUEST ]; do sleep 0.05; done
        (printf '\0new' >&3; echo writing; exec sleep 1000) 3<>out/w &
        trap 'kill $!; sleep 3; exit 143' TERM; wait"#;
    let job = submit(&cluster.home, "checkpoint: {path: out}", script);
    await_durable_snapshot(&cluster.home, &job, 1);
    cluster.yard(&["checkpoint", &job]).run_ok();
    await_true("it writes", || cluster.yard(&["logs", &job]).run().stdout.contains("writing"));
    cluster.yard(&["requeue", &job]).run_ok();
    cluster.yard(&["wait", &job]).run_ok();
    assert_eq!(cluster.yard(&["logs", &job]).run_ok().stdout.trim(), "oldold");
}

#[test]
fn one_word_protects_a_job() {
    let cluster = Cluster::start(1);
    let script = r"if [ -e last ]; then echo resumed; else printf '\0' > last; exec sleep 1000; fi";
    let jobs =
        [("checkpoint: true", None), ("auto_resume: true", None), ("", Some("--checkpoint"))].map(
            |(fields, flag)| {
                write_job(&cluster.home, fields, script);
                cluster.submit(&Vec::from_iter(flag.into_iter().chain(["job.yaml"]))).to_string()
            },
        );
    let unprotected = submit(&cluster.home, "auto_resume: true\ncheckpoint: false", "true");
    assert_eq!(cluster.json(&["show", &unprotected])["has_checkpoints"], false);
    for job in &jobs {
        await_durable_snapshot(&cluster.home, job, 1);
        cluster.yard(&["ls", job]).run_ok().assert_stdout_has(&["CKPT", "yes\n"]);
        cluster.yard(&["requeue", job]).run_ok();
        cluster.yard(&["wait", job]).run_ok();
        assert_eq!(cluster.yard(&["logs", job]).run_ok().stdout, "resumed\n");
    }
}

#[test]
fn a_job_resumes_from_the_commits_to_a_database_that_stays_open() {
    let cluster = Cluster::start(1);
    let script = r#"exec python3 -c '
import os, sqlite3, time
db = sqlite3.connect("state.db")
db.execute("pragma journal_mode=wal")
db.execute("create table if not exists done (step)")
if os.environ["YARD_ATTEMPT"] == "1":
    db.execute("insert into done values (7)")
    db.commit()
    time.sleep(1000)
print(db.execute("select * from done").fetchall())'"#;
    let job = submit(&cluster.home, "checkpoint: {path: .}", script);
    await_durable_snapshot(&cluster.home, &job, 1);
    cluster.yard(&["requeue", &job]).run_ok();
    cluster.yard(&["wait", &job]).run_ok();
    assert_eq!(cluster.yard(&["logs", &job]).run_ok().stdout, "[(7,)]\n");
}
