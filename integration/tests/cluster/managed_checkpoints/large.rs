//! Checkpoints that are copied in chunks: which bytes cross the network, and long restores.

use super::{await_safe_step, checkpoint_archives, host_of_rank_0, show, submit};
use crate::multi_host::hosts::MultiHostCluster;
use crate::multi_host::soak::add_bucket;
use crate::world::{await_some, await_true};
use std::fs;
use std::os::unix::fs::FileExt;

const MIB: f64 = (1 << 20) as f64;
/// The size of a node's part in [`SCRIPT`]. It has two chunks.
const PART_MIB: f64 = 12.0;

/// Each rank saves a shard, and a small file with its checksum. An attempt that resumes prints the
/// shards that its node has, if they are intact.
const SCRIPT: &str = r#"
    work=$PWD
    if [ -n "$YARD_RESUME_FROM" ]; then
      cd $YARD_RESUME_FROM
      echo "rank $YARD_RANK: $(ls sum-* | wc -l) sums," $(cat sum-* | md5sum -c --ignore-missing)
      exit
    fi
    mkdir $YARD_CHECKPOINT_DIR/step-7; cd $YARD_CHECKPOINT_DIR/step-7
    head -c 12M /dev/urandom > $YARD_RANK; md5sum $YARD_RANK > sum-$YARD_RANK
    cd $work; touch saved-$YARD_RANK
    if [ $YARD_RANK = 0 ]; then
      echo $YARD_NODE_NAME > first-node
      until [ $(ls saved-* | wc -l) = $YARD_NUM_NODES ]; do sleep 0.02; done
      yard report --checkpoint step-7 --step 7
    fi
    exec sleep 1000"#;

/// How much a host has received since it was switched on.
fn received_mib(hosts: &MultiHostCluster, host: u8) -> f64 {
    let path = format!("/proc/{}/net/dev", hosts.agent(host).pid);
    let table = fs::read_to_string(path).expect("the agent runs");
    let (_, counters) = table.split_once("eth0:").expect("the host has a network");
    let bytes = counters.split_whitespace().next().and_then(|bytes| bytes.parse::<f64>().ok());
    bytes.expect("the first counter is the received bytes") / MIB
}

fn await_durable(hosts: &MultiHostCluster, job: &str) {
    await_true("the checkpoint is durable", || {
        !show(&hosts.home, job)["managed_checkpoints"]["durable_step"].is_null()
    });
}

/// Runs a gang on all hosts but the last, and switches off that of rank 0. Returns the logs of the
/// next attempt, and how many parts' worth of bytes each remaining host has received for it.
fn lose_a_host(gang_size: u8, restore: &str) -> (String, Vec<f64>) {
    let mut hosts = MultiHostCluster::start_with_short_lease(gang_size + 1);
    let newcomer = hosts.node_name(gang_size + 1);
    hosts.yard(&["node", "drain", &newcomer]).run_ok();
    let fields = format!("nodes: {gang_size}\ncheckpoint: {{mode: published, restore: {restore}}}");
    let job = submit(&hosts.home, &fields, SCRIPT);
    await_durable(&hosts, &job);
    let lost_host = host_of_rank_0(&hosts.home);
    let others: Vec<u8> = hosts.host_numbers().filter(|host| *host != lost_host).collect();
    let before: Vec<f64> = others.iter().map(|host| received_mib(&hosts, *host)).collect();
    hosts.yard(&["node", "undrain", &newcomer]).run_ok();
    hosts.switch_host_off(lost_host);
    hosts.yard(&["wait", &job]).run_ok();
    let to_parts = |(host, before)| (received_mib(&hosts, host) - before) / PART_MIB;
    let parts = others.into_iter().zip(before).map(to_parts).collect();
    (hosts.yard(&["logs", &job]).run_ok().stdout, parts)
}

fn check_restore_of_all_parts(gang_size: u8) {
    let (logs, parts) = lose_a_host(gang_size, "all");
    assert_eq!(logs.matches(": OK").count(), usize::from(gang_size * gang_size), "{logs}");
    // A survivor has its own part, and one replica.
    let mut expected = vec![f64::from(gang_size - 2); usize::from(gang_size - 1)];
    expected.push(gang_size.into());
    assert_eq!(parts.iter().map(|parts| parts.round()).collect::<Vec<_>>(), expected, "{parts:?}");
}

fn check_restore_of_own_parts(gang_size: u8) {
    let (logs, parts) = lose_a_host(gang_size, "own");
    for rank in 0..gang_size {
        assert!(logs.contains(&format!("rank {rank}: {gang_size} sums, {rank}: OK\n")), "{logs}");
    }
    assert!(parts.iter().sum::<f64>() <= 1.2, "{parts:?}");
}

#[test]
fn after_the_loss_of_a_host_only_its_part_moves_with_restore_own_as_root() {
    check_restore_of_own_parts(3);
}

#[test]
#[ignore = "slow: starts seven hosts twice"]
fn no_survivor_of_six_hosts_fetches_a_chunk_that_it_has_as_root() {
    check_restore_of_all_parts(6);
    check_restore_of_own_parts(6);
}

#[test]
fn a_second_save_sends_only_the_files_that_have_changed_as_root() {
    let hosts = MultiHostCluster::start(2);
    let script = r#"
        if [ -n "$YARD_RESUME_FROM" ]; then cd $YARD_RESUME_FROM; exec md5sum -c sums; fi
        echo $YARD_NODE_NAME > first-node; work=$PWD; cd $YARD_CHECKPOINT_DIR; mkdir step-1
        for file in $(seq 10); do head -c 2M /dev/urandom > step-1/$file; done
        yard report --checkpoint step-1 --step 1
        until [ -e $work/go ]; do sleep 0.02; done
        cp -r step-1 step-2; head -c 2M /dev/urandom > step-2/3
        cp step-2/4 step-2/same-as-4; (cd step-2; md5sum * > sums)
        yard report --checkpoint step-2 --step 2; exec sleep 1000"#;
    let job = submit(&hosts.home, "checkpoint: {mode: published, notice: 0s}", script);
    await_durable(&hosts, &job);
    let replica_host = 3 - host_of_rank_0(&hosts.home);
    let before = received_mib(&hosts, replica_host);
    let sent_mib =
        || [1, 2].map(|host| hosts.sent_mib(hosts.host_machine(host))).iter().sum::<f64>();
    let sent_before = sent_mib();
    fs::write(hosts.home.work_dir().join("go"), "").expect("the disk has free space");
    await_safe_step(&hosts.home, &job, 2);
    let mib = received_mib(&hosts, replica_host) - before;
    assert!((2.0..3.0).contains(&mib), "{mib} of 20 MiB");
    await_true("step 2 is durable", || {
        show(&hosts.home, &job)["managed_checkpoints"]["durable_step"] == 2
    });
    let mib = sent_mib() - sent_before;
    assert!((4.0..6.0).contains(&mib), "{mib} MiB for a replica and an upload of 20 MiB each");
    hosts.yard(&["requeue", &job]).run_ok();
    hosts.yard(&["wait", &job]).run_ok();
    assert_eq!(hosts.yard(&["logs", &job]).run_ok().stdout.matches(": OK").count(), 11);
}

#[test]
#[ignore = "slow: needs an S3 server"]
fn a_changed_tenth_of_a_file_is_all_that_its_node_sends_to_the_bucket_as_root() {
    let mut hosts = MultiHostCluster::start_with_short_lease(1);
    let _bucket = add_bucket(&mut hosts);
    let script = r#"work=$PWD; cd $YARD_CHECKPOINT_DIR
        mkdir s1; head -c 150M /dev/urandom > s1/w; yard report --checkpoint s1 --step 1
        until [ -e $work/go ]; do sleep 0.02; done
        cp -r s1 s2; head -c 15M /dev/urandom | dd of=s2/w bs=1M conv=notrunc
        yard report --checkpoint s2 --step 2; md5sum < s2/w > $work/sum; exec sleep 1000"#;
    let job = submit(&hosts.home, "checkpoint: {mode: published, notice: 0s}", script);
    await_durable(&hosts, &job);
    let sent_before = hosts.sent_mib(hosts.host_machine(1));
    fs::write(hosts.home.work_dir().join("go"), "").expect("the disk has free space");
    await_safe_step(&hosts.home, &job, 2);
    let mib = hosts.sent_mib(hosts.host_machine(1)) - sent_before;
    assert!((15.0..35.0).contains(&mib), "{mib} of 150 MiB");
    hosts.switch_host_off(1);
    hosts.yard(&["files", "get", &format!("{job}:checkpoint/s2/w")]).run_ok();
    let mut check = std::process::Command::new("sh");
    let check = check.args(["-c", "md5sum < w | cmp - sum"]).current_dir(hosts.home.work_dir());
    assert!(check.status().expect("the shell starts").success());
}

#[test]
fn a_damaged_chunk_comes_from_another_copy_as_root() {
    let hosts = MultiHostCluster::start(2);
    let job = submit(&hosts.home, "checkpoint: {mode: published, notice: 0s}", SCRIPT);
    await_durable(&hosts, &job);
    let [origin, replica] = [host_of_rank_0(&hosts.home), 3 - host_of_rank_0(&hosts.home)];
    let archive =
        checkpoint_archives(&hosts.disk(replica).join("agent")).pop().expect("it has one");
    let file = fs::File::options().write(true).open(archive).expect("the test can write it");
    file.write_all_at(&[0; 64], 11 << 20).expect("the disk has free space");
    hosts.yard(&["node", "drain", &hosts.node_name(origin)]).run_ok();
    let before = received_mib(&hosts, replica);
    hosts.yard(&["requeue", &job]).run_ok();
    hosts.yard(&["wait", &job]).run_ok();
    hosts.yard(&["logs", &job]).run_ok().assert_stdout_has(&["rank 0: 1 sums, 0: OK\n"]);
    let mib = received_mib(&hosts, replica) - before;
    assert!((4.0..6.0).contains(&mib), "the second chunk has 4 MiB, but {mib} MiB have moved");
}

#[test]
#[ignore = "slow: limits the coordinator's bandwidth"]
fn a_new_gang_reads_each_part_from_durable_storage_only_once_as_root() {
    let mut hosts = MultiHostCluster::start_with_short_lease(4);
    let job = submit(&hosts.home, "nodes: 4\ncheckpoint: {mode: published}", SCRIPT);
    await_durable(&hosts, &job);
    hosts.network.limit_bandwidth(hosts.coordinator_machine(1), 40);
    for host in hosts.host_numbers() {
        hosts.switch_host_off(host);
        hosts.erase_disk(host);
    }
    // When most nodes are unreachable, the cluster suspects its own network and waits.
    await_true("the nodes are confirmed dead", || {
        hosts.yard(&["node", "confirm-dead", "--yes", "n1", "n2", "n3", "n4"]).run().exit_code == 0
    });
    await_true("the job has lost its nodes", || show(&hosts.home, &job)["state"] == "Queued");
    hosts.host_numbers().for_each(|host| hosts.switch_erased_host_on(host));
    hosts.yard(&["wait", &job]).run_ok();
    assert_eq!(hosts.yard(&["logs", &job]).run_ok().stdout.matches(": OK").count(), 16);
    let parts = hosts.sent_mib(hosts.coordinator_machine(1)) / PART_MIB;
    assert!(parts < 6.0, "the coordinator has sent {parts} parts of a checkpoint of 4");
}

#[test]
#[ignore = "slow: the restore takes longer than the shortest prepare_timeout"]
fn a_slow_restore_shows_progress_keeps_its_chunks_and_does_not_time_out_as_root() {
    let hosts = MultiHostCluster::start(3);
    hosts.yard(&["node", "drain", "n3"]).run_ok();
    let script = r#"cd $YARD_CHECKPOINT_DIR
        if [ -n "$YARD_RESUME_FROM" ]; then cd $YARD_RESUME_FROM; exec md5sum -c sums; fi
        mkdir step-1; cd step-1
        for file in $(seq 120); do head -c 1M /dev/urandom > $file; done
        md5sum * > sums; yard report --checkpoint step-1 --step 1; exec sleep 1000"#;
    let fields = "prepare_timeout: 1s\ncheckpoint: {mode: published, notice: 0s}";
    let job = submit(&hosts.home, fields, script);
    await_durable(&hosts, &job);
    for host in [1, 2] {
        hosts.network.limit_bandwidth(hosts.host_machine(host), 4);
        // With BBR, connections on a link this slow break, and lose the chunks in transit.
        hosts.network.use_reno(hosts.host_machine(host));
        hosts.yard(&["node", "drain", &hosts.node_name(host)]).run_ok();
    }
    hosts.yard(&["node", "undrain", "n3"]).run_ok();
    hosts.yard(&["requeue", &job]).run_ok();
    let why = await_some("the restore shows its rate", || {
        let why = hosts.yard(&["why", &job]).run_ok().stdout;
        why.lines().find(|line| line.contains("/s") && line.contains(" left")).map(String::from)
    });
    assert!(why.contains("preparing on n3: checkpoint [") && why.contains("of 120MiB"), "{why}");
    await_true("a third has arrived", || received_mib(&hosts, 3) > 40.0);
    hosts.yard(&["requeue", &job]).run_ok();
    for mib in [60.0, 90.0, 120.0] {
        await_true("the restore advances", || received_mib(&hosts, 3) > mib);
    }
    hosts.yard(&["wait", &job]).run_ok();
    assert_eq!(show(&hosts.home, &job)["attempt"], 3);
    assert!(received_mib(&hosts, 3) < 155.0, "{} MiB", received_mib(&hosts, 3));
}
