//! Sampling stacks on a node: under launchers, in images, and on a node without `py-spy`.

use crate::world::hung_filesystem::HungFilesystem;
use crate::world::image::{Layer, run_tool};
use crate::world::{Cluster, Home, await_true};
use std::fs;
use std::path::Path;

const GANG_FIELDS: &str = "resources: { cpus: 0.1, memory: 256MiB }\nnodes: 2";
/// Rank 1 spins, and the others poll in a collective.
const MPI_PROGRAM: &str = "#include <mpi.h>
void load_batch() { for (;;) {} }
int main(int count, char **arguments) {
  int rank, sum;
  MPI_Init(&count, &arguments);
  MPI_Comm_rank(MPI_COMM_WORLD, &rank);
  if (rank == 1) load_batch();
  MPI_Allreduce(&rank, &sum, 1, MPI_INT, MPI_SUM, MPI_COMM_WORLD);
}
";
/// Sleeps in `load_batch`. It imports only a built-in module, so it also runs with
/// [`python_layer`].
pub(crate) const SLEEPING_PROGRAM: &str =
    "import time\ndef load_batch():\n    time.sleep(9999)\nload_batch()\n";

/// Waits until `yard stacks` prints all `parts`, and returns its stdout.
pub(crate) fn await_stacks(home: &Home, job: &str, parts: &[&str]) -> String {
    let mut output = String::new();
    await_true(&format!("the stacks contain {parts:?}"), || {
        let result = home.yard(&["stacks", job]).run();
        eprintln!("{result}");
        output = result.stdout;
        parts.iter().all(|part| output.contains(part))
    });
    output
}

/// An image layer with this machine's Python as `/opt/python/bin/python3`. Of the standard library,
/// it has only the `encodings` modules that Python needs to start.
pub(crate) fn python_layer() -> Layer {
    let program = "/usr/bin/python3";
    let read = |path: &str| fs::read(path).expect("Python is installed");
    let mut layer = Layer::new().file("opt/python/bin/python3", 0o755, read(program));
    let libraries = run_tool("ldd", &[program]);
    for library in libraries.split_whitespace().filter(|word| word.starts_with('/')) {
        layer = layer.file(&library[1..], 0o755, read(library));
    }
    let encodings = run_tool(program, &["-c", "import encodings; print(encodings.__path__[0])"]);
    for name in ["__init__", "aliases", "ascii", "utf_8"] {
        let path = format!("{}/{name}.py", encodings.trim());
        layer = layer.file(&path[1..], 0o644, read(&path));
    }
    layer
}

fn submit(cluster: &Cluster, spec: &str) -> String {
    cluster.yard(&["submit", "-"]).input(spec).run_ok().stdout.trim().to_string()
}

fn write_work_file(cluster: &Cluster, name: &str, text: &str) -> String {
    let path = cluster.home.work_dir().join(name);
    fs::write(&path, text).expect("a file can be written");
    path.display().to_string()
}

/// Compiles [`MPI_PROGRAM`] with an MPI library, runs it, and checks its stacks. In the job's
/// `fields`, `PROGRAM` stands for the path of the compiled program.
fn assert_spinning_rank_is_found(cluster: &Cluster, library: &str, fields: &str) {
    let source = write_work_file(cluster, "train.c", MPI_PROGRAM);
    let program = cluster.home.path(library).display().to_string();
    run_tool(&format!("mpicc.{library}"), &["-g", &source, "-o", &program]);
    let job = submit(cluster, &format!("{GANG_FIELDS}\n{}", fields.replace("PROGRAM", &program)));
    let summary =
        "rank 0 on n1 in MPI_Allreduce at train.c:8; rank 1 on n2 in load_batch at train.c:2\n";
    await_stacks(&cluster.home, &job, &[summary]);
    cluster.yard(&["cancel", &job]).run_ok();
}

#[test]
#[ignore = "slow: MPI ranks use all CPUs while they wait"]
fn spinning_mpi_rank_is_found_under_each_launcher() {
    let cluster = Cluster::start(2);
    assert_spinning_rank_is_found(&cluster, "openmpi", "launch: mpi\ncommand: PROGRAM; true");
    assert_spinning_rank_is_found(&cluster, "mpich", "launch: mpi\ncommand: [PROGRAM]");
    assert_spinning_rank_is_found(
        &cluster,
        "openmpi",
        "launch: custom\ncommand: mpirun.openmpi PROGRAM",
    );
}

#[test]
fn wrappers_and_exec_sessions_are_omitted() {
    let cluster = Cluster::start(1);
    let program = write_work_file(&cluster, "train.py", SLEEPING_PROGRAM);
    let job = cluster.submit(&["--", "sh", "-c", &format!("timeout 9999 python3 {program} | cat")]);
    let job = job.to_string();
    let summary = "rank 0 on n1 in load_batch at train.py:3\n";
    await_stacks(&cluster.home, &job, &[summary]);
    // `YARD_RANK` makes this process look like a rank. Only `YARD_EXEC_SESSION` in its environment
    // shows that it is not one.
    let script = "touch started; YARD_RANK=7 exec sleep 9999";
    let _session = cluster.yard(&["exec", &job, "--", "sh", "-c", script]).spawn();
    await_true("the session has started", || cluster.home.work_dir().join("started").exists());
    let stacks = cluster.yard(&["stacks", &job, "--full"]).run_ok().stdout;
    assert!(stacks.starts_with(summary) && stacks.matches("process ").count() == 1, "{stacks}");
}

/// The test needs root to mount the hung file system.
#[test]
fn rank_that_waits_for_a_hung_file_system_has_a_stack_as_root() {
    let cluster = Cluster::start(1);
    let filesystem = HungFilesystem::mount();
    let script = format!("def load_batch():\n    open({:?})\nload_batch()\n", filesystem.file());
    let job = cluster.submit(&["--", "python3", &write_work_file(&cluster, "train.py", &script)]);
    await_true("a process is blocked", || filesystem.has_pending_request());
    // Poll, because the rank may not be blocked yet: the pending request can also come from any
    // process that inspects all mounts.
    let expected = ["in load_batch at train.py:2", "waiting for a file system"];
    await_stacks(&cluster.home, &job.to_string(), &expected);
}

#[test]
fn node_without_py_spy_downloads_it_from_a_coordinator() {
    // An upgradable cluster has its own `bin/`, so py-spy can be put next to its `yard`.
    let cluster = Cluster::start_upgradable(1);
    let home = &cluster.home;
    let py_spy = run_tool("sh", &["-c", "command -v py-spy"]);
    fs::copy(py_spy.trim(), home.path("bin/py-spy")).expect("py-spy is installed");
    // The new node has only its own copy of `yard`, as a VM has after its first boot.
    fs::create_dir(home.path("vm")).expect("a directory can be created");
    let program = home.path("vm/yard");
    fs::hard_link(home.path("bin/yard"), &program).expect("a link can be created");
    let config = format!(
        "directory = {:?}\ncgroup = \"none\"\njobs_as_agent = true\nlisten = \"none\"\n",
        home.path("vm/agent")
    );
    let config_file = write_work_file(&cluster, "vm.toml", &config);
    let agent_command = |args: &[&str]| {
        let args = [&["agent"], args, &["--config", &config_file]].concat();
        home.yard_with_program(&program, &args).env("PATH", Path::new("/nonexistent"))
    };
    let token = cluster.yard(&["node", "invite"]).run_ok().stdout;
    agent_command(&["join", &cluster.port.address(), "-", "--name", "vm"]).input(&token).run_ok();
    let _agent = agent_command(&["run"]).spawn();
    await_true("py-spy is downloaded", || home.path("vm/py-spy").exists());

    cluster.yard(&["node", "drain", "n1"]).run_ok();
    let job = cluster.submit(&[
        "--",
        "python3",
        &write_work_file(&cluster, "train.py", SLEEPING_PROGRAM),
    ]);
    await_stacks(home, &job.to_string(), &["rank 0 on vm in load_batch at train.py:3"]);
    fs::remove_file(home.path("vm/py-spy")).expect("a file can be removed");
    await_stacks(home, &job.to_string(), &["py-spy is not installed; run `pip install py-spy`"]);
    cluster.yard(&["cancel", &job.to_string()]).run_ok();
    cluster.wait(job);
}
