//! A node sends large files straight from the job's directory, and copies them only if it must.

use super::{await_safe_step, checkpoint_archives, entries_in, show, submit};
use crate::multi_host::hosts::MultiHostCluster;
use crate::world::await_true;
use std::fs;
use std::os::unix::fs::MetadataExt;

/// Saves 24 MiB, and overwrites them in place once the file `go` exists.
const SCRIPT: &str = r#"
    work=$PWD; cd $YARD_CHECKPOINT_DIR
    if [ -n "$YARD_RESUME_FROM" ]; then cd $YARD_RESUME_FROM; exec md5sum -c sums; fi
    mkdir step-1; cd step-1; head -c 24M /dev/urandom > weights; md5sum weights > sums
    yard report --checkpoint step-1 --step 1
    until [ -e $work/go ]; do sleep 0.02; done
    dd if=/dev/zero of=weights bs=1M count=24 conv=notrunc; touch $work/overwritten
    exec sleep 1000"#;

/// Runs [`SCRIPT`] on the first host.
fn start_job(hosts: &MultiHostCluster) -> String {
    submit(
        &hosts.home,
        "place: {only_nodes: [n1]}\ncheckpoint: {mode: published, notice: 0s}",
        SCRIPT,
    )
}

/// The disk space of the first host's archives.
fn archive_mib(hosts: &MultiHostCluster) -> u64 {
    let archives = entries_in(&hosts.disk(1).join("agent/checkpoints"));
    archives.iter().flat_map(fs::metadata).map(|it| it.blocks() * 512).sum::<u64>() >> 20
}

fn overwrite(hosts: &MultiHostCluster) {
    fs::write(hosts.home.work_dir().join("go"), "").expect("the disk has free space");
    await_true("the job has written", || hosts.home.work_dir().join("overwritten").exists());
}

fn assert_resumes_intact(hosts: &MultiHostCluster, job: &str) {
    hosts.yard(&["requeue", job]).run_ok();
    hosts.yard(&["wait", job]).run_ok();
    hosts.yard(&["logs", job]).run_ok().assert_stdout_has(&["weights: OK"]);
}

#[test]
fn a_save_is_not_written_again_and_may_be_overwritten_once_it_is_durable_as_root() {
    let hosts = MultiHostCluster::start(2);
    let job = start_job(&hosts);
    await_true("the checkpoint is durable", || {
        show(&hosts.home, &job)["managed_checkpoints"]["durable_step"] == 1
    });
    assert_eq!(archive_mib(&hosts), 0);
    overwrite(&hosts);
    assert_resumes_intact(&hosts, &job);
}

#[test]
fn a_file_that_is_overwritten_while_it_is_sent_is_copied_first_as_root() {
    let hosts = MultiHostCluster::start(2);
    let machine = hosts.host_machine(1);
    hosts.network.limit_bandwidth(machine, 40);
    let job = start_job(&hosts);
    await_true("the transfer has begun", || hosts.sent_mib(machine) > 2.0);
    overwrite(&hosts);
    await_safe_step(&hosts.home, &job, 1);
    let archives = checkpoint_archives(&hosts.disk(1).join("agent"));
    assert_eq!(archives.len(), 2, "one for the weights, and one for the other files");
    assert_resumes_intact(&hosts, &job);
}

#[test]
fn a_restarted_agent_continues_to_send_the_job_s_files_as_root() {
    let hosts = MultiHostCluster::start(2);
    let machine = hosts.host_machine(1);
    hosts.network.limit_bandwidth(machine, 40);
    let job = start_job(&hosts);
    await_true("the transfer has begun", || hosts.sent_mib(machine) > 2.0);
    let agent = hosts.agent(1);
    agent.kill();
    agent.await_exit();
    await_safe_step(&hosts.home, &job, 1);
    overwrite(&hosts);
    assert_resumes_intact(&hosts, &job);
}
