//! What jobs read: looked for before they start, and copied to the node where they ask for that.

use crate::multi_host::hosts::Hosts;
use crate::world::gate::Gate;
use crate::world::{Cluster, SMALL, await_true};
use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

fn run(cluster: &Cluster, job: &str) -> crate::world::yard::Ran {
    fs::write(cluster.home.work().join("job.yaml"), job).expect("there is room");
    cluster.yard(&[&["run"][..], &SMALL, &["job.yaml"]].concat()).run()
}

fn write(path: &Path, text: &str) {
    fs::create_dir_all(path.parent().expect("it is in a directory")).expect("there is room");
    fs::write(path, text).expect("there is room");
}

#[test]
fn inputs_are_there_or_told_before_anything_runs() {
    let cluster = Cluster::start(1);
    let sets = cluster.home.path("sets");
    write(&sets.join("mnist/one"), "1\n");
    let at = sets.display();
    let found = run(
        &cluster,
        &format!(
            "inputs: {{digits: {at}/mnist, labels: {{path: {at}/labels.csv, optional: true}}}}\n\
             command: 'cat $YARD_INPUT_DIGITS/one; echo \"<$YARD_INPUT_LABELS>\"'\n"
        ),
    );
    assert_eq!((found.code, &*found.out), (0, "1\n<>\n"), "{found}");
    let missed = run(&cluster, &format!("inputs: {{digits: {at}/minst}}\ncommand: echo ran\n"));
    let why =
        format!("inputs.digits: {at}/minst does not exist on node n1; did you mean {at}/mnist?");
    assert_ne!(missed.code, 0);
    missed.says(&[&why, "InputMissing"]);
    assert_eq!(missed.out, "");
}

#[test]
fn a_copy_is_made_once_and_anew_when_its_source_has_changed() {
    let cluster = Cluster::start(1);
    let sets = cluster.home.path("sets");
    write(&sets.join("a/one"), "1\n");
    let job = format!(
        "inputs: {{sets: {{path: {}, cache: true}}}}\n\
         command: 'cat $YARD_INPUT_SETS/a/one; echo $YARD_INPUT_SETS'\n",
        sets.display()
    );
    let first = run(&cluster, &job);
    assert!(first.out.starts_with("1\n") && first.out.contains("/cache/inputs/"), "{first}");
    // The path follows from the source, also if it is copied again.
    let made = || {
        let copy = first.out.lines().nth(1).expect("it names the copy");
        fs::metadata(copy).expect("it stays").ino()
    };
    let inode = made();
    assert_eq!(run(&cluster, &job).out, first.out);
    assert_eq!(made(), inode, "it is copied once");
    write(&sets.join("a/one"), "another\n");
    let changed = run(&cluster, &job).out;
    assert!(changed.starts_with("another\n") && changed.contains("/cache/inputs/"), "{changed}");
}

#[test]
fn jobs_go_where_a_copy_is_while_there_is_room() {
    const BYTES: u64 = 70 << 20;
    let cluster = Cluster::start(3);
    let sets = cluster.home.path("sets");
    fs::write(&sets, vec![7; BYTES as usize]).expect("there is room");
    let job = |rest: &str| {
        let inputs = format!("inputs: {{sets: {{path: {}, cache: true}}}}", sets.display());
        run(&cluster, &format!("{inputs}\ncommand: echo $YARD_NODE_NAME\n{rest}")).out
    };
    assert_eq!(job("place: {only_nodes: n3}"), "n3\n");
    await_true("the leader knows of the copy", || {
        cluster.json(&["node", "show", "n3"])["kept_bytes"].as_u64() >= Some(BYTES)
    });
    // The machines are alike, and jobs without inputs begin with the first.
    assert_eq!(run(&cluster, "command: echo $YARD_NODE_NAME\n").out, "n1\n");
    assert_eq!([job(""), job("")], ["n3\n", "n3\n"]);
    let gate = Gate::new(&cluster, "whole");
    gate.submit(&cluster, &["--set", "exclusive=true", "--set", "place.only_nodes=n3"]);
    gate.starts(0, 1);
    assert_eq!(job(""), "n1\n");
    gate.open(0);
}

/// A program of a node that mounts a volume: memory with what lies at its source.
const COPIES: &str = r#"#!/bin/sh
# Jobs start as soon as the mount appears, so the files are copied before that.
staged="$(mktemp -d -p "$(dirname "$0")")"
mount -t tmpfs -o nosuid,nodev,mode=755 tmpfs "$staged" &&
  cp -a "$YARD_VOLUME_SOURCE/." "$staged" &&
  mount --bind "$staged" "$1" && umount "$staged"
"#;

#[test]
fn a_copy_from_a_public_volume_is_for_all_accounts_as_root() {
    let folder = tempfile::tempdir().expect("a folder can be made");
    let program = folder.path().join("mount-copy");
    let sets = folder.path().join("sets");
    write(&program, COPIES);
    write(&sets.join("open/one"), "1\n");
    write(&sets.join("closed/one"), "2\n");
    let mode = |path: &Path, mode| {
        fs::set_permissions(path, Permissions::from_mode(mode)).expect("it is ours");
    };
    mode(folder.path(), 0o755);
    mode(&program, 0o755);
    mode(&sets.join("closed/one"), 0o600);
    let settings = format!("volume_programs = [\"copy={}\"]\n", program.display());
    let hosts = Hosts::start_with(1, &settings);
    let source = sets.display().to_string();
    let create = ["mount", "create", "sets", "custom", &source, "-O", "program=copy"];
    hosts.yard(&[&create[..], &["--read-only", "--public"]].concat()).ok();
    let read = |path: &str| {
        let job = format!(
            "resources: {{cpus: 0.1, memory: 64MiB}}\nretry: none\nworkdir: /\n\
             mounts: [{{name: sets, path: data}}]\n\
             inputs: {{sets: {{path: data/{path}, cache: true}}}}\n\
             command: id -u; cat $YARD_INPUT_SETS/one; stat -c %i $YARD_INPUT_SETS; \
             echo $YARD_INPUT_SETS\n"
        );
        let out = hosts.run(&job).ok().out;
        let lines: Vec<String> = out.lines().map(str::to_string).collect();
        assert_eq!(lines.len(), 4, "{out}");
        (lines[0].clone(), lines[1..].to_vec())
    };
    let (root, first) = read("open");
    assert!(first[0] == "1" && first[2].contains("/cache/public/"), "{first:?}");
    let own = read("closed").1;
    assert!(own[0] == "2" && own[2].contains("/cache/inputs/0/"), "{own:?}");
    let users = hosts.yard(&["user", "ls", "-o", "json"]).ok().json();
    let user = users["items"][0]["name"].as_str().expect("it has a name").to_string();
    hosts.yard(&["user", "set", &user, "--unix", "nobody"]).ok();
    for part in ["", "n1"] {
        mode(&hosts.home.path(part), 0o711);
    }
    let (nobody, second) = read("open");
    assert_ne!(nobody, root);
    assert_eq!(second, first, "it is the same copy");
    // An account other than root reads the output of another job, which root has downloaded.
    let small = "resources: {cpus: 0.1, memory: 64MiB}\nretry: none\nworkdir: /\n";
    hosts.run(&format!("{small}outputs: [m]\ncommand: echo 3 > $YARD_OUTPUT_M/w\n")).ok();
    let next = format!("{small}inputs: {{m: 'last:m'}}\ncommand: cat $YARD_INPUT_M/w\n");
    assert_eq!(hosts.run(&next).ok().out, "3\n");
}
