//! `yard data`, the attributes of downloaded files, and the commands that delete stored files.

use crate::world::gate::Gate;
use crate::world::{COORDINATOR, Cluster, SMALL_JOB};
use serde_json::{Value, json};
use std::fs;
use std::io::{self, Read};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::os::unix::fs::MetadataExt;
use std::process::Command;

const MIB: u64 = 1 << 20;

/// Runs a script in the user's directory, and returns its stdout.
fn sh(cluster: &Cluster, script: &str) -> String {
    let mut command = Command::new("sh");
    command.args(["-ec", script]).current_dir(cluster.home.work_dir());
    let output = command.output().expect("sh exists");
    assert!(output.status.success(), "{script}: {output:?}");
    String::from_utf8_lossy(&output.stdout).into()
}

/// Runs a job that must succeed, and returns its logs.
fn run(cluster: &Cluster, flags: &[&str], script: &str) -> String {
    // `--code .` needs a file.
    sh(cluster, "touch train.py");
    cluster.yard(&[&["run"], flags, &SMALL_JOB, &["--", script]].concat()).run_ok().stdout
}

fn column(list: &Value, key: &str) -> Value {
    list["items"].as_array().expect("it is a list").iter().map(|item| item[key].clone()).collect()
}

#[test]
fn each_upload_is_a_version_and_sends_only_changes() {
    let cluster = Cluster::start(1);
    sh(&cluster, "mkdir -p d/empty; head -c 48M /dev/urandom > d/big; echo 1 > d/a; ln -s a d/l");
    let first = cluster.json(&["data", "put", "set", "d"]);
    assert_eq!((&first["version"], &first["sent_bytes"]), (&json!(1), &json!(48 * MIB + 2)));
    let unchanged = cluster.yard(&["data", "put", "set", "d"]).run_ok();
    assert_eq!(unchanged.stdout, "set@1: 3 files, 48MiB; sent 0B\n");
    sh(&cluster, "cp -a d old; echo changed | dd of=d/big conv=notrunc status=none");
    let second = cluster.json(&["data", "put", "set", "d"]);
    assert!((1..=16 * MIB).contains(&second["sent_bytes"].as_u64().unwrap()), "{second}");

    assert_eq!(column(&cluster.json(&["data", "ls"]), "version"), json!([2]));
    assert_eq!(column(&cluster.json(&["data", "show", "set"]), "version"), json!([1, 2]));
    assert_eq!(cluster.json(&["data", "get", "set"])["path"], "set");
    cluster.yard(&["data", "get", "set@1", "first"]).run_ok();
    cluster.yard(&["data", "get", "set@1/l"]).run_ok();
    sh(&cluster, "diff -r d set; diff -r old first; test -L set/l; cmp l d/a");
    for (reference, message) in [("set@3", "the newest is 2"), ("other", "no data named other")] {
        let result = cluster.yard(&["data", "get", reference]).run();
        result.assert_stderr_has(&[message]);
    }

    let usage = cluster.json(&["data", "usage"]);
    assert!((48 * MIB..96 * MIB).contains(&usage["used_bytes"].as_u64().unwrap()), "{usage}");
    let command = "yard data rm set@1 --workspace default";
    cluster.yard(&["data", "usage"]).run_ok().assert_stdout_has(&[command]);
    let refusal = cluster.yard(&["data", "rm", "set"]).run();
    refusal.assert_stderr_has(&["remove all 2 versions of set?", "add --yes"]);
    assert_eq!(column(&cluster.json(&["data", "rm", "set@1", "--yes"]), "version"), json!([1]));
    assert_eq!(column(&cluster.json(&["data", "show", "set"]), "version"), json!([2]));
}

#[test]
fn an_upload_loses_no_entry_silently() {
    let cluster = Cluster::start(1);
    sh(&cluster, "mkdir -p blobs/d hf; echo w > blobs/d/1; ln -s ../blobs/d/1 ../blobs/d hf");
    cluster.yard(&["data", "put", "hf", "hf"]).run_ok();
    cluster.yard(&["data", "put", "one", "hf/1"]).run_ok();
    sh(&cluster, "rm -r blobs hf");
    cluster.yard(&["data", "get", "hf"]).run_ok();
    cluster.yard(&["data", "get", "one"]).run_ok();
    assert_eq!(sh(&cluster, "cat hf/1 hf/d/1 one/1"), "w\nw\nw\n");
    for (script, problem) in [
        ("mkfifo bad/x", "bad/x: it is a socket, a pipe or a device"),
        ("ln -s nothing bad/x", "bad/x: cannot follow the symlink"),
        ("touch bad/$(printf 'x\\377')", "not valid UTF-8"),
        ("rmdir bad", "cannot upload bad: No such file"),
    ] {
        sh(&cluster, &format!("rm -rf bad; mkdir bad; {script}"));
        cluster.yard(&["data", "put", "bad", "bad"]).run().assert_stderr_has(&[problem]);
    }
    assert_eq!(column(&cluster.json(&["data", "ls"]), "name"), json!(["hf", "one"]));
}

/// Relays connections to `target`, and closes the first one after it has sent `limit_bytes`.
/// Returns the relay's address.
fn start_breaking_relay(target: String, mut limit_bytes: u64) -> io::Result<String> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let address = listener.local_addr()?.to_string();
    let copy = |from: TcpStream, mut to: TcpStream, limit_bytes| {
        std::thread::spawn(move || {
            let _ = io::copy(&mut (&from).take(limit_bytes), &mut to);
            let _ = (from.shutdown(Shutdown::Both), to.shutdown(Shutdown::Both));
        })
    };
    std::thread::spawn(move || {
        for client in listener.incoming() {
            let (client, server) = (client?, TcpStream::connect(&target)?);
            copy(server.try_clone()?, client.try_clone()?, u64::MAX);
            copy(client, server, std::mem::replace(&mut limit_bytes, u64::MAX));
        }
        io::Result::Ok(())
    });
    Ok(address)
}

#[test]
fn an_upload_resumes_after_a_broken_connection() {
    let cluster = Cluster::start(1);
    sh(&cluster, "head -c 96M /dev/urandom > big");
    let status = cluster.json(&["cluster", "status"]);
    let coordinator = status["members"][0]["address"].as_str().unwrap();
    let relay = start_breaking_relay(coordinator.into(), 72 * MIB).unwrap();
    let stored = cluster.json(&["--address", &relay, "data", "put", "set", "big"]);
    // The data that was in transit is sent twice. A restart would send at least 168 MiB.
    let sent_bytes = stored["sent_bytes"].as_u64().unwrap();
    assert!((96 * MIB + 1..150 * MIB).contains(&sent_bytes), "{stored}");
    cluster.yard(&["data", "get", "set"]).run_ok();
    sh(&cluster, "cmp big set/big");
}

#[test]
fn jobs_read_named_data_and_their_outputs_get_names() {
    let cluster = Cluster::start(1);
    sh(&cluster, "mkdir d; echo one > d/a");
    cluster.yard(&["data", "put", "my-set", "d"]).run_ok();
    let flags = ["--name", "fit", "--array", "4-5", "--outputs", "m", "--hold"];
    let inputs = ["--data", "my-set", "--data", "file=my-set@1/a"];
    let script = "(cat $YARD_INPUT_MY_SET/a $YARD_INPUT_FILE; echo $YARD_TASK_INDEX) \
                  > $YARD_OUTPUT_M/w";
    let job = cluster.submit(&[&flags[..], &inputs, &["--", script]].concat());
    sh(&cluster, "echo two > d/a");
    cluster.yard(&["data", "put", "my-set", "d"]).run_ok();
    cluster.yard(&["release", "fit"]).run_ok();
    assert_eq!(cluster.wait(job), 0);

    assert_ne!(cluster.yard(&["data", "put", "model", "fit:m"]).run().exit_code, 0);
    let named = cluster.json(&["data", "put", "model", "fit[5]:m"]);
    assert_eq!(named["origin"], format!("{job}[5]:m"));
    cluster.yard(&["rm", "fit", "--yes"]).run_ok();
    assert_eq!(run(&cluster, &["--data", "model"], "cat $YARD_INPUT_MODEL/w"), "one\none\n5\n");

    sh(&cluster, "echo local > last:m");
    assert_eq!(cluster.json(&["data", "put", "model", "last:m"])["origin"], Value::Null);
    let result = cluster.yard(&["run", "--data", "model@1", "--data", "model@2", "--", "x"]).run();
    result.assert_stderr_has(&["two inputs are named model"]);
}

#[test]
fn a_queue_sets_the_default_retention_of_outputs() {
    let cluster = Cluster::start(1);
    let shown_output = || {
        run(&cluster, &["--outputs", "m"], "echo w > $YARD_OUTPUT_M/w");
        cluster.json(&["show", "last"])["outputs"][0].clone()
    };
    let kept = shown_output();
    assert_eq!((&kept["is_on_node"], &kept["node_until_wall_ms"]), (&json!(true), &Value::Null));
    cluster.yard(&["show", "last"]).run_ok().assert_stdout_has(&["on n1 and 1 coordinator\n"]);
    cluster.yard(&["queue", "set", "default", "--keep-default", "7d"]).run_ok();
    assert!(shown_output()["copies_until_wall_ms"].is_u64());
    cluster.yard(&["show", "last"]).run_ok().assert_stdout_has(&["1 coordinator until 2"]);
}

#[test]
fn code_that_is_too_large_is_referred_to_named_data() {
    let cluster = Cluster::start(1);
    sh(&cluster, "truncate -s 300M weights");
    let result = cluster.yard(&["run", "--code", ".", "--", "true"]).run();
    result.assert_stderr_has(&["yard data put NAME PATH"]);
}

#[test]
fn downloads_keep_times_and_modes_within_the_umask() {
    let cluster = Cluster::start(1);
    let script = "cd $YARD_OUTPUT_M; mkdir d; echo > d/secret; echo > run; head -c 3M /dev/zero > w
        chmod 700 d; chmod 600 d/secret; chmod 777 run; chmod 444 w
        touch -d @1000 d/secret; touch -d @2000 d; touch -d @3000 run; touch -d @4000 w";
    run(&cluster, &["--outputs", "m"], script);
    let download = |args: &[&str]| {
        cluster.yard(args).wrapped_in(&["sh", "-c", "umask 027; exec \"$@\"", "sh"]).run_ok();
        sh(&cluster, "cd got; stat -c '%a %Y' d/secret d run w")
    };
    let expected = "600 1000\n700 2000\n750 3000\n440 4000\n";
    assert_eq!(download(&["files", "get", "last:m", "got"]), expected);
    // A repeated download keeps the files, and corrects their times.
    sh(&cluster, "touch got/d/secret got/d got/run got/w");
    assert_eq!(download(&["files", "get", "last:m", "got"]), expected);
    sh(&cluster, "rm -rf got");
    cluster.yard(&["data", "put", "model", "last:m"]).run_ok();
    assert_eq!(download(&["data", "get", "model", "got"]), expected);
}

#[test]
fn the_parents_of_a_destination_are_created() {
    let cluster = Cluster::start(1);
    let script = "echo w > $YARD_OUTPUT_M/w; touch -d @1000 $YARD_OUTPUT_M/w
        echo w > $YARD_CHECKPOINT_DIR/w; yard report --checkpoint w --step 1";
    run(&cluster, &["--outputs", "m", "--set", "checkpoint.mode=published"], script);
    for (source, destination) in
        [("last:m/w", "a/b/c"), ("last:m/w", "d/e/"), ("last:checkpoint/w", "f/g")]
    {
        cluster.yard(&["files", "get", source, destination]).run_ok();
    }
    assert_eq!(sh(&cluster, "cat a/b/c d/e/w f/g"), "w\nw\nw\n");
    assert_eq!(fs::metadata(cluster.home.work_dir().join("a/b/c")).unwrap().mtime(), 1000);
}

#[test]
fn the_tasks_of_an_array_are_downloaded_and_reported_in_order() {
    let cluster = Cluster::start(1);
    let script = "echo $YARD_TASK_INDEX > $YARD_OUTPUT_M/i";
    let job = cluster.submit(&["--array", "0-29", "--outputs", "m", "--", script]);
    assert_eq!(cluster.wait(job), 0);
    let result = cluster.yard(&["files", "get", "last"]).run_ok();
    let paths = result.stderr.lines().map(|line| line.split(':').next().unwrap());
    assert!(paths.eq((0..30).map(|index| format!("./m/{index}"))), "{result}");
    assert_eq!(sh(&cluster, "for i in $(seq 0 29); do cat m/$i/i; done"), sh(&cluster, "seq 0 29"));
}

#[test]
fn rm_asks_before_it_deletes_undeclared_files_or_a_checkpoint() {
    let cluster = Cluster::start(1);
    let save = "echo w > $YARD_CHECKPOINT_DIR/w; yard report --checkpoint w --step 1";
    for (flags, script, files) in [
        (["--code", "."], "echo w > model.pt", "workdir (undeclared files)?"),
        (["--set", "checkpoint.mode=published"], save, "checkpoint?"),
    ] {
        run(&cluster, &flags, script);
        cluster.yard(&["rm", "last"]).run().assert_stderr_has(&[files, "add --yes"]);
        cluster.yard(&["rm", "last", "--yes"]).run_ok();
        run(&cluster, &flags, "true");
        cluster.yard(&["rm", "last"]).run_ok();
    }
}

#[test]
fn node_rm_first_moves_the_files() {
    let cluster = Cluster::start(1);
    run(&cluster, &["--code", ".", "--outputs", "m"], "echo m > $YARD_OUTPUT_M/m; echo x > extra");
    let gate = Gate::new(&cluster, "busy");
    let running_job = gate.submit(&cluster, &[]);
    gate.await_rank_starts(0, 1);
    cluster.yard(&["node", "drain", "n1"]).run_ok();
    assert_ne!(cluster.yard(&["node", "rm", "n1"]).run().exit_code, 0, "a job is running");
    gate.open_with_exit_code(0);
    assert_eq!(cluster.wait(running_job), 0);
    cluster.yard(&["node", "drain", "n1", "--wait"]).run_ok();
    assert_eq!(cluster.yard(&["node", "rm", "n1"]).run_ok().stderr, "n1: removed\n");
    cluster.yard(&["files", "get", "0:workdir"]).run_ok();
    cluster.yard(&["files", "get", "0:m"]).run_ok();
    assert_eq!(sh(&cluster, "cat workdir/extra m/m"), "x\nm\n");
}

#[test]
fn node_rm_needs_force_if_files_cannot_be_moved() {
    let cluster = Cluster::start(1);
    let settings_path = cluster.dev_path("coordinator.toml");
    let settings = fs::read_to_string(&settings_path).unwrap();
    fs::write(settings_path, format!("{settings}evacuated_mib = 1\n")).unwrap();
    cluster.kill(COORDINATOR);
    cluster.start_stopped_daemons();
    let script = "echo m > $YARD_OUTPUT_M/m; head -c 3M /dev/urandom > extra";
    run(&cluster, &["--code", ".", "--outputs", "m"], script);
    cluster.yard(&["node", "drain", "n1", "--wait"]).run_ok();
    let refusal = cluster.yard(&["node", "rm", "n1", "--yes"]).run_expecting(1);
    refusal.assert_stderr_has(&["cannot move all files of n1", "add --force"]);
    cluster.yard(&["files", "get", "0:workdir"]).run_ok();
    let removal = cluster.yard(&["node", "rm", "n1", "--force"]).run_ok();
    removal.assert_stderr_has(&["warning: cannot move all files of n1", "n1: removed"]);
}

#[test]
fn node_rm_warns_that_an_unreachable_node_keeps_its_files_as_root() {
    let mut hosts = crate::multi_host::hosts::MultiHostCluster::start_with_short_lease(1);
    hosts.switch_host_off(1);
    crate::world::await_true("the node is lost", || hosts.node_details(1)["state"] == "Lost");
    let removal = hosts.yard(&["node", "rm", "n1"]).run_ok();
    removal.assert_stderr_has(&["its full logs and undeclared files cannot be moved"]);
}
