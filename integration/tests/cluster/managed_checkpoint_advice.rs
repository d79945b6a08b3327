//! The status, warnings and hints that users see for managed checkpoints.

use crate::world::yard::CommandResult;
use crate::world::{COORDINATOR, Cluster, await_some};
use serde_json::json;
use std::fs;

/// Writes `job.yaml`, for a job that runs a shell script.
fn write_job(cluster: &Cluster, fields: &str, script: &str) {
    let lines: String = script.lines().map(|line| format!("  {}\n", line.trim())).collect();
    let yaml = format!("resources: {{cpus: 0.1, memory: 64MiB}}\n{fields}\ncommand: |\n{lines}");
    write_file(cluster, "job.yaml", &yaml);
}

fn write_file(cluster: &Cluster, name: &str, text: &str) {
    fs::write(cluster.home.work_dir().join(name), text).expect("the disk has free space");
}

fn run_ok(cluster: &Cluster, args: &[&str]) -> CommandResult {
    cluster.yard(args).run_ok()
}

#[test]
fn show_and_why_name_the_safe_step_and_its_copies() {
    let cluster = Cluster::start(1);
    let script = "cd $YARD_CHECKPOINT_DIR; seq 1000 > s-7
        yard report --checkpoint s-7 --step 7; exec sleep 1000";
    write_job(&cluster, "checkpoint: {mode: published}", script);
    let job = cluster.submit(&["job.yaml"]);
    let status = await_some("step 7 is durable", || {
        let status = cluster.job(job)["managed_checkpoints"].clone();
        (status["durable_step"] == 7).then_some(status)
    });
    for (key, value) in [
        ("safe_step", json!(7)),
        ("copying_step", json!(null)),
        ("nodes", json!(["n1"])),
        ("storage", json!("coordinators")),
        ("warning", json!(null)),
    ] {
        assert_eq!(status[key], value, "{status}");
    }
    assert!(status["size_bytes"].as_u64() > Some(3_800), "{status}");
    let job = job.to_string();
    assert_eq!(cluster.json(&["why", &job])["managed_checkpoints"], status);
    for subcommand in ["show", "why"] {
        run_ok(&cluster, &[subcommand, &job])
            .assert_stdout_has(&["safe: step 7, ", "on n1 and the coordinators"]);
    }
}

#[test]
fn a_checkpoint_that_exceeds_the_quota_is_reported_by_every_command() {
    let cluster = Cluster::start(1);
    let settings_path = cluster.dev_path("coordinator.toml");
    let settings = fs::read_to_string(&settings_path).expect("the path exists");
    // The coordinators' copies of checkpoints count toward the quota for evacuated files.
    fs::write(settings_path, settings + "evacuated_mib = 1\n").expect("a file can be written");
    cluster.kill(COORDINATOR);
    cluster.start_stopped_daemons();
    let script = "cd $YARD_CHECKPOINT_DIR; head -c 2M /dev/urandom > s-7
        yard report --checkpoint s-7 --step 7";
    write_job(&cluster, "checkpoint: {mode: published}", script);
    let warning = [
        "warning: checkpoint: cannot upload the job's last files (step 7) to durable storage",
        "No checkpoint is safe",
    ];
    run_ok(&cluster, &["run", "job.yaml"]).assert_stderr_has(&warning);
    let job = "0";
    run_ok(&cluster, &["wait", job]).assert_stderr_has(&warning);
    run_ok(&cluster, &["show", job]).assert_stdout_has(&warning);
    run_ok(&cluster, &["why", job]).assert_stdout_has(&warning);
    run_ok(&cluster, &["node", "drain", "n1"])
        .assert_stderr_has(&["n1 has the only copy of a checkpoint of job 0"]);
}

#[test]
fn likely_mistakes_are_reported_at_submission() {
    let cluster = Cluster::start(1);
    let dry_run = |fields: &str| {
        write_job(&cluster, fields, "python3 train.py");
        cluster.yard(&["submit", "--dry-run", "job.yaml"]).run()
    };
    dry_run("checkpoint: huggingface")
        .assert_stderr_has(&["write checkpoint: {format: huggingface}"]);
    dry_run("checkpoint: {dir: 's3://b/ck', format: huggingface}")
        .assert_stderr_has(&["this is a URL, not a path", "omit checkpoint.dir"]);
}

#[test]
fn checkpoints_in_the_working_directory_cause_a_warning() {
    let cluster = Cluster::start(1);
    write_job(&cluster, "checkpoint: {format: s-*}\ncode: .", "echo weights > s-1");
    run_ok(&cluster, &["run", "job.yaml"]).assert_stderr_has(&[
        "warning: checkpoint: nothing was stored from $YARD_CHECKPOINT_DIR",
        "if these are checkpoints, no attempt resumes from them",
    ]);
}

#[test]
#[ignore = "waits for two searches of the working directory"]
fn a_running_job_without_a_save_is_warned_of_a_model_outside_its_preserved_paths() {
    let cluster = Cluster::start(1);
    let submit = |checkpoint: &str, save: &str| {
        let script = format!("sleep 1; mkdir ck out; {save}; exec sleep 1000");
        write_job(&cluster, &format!("checkpoint: {{{checkpoint}}}\ncode: ."), &script);
        cluster.submit(&["job.yaml"])
    };
    let warnings = |job| cluster.job(job)["warnings"].to_string();
    let saving_job = submit("path: ck", "echo w | tee ck/last.pt > out/model.pt");
    let cases = [
        ("format: huggingface", "out/model.pt, which is outside $YARD_CHECKPOINT_DIR"),
        ("path: ck", "write checkpoint: {path: out}"),
    ];
    for (job, warning) in cases.map(|(it, warning)| (submit(it, "echo w > out/model.pt"), warning))
    {
        await_some(warning, || warnings(job).contains(warning).then_some(()));
    }
    assert!(!warnings(saving_job).contains("outside"), "{}", warnings(saving_job));
}

#[test]
fn why_names_a_saved_file_that_the_format_does_not_match() {
    let cluster = Cluster::start(1);
    let script = "echo weights > $YARD_CHECKPOINT_DIR/snapshot_iter_20.0";
    write_job(&cluster, "checkpoint: {format: snapshot_iter_*}", script);
    run_ok(&cluster, &["run", "job.yaml"]);
    run_ok(&cluster, &["why", "0"]).assert_stdout_has(&[
        "/snapshot_iter_20.0 does not match checkpoint.format (snapshot_iter_*)",
    ]);
}

#[test]
fn a_program_that_needs_a_shared_directory_is_warned_at_its_first_save() {
    let cluster = Cluster::start(2);
    let script = "if [ $YARD_RANK = 0 ]; then mkdir $YARD_CHECKPOINT_DIR/1.orbax-checkpoint-tmp; fi
        until [ -e fail ]; do sleep 0.05; done
        if [ $YARD_RANK = 0 ]; then exec sleep 1000; fi
        LC_ALL=C ls $YARD_CHECKPOINT_DIR/1.orbax-checkpoint-tmp";
    write_job(&cluster, "checkpoint: {mode: published}\nnodes: 2", script);
    let job = cluster.submit(&["job.yaml"]);
    let job_text = job.to_string();
    let warning = "1.orbax-checkpoint-tmp was written by Orbax";
    await_some("the running job has the warning", || {
        cluster.job(job)["warnings"].to_string().contains(warning).then_some(())
    });
    write_file(&cluster, "fail", "");
    let ls_failure_exit_code = 2;
    assert_eq!(cluster.wait(job), ls_failure_exit_code);
    run_ok(&cluster, &["logs", &job_text]).assert_stderr_has(&[warning]);
    run_ok(&cluster, &["why", &job_text])
        .assert_stdout_has(&["a path in $YARD_CHECKPOINT_DIR is missing"]);
}
