//! What a job takes along from where it is submitted, as people type and save it.

use crate::world::{Cluster, SMALL};
use std::fs;
use std::os::unix::fs::PermissionsExt;

#[test]
fn values_and_scripts_run_as_they_were_meant() {
    let cluster = Cluster::start(1);
    let work = cluster.home.work();
    let write = |name: &str, text: &str| fs::write(work.join(name), text).expect("there is room");
    let read = |name: &str| fs::read_to_string(work.join(name)).unwrap_or_default();

    // A value is no program.
    write("names.csv", "name\n$(echo X)\n");
    let script = "echo \"${YARD_PARAM_NAME}\" > value.txt";
    let words = ["run", "--each", "names.csv", "--", "bash", "-c", script];
    cluster.yard(&[&words[..1], &SMALL, &words[1..]].concat()).ok();
    assert_eq!(read("value.txt"), "$(echo X)\n");

    // As an editor on Windows saves it.
    write("a.sh", "\u{feff}#!/bin/bash\r\n#YARD resources.cpus=0.1\r\necho a > result.txt\r\n");
    let ran = cluster.yard(&["run", "a.sh"]).ok();
    assert_eq!((read("result.txt").as_str(), ran.out.as_str()), ("a\n", ""), "{ran}");

    // Relative paths count from where they are typed.
    fs::create_dir(work.join("sub")).expect("there is room");
    let words = [&["run"][..], &SMALL, &["--workdir", "sub", "--", "pwd"]].concat();
    assert!(cluster.yard(&words).ok().out.ends_with("/sub\n"));
}

#[test]
fn what_would_be_lost_is_refused_with_what_to_write() {
    let cluster = Cluster::start(1);
    let work = cluster.home.work();
    let job = "command: |\n  cd /tmp\n  echo hello\n";
    fs::write(work.join("job.yaml"), job).expect("there is room");
    let ran = cluster.yard(&["run", "job.yaml", "--", "--lr", "0.1"]).exits(64);
    ran.says(&["none of them uses its arguments: --lr 0.1", "echo hello \"$@\""]);

    let gone = ["sh", "-c", "mkdir gone && cd gone && rmdir ../gone && exec \"$@\"", "sh"];
    let ran = cluster.yard(&["submit", "--", "true"]).within(&gone).exits(64);
    ran.says(&["was removed", "--workdir"]);
    let words = ["submit", "--workdir", "/", "--", "true"];
    cluster.yard(&words).within(&gone).ok();
}

#[test]
fn an_active_virtual_environment_is_taken_along() {
    let cluster = Cluster::start(1);
    let venv = cluster.home.path("venv");
    let bin = cluster.home.path("venv/bin");
    fs::create_dir_all(&bin).expect("there is room");
    fs::write(bin.join("mine"), "#!/bin/sh\necho mine\n").expect("there is room");
    let mode = fs::Permissions::from_mode(0o755);
    fs::set_permissions(bin.join("mine"), mode).expect("it is ours");
    let words = [&["run"][..], &SMALL, &["--", "mine"]].concat();
    let ran = cluster.yard(&words).env("VIRTUAL_ENV", &venv).ok();
    assert_eq!((ran.out.as_str(), ran.err.contains("virtual")), ("mine\n", false), "{ran}");

    let words = [&["run"][..], &SMALL, &["--", "python3", "-c", "import nothing"]].concat();
    let ran = cluster.yard(&words).env("VIRTUAL_ENV", &venv.join("other")).exits(1);
    ran.says(&["is not on node n1: the node's own programs run instead"]);
    let why = cluster.yard(&["why", "1"]).ok();
    assert!(why.out.contains("is not on node n1"), "{why}");
}
