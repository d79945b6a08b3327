//! Managed checkpoints: those of jobs without `checkpoint.dir`, which the cluster copies.
//!
//! The suffix `_as_root` marks a test that needs root.

mod borrowed;
mod formats;
mod large;

use crate::multi_host::hosts::MultiHostCluster;
use crate::world::{COORDINATOR, Cluster, Home, await_some, await_true};
use serde_json::Value;
use std::fs;
use std::path::{Path, PathBuf};

/// Each rank saves its own shard of step 7, and rank 0 reports the checkpoint once all ranks have
/// saved. An attempt that resumes from the checkpoint prints its shards.
const SHARDED_SCRIPT: &str = r#"
    if [ -n "$YARD_RESUME_FROM" ]; then
      echo "resumed $YARD_RESUME_STEP:" $(cat $YARD_RESUME_FROM/*); exit
    fi
    [ $YARD_ATTEMPT = 1 ] || exit 0
    mkdir $YARD_CHECKPOINT_DIR/step-7
    echo shard$YARD_RANK > $YARD_CHECKPOINT_DIR/step-7/$YARD_RANK
    touch saved-$YARD_RANK
    if [ $YARD_RANK = 0 ]; then
      echo $YARD_NODE_NAME > first-node
      until [ $(ls saved-* | wc -l) = $YARD_NUM_NODES ]; do sleep 0.02; done
      yard report --checkpoint step-7 --step 7
    fi
    exec sleep 1000"#;

/// Submits a job that runs `script`, and returns its id. `fields` are extra lines of the job file.
fn submit(home: &Home, fields: &str, script: &str) -> String {
    let lines: String = script.lines().map(|line| format!("  {}\n", line.trim())).collect();
    let job_file =
        format!("resources: {{cpus: 0.1, memory: 64MiB}}\n{fields}\ncommand: |\n{lines}");
    fs::write(home.work_dir().join("job.yaml"), job_file).expect("the disk has free space");
    home.yard(&["submit", "job.yaml"]).run_ok().stdout.trim().into()
}

fn show(home: &Home, job: &str) -> Value {
    home.yard(&["show", job, "-o", "json"]).run_ok().json()
}

fn await_safe_step(home: &Home, job: &str, step: u64) {
    await_true(&format!("step {step} is safe"), || show(home, job)["checkpoint"]["step"] == step);
}

/// The files and subdirectories of a directory.
fn entries_in(directory: &Path) -> Vec<PathBuf> {
    fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path()).collect()
}

/// The complete archives in an agent's data directory, without those that have borrowed files. The
/// largest is last.
pub(crate) fn checkpoint_archives(agent_dir: &Path) -> Vec<PathBuf> {
    let mut paths = entries_in(&agent_dir.join("checkpoints"));
    paths.retain(|path| path.file_name().is_some_and(|name| name.len() == 64));
    paths.sort_by_cached_key(|path| path.metadata().map_or(0, |metadata| metadata.len()));
    paths
}

fn has_output_prefix(path: &Path) -> bool {
    path.file_name().is_some_and(|name| name.to_string_lossy().starts_with("output-"))
}

/// Counts the copies of checkpoint parts that coordinators store anywhere below `directory`. They
/// are stored like output copies, as `output-*.pack`.
fn stored_copy_count(directory: &Path) -> usize {
    let copies = entries_in(directory).into_iter().filter(|path| has_output_prefix(path));
    let count = copies.filter(|path| path.extension().is_some_and(|end| end == "pack")).count();
    let subdirectories = entries_in(directory).into_iter().filter(|path| path.is_dir());
    count + subdirectories.map(|path| stored_copy_count(&path)).sum::<usize>()
}

/// The number of the host that runs rank 0 of [`SHARDED_SCRIPT`].
fn host_of_rank_0(home: &Home) -> u8 {
    let name = fs::read_to_string(home.work_dir().join("first-node")).expect("rank 0 has run");
    name.trim().trim_start_matches('n').parse().expect("hosts are numbered")
}

#[test]
fn a_gang_resumes_from_replicas_on_other_nodes_after_losing_a_node_as_root() {
    let mut hosts = MultiHostCluster::start_with_short_lease(3);
    // Make the coordinator refuse all copies, so that only the nodes have the checkpoint.
    let settings_path = hosts.home.path("m1.toml");
    let settings = fs::read_to_string(&settings_path).expect("the file exists");
    fs::write(&settings_path, settings + "evacuated_mib = 0\n").expect("the test owns the file");
    hosts.kill_coordinator(1);
    hosts.start_coordinator(1);
    hosts.await_coordinators();

    let job = submit(&hosts.home, "nodes: 2\ncheckpoint: {mode: published}", SHARDED_SCRIPT);
    await_safe_step(&hosts.home, &job, 7);
    hosts.switch_host_off(host_of_rank_0(&hosts.home));
    hosts.yard(&["wait", &job]).run_ok();
    let logs = hosts.yard(&["logs", &job]).run_ok();
    assert_eq!(logs.stdout.matches("resumed 7: shard0 shard1\n").count(), 2, "{logs}");
    logs.assert_stderr_has(&["attempt 2 resumes from step-7 (step 7)"]);
    assert_eq!(stored_copy_count(&hosts.home.path("m1/coordinator")), 0);
}

#[test]
fn damaged_copies_on_nodes_are_replaced_by_the_durable_one_as_root() {
    let hosts = MultiHostCluster::start(2);
    let job = submit(&hosts.home, "checkpoint: {mode: published, notice: 0s}", SHARDED_SCRIPT);
    await_safe_step(&hosts.home, &job, 7);
    await_true("the checkpoint is durable", || {
        stored_copy_count(&hosts.home.path("m1/coordinator")) == 1
    });
    for host in hosts.host_numbers() {
        let archives = checkpoint_archives(&hosts.home.path(&format!("n{host}/agent")));
        let [archive] = &archives[..] else { panic!("n{host} has {archives:?}") };
        let mut bytes = fs::read(archive).expect("the test can read the archive");
        *bytes.last_mut().expect("the archive has a file") ^= 1;
        fs::write(archive, bytes).expect("the test can write the archive");
    }
    hosts.yard(&["requeue", &job]).run_ok();
    hosts.yard(&["wait", &job]).run_ok();
    hosts.yard(&["logs", &job]).run_ok().assert_stdout_has(&["resumed 7: shard0\n"]);
}

#[test]
fn a_job_without_any_copy_of_its_checkpoint_starts_from_the_beginning_with_a_note() {
    let cluster = Cluster::start(1);
    let script = r#"echo "start '$*'"
        [ $YARD_ATTEMPT = 1 ] || exit 0
        echo weights > $YARD_CHECKPOINT_DIR/step-3.txt
        exec sleep 1000"#;
    let fields = "checkpoint: {format: step-*.txt, resume_flag: --from}\nretry: {backoff: 0s..0s}";
    let job = submit(&cluster.home, fields, script);
    await_safe_step(&cluster.home, &job, 3);
    cluster.yard(&["suspend", &job]).run_ok();
    await_true("the job has stopped", || show(&cluster.home, &job)["state"] == "Queued");
    delete_checkpoint_copies(&cluster.dev_path(""));
    cluster.kill(COORDINATOR);
    cluster.start_stopped_daemons();
    cluster.yard(&["resume", &job]).run_ok();
    cluster.yard(&["wait", &job]).run_ok();
    let logs = cluster.yard(&["logs", &job]).run_ok();
    logs.assert_stdout_has(&["start ''"]);
    logs.assert_stderr_has(&["starts from the beginning, because no copy of step 3 is reachable"]);
}

/// Deletes the archives of all nodes and the copies of all coordinators below a directory.
fn delete_checkpoint_copies(directory: &Path) {
    for path in entries_in(directory) {
        let is_copy = directory.ends_with("checkpoints") || has_output_prefix(&path);
        if is_copy && path.is_file() {
            fs::remove_file(path).expect("the test can delete the file");
        } else if path.is_dir() && !path.is_symlink() {
            delete_checkpoint_copies(&path);
        }
    }
}

#[test]
fn a_stop_waits_for_the_requested_checkpoint_and_only_three_checkpoints_are_kept() {
    let cluster = Cluster::start(2);
    let script = r#"step=$((YARD_RESUME_STEP + 1))
        state=$(cat ${YARD_RESUME_FROM:-/dev/null})
        echo "attempt $YARD_ATTEMPT has" $state "in $YARD_CHECKPOINT_DIR"
        until [ -e $YARD_CHECKPOINT_REQUEST ]; do sleep 0.02; done
        echo state$step > $YARD_CHECKPOINT_DIR/state-$step
        yard report --checkpoint state-$step --step $step"#;
    let job = submit(&cluster.home, "checkpoint: {mode: published}", script);
    for attempt in 1..=5 {
        let state = if attempt == 1 { String::new() } else { format!(" state{}", attempt - 1) };
        let expected_line = format!("attempt {attempt} has{state} in ");
        let logs = await_some(&format!("attempt {attempt} has started"), || {
            let logs = cluster.yard(&["logs", &job]).run().stdout;
            logs.contains(&format!("attempt {attempt} has")).then_some(logs)
        });
        assert!(logs.contains(&expected_line), "{logs}");
        cluster.yard(&["requeue", &job]).run_ok();
    }
    await_safe_step(&cluster.home, &job, 5);
    // Each checkpoint has one part, and the only coordinator stores one copy of it.
    await_true("older checkpoints are deleted", || stored_copy_count(&cluster.dev_path("")) == 3);
}

#[test]
fn each_task_has_its_own_checkpoint_even_if_it_fails_right_after_saving() {
    let cluster = Cluster::start(2);
    let script = r#"cd $YARD_CHECKPOINT_DIR
        if [ $YARD_ATTEMPT = 2 ]; then echo $YARD_TASK_INDEX: $(ls) $(cat "$2"/DONE); exit; fi
        mkdir s-1 s-2 s-3
        echo task$YARD_TASK_INDEX | tee s-1/DONE > s-2/DONE
        echo settings > config.txt
        exit 1"#;
    let fields = "array: 0-1\nretry: {user: 1, backoff: 0s..0s}\n\
                  checkpoint: {format: s-*/DONE, resume_flag: --from}\nskip_checks: [arguments]";
    let job = submit(&cluster.home, fields, script);
    cluster.yard(&["wait", &job]).run_ok();
    for task in 0..2 {
        let logs = cluster.yard(&["logs", &format!("{job}[{task}]")]).run_ok();
        assert_eq!(logs.stdout, format!("{task}: config.txt s-1 s-2 task{task}\n"));
    }
}

#[test]
fn a_checkpoint_that_the_cluster_would_not_copy_is_refused() {
    let cluster = Cluster::start(1);
    let script = "touch elsewhere\nyard report --checkpoint $PWD/elsewhere --step 1";
    let job = submit(&cluster.home, "checkpoint: {mode: published}", script);
    cluster.yard(&["wait", &job]).run_expecting(1);
    cluster.yard(&["logs", &job]).run_ok().assert_stderr_has(&["is not in $YARD_CHECKPOINT_DIR"]);

    for (field, expected_error) in [
        ("checkpoint.dir=s3://bucket/run", "this is a URL, not a path"),
        ("checkpoint.every=1m", "must know when one is complete"),
    ] {
        let refusal = cluster.yard(&["submit", "--set", field, "--", "true"]).run();
        assert_ne!(refusal.exit_code, 0);
        refusal.assert_stderr_has(&[expected_error]);
    }
}
