//! Volumes that a program of the node mounts, and what is told of a job before it runs.

use super::nothing_is_left;
use crate::multi_host::hosts::Hosts;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;

/// Mounts a tmpfs that lists the settings it received. The list is complete before the mount
/// appears, because jobs start as soon as it does.
const PROGRAM: &str = r#"#!/bin/sh
[ "$YARD_VOLUME_SOURCE" != slow ] || sleep 15
[ "$YARD_VOLUME_SOURCE" != broken ] || { echo "no such thing: $YARD_VOLUME_SOURCE" >&2; exit 1; }
staged="$(dirname "$0")/staged"
mkdir -p "$staged" && mount -t tmpfs -o nosuid,nodev tmpfs "$staged" || exit 1
env | grep ^YARD_VOLUME_ | grep -v SECRET_FILE | sort >"$staged/told"
cat "$YARD_VOLUME_SECRET_FILE" >>"$staged/told"
mount --bind "$staged" "$1" && umount "$staged"
"#;

#[test]
fn a_program_of_the_node_mounts_what_an_operator_describes() {
    let folder = tempfile::tempdir().expect("a folder can be made");
    let program = folder.path().join("mount-memory");
    fs::write(&program, PROGRAM).expect("a file can be written");
    fs::set_permissions(&program, Permissions::from_mode(0o755)).expect("it is ours");
    let settings = format!("volume_programs = [\"memory={}\"]\n", program.display());
    let hosts = Hosts::start_with(1, &settings);
    hosts.yard(&["secret", "set", "key"]).input("open sesame").ok();
    let create = |name: &str, source: &str, program: &str| {
        let program = format!("program={program}");
        let words = ["mount", "create", name, "custom", source, "--secret", "key", "-O", &program];
        hosts.yard(&[&words[..], &["-O", "cache=a b"]].concat()).ok();
    };
    create("data", "some://where", "memory");
    create("broken", "broken", "memory");
    create("other", "x", "juicefs");
    let job =
        |rest: &str| format!("resources: {{cpus: 0.1, memory: 64MiB}}\nretry: none\n{rest}\n");
    let read =
        "command: cat \"$YARD_JOB_MOUNT_ROOT/data/told\"\nmounts: [{name: data, path: data}]";
    let ran = hosts.run(&job(read)).ok();
    assert_eq!(
        ran.out,
        "YARD_VOLUME_GID=0\nYARD_VOLUME_OPTION_cache=a b\nYARD_VOLUME_READ_ONLY=false\n\
         YARD_VOLUME_SOURCE=some://where\nYARD_VOLUME_UID=0\nopen sesame"
    );
    let broken = "command: 'true'\nmounts: [{name: broken, path: data}]";
    hosts.run(&job(broken)).exits(125).says(&["PrepareFailed(Mount)", "no such thing: broken"]);
    nothing_is_left(&hosts, 1, &[]);
    // A mount that takes its time is no server that hangs: the node goes on taking work.
    create("slow", "slow", "memory");
    let place = folder.path().join("slow");
    fs::create_dir(&place).expect("a folder can be made");
    let place = place.display();
    hosts.yard(&["pool", "set", "default", "--mount", &format!("slow:{place}")]).ok();
    let ran = hosts.run(&job(&format!("command: grep SOURCE {place}/told"))).ok();
    assert_eq!(ran.out.trim(), "YARD_VOLUME_SOURCE=slow");
    hosts.yard(&["pool", "set", "default", "--mount="]).ok();

    // What no node can mount is told at submission, with what to do.
    let dry = |text: &str| {
        fs::write(hosts.home.work().join("dry.yaml"), text).expect("a file can be written");
        hosts.yard(&["submit", "--dry-run", "dry.yaml"]).run()
    };
    let told = dry(&job("command: 'true'\nmounts: [{name: other, path: data}]"));
    told.says(&["mount.custom.juicefs", "volume_programs"]);
    // So is what a volume cannot keep.
    hosts.yard(&["mount", "create", "fast", "tmpfs"]).ok();
    let lost = dry(&job("command: 'true'\noutputs: {model: {path: /data/m}}\n\
                         mounts: [{name: fast, path: /data}]"));
    lost.says(&["outputs.model", "in memory, which is deleted with the attempt"]);
    hosts.yard(&["mount", "create", "sets", "s3", "sets", "--read-only"]).ok();
    let lost = dry(&job("command: 'true'\ncheckpoint: /data/run\n\
                         mounts: [{name: sets, path: /data}]"));
    lost.says(&["checkpoint.dir", "that is read-only"]);
    hosts.yard(&["mount", "create", "runs", "s3", "runs"]).ok();
    let noted = dry(&job("command: 'true'\ncheckpoint: /data/run\n\
                          mounts: [{name: runs, path: /data}]"));
    noted.says(&["checkpoint.dir", "a rename copies the whole file"]);
}
