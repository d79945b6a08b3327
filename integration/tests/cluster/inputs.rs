//! Job inputs: they are checked before the job starts, and copied to the node's cache on request.

use crate::multi_host::hosts::MultiHostCluster;
use crate::world::gate::Gate;
use crate::world::{Cluster, SMALL_JOB, await_true};
use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

fn run_job_file(cluster: &Cluster, job_yaml: &str) -> crate::world::yard::CommandResult {
    fs::write(cluster.home.work_dir().join("job.yaml"), job_yaml).expect("the disk has space");
    cluster.yard(&[&["run"][..], &SMALL_JOB, &["job.yaml"]].concat()).run()
}

fn write_with_parents(path: &Path, text: &str) {
    fs::create_dir_all(path.parent().expect("the path has a parent")).expect("the disk has space");
    fs::write(path, text).expect("the disk has space");
}

#[test]
fn missing_required_input_fails_the_job_before_it_runs() {
    let cluster = Cluster::start(1);
    let datasets = cluster.home.path("sets");
    write_with_parents(&datasets.join("mnist/one"), "1\n");
    let datasets_path = datasets.display();
    let valid_run = run_job_file(
        &cluster,
        &format!(
            "inputs: {{digits: {datasets_path}/mnist, \
             labels: {{path: {datasets_path}/labels.csv, optional: true}}}}\n\
             command: 'cat $YARD_INPUT_DIGITS/one; echo \"<$YARD_INPUT_LABELS>\"'\n"
        ),
    );
    assert_eq!((valid_run.exit_code, &*valid_run.stdout), (0, "1\n<>\n"), "{valid_run}");
    let misspelled_run = run_job_file(
        &cluster,
        &format!("inputs: {{digits: {datasets_path}/minst}}\ncommand: echo ran\n"),
    );
    let expected_error = format!(
        "inputs.digits: {datasets_path}/minst does not exist on node n1; \
         did you mean {datasets_path}/mnist?"
    );
    assert_ne!(misspelled_run.exit_code, 0);
    misspelled_run.assert_stderr_has(&[&expected_error, "InputMissing"]);
    assert_eq!(misspelled_run.stdout, "");
}

#[test]
fn cached_input_is_copied_again_only_when_its_source_changes() {
    let cluster = Cluster::start(1);
    let datasets = cluster.home.path("sets");
    write_with_parents(&datasets.join("a/one"), "1\n");
    let job_yaml = format!(
        "inputs: {{sets: {{path: {}, cache: true}}}}\n\
         command: 'cat $YARD_INPUT_SETS/a/one; echo $YARD_INPUT_SETS'\n",
        datasets.display()
    );
    let first_run = run_job_file(&cluster, &job_yaml);
    assert!(
        first_run.stdout.starts_with("1\n") && first_run.stdout.contains("/cache/inputs/"),
        "{first_run}"
    );
    // A second copy of an unchanged source would get the same path, so only the inode reveals it.
    let inode_of_copy = || {
        let copy_path = first_run.stdout.lines().nth(1).expect("the job prints the copy's path");
        fs::metadata(copy_path).expect("the copy remains cached").ino()
    };
    let first_inode = inode_of_copy();
    assert_eq!(run_job_file(&cluster, &job_yaml).stdout, first_run.stdout);
    assert_eq!(inode_of_copy(), first_inode, "the input must be copied only once");
    write_with_parents(&datasets.join("a/one"), "another\n");
    let stdout_after_change = run_job_file(&cluster, &job_yaml).stdout;
    assert!(
        stdout_after_change.starts_with("another\n")
            && stdout_after_change.contains("/cache/inputs/"),
        "{stdout_after_change}"
    );
}

#[test]
fn jobs_prefer_the_node_with_a_cached_input_while_it_has_capacity() {
    const INPUT_BYTES: u64 = 70 << 20;
    let cluster = Cluster::start(3);
    let dataset = cluster.home.path("sets");
    fs::write(&dataset, vec![7; INPUT_BYTES as usize]).expect("the disk has space");
    let run_and_get_node = |extra_fields: &str| {
        let inputs = format!("inputs: {{sets: {{path: {}, cache: true}}}}", dataset.display());
        run_job_file(&cluster, &format!("{inputs}\ncommand: echo $YARD_NODE_NAME\n{extra_fields}"))
            .stdout
    };
    assert_eq!(run_and_get_node("place: {only_nodes: n3}"), "n3\n");
    await_true("the leader knows of the copy", || {
        let cached_bytes = cluster.json(&["node", "show", "n3"])["kept_bytes"].as_u64();
        cached_bytes >= Some(INPUT_BYTES)
    });
    // The nodes are identical, and a job without inputs is placed on the first one.
    assert_eq!(run_job_file(&cluster, "command: echo $YARD_NODE_NAME\n").stdout, "n1\n");
    assert_eq!([run_and_get_node(""), run_and_get_node("")], ["n3\n", "n3\n"]);
    // Occupy n3 with an exclusive job, which runs until the test opens `gate`.
    let gate = Gate::new(&cluster, "exclusive");
    gate.submit(&cluster, &["--set", "exclusive=true", "--set", "place.only_nodes=n3"]);
    let rank = 0;
    let start_count = 1;
    gate.await_rank_starts(rank, start_count);
    assert_eq!(run_and_get_node(""), "n1\n");
    let exit_code = 0;
    gate.open_with_exit_code(exit_code);
}

/// A custom mount program. It mounts a tmpfs that holds a copy of the volume's source directory.
const MOUNT_COPY_SCRIPT: &str = r#"#!/bin/sh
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
fn accounts_share_one_cached_copy_of_a_public_volume_when_the_agent_runs_as_root() {
    let directory = tempfile::tempdir().expect("a directory can be created");
    let program = directory.path().join("mount-copy");
    let datasets = directory.path().join("sets");
    write_with_parents(&program, MOUNT_COPY_SCRIPT);
    write_with_parents(&datasets.join("open/one"), "1\n");
    write_with_parents(&datasets.join("closed/one"), "2\n");
    let set_mode = |path: &Path, mode| {
        fs::set_permissions(path, Permissions::from_mode(mode)).expect("the test owns the path");
    };
    set_mode(directory.path(), 0o755);
    set_mode(&program, 0o755);
    set_mode(&datasets.join("closed/one"), 0o600);
    let settings = format!("volume_programs = [\"copy={}\"]\n", program.display());
    let hosts = MultiHostCluster::start_with_settings(1, &settings);
    let source = datasets.display().to_string();
    let create_args = ["mount", "create", "sets", "custom", &source, "-O", "program=copy"];
    hosts.yard(&[&create_args[..], &["--read-only", "--public"]].concat()).run_ok();
    let read_input = |path: &str| {
        let job_yaml = format!(
            "resources: {{cpus: 0.1, memory: 64MiB}}\nretry: none\nworkdir: /\n\
             mounts: [{{name: sets, path: data}}]\n\
             inputs: {{sets: {{path: data/{path}, cache: true}}}}\n\
             command: id -u; cat $YARD_INPUT_SETS/one; stat -c %i $YARD_INPUT_SETS; \
             echo $YARD_INPUT_SETS\n"
        );
        let stdout = hosts.yard_run_command(&job_yaml).run_ok().stdout;
        let lines: Vec<String> = stdout.lines().map(str::to_string).collect();
        let [uid, content, inode, path] = <[String; 4]>::try_from(lines).expect(&stdout);
        (uid, InputCopy { content, inode, path })
    };
    let (root_uid, public_copy) = read_input("open");
    assert!(
        public_copy.content == "1" && public_copy.path.contains("/cache/public/"),
        "{public_copy:?}"
    );
    // A copy of a file that not all accounts can read is cached per uid, here root's.
    let (_, private_copy) = read_input("closed");
    assert!(
        private_copy.content == "2" && private_copy.path.contains("/cache/inputs/0/"),
        "{private_copy:?}"
    );
    let users = hosts.yard(&["user", "ls", "-o", "json"]).run_ok().json();
    let user = users["items"][0]["name"].as_str().expect("a user has a name").to_string();
    hosts.yard(&["user", "set", &user, "--unix", "nobody"]).run_ok();
    // Let `nobody` traverse the test's home directory and the node's directory.
    for subdirectory in ["", "n1"] {
        set_mode(&hosts.home.path(subdirectory), 0o711);
    }
    let (nobody_uid, copy_for_nobody) = read_input("open");
    assert_ne!(nobody_uid, root_uid);
    assert_eq!(copy_for_nobody, public_copy, "both accounts must read the same copy");
    // The agent runs as root when it downloads another job's output as an input. A job that runs as
    // `nobody` must still be able to read that input.
    let small_job_fields = "resources: {cpus: 0.1, memory: 64MiB}\nretry: none\nworkdir: /\n";
    hosts
        .yard_run_command(&format!(
            "{small_job_fields}outputs: [m]\ncommand: echo 3 > $YARD_OUTPUT_M/w\n"
        ))
        .run_ok();
    let downstream_job_yaml =
        format!("{small_job_fields}inputs: {{m: 'last:m'}}\ncommand: cat $YARD_INPUT_M/w\n");
    assert_eq!(hosts.yard_run_command(&downstream_job_yaml).run_ok().stdout, "3\n");
}
