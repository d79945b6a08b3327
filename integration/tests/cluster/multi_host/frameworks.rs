//! Frameworks over several machines: whoever goes by what a launcher sets finds the others.
//!
//! A stand-in does what frameworks do with it: listens, and connects. `scripts/test --all` has the
//! frameworks themselves, and runs the examples with them.

use super::hosts::Hosts;
use std::path::Path;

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
for other in others:
    for _ in range(300):
        try:
            socket.create_connection(place(other), 10).close()
            break
        except ConnectionRefusedError:
            time.sleep(0.1)
    else:
        sys.exit(f"{other} does not listen")
for _ in range(int(os.environ["YARD_WORLD_SIZE"]) - 1 if server else 0):
    server.accept()
print("met on", place(own or leader)[0].rsplit(".", 1)[0])
"#;

/// Runs a job on two machines, and gives what its ranks say, sorted.
fn said(hosts: &Hosts, launch: &str, command: &str) -> Vec<String> {
    let job = format!(
        "nodes: 2\nresources: {{cpus: 0.2, memory: 1GiB}}\nretry: none\nlaunch: {launch}\n\
         command: {command}\n"
    );
    let ran = hosts.run(&job).ok();
    // However short their connection is, ranks that have met get no warning.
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
    let mut compiler = std::process::Command::new("mpicc.openmpi");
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
            let (local, host) = (rank % 2, 1 + rank / 2);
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
                until [ $(ls $AZ_BATCHAI_SHARED_JOB_TEMP | wc -l) = 2 ]; do sleep 0.02; done; \
                echo shard $AZ_BATCHAI_TASK_INDEX of $YARD_NUM_NODES";
    assert_eq!(said(&hosts, "caffe2", meet), ["[r0] shard 0 of 2", "[r1] shard 1 of 2"]);
    let is_empty = || shared.path().read_dir().is_ok_and(|mut files| files.next().is_none());
    crate::world::await_true("nothing stays on the share", is_empty);
}

/// A Python with frameworks, which only `scripts/test --all` installs.
fn python(variable: &str) -> Option<String> {
    std::env::var(variable).ok()
}

fn examples() -> String {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../examples").display().to_string()
}

#[test]
fn ranks_of_each_framework_add_up_their_numbers() {
    let (Some(python), Some(chainer)) = (python("YARD_PYTHON"), python("YARD_CHAINER")) else {
        return;
    };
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
fn nodes_tell_how_fast_they_add_up_numbers() {
    if python("YARD_PYTHON").is_none() {
        return;
    }
    let hosts = Hosts::start(2);
    said(&hosts, "torch\npreflight: true", "'true'");
    let told = hosts.yard(&["logs", "0", "--prepare"]).ok().out;
    assert!(told.contains("all-reduce over 2 nodes with gloo: "), "{told}");
}

#[test]
fn two_machines_learn_to_read_digits() {
    if python("YARD_PYTHON").is_none() {
        return;
    }
    let hosts = Hosts::start(2);
    for name in ["job.yaml", "job-torch.yaml"] {
        let (job, home) = (format!("{}/digits/{name}", examples()), format!("--fetch={name}.d"));
        let ran = hosts.yard(&["run", &job, "--cpus", "0.5", &home]).ok();
        assert!(ran.out.contains("test accuracy 98."), "{ran}");
        let model = hosts.home.work().join(format!("{name}.d/model/digits.npz"));
        assert!(model.exists(), "{ran}");
    }
}
