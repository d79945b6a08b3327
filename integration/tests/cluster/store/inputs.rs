//! Inputs: what nodes cache, and which bytes a coordinator sends for them.

use crate::multi_host::hosts::{COORDINATOR_MACHINE, MultiHostCluster};
use crate::world::{Cluster, SMALL_JOB};
use std::fs;
use std::path::{Path, PathBuf};

const RESOURCES: &str = "resources: {cpus: 0.1, memory: 64MiB}";
/// Writes a file of three chunks, one of one chunk, and small files.
const WRITE_FILES: &str = "head -c 20M /dev/urandom > a; head -c 2M /dev/urandom > b; mkdir small; \
    head -c 300000 /dev/urandom | split -b 1000 - small/; md5sum a b small/* > sums";
const FILES_MIB: f64 = 22.3;
const CHECK_FILES: &str = "cd $YARD_INPUT_X && md5sum --quiet -c sums";

/// Runs a job on the hosts that `fields` select. Returns the MiB that the coordinator has sent.
fn mib_sent_for(hosts: &MultiHostCluster, fields: &str, input: &str, command: &str) -> f64 {
    let mib_before = hosts.sent_mib(COORDINATOR_MACHINE);
    let job_yaml = format!("{RESOURCES}\n{fields}\ninputs: {{x: {input}}}\ncommand: {command}\n");
    hosts.yard_run_command(&job_yaml).run_ok();
    hosts.sent_mib(COORDINATOR_MACHINE) - mib_before
}

/// Runs the job `train`, which writes the output `model`.
fn produce(hosts: &MultiHostCluster, script: &str) {
    let command = format!("cd $YARD_OUTPUT_MODEL; {script}");
    let job_yaml = format!("name: train\n{RESOURCES}\noutputs: [model]\ncommand: {command}\n");
    hosts.yard_run_command(&job_yaml).run_ok();
}

fn cached_segments(agent_directory: &Path) -> Vec<PathBuf> {
    let list = |path: &Path| fs::read_dir(path).into_iter().flatten().flatten().map(|it| it.path());
    let files = list(&agent_directory.join("cache/trees/0")).flat_map(|tree| list(&tree));
    files.filter(|file| !file.ends_with("whole")).collect()
}

#[test]
fn a_node_downloads_only_the_segments_that_it_needs_and_lacks_as_root() {
    let hosts = MultiHostCluster::start(1);
    let source = hosts.home.path("source");
    let source = source.display();
    produce(&hosts, &format!("{WRITE_FILES}; cp -r . {source}"));
    let mib = mib_sent_for(&hosts, "", "'train:model/b'", &format!("cmp $YARD_INPUT_X {source}/b"));
    assert!((2.0..2.5).contains(&mib), "one file: {mib}");
    let mib = mib_sent_for(&hosts, "", "'train:model'", CHECK_FILES);
    assert!((20.0..21.5).contains(&mib), "the other files: {mib}");
    let mib = mib_sent_for(&hosts, "array: 3", "'train:model'", CHECK_FILES);
    assert!(mib < 0.3, "further tasks: {mib}");

    let change = "echo changed | dd of=a bs=1M seek=17 conv=notrunc; md5sum a b small/* > sums";
    produce(&hosts, &format!("cp -r {source}/* .; {change}"));
    let mib = mib_sent_for(&hosts, "", "'train:model'", CHECK_FILES);
    assert!((4.0..5.0).contains(&mib), "the last chunk has changed: {mib}");

    for segment in cached_segments(&hosts.disk(1).join("agent")) {
        let len = segment.metadata().unwrap().len();
        fs::write(segment, vec![0; len as usize]).unwrap();
    }
    let mib = mib_sent_for(&hosts, "", "'train:model'", CHECK_FILES);
    assert!(mib > FILES_MIB, "the cache is damaged: {mib}");
}

#[test]
fn eight_nodes_share_one_copy_even_if_they_start_at_different_times_as_root() {
    let hosts = MultiHostCluster::start(8);
    produce(&hosts, WRITE_FILES);
    let mib =
        ["nodes: 3", "nodes: 8"].map(|it| mib_sent_for(&hosts, it, "'train:model'", CHECK_FILES));
    assert!((1.0..1.2).contains(&((mib[0] + mib[1]) / FILES_MIB)), "{mib:?}");
}

#[test]
fn a_node_leaves_a_dead_peer_for_another_and_a_slow_one_for_the_coordinator_as_root() {
    let hosts = MultiHostCluster::start(4);
    produce(&hosts, WRITE_FILES);
    let copies_sent_for = |host: u8| {
        let place = format!("place: {{only_nodes: [n{host}]}}");
        mib_sent_for(&hosts, &place, "'train:model'", CHECK_FILES) / FILES_MIB
    };
    assert_eq!([1, 2].map(|host| copies_sent_for(host).round()), [1.0, 0.0]);
    // The first choice of n3 is n1.
    hosts.network.block_one_way(hosts.host_machine(3), hosts.host_machine(1));
    assert_eq!(copies_sent_for(3).round(), 0.0);

    // Either of these would need three minutes.
    for host in [2, 3] {
        hosts.network.limit_bandwidth(hosts.host_machine(host), 1);
    }
    assert_eq!(copies_sent_for(4).round(), 1.0);
    let log = fs::read_to_string(hosts.home.path("n4.log")).unwrap();
    assert!(log.contains("it is much slower than the origin"), "{log}");
}

#[test]
fn an_input_may_be_larger_than_the_cache_as_root() {
    let hosts = MultiHostCluster::start_with_settings(2, "cache_size = \"10MiB\"\n");
    produce(&hosts, WRITE_FILES);
    mib_sent_for(&hosts, "nodes: 2", "'train:model'", CHECK_FILES);
    let segments = cached_segments(&hosts.disk(1).join("agent"));
    let cached_bytes: u64 = segments.iter().flat_map(fs::metadata).map(|it| it.len()).sum();
    assert!(cached_bytes < 11 << 20, "{cached_bytes}");
}

#[test]
fn a_checkpoint_is_cached_like_any_other_input_as_root() {
    let hosts = MultiHostCluster::start(1);
    let command = format!(
        "mkdir $YARD_CHECKPOINT_DIR/1; cd $YARD_CHECKPOINT_DIR/1; {WRITE_FILES}; \
         yard report --checkpoint 1 --step 1"
    );
    let job_yaml =
        format!("name: train\n{RESOURCES}\ncheckpoint: {{mode: published}}\ncommand: {command}\n");
    hosts.yard_run_command(&job_yaml).run_ok();
    let check = "cd $YARD_INPUT_X/1 && md5sum --quiet -c sums";
    let copies =
        [(); 2].map(|()| mib_sent_for(&hosts, "", "'train:checkpoint'", check) / FILES_MIB);
    assert_eq!(copies.map(f64::round), [1.0, 0.0]);
}

#[test]
fn an_input_keeps_its_modification_times_links_and_empty_files() {
    let cluster = Cluster::start(1);
    let run = |args: &[&str]| cluster.yard(&[&["run"][..], &SMALL_JOB, args].concat()).run_ok();
    let write = "cd $YARD_OUTPUT_MODEL; mkdir d; echo a > d/old; echo a > new; : > empty; \
        head -c 2M /dev/zero > large; ln -s d/old link; chmod +x new; touch -d @1000 d/old; \
        touch -d @2000 new; touch -d @3000 empty; touch -d @4000 large";
    run(&["--name=train", "--outputs=model", "--", write]);
    let read = "cd $YARD_INPUT_X; stat -Lc '%n %Y %s %a' link new empty large";
    let expected = "link 1000 2 644\nnew 2000 2 755\nempty 3000 0 644\nlarge 4000 2097152 644\n";
    assert_eq!(run(&["--set=inputs.x=train:model", "--", read]).stdout, expected);

    cluster.yard(&["data", "put", "base", "train:model"]).run_ok();
    assert_eq!(run(&["--set=inputs.x={data: base}", "--", read]).stdout, expected);
    assert_eq!(
        run(&["--set=inputs.x={data: base@1/d/old}", "--", "cat $YARD_INPUT_X"]).stdout,
        "a\n"
    );
}

#[test]
#[ignore = "slow: the download must outlast several probes of the coordinator"]
fn nodes_stay_with_their_peers_if_the_coordinator_is_the_bottleneck_as_root() {
    let hosts = MultiHostCluster::start(3);
    produce(&hosts, "for n in 1 2 3 4; do head -c 24M /dev/urandom > $n; done; md5sum * > sums");
    hosts.network.limit_bandwidth(COORDINATOR_MACHINE, 24);
    let copies = mib_sent_for(&hosts, "nodes: 3", "'train:model'", CHECK_FILES) / 96.0;
    assert!(copies < 1.25, "{copies}");
}
