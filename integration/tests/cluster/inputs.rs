//! Job inputs: they are checked before the job starts, and copied to the node's cache on request.

use crate::multi_host::hosts::Hosts;
use crate::world::gate::Gate;
use crate::world::{Cluster, SMALL, await_true};
use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

fn run(cluster: &Cluster, job_yaml: &str) -> crate::world::yard::Ran {
    fs::write(cluster.home.work().join("job.yaml"), job_yaml).expect("the disk has space");
    cluster.yard(&[&["run"][..], &SMALL, &["job.yaml"]].concat()).run()
}

fn write(path: &Path, text: &str) {
    fs::create_dir_all(path.parent().expect("the path has a parent")).expect("the disk has space");
    fs::write(path, text).expect("the disk has space");
}

#[test]
fn inputs_are_there_or_told_before_anything_runs() {
    let cluster = Cluster::start(1);
    let datasets = cluster.home.path("sets");
    write(&datasets.join("mnist/one"), "1\n");
    let datasets_path = datasets.display();
    let with_input = run(
        &cluster,
        &format!(
            "inputs: {{digits: {datasets_path}/mnist, \
             labels: {{path: {datasets_path}/labels.csv, optional: true}}}}\n\
             command: 'cat $YARD_INPUT_DIGITS/one; echo \"<$YARD_INPUT_LABELS>\"'\n"
        ),
    );
    assert_eq!((with_input.code, &*with_input.out), (0, "1\n<>\n"), "{with_input}");
    let with_typo =
        run(&cluster, &format!("inputs: {{digits: {datasets_path}/minst}}\ncommand: echo ran\n"));
    let expected_error = format!(
        "inputs.digits: {datasets_path}/minst does not exist on node n1; \
         did you mean {datasets_path}/mnist?"
    );
    assert_ne!(with_typo.code, 0);
    with_typo.says(&[&expected_error, "InputMissing"]);
    assert_eq!(with_typo.out, "");
}

#[test]
fn a_copy_is_made_once_and_anew_when_its_source_has_changed() {
    let cluster = Cluster::start(1);
    let datasets = cluster.home.path("sets");
    write(&datasets.join("a/one"), "1\n");
    let job_yaml = format!(
        "inputs: {{sets: {{path: {}, cache: true}}}}\n\
         command: 'cat $YARD_INPUT_SETS/a/one; echo $YARD_INPUT_SETS'\n",
        datasets.display()
    );
    let first_run = run(&cluster, &job_yaml);
    assert!(
        first_run.out.starts_with("1\n") && first_run.out.contains("/cache/inputs/"),
        "{first_run}"
    );
    // The copy's path depends only on the source, so only the inode reveals a second copy.
    let inode_of_copy = || {
        let copy_path = first_run.out.lines().nth(1).expect("the job prints the copy's path");
        fs::metadata(copy_path).expect("the copy remains cached").ino()
    };
    let first_inode = inode_of_copy();
    assert_eq!(run(&cluster, &job_yaml).out, first_run.out);
    assert_eq!(inode_of_copy(), first_inode, "the input is copied once");
    write(&datasets.join("a/one"), "another\n");
    let stdout_after_change = run(&cluster, &job_yaml).out;
    assert!(
        stdout_after_change.starts_with("another\n")
            && stdout_after_change.contains("/cache/inputs/"),
        "{stdout_after_change}"
    );
}

#[test]
fn jobs_go_where_a_copy_is_while_there_is_room() {
    const BYTES: u64 = 70 << 20;
    let cluster = Cluster::start(3);
    let dataset = cluster.home.path("sets");
    fs::write(&dataset, vec![7; BYTES as usize]).expect("the disk has space");
    let node_of_job = |extra_fields: &str| {
        let inputs = format!("inputs: {{sets: {{path: {}, cache: true}}}}", dataset.display());
        run(&cluster, &format!("{inputs}\ncommand: echo $YARD_NODE_NAME\n{extra_fields}")).out
    };
    assert_eq!(node_of_job("place: {only_nodes: n3}"), "n3\n");
    await_true("the leader knows of the copy", || {
        cluster.json(&["node", "show", "n3"])["kept_bytes"].as_u64() >= Some(BYTES)
    });
    // The nodes are identical, and a job without inputs is placed on the first one.
    assert_eq!(run(&cluster, "command: echo $YARD_NODE_NAME\n").out, "n1\n");
    assert_eq!([node_of_job(""), node_of_job("")], ["n3\n", "n3\n"]);
    let gate = Gate::new(&cluster, "whole");
    gate.submit(&cluster, &["--set", "exclusive=true", "--set", "place.only_nodes=n3"]);
    gate.starts(0, 1);
    assert_eq!(node_of_job(""), "n1\n");
    gate.open(0);
}

/// A custom mount program. It mounts a tmpfs that holds a copy of the volume's source directory.
const COPIES: &str = r#"#!/bin/sh
# Jobs start as soon as the mount appears, so the files are copied before that.
staged="$(mktemp -d -p "$(dirname "$0")")"
mount -t tmpfs -o nosuid,nodev,mode=755 tmpfs "$staged" &&
  cp -a "$YARD_VOLUME_SOURCE/." "$staged" &&
  mount --bind "$staged" "$1" && umount "$staged"
"#;

/// A cached input, as a job sees it.
#[derive(Debug, PartialEq, Eq)]
struct InputCopy {
    content: String,
    inode: String,
    path: String,
}

#[test]
fn a_copy_from_a_public_volume_is_for_all_accounts_as_root() {
    let directory = tempfile::tempdir().expect("a directory can be created");
    let program = directory.path().join("mount-copy");
    let datasets = directory.path().join("sets");
    write(&program, COPIES);
    write(&datasets.join("open/one"), "1\n");
    write(&datasets.join("closed/one"), "2\n");
    let set_mode = |path: &Path, mode| {
        fs::set_permissions(path, Permissions::from_mode(mode)).expect("the test owns the path");
    };
    set_mode(directory.path(), 0o755);
    set_mode(&program, 0o755);
    set_mode(&datasets.join("closed/one"), 0o600);
    let settings = format!("volume_programs = [\"copy={}\"]\n", program.display());
    let hosts = Hosts::start_with(1, &settings);
    let source = datasets.display().to_string();
    let create = ["mount", "create", "sets", "custom", &source, "-O", "program=copy"];
    hosts.yard(&[&create[..], &["--read-only", "--public"]].concat()).ok();
    let read_input = |path: &str| {
        let job_yaml = format!(
            "resources: {{cpus: 0.1, memory: 64MiB}}\nretry: none\nworkdir: /\n\
             mounts: [{{name: sets, path: data}}]\n\
             inputs: {{sets: {{path: data/{path}, cache: true}}}}\n\
             command: id -u; cat $YARD_INPUT_SETS/one; stat -c %i $YARD_INPUT_SETS; \
             echo $YARD_INPUT_SETS\n"
        );
        let stdout = hosts.run(&job_yaml).ok().out;
        let lines: Vec<String> = stdout.lines().map(str::to_string).collect();
        let [uid, content, inode, path] = <[String; 4]>::try_from(lines).expect(&stdout);
        (uid, InputCopy { content, inode, path })
    };
    let (root_uid, public_copy) = read_input("open");
    assert!(
        public_copy.content == "1" && public_copy.path.contains("/cache/public/"),
        "{public_copy:?}"
    );
    let (_, private_copy) = read_input("closed");
    assert!(
        private_copy.content == "2" && private_copy.path.contains("/cache/inputs/0/"),
        "{private_copy:?}"
    );
    let users = hosts.yard(&["user", "ls", "-o", "json"]).ok().json();
    let user = users["items"][0]["name"].as_str().expect("a user has a name").to_string();
    hosts.yard(&["user", "set", &user, "--unix", "nobody"]).ok();
    for subdirectory in ["", "n1"] {
        set_mode(&hosts.home.path(subdirectory), 0o711);
    }
    let (nobody_uid, copy_for_nobody) = read_input("open");
    assert_ne!(nobody_uid, root_uid);
    assert_eq!(copy_for_nobody, public_copy, "both accounts read the same copy");
    // An account other than root reads the output of another job, which root has downloaded.
    let small_job_fields = "resources: {cpus: 0.1, memory: 64MiB}\nretry: none\nworkdir: /\n";
    hosts
        .run(&format!("{small_job_fields}outputs: [m]\ncommand: echo 3 > $YARD_OUTPUT_M/w\n"))
        .ok();
    let consumer_yaml =
        format!("{small_job_fields}inputs: {{m: 'last:m'}}\ncommand: cat $YARD_INPUT_M/w\n");
    assert_eq!(hosts.run(&consumer_yaml).ok().out, "3\n");
}
