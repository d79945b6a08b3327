//! MPI launch time: from the launch command until the last rank returns from `MPI_Init`. Also the
//! time from the kill of one rank until all ranks have exited.
//!
//! Four ranks run on four hosts, each with its own namespaces. For comparison, `mpirun` over ssh
//! and Slurm start the same programs on the same hosts. The launchers alternate, so that noise on
//! the machine affects them equally.
//!
//! Prints one measurement per line: `name value unit`. `scripts/bench` runs this program.

#![allow(clippy::disallowed_methods)]

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use yard_harness::hosts::MultiHostCluster;
use yard_harness::world::network::Network;
use yard_harness::world::process::processes_mentioning_path;

/// The number of measured runs of each launcher. They follow `WARM_UP_COUNT` unmeasured runs.
const RUN_COUNT: usize = 50;
const WARM_UP_COUNT: usize = 2;
/// The number of runs in which a rank is killed.
const KILL_RUN_COUNT: usize = 20;
/// The number of hosts. Each runs one rank.
const HOST_COUNT: u8 = 4;

fn main() {
    // A plain `cargo bench` on the workspace must not start hosts. It only prints the argument that
    // runs this benchmark.
    if !std::env::args().any(|arg| arg == "launch") {
        println!("# give: launch");
        return;
    }
    let bench = Bench::new();
    // Each launcher has a name for its results, the MPI library that it uses, and its command.
    let launchers: [(&str, &str, LaunchCommand); 5] = [
        ("yard_mpich", "mpich", Bench::yard_command),
        ("yard_openmpi", "openmpi", Bench::yard_command),
        ("ssh_openmpi", "openmpi", Bench::mpirun_command),
        ("srun_pmi2_mpich", "mpich", |bench, program| bench.srun_command("pmi2", program)),
        ("srun_pmix_openmpi", "openmpi", |bench, program| bench.srun_command("pmix", program)),
    ];
    let mut times_by_launcher = launchers.map(|_| Vec::new());
    for run_index in 0..WARM_UP_COUNT + RUN_COUNT {
        for ((name, library, launch_command), times) in launchers.iter().zip(&mut times_by_launcher)
        {
            let program = bench.program_path(library);
            let launch_time = bench.time_launch(name, &program, *launch_command);
            if run_index >= WARM_UP_COUNT {
                times.push(launch_time);
            }
        }
    }
    for ((name, ..), times) in launchers.iter().zip(&mut times_by_launcher) {
        times.sort_unstable();
        let percentile_ms = |percent: usize| times[times.len() * percent / 100].as_secs_f64() * 1e3;
        println!("{name}_p50 {:.1} ms", percentile_ms(50));
        println!("{name}_p99 {:.1} ms", percentile_ms(99));
    }
    for library in ["mpich", "openmpi"] {
        let longest = (0..KILL_RUN_COUNT).map(|_| bench.time_exit_after_kill(library)).max();
        println!(
            "yard_{library}_killed_longest {:.0} ms",
            longest.expect("there are runs").as_secs_f64() * 1e3
        );
    }
}

/// Builds the command that runs a program on all hosts and waits for its exit.
type LaunchCommand = fn(&Bench, &Path) -> Command;

struct Bench {
    hosts: MultiHostCluster,
    /// The pid of the first host's agent, whose namespaces `mpirun` and `srun` enter.
    first_host_pid: i32,
}

impl Bench {
    fn new() -> Bench {
        let hosts = MultiHostCluster::start_with_short_lease(HOST_COUNT);
        let agent_pids: Vec<i32> = (1..=HOST_COUNT).map(|number| hosts.agent(number).pid).collect();
        let bench = Bench { hosts, first_host_pid: agent_pids[0] };
        let source_dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("benches/launch");
        for library in ["mpich", "openmpi"] {
            let mut compiler = Command::new(format!("mpicc.{library}"));
            compiler
                .args(["-O2", "-o"])
                .arg(bench.program_path(library))
                .arg(source_dir.join("init.c"));
            run_successfully(&mut compiler);
        }
        // `peers.sh` sets up the baseline launchers, ssh and Slurm, on the hosts. It writes their
        // files to the directory `peers`.
        let mut baseline_setup = Command::new("bash");
        baseline_setup.arg(source_dir.join("peers.sh")).arg(bench.path("peers"));
        baseline_setup.arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("../target/slurm/root"));
        baseline_setup.arg(Network::address(bench.hosts.host_machine(1)));
        run_successfully(baseline_setup.args(agent_pids.iter().map(i32::to_string)));
        fs::create_dir(bench.path("ready")).expect("the disk has free space");
        bench
    }

    fn program_path(&self, mpi_library: &str) -> PathBuf {
        self.path(mpi_library)
    }

    fn path(&self, relative_path: &str) -> PathBuf {
        self.hosts.home.path(relative_path)
    }

    /// Runs a program once, and returns the time until its last rank returned from `MPI_Init`.
    fn time_launch(&self, name: &str, program: &Path, launch_command: LaunchCommand) -> Duration {
        let mut command = launch_command(self, program);
        let started_at = wall_time();
        run_successfully(&mut command);
        let take_ready_time = |rank| {
            let path = self.path("ready").join(format!("{rank}"));
            let text = fs::read_to_string(&path);
            let text = text.unwrap_or_else(|error| panic!("{name}, rank {rank}: {error}"));
            // Removed so that the next run cannot read a stale time.
            fs::remove_file(path).expect("the file exists");
            Duration::from_nanos(text.parse().expect("a number"))
        };
        let last_ready_at = (0..HOST_COUNT).map(take_ready_time).max().expect("there are ranks");
        last_ready_at.saturating_sub(started_at)
    }

    /// Runs a program in which one rank is killed, and returns how long the other ranks outlive it.
    fn time_exit_after_kill(&self, library: &str) -> Duration {
        let program = self.program_path(library);
        let mut command = self.submit_command(&program, &["dies"]);
        command.stdout(Stdio::null()).stderr(Stdio::null());
        let mut submit_process = command.spawn().expect("the process starts");
        // Rank 1 writes the time to this file just before it kills itself.
        let kill_time_file = self.path("ready/1");
        let killed_at = loop {
            match fs::read_to_string(&kill_time_file).ok().and_then(|text| text.parse().ok()) {
                Some(nanos) => break Duration::from_nanos(nanos),
                None => thread::sleep(Duration::from_millis(1)),
            }
        };
        while !processes_mentioning_path(&program).is_empty() {
            thread::sleep(Duration::from_millis(1));
        }
        let exit_delay = wall_time().saturating_sub(killed_at);
        assert!(!submit_process.wait().expect("the process exits").success(), "a rank was killed");
        fs::remove_file(kill_time_file).expect("the file exists");
        exit_delay
    }

    fn yard_command(&self, program: &Path) -> Command {
        self.submit_command(program, &[])
    }

    /// A `yard submit --wait` command for an MPI job. It runs outside the hosts, like a user's
    /// client.
    fn submit_command(&self, program: &Path, extra_args: &[&str]) -> Command {
        let mut argv =
            vec![program.display().to_string(), self.path("ready").display().to_string()];
        argv.extend(extra_args.iter().map(ToString::to_string));
        let job = format!(
            "nodes: {HOST_COUNT}\nresources: {{cpus: 0.1, memory: 256MiB}}\nlaunch: mpi\n\
             command: {argv:?}\n"
        );
        let job_file = self.path("job.yaml");
        fs::write(&job_file, job).expect("the disk has free space");
        let mut command = Command::new(yard_harness::world::yard::program());
        command.args(["submit", "--wait"]).arg(job_file);
        command.env("HOME", self.path("")).env("XDG_CONFIG_HOME", self.path("config"));
        command.env("XDG_DATA_HOME", self.path("data"));
        command
    }

    /// A command that runs `program` in the first host's namespaces.
    fn command_on_first_host(&self, program: &str) -> Command {
        let mut command = Command::new("nsenter");
        command.arg("-t").arg(self.first_host_pid.to_string());
        command.args(["-n", "-u", "-i", "-m", "-p", "-r", "-w", "--", program]);
        // Idle ranks must yield, because there are more ranks than processors.
        command.env("OMPI_MCA_mpi_yield_when_idle", "1");
        command
    }

    fn mpirun_command(&self, program: &Path) -> Command {
        let key = self.path("peers/key");
        let options = "-o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null -q";
        let mut command = self.command_on_first_host("mpirun.openmpi");
        command.args(["--allow-run-as-root", "--mca", "plm_rsh_args"]);
        command.arg(format!("-i {} {options}", key.display()));
        for mca_framework in ["btl", "oob"] {
            command.args(["--mca", &format!("{mca_framework}_tcp_if_include"), "eth0"]);
        }
        command.arg("--hostfile").arg(self.path("peers/hostfile"));
        command.args(["-np", &HOST_COUNT.to_string()]).arg(program).arg(self.path("ready"));
        command
    }

    fn srun_command(&self, mpi_plugin: &str, program: &Path) -> Command {
        let mut command = self.command_on_first_host("srun");
        command.env("SLURM_CONF", self.path("peers/slurm.conf"));
        command.arg(format!("--mpi={mpi_plugin}")).arg(format!("--nodes={HOST_COUNT}"));
        command.arg(format!("--ntasks={HOST_COUNT}")).arg(program).arg(self.path("ready"));
        command
    }
}

/// The time since the Unix epoch, which is comparable between processes.
fn wall_time() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).expect("the clock is after 1970")
}

/// Runs a command, and asserts that it succeeds.
fn run_successfully(command: &mut Command) {
    let output = command.output().unwrap_or_else(|error| panic!("{command:?}: {error}"));
    let combined_output = [output.stdout, output.stderr].concat();
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&combined_output));
}
