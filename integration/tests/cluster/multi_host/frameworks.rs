//! Frameworks over several machines: whoever goes by what a launcher sets finds the others.
//!
//! A stand-in does what frameworks do with it: listens, and connects. One test trains with the
//! real PyTorch; the ignored ones run the examples with the other frameworks.

use super::hosts::Hosts;
use crate::world::{await_true, installed, need_python};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

/// How long a job may take: importing a framework is slow on a busy machine.
const JOB_TIMEOUT: Duration = Duration::from_secs(240);

/// The stand-in. With TensorFlow every rank listens, with the others the first one does.
const MEET: &str = r#"
import json, os, socket, sys, time

def place(text):
    host, port = text.rsplit(":", 1)
    return host.strip("[]"), int(port)

config = json.loads(os.environ.get("TF_CONFIG", "{}"))
if config:
    task = config["task"]
    own = config["cluster"][task["type"]][task["index"]]
    others = [one for all in config["cluster"].values() for one in all if one != own]
else:
    master = "{MASTER_ADDR}:{MASTER_PORT}"
    leader = os.environ.get("JAX_COORDINATOR_ADDRESS") or master.format(**os.environ)
    is_first = os.environ["YARD_RANK"] == "0"
    own, others = (leader, []) if is_first else (None, [leader])

server = socket.create_server(place(own)) if own else None
# Now and then, Linux keeps no TIME_WAIT entry for a connection that is closed immediately.
CONNECTIONS = 8
for other in others * CONNECTIONS:
    for _ in range(300):
        try:
            socket.create_connection(place(other), 10).close()
            break
        except ConnectionRefusedError:
            time.sleep(0.1)
    else:
        sys.exit(f"{other} does not listen")
for _ in range((int(os.environ["YARD_WORLD_SIZE"]) - 1) * CONNECTIONS if server else 0):
    server.accept()
print("met on", place(own or leader)[0].rsplit(".", 1)[0])
"#;

/// Runs a job on two machines, and gives what its ranks say, sorted.
fn said(hosts: &Hosts, launch: &str, command: &str) -> Vec<String> {
    let job = format!(
        "nodes: 2\nresources: {{cpus: 0.2, memory: 1GiB}}\nretry: none\nlaunch: {launch}\n\
         command: {command}\n"
    );
    let ran = hosts.run(&job).timeout(JOB_TIMEOUT).ok();
    // However short their connections are, ranks that have met get no warning.
    assert!(!(ran.out.contains("met on") && ran.err.contains("never connected")), "{ran}");
    let mut lines: Vec<String> = ran.out.lines().map(str::to_string).collect();
    lines.sort_unstable();
    lines
}

#[test]
fn whoever_goes_by_what_a_launcher_sets_finds_the_others() {
    let hosts = Hosts::start(2);
    std::fs::write(hosts.home.work().join("meet.py"), MEET).expect("a file can be written");
    for launch in ["torch", "jax", "tensorflow"] {
        let met = said(&hosts, launch, "python3 meet.py");
        assert_eq!(met, ["[r0] met on 10.77.0", "[r1] met on 10.77.0"], "{launch}");
    }
}

/// What Horovod, ChainerMN, CNTK and Caffe ask of MPI, by a program that stands in for them.
#[test]
fn frameworks_over_mpi_find_their_words_and_their_places() {
    let hosts = Hosts::start_with(2, "");
    let program = hosts.home.path("framework");
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("../agent/tests/support/framework.c");
    let mut compiler = Command::new("mpicc.openmpi");
    let built = compiler.arg(source).arg("-o").arg(&program).output();
    assert!(built.as_ref().is_ok_and(|built| built.status.success()), "{built:?}");
    let program = program.display();
    for (launch, words) in [
        ("horovod", "--batch-size=32 'a b'"),
        ("chainer", "-g"),
        ("cntk", "configFile=a.cntk parallelTrain=true"),
        ("caffe", "train --solver=s.prototxt"),
    ] {
        let command = format!("{program} {words}; cat $AZ_BATCHAI_MPI_HOST_FILE");
        let told = said(&hosts, &format!("{launch}\nranks_per_node: 2"), &command);
        let words = words.replace("'a b'", "a\u{a0}b").replace(' ', "> <").replace('\u{a0}', " ");
        let mut expected = Vec::new();
        for rank in 0..4 {
            let local = rank % 2;
            let host = 1 + rank / 2;
            expected.push(format!("[r{rank}] {rank}/4, {local}/2 on n{host}: <{words}>"));
            expected.extend([1, 2].map(|host| format!("[r{rank}] n{host} slots=2")));
        }
        assert_eq!(told, expected, "{launch}");
    }
}

/// Shards of Caffe2 meet by files, and are told their number.
#[test]
fn shards_of_caffe2_meet_in_a_directory_that_they_share() {
    let shared = tempfile::tempdir().expect("there is room");
    let hosts = Hosts::start_with(2, &format!("shared_dir = {:?}\n", shared.path()));
    let meet = "touch $YARD_SHARED_TEMP/$AZ_BATCHAI_TASK_INDEX; \
                until [ $(ls $AZ_BATCHAI_SHARED_JOB_TEMP | wc -l) = 2 ]; do sleep 0.1; done; \
                echo shard $AZ_BATCHAI_TASK_INDEX of $YARD_NUM_NODES";
    assert_eq!(said(&hosts, "caffe2", meet), ["[r0] shard 0 of 2", "[r1] shard 1 of 2"]);
    let is_empty = || shared.path().read_dir().is_ok_and(|mut files| files.next().is_none());
    await_true("nothing stays on the share", is_empty);
}

fn examples() -> String {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../examples").display().to_string()
}

#[test]
#[ignore = "slow: needs JAX, TensorFlow and ChainerMN"]
fn ranks_of_each_framework_add_up_their_numbers() {
    need_python(&["torch", "mpi4py"]);
    let python = |name| installed(&format!("frameworks/{name}/bin/python")).display().to_string();
    let (python, chainer) = (python("today"), python("chainer"));
    let hosts = Hosts::start(2);
    for (launch, python, script) in [
        ("torch", "/usr/bin/python3", "with_torch"),
        ("jax", &python, "with_jax"),
        ("tensorflow", &python, "with_tensorflow"),
        ("mpi", "/usr/bin/python3", "with_mpi"),
        ("chainer", &chainer, "with_chainermn"),
    ] {
        let command = format!("{python} {}/allreduce/{script}.py", examples());
        let told = said(&hosts, launch, &command);
        for rank in 0..2 {
            let line = format!("[r{rank}] rank {rank} of 2: the sum is 3");
            assert!(told.contains(&line), "{launch}: {told:?}");
        }
    }
}

#[test]
#[ignore = "slow: needs to import PyTorch on both hosts"]
fn nodes_tell_how_fast_they_add_up_numbers() {
    need_python(&["torch"]);
    let hosts = Hosts::start(2);
    said(&hosts, "torch\npreflight: true", "'true'");
    let told = hosts.yard(&["logs", "0", "--prepare"]).ok().out;
    assert!(told.contains("all-reduce over 2 nodes with gloo: "), "{told}");
}

/// Runs a job of `examples/digits` on two hosts, and downloads its model. Returns its output.
fn train_digits(file: &str, flags: &[&str]) -> String {
    train_digits_on(&Hosts::start(2), file, flags)
}

pub(super) fn train_digits_on(hosts: &Hosts, file: &str, flags: &[&str]) -> String {
    let job = format!("{}/digits/{file}", examples());
    let words = [&["run", &job, "--cpus", "0.5", "--fetch=result"], flags].concat();
    let ran = hosts.yard(&words).timeout(JOB_TIMEOUT).ok();
    assert!(ran.out.contains("test accuracy 98."), "{ran}");
    assert!(hosts.home.work().join("result/model/digits.npz").exists(), "{ran}");
    ran.out
}

#[test]
fn pytorch_ddp_trains_on_two_hosts() {
    need_python(&["torch", "sklearn"]);
    let out = train_digits("job-torch.yaml", &["--ranks-per-node", "1"]);
    assert_eq!(out.matches("replica is the same as on all 2").count(), 2, "{out}");
}

#[test]
#[ignore = "slow: needs mpi4py"]
fn the_digits_examples_train_with_two_ranks_on_each_host() {
    need_python(&["torch", "sklearn", "mpi4py"]);
    for file in ["job.yaml", "job-torch.yaml"] {
        train_digits(file, &[]);
    }
}
