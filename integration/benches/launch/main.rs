//! How long ranks of MPI need to find each other: from when somebody asks for them until the last
//! has left `MPI_Init`; and until all have ended once one was killed.
//!
//! Four ranks run on four hosts, each in namespaces of its own. Beside Trainyard, `mpirun` over ssh
//! and Slurm start the same programs on the same hosts. All take turns, so that they see the same
//! machine.
//!
//! Prints figures, one per line: `name value unit`. `scripts/bench` runs it.

#![allow(clippy::disallowed_methods)]

// Fixtures of tests, of which this needs a part.
#[allow(dead_code)]
#[path = "../../tests/shared/calls.rs"]
mod calls;
#[allow(dead_code)]
#[path = "../../tests/shared/chance.rs"]
mod chance;
#[allow(dead_code)]
#[path = "../../tests/cluster/multi_host/hosts.rs"]
mod hosts;
#[allow(dead_code)]
#[path = "../../tests/shared/teller.rs"]
mod teller;
#[allow(dead_code, unused_imports)]
#[path = "../../tests/cluster/world/mod.rs"]
mod world;

use hosts::Hosts;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use world::network::Network;
use world::process::started_with;

/// Runs of each kind that count, and before them those that find cold caches.
const RUNS: usize = 50;
const WARM_UPS: usize = 2;
/// Runs in which a rank is killed.
const KILLS: usize = 20;
/// Hosts, with one rank on each.
const HOSTS: u8 = 4;

fn main() {
    // Whoever runs all benchmarks of the workspace starts no hosts by that.
    if !std::env::args().any(|word| word == "launch") {
        println!("# give: launch");
        return;
    }
    let bench = Bench::new();
    let kinds: [(&str, &str, Start); 5] = [
        ("yard_mpich", "mpich", Bench::yard),
        ("yard_openmpi", "openmpi", Bench::yard),
        ("ssh_openmpi", "openmpi", Bench::ssh),
        ("srun_pmi2_mpich", "mpich", |bench, program| bench.srun("pmi2", program)),
        ("srun_pmix_openmpi", "openmpi", |bench, program| bench.srun("pmix", program)),
    ];
    let mut took = kinds.map(|_| Vec::new());
    for run in 0..WARM_UPS + RUNS {
        for ((name, library, start), took) in kinds.iter().zip(&mut took) {
            let ready = bench.measure(name, &bench.path(library), *start);
            if run >= WARM_UPS {
                took.push(ready);
            }
        }
    }
    for ((name, ..), took) in kinds.iter().zip(&mut took) {
        took.sort_unstable();
        let at = |percent: usize| took[took.len() * percent / 100].as_secs_f64() * 1e3;
        println!("{name}_p50 {:.1} ms", at(50));
        println!("{name}_p99 {:.1} ms", at(99));
    }
    for library in ["mpich", "openmpi"] {
        let longest = (0..KILLS).map(|_| bench.end_after_kill(library)).max();
        println!(
            "yard_{library}_killed_longest {:.0} ms",
            longest.expect("there are runs").as_secs_f64() * 1e3
        );
    }
}

/// A way to start a program on all hosts, to its end.
type Start = fn(&Bench, &Path) -> Command;

struct Bench {
    hosts: Hosts,
    /// A process of the first host.
    first: i32,
}

impl Bench {
    fn new() -> Bench {
        let hosts = Hosts::start_with_short_lease(HOSTS);
        let processes: Vec<i32> = (1..=HOSTS).map(|number| hosts.agent(number).pid).collect();
        let bench = Bench { hosts, first: processes[0] };
        let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("benches/launch");
        for library in ["mpich", "openmpi"] {
            let mut compiler = Command::new(format!("mpicc.{library}"));
            compiler.args(["-O2", "-o"]).arg(bench.path(library)).arg(source.join("init.c"));
            run(&mut compiler);
        }
        let mut peers = Command::new("bash");
        peers.arg(source.join("peers.sh")).arg(bench.path("peers"));
        peers.arg(Network::address(bench.hosts.machine(1)));
        run(peers.args(processes.iter().map(i32::to_string)));
        fs::create_dir(bench.path("ready")).expect("there is room");
        bench
    }

    fn path(&self, part: &str) -> PathBuf {
        self.hosts.home.path(part)
    }

    /// Runs a program once, and says how long its ranks took to find each other.
    fn measure(&self, name: &str, program: &Path, start: Start) -> Duration {
        let mut command = start(self, program);
        let began = now();
        run(&mut command);
        let ready = |rank| {
            let path = self.path("ready").join(format!("{rank}"));
            let text = fs::read_to_string(&path);
            let text = text.unwrap_or_else(|error| panic!("{name}, rank {rank}: {error}"));
            // One of an earlier run would be no proof.
            fs::remove_file(path).expect("it is there");
            Duration::from_nanos(text.parse().expect("a number"))
        };
        let last = (0..HOSTS).map(ready).max().expect("there are ranks");
        last.saturating_sub(began)
    }

    /// Runs a program of which a rank is killed, and says how long the others outlived it.
    fn end_after_kill(&self, library: &str) -> Duration {
        let program = self.path(library);
        let mut job = self.job(&program, &["dies"]);
        let job = job.stdout(Stdio::null()).stderr(Stdio::null());
        let mut job = job.spawn().expect("it can be started");
        let told = self.path("ready/1");
        let killed = loop {
            match fs::read_to_string(&told).ok().and_then(|text| text.parse().ok()) {
                Some(nanos) => break Duration::from_nanos(nanos),
                None => thread::sleep(Duration::from_millis(1)),
            }
        };
        while !started_with(&program).is_empty() {
            thread::sleep(Duration::from_millis(1));
        }
        let took = now().saturating_sub(killed);
        assert!(!job.wait().expect("it ends").success(), "a rank was killed");
        fs::remove_file(told).expect("it is there");
        took
    }

    fn yard(&self, program: &Path) -> Command {
        self.job(program, &[])
    }

    /// A job, submitted by a user on a machine of their own.
    fn job(&self, program: &Path, more: &[&str]) -> Command {
        let mut words =
            vec![program.display().to_string(), self.path("ready").display().to_string()];
        words.extend(more.iter().map(ToString::to_string));
        let job = format!(
            "nodes: {HOSTS}\nresources: {{cpus: 0.1, memory: 256MiB}}\nlaunch: mpi\n\
             command: {words:?}\n"
        );
        let file = self.path("job.yaml");
        fs::write(&file, job).expect("there is room");
        let mut command = Command::new(world::yard::program());
        command.args(["submit", "--wait"]).arg(file);
        command.env("HOME", self.path("")).env("XDG_CONFIG_HOME", self.path("config"));
        command.env("XDG_DATA_HOME", self.path("data"));
        command
    }

    /// A program of the first host.
    fn on_first(&self, program: &str) -> Command {
        let mut command = Command::new("nsenter");
        command.arg("-t").arg(self.first.to_string());
        command.args(["-n", "-u", "-i", "-m", "-p", "-r", "-w", "--", program]);
        // There are more ranks than processors.
        command.env("OMPI_MCA_mpi_yield_when_idle", "1");
        command
    }

    fn ssh(&self, program: &Path) -> Command {
        let key = self.path("peers/key");
        let options = "-o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null -q";
        let mut command = self.on_first("mpirun.openmpi");
        command.args(["--allow-run-as-root", "--mca", "plm_rsh_args"]);
        command.arg(format!("-i {} {options}", key.display()));
        for who in ["btl", "oob"] {
            command.args(["--mca", &format!("{who}_tcp_if_include"), "eth0"]);
        }
        command.arg("--hostfile").arg(self.path("peers/hostfile"));
        command.args(["-np", &HOSTS.to_string()]).arg(program).arg(self.path("ready"));
        command
    }

    fn srun(&self, kind: &str, program: &Path) -> Command {
        let mut command = self.on_first("srun");
        command.env("SLURM_CONF", self.path("peers/slurm.conf"));
        command.arg(format!("--mpi={kind}")).arg(format!("--nodes={HOSTS}"));
        command.arg(format!("--ntasks={HOSTS}")).arg(program).arg(self.path("ready"));
        command
    }
}

/// Time since 1970: the same clock in every process.
fn now() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).expect("it is later than 1970")
}

/// Runs a command to its end, which has to be a good one.
fn run(command: &mut Command) {
    let output = command.output().unwrap_or_else(|error| panic!("{command:?}: {error}"));
    let told = [output.stdout, output.stderr].concat();
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&told));
}
