//! Outputs of any size have a copy on another host before their job succeeds, and the store sends
//! and keeps each piece of data once.

use crate::multi_host::hosts::{COORDINATOR_MACHINE, MultiHostCluster};
use crate::world::{COORDINATOR, Cluster, await_true};
use std::fs;
use std::path::Path;
use std::process::Command;

fn submit(hosts: &MultiHostCluster, job_yaml: &str) -> String {
    let job_yaml = format!("resources: {{cpus: 0.1, memory: 128MiB}}\n{job_yaml}");
    fs::write(hosts.home.work_dir().join("job.yaml"), job_yaml).expect("a file can be written");
    hosts.yard(&["submit", "job.yaml"]).run_ok().stdout.trim().into()
}

fn run(hosts: &MultiHostCluster, job_yaml: &str) -> String {
    let job = submit(hosts, job_yaml);
    hosts.yard(&["wait", &job]).run_ok();
    job
}

/// Destroys a host with its disk.
fn lose(hosts: &mut MultiHostCluster, host: u8) {
    hosts.switch_host_off(host);
    await_true("the node is lost", || hosts.node_details(host)["state"] == "Lost");
    hosts.erase_disk(host);
}

/// Checks the files of a directory against its file `sums`.
fn assert_sums_match(directory: &Path) {
    let mut check = Command::new("cksum");
    let output = check.args(["-c", "sums"]).current_dir(directory).output().expect("cksum runs");
    assert!(output.status.success(), "{output:?}");
}

fn assert_downloads_intact(hosts: &MultiHostCluster, command: &[&str]) {
    let directory = tempfile::tempdir().expect("a directory can be created");
    hosts.yard(&[command, &["got"]].concat()).current_dir(directory.path()).run_ok();
    assert_sums_match(&directory.path().join("got"));
}

/// A job whose output `model` has `mib` of random data, and the file `sums`.
fn random_output(mib: u32) -> String {
    format!(
        "outputs: [model]\ncommand: cd $YARD_OUTPUT_MODEL; head -c {mib}M /dev/urandom >w; \
         cksum -a blake2b w >sums\n"
    )
}

fn mib_in(directory: &Path) -> u64 {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.flat_map(|entry| entry.metadata()).map(|metadata| metadata.len()).sum::<u64>() >> 20
}

#[test]
fn a_large_model_a_gang_s_output_and_undeclared_files_outlive_their_nodes() {
    let mut hosts = MultiHostCluster::start_with_short_lease(2);
    let large = run(
        &hosts,
        "outputs: [model]\ncommand: cd $YARD_OUTPUT_MODEL; truncate -s 260M w; echo end >>w; \
         cksum -a blake2b w >sums\n",
    );
    // Only one rank writes, which must not make the other node's part count as lost.
    let gang = run(
        &hosts,
        "nodes: 2\noutputs: [r]\ncommand: test $YARD_RANK = 1 || echo 1 >$YARD_OUTPUT_R/f",
    );
    let undeclared = run(&hosts, "code: .\ncommand: echo 2 >model.pt");
    for host in [1, 2] {
        hosts.switch_host_off(host);
    }
    for host in [1, 2] {
        await_true("the node is lost", || hosts.node_details(host)["state"] == "Lost");
    }
    assert_downloads_intact(&hosts, &["files", "get", &format!("{large}:model")]);
    hosts.yard(&["files", "get", &format!("{gang}:r")]).run_ok();
    assert_eq!(fs::read_to_string(hosts.home.work_dir().join("r/f")).unwrap(), "1\n");
    let text = hosts.yard(&["files", "cat", &format!("{undeclared}:workdir/model.pt")]).run_ok();
    assert_eq!(text.stdout, "2\n");
}

#[test]
fn an_output_that_equals_its_checkpoint_and_its_name_are_stored_once_and_freed_last() {
    let cluster = Cluster::start(1);
    let script = "head -c 20M /dev/urandom | tee $YARD_OUTPUT_MODEL/w \
                  >$YARD_CHECKPOINT_DIR/step-1; yard report --checkpoint step-1 --step 1";
    let flags =
        ["--outputs", "model", "--set", "checkpoint.mode=published", "--set", "logs.keep=1h"];
    let job = cluster.submit(&[&flags[..], &["--", "sh", "-ec", script]].concat());
    assert_eq!(cluster.wait(job), 0);
    let id = job.to_string();
    let output = cluster.json(&["show", &id])["outputs"][0].clone();
    assert!(output["copies"] == 1 && output["copies_until_wall_ms"].is_null(), "{output}");
    let store = cluster.dev_path(COORDINATOR).join("outputs");
    await_true("the checkpoint is durable", || {
        cluster.json(&["data", "usage"])["items"][0]["size_bytes"].as_u64() > Some(40 << 20)
    });
    cluster.yard(&["data", "usage"]).run_ok().assert_stdout_has(&["yard rm 0"]);
    cluster.yard(&["data", "put", "best", &format!("{id}:model")]).run_ok();
    assert_eq!(mib_in(&store), 20);
    let file_count = || fs::read_dir(&store).unwrap().count();
    let count_before = file_count();
    cluster.yard(&["rm", "--yes", &id]).run_ok();
    await_true("the job's copies are deleted", || file_count() <= count_before - 2);
    cluster.yard(&["data", "get", "best"]).run_ok();
    assert_eq!(cluster.home.work_dir().join("best/w").metadata().unwrap().len(), 20 << 20);
    cluster.yard(&["data", "rm", "--yes", "best"]).run_ok();
    await_true("the store is empty", || file_count() == 0);
}

#[test]
fn an_upload_resumes_after_its_coordinator_has_restarted() {
    let mut hosts = MultiHostCluster::start(1);
    let machine = hosts.host_machine(1);
    hosts.network.limit_bandwidth(machine, 100);
    let job = submit(&hosts, &random_output(48));
    await_true("most of the output is sent", || hosts.sent_mib(machine) > 36.0);
    hosts.kill_coordinator(1);
    hosts.start_coordinator(1);
    hosts.yard(&["wait", &job]).run_ok();
    let mib = hosts.sent_mib(machine);
    assert!((48.0..66.0).contains(&mib), "{mib} MiB");
}

#[test]
#[ignore = "slow: the upload takes two minutes"]
fn an_output_is_copied_once_over_a_link_of_one_megabit() {
    let mut hosts = MultiHostCluster::start(1);
    let machine = hosts.host_machine(1);
    hosts.network.limit_bandwidth(machine, 1);
    let job = submit(&hosts, &random_output(12));
    for mib in 1..12 {
        await_true("the upload advances", || hosts.sent_mib(machine) > f64::from(mib));
    }
    hosts.yard(&["wait", &job]).run_ok();
    let mib = hosts.sent_mib(machine);
    assert!(mib < 14.0, "{mib} MiB");
    lose(&mut hosts, 1);
    assert_downloads_intact(&hosts, &["files", "get", &format!("{job}:model")]);
}

#[test]
fn outputs_are_copied_although_their_jobs_exit_on_a_full_disk() {
    let mut hosts = MultiHostCluster::start_with_short_lease(1);
    let signals = hosts.home.path("");
    let command = format!(
        "echo w >$YARD_OUTPUT_R/f; sync $YARD_OUTPUT_R/f; cd {}; touch ready$YARD_TASK_INDEX; \
         until [ -e go ]; do sleep 0.05; done",
        signals.display()
    );
    let job = submit(&hosts, &format!("array: 0-2\noutputs: [r]\ncommand: {command}"));
    await_true("the tasks wait", || {
        (0..3).all(|task| signals.join(format!("ready{task}")).exists())
    });
    let filler = hosts.fill_disk(1);
    fs::write(signals.join("go"), "").unwrap();
    hosts.yard(&["wait", &job]).run_ok();
    drop(filler);
    lose(&mut hosts, 1);
    assert_eq!(
        hosts
            .yard(&["files", "cat", &format!("{job}[0-2]:r/f")])
            .run_ok()
            .stdout
            .matches("w\n")
            .count(),
        3
    );
}

#[test]
fn a_changed_tenth_is_all_that_crosses_each_link_and_any_coordinator_may_be_lost() {
    let mut hosts = MultiHostCluster::start_with_coordinators(3, 1, "");
    hosts.await_coordinators();
    let source = hosts.home.work_dir().join("set");
    fs::create_dir(&source).unwrap();
    let write = |mib: u32| {
        let script = format!(
            "head -c {mib}M /dev/urandom | dd of=w bs=1M conv=notrunc status=none; \
             cksum -a blake2b w >sums"
        );
        assert!(
            Command::new("sh")
                .args(["-ec", &script])
                .current_dir(&source)
                .status()
                .unwrap()
                .success()
        );
    };
    let machines: Vec<u8> =
        hosts.coordinator_ids().map(|id| hosts.coordinator_machine(id)).collect();
    let sent_mib =
        |hosts: &MultiHostCluster| machines.iter().map(|it| hosts.sent_mib(*it)).sum::<f64>();
    write(80);
    hosts.yard(&["data", "put", "set", "set"]).run_ok();
    let mib_before = sent_mib(&hosts);
    assert!(mib_before > 80.0, "one coordinator has sent it to another: {mib_before} MiB");
    write(8);
    hosts.yard(&["data", "put", "set", "set"]).run_ok();
    let mib = sent_mib(&hosts) - mib_before;
    assert!((8.0..12.0).contains(&mib), "{mib} MiB");
    assert_eq!(hosts.coordinator_machine(1), COORDINATOR_MACHINE);
    hosts.kill_coordinator(1);
    assert_downloads_intact(&hosts, &["data", "get", "set"]);
}

#[test]
fn named_data_and_large_outputs_are_restored_from_a_backup_and_from_a_directory() {
    let cluster = Cluster::start(1);
    let script = "cd $YARD_OUTPUT_MODEL; head -c 9M /dev/urandom >w; cksum -a blake2b w >sums";
    let job = cluster.submit(&["--outputs", "model", "--", "sh", "-ec", script]);
    assert_eq!(cluster.wait(job), 0);
    cluster.yard(&["data", "put", "best", &format!("{job}:model")]).run_ok();
    let path = |name: &str| cluster.home.path(name).display().to_string();
    cluster.yard(&["cluster", "snapshot", "save", &path("backup")]).run_ok();
    let data_dir = cluster.dev_path(COORDINATOR);
    for (round, source) in ["backup", "former1"].into_iter().enumerate() {
        cluster.kill(COORDINATOR);
        fs::rename(&data_dir, path(&format!("former{round}"))).unwrap();
        let directory = data_dir.display().to_string();
        let flags = ["--folder", &directory, "--address", &cluster.port.address(), "--yes"];
        cluster.yard(&[&["coordinator", "restore", &path(source)], &flags[..]].concat()).run_ok();
        cluster.start_stopped_daemons();
        cluster.yard(&["data", "get", "best", &path(&format!("got{round}"))]).run_ok();
        assert_sums_match(&cluster.home.path(&format!("got{round}")));
        assert_eq!(mib_in(&data_dir.join("outputs")), 9);
    }
    cluster.yard(&["coordinator", "extract", &path("former0"), "--to", &path("files")]).run_ok();
    let mut named = fs::read_dir(cluster.home.path("files/data")).unwrap();
    assert_sums_match(&named.next().unwrap().unwrap().path());
}
