//! Training frameworks on several hosts: ranks find each other through the launcher's variables.
//!
//! A fake framework uses those variables as real ones do: it listens and connects. One test trains
//! with the real PyTorch; the ignored tests run the examples with the other frameworks.

use super::hosts::MultiHostCluster;
use crate::world::{await_true, installed_path, require_python_modules};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

/// How long a job may take: importing a framework is slow on a busy machine.
const JOB_TIMEOUT: Duration = Duration::from_secs(240);

/// The fake framework. With TensorFlow's variables, every rank listens; otherwise only rank 0 does.
const RENDEZVOUS_SCRIPT: &str = r#"
import json, os, socket, sys, time

def split_address(text):
    host, port = text.rsplit(":", 1)
    return host.strip("[]"), int(port)

config = json.loads(os.environ.get("TF_CONFIG", "{}"))
if config:
    task = config["task"]
    own_address = config["cluster"][task["type"]][task["index"]]
    peers = [peer for role in config["cluster"].values() for peer in role if peer != own_address]
else:
    master = "{MASTER_ADDR}:{MASTER_PORT}"
    rank0 = os.environ.get("JAX_COORDINATOR_ADDRESS") or master.format(**os.environ)
    is_first = os.environ["YARD_RANK"] == "0"
    own_address, peers = (rank0, []) if is_first else (None, [rank0])

server = socket.create_server(split_address(own_address)) if own_address else None
# The shim detects closed connections by their TIME_WAIT entries. Linux occasionally keeps none for
# a connection that is closed immediately, so connect several times.
CONNECTIONS = 8
for peer in peers * CONNECTIONS:
    for _ in range(300):
        try:
            socket.create_connection(split_address(peer), 10).close()
            break
        except ConnectionRefusedError:
            time.sleep(0.1)
    else:
        sys.exit(f"{peer} does not listen")
for _ in range((int(os.environ["YARD_WORLD_SIZE"]) - 1) * CONNECTIONS if server else 0):
    server.accept()
print("met on", split_address(own_address or rank0)[0].rsplit(".", 1)[0])
"#;

/// Runs a job on two hosts, and returns the lines of its stdout, sorted. `launcher` is the value of
/// the job field `launch`, and may be followed by lines with other job fields.
fn run_on_two_hosts(hosts: &MultiHostCluster, launcher: &str, command: &str) -> Vec<String> {
    let job_yaml = format!(
        "nodes: 2\nresources: {{cpus: 0.2, memory: 1GiB}}\nretry: none\nlaunch: {launcher}\n\
         command: {command}\n"
    );
    let result = hosts.yard_run_command(&job_yaml).timeout(JOB_TIMEOUT).run_ok();
    // Ranks that connected to each other must get no warning, however short the connections were.
    // The fake framework prints "met on" once its ranks have connected.
    assert!(
        !(result.stdout.contains("met on") && result.stderr.contains("never connected")),
        "{result}"
    );
    let mut lines: Vec<String> = result.stdout.lines().map(str::to_string).collect();
    lines.sort_unstable();
    lines
}

#[test]
fn ranks_rendezvous_through_the_variables_of_each_launcher() {
    let hosts = MultiHostCluster::start(2);
    std::fs::write(hosts.home.work_dir().join("meet.py"), RENDEZVOUS_SCRIPT)
        .expect("a file can be written");
    for launcher in ["torch", "jax", "tensorflow"] {
        let lines = run_on_two_hosts(&hosts, launcher, "python3 meet.py");
        assert_eq!(lines, ["[r0] met on 10.77.0", "[r1] met on 10.77.0"], "{launcher}");
    }
}

/// Uses a fake program that makes the MPI calls which Horovod, ChainerMN, CNTK and Caffe need.
#[test]
fn mpi_frameworks_get_their_arguments_ranks_and_host_file() {
    let hosts = MultiHostCluster::start(2);
    let program = hosts.home.path("framework");
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("../agent/tests/support/framework.c");
    let mut compiler = Command::new("mpicc.openmpi");
    let build = compiler.arg(source).arg("-o").arg(&program).output();
    assert!(build.as_ref().is_ok_and(|output| output.status.success()), "{build:?}");
    let program = program.display();
    for (launcher, args) in [
        ("horovod", "--batch-size=32 'a b'"),
        ("chainer", "-g"),
        ("cntk", "configFile=a.cntk parallelTrain=true"),
        ("caffe", "train --solver=s.prototxt"),
    ] {
        let command = format!("{program} {args}; cat $AZ_BATCHAI_MPI_HOST_FILE");
        let lines = run_on_two_hosts(&hosts, &format!("{launcher}\nranks_per_node: 2"), &command);
        // The program prints each argument in angle brackets. A no-break space temporarily protects
        // the space inside the quoted argument.
        let args = args.replace("'a b'", "a\u{a0}b").replace(' ', "> <").replace('\u{a0}', " ");
        let mut expected = Vec::new();
        for rank in 0..4 {
            let local_rank = rank % 2;
            let host = 1 + rank / 2;
            expected.push(format!("[r{rank}] {rank}/4, {local_rank}/2 on n{host}: <{args}>"));
            expected.extend([1, 2].map(|host| format!("[r{rank}] n{host} slots=2")));
        }
        assert_eq!(lines, expected, "{launcher}");
    }
}

/// Caffe2 shards rendezvous through files, and get their index from the environment.
#[test]
fn caffe2_shards_rendezvous_in_a_shared_directory() {
    let shared_directory = tempfile::tempdir().expect("the disk has space");
    let hosts = MultiHostCluster::start_with_settings(
        2,
        &format!("shared_dir = {:?}\n", shared_directory.path()),
    );
    let rendezvous_command = "touch $YARD_SHARED_TEMP/$AZ_BATCHAI_TASK_INDEX; \
                until [ $(ls $AZ_BATCHAI_SHARED_JOB_TEMP | wc -l) = 2 ]; do sleep 0.1; done; \
                echo shard $AZ_BATCHAI_TASK_INDEX of $YARD_NUM_NODES";
    assert_eq!(
        run_on_two_hosts(&hosts, "caffe2", rendezvous_command),
        ["[r0] shard 0 of 2", "[r1] shard 1 of 2"]
    );
    let is_empty =
        || shared_directory.path().read_dir().is_ok_and(|mut files| files.next().is_none());
    await_true("the shared directory is cleaned up", is_empty);
}

fn examples_directory() -> String {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../examples").display().to_string()
}

#[test]
#[ignore = "slow: needs JAX, TensorFlow and ChainerMN"]
fn all_reduce_example_runs_with_each_framework() {
    require_python_modules(&["torch", "mpi4py"]);
    let python_of_venv =
        |name| installed_path(&format!("frameworks/{name}/bin/python")).display().to_string();
    // The virtual environment named "today" has current releases of JAX and TensorFlow.
    let jax_and_tf_python = python_of_venv("today");
    let chainer_python = python_of_venv("chainer");
    let hosts = MultiHostCluster::start(2);
    for (launcher, python, script) in [
        ("torch", "/usr/bin/python3", "with_torch"),
        ("jax", &jax_and_tf_python, "with_jax"),
        ("tensorflow", &jax_and_tf_python, "with_tensorflow"),
        ("mpi", "/usr/bin/python3", "with_mpi"),
        ("chainer", &chainer_python, "with_chainermn"),
    ] {
        let command = format!("{python} {}/allreduce/{script}.py", examples_directory());
        let lines = run_on_two_hosts(&hosts, launcher, &command);
        for rank in 0..2 {
            let line = format!("[r{rank}] rank {rank} of 2: the sum is 3");
            assert!(lines.contains(&line), "{launcher}: {lines:?}");
        }
    }
}

#[test]
#[ignore = "slow: needs to import PyTorch on both hosts"]
fn preflight_reports_all_reduce_speed() {
    require_python_modules(&["torch"]);
    let hosts = MultiHostCluster::start(2);
    run_on_two_hosts(&hosts, "torch\npreflight: true", "'true'");
    let prepare_logs = hosts.yard(&["logs", "0", "--prepare"]).run_ok().stdout;
    assert!(prepare_logs.contains("all-reduce over 2 nodes with gloo: "), "{prepare_logs}");
}

/// Runs a job of `examples/digits` on two new hosts, and downloads its model. Returns its stdout.
fn train_digits(file: &str, flags: &[&str]) -> String {
    train_digits_on(&MultiHostCluster::start(2), file, flags)
}

/// Like [`train_digits`], on existing hosts.
pub(super) fn train_digits_on(hosts: &MultiHostCluster, file: &str, flags: &[&str]) -> String {
    let job_file = format!("{}/digits/{file}", examples_directory());
    let args = [&["run", &job_file, "--cpus", "0.5", "--fetch=result"], flags].concat();
    let result = hosts.yard(&args).timeout(JOB_TIMEOUT).run_ok();
    assert!(result.stdout.contains("test accuracy 98."), "{result}");
    assert!(hosts.home.work_dir().join("result/model/digits.npz").exists(), "{result}");
    result.stdout
}

#[test]
fn pytorch_ddp_trains_on_two_hosts() {
    require_python_modules(&["torch", "sklearn"]);
    let stdout = train_digits("job-torch.yaml", &["--ranks-per-node", "1"]);
    assert_eq!(stdout.matches("replica is the same as on all 2").count(), 2, "{stdout}");
}

#[test]
#[ignore = "slow: needs mpi4py"]
fn the_digits_examples_train_with_two_ranks_on_each_host() {
    require_python_modules(&["torch", "sklearn", "mpi4py"]);
    for file in ["job.yaml", "job-torch.yaml"] {
        train_digits(file, &[]);
    }
}
