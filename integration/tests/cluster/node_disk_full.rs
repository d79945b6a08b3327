//! A node whose disk runs out of bytes or inodes. Its running jobs finish normally, and new jobs
//! run on another node.

use crate::world::gate::Gate;
use crate::world::guard::Guard;
use crate::world::yard::Running;
use crate::world::{Cluster, await_true, need_root, private_folder};
use std::fs::{self, File};
use std::io::Write;
use std::path::PathBuf;
use std::process::Command;

/// The name of the node with the small disk. The other node is `n1`.
const NODE: &str = "small";
/// The number of jobs that run on the small node throughout the test.
const RUNNING: usize = 10;

/// The resource that the disk runs out of.
#[derive(Clone, Copy, Debug)]
enum Lack {
    Bytes,
    Inodes,
}

/// The event that coincides with the full disk.
#[derive(Clone, Copy, Debug)]
enum Moment {
    /// The disk fills while a new job is being prepared, before it has a process.
    Prepares,
    /// A running job exits normally.
    Ends,
    /// A running job is cancelled.
    Cancelled,
    /// A running job reaches its time limit.
    TimedOut,
    /// The agent is killed, and restarts.
    AgentKilled,
    /// The disk fills while the agent is down.
    AgentAway,
    /// The agent shuts down gracefully, and restarts.
    AgentLeaves,
    /// The coordinator is killed, and restarts.
    CoordinatorKilled,
    /// The disk is freed briefly, and fills again.
    Twice,
    /// A new job is submitted immediately after the disk is freed.
    Again,
}

const MOMENTS: [Moment; 10] = [
    Moment::Prepares,
    Moment::Ends,
    Moment::Cancelled,
    Moment::TimedOut,
    Moment::AgentKilled,
    Moment::AgentAway,
    Moment::AgentLeaves,
    Moment::CoordinatorKilled,
    Moment::Twice,
    Moment::Again,
];

/// A cluster of two nodes, one of which has its own small disk.
struct Small {
    cluster: Cluster,
    agent: Option<Running>,
    _guard: Guard,
}

/// Runs a command, and returns whether it succeeded.
fn run(args: &[&str]) -> bool {
    let output = Command::new(args[0]).args(&args[1..]).output();
    output.is_ok_and(|output| output.status.success())
}

impl Small {
    fn start() -> Small {
        let cluster = Cluster::start(1);
        let disks = cluster.home.path("disks");
        private_folder(&disks.join(NODE));
        let guard = Guard::of_mounts(disks.as_os_str());
        let fixture = Small { cluster, agent: None, _guard: guard };
        fixture.mount();
        let address = fixture.cluster.port.address();
        let config = format!(
            "directory = {:?}\naddress = \"127.0.0.1\"\ncgroup = \"none\"\ngpus = false\n\
             jobs_as_agent = true\nlisten = \"none\"\n",
            fixture.disk().join("agent")
        );
        fs::write(fixture.settings(), config).expect("a file can be written");
        let token = fixture.cluster.yard(&["node", "invite"]).ok().out;
        let config_file = fixture.settings().display().to_string();
        let join = ["agent", "join", &address, "-", "--name", NODE, "--config", &config_file];
        fixture.cluster.yard(&join).input(&token).ok();
        fixture
    }

    /// Creates and mounts the small disk: an ext4 file system without blocks reserved for root.
    fn mount(&self) {
        let image = self.cluster.home.path("image");
        let disk = self.disk();
        let image = image.display().to_string();
        let disk = disk.display().to_string();
        File::create(&image)
            .and_then(|file| file.set_len(64 << 20))
            .expect("the image file can be created");
        let is_formatted = run(&["mkfs.ext4", "-q", "-m", "0", "-N", "2000", &image]);
        assert!(is_formatted, "this test needs mkfs.ext4: apt-get install e2fsprogs");
        let is_mounted = run(&["mount", "-o", "loop", &image, &disk]);
        assert!(is_mounted, "this test needs a loop device: modprobe loop");
    }

    fn disk(&self) -> PathBuf {
        self.cluster.home.path("disks").join(NODE)
    }

    fn settings(&self) -> PathBuf {
        self.cluster.home.path("small.toml")
    }

    fn start_agent(&mut self) {
        let config_file = self.settings().display().to_string();
        let args = ["agent", "run", "--config", &config_file];
        self.agent = Some(self.cluster.yard(&args).spawn());
        await_true("the node is up", || {
            let node = self.cluster.json(&["node", "show", NODE]);
            node["state"] == "Up"
                && node["silent_ms"]
                    .as_u64()
                    .is_some_and(|heartbeat_age_ms| heartbeat_age_ms < 2_000)
        });
    }

    /// Stops the agent with SIGTERM, as a service manager does, and asserts that it exits cleanly.
    fn terminate_agent(&mut self) {
        let Some(agent) = self.agent.take() else { return };
        assert!(run(&["kill", &agent.id().to_string()]));
        let result = agent.end();
        assert_eq!(result.code, 0, "{result}");
    }

    fn kill_agent(&mut self) {
        // Dropping the handle sends SIGKILL.
        drop(self.agent.take());
    }

    /// Uses up the remaining bytes or inodes of the disk.
    fn fill(&self, shortage: Lack) {
        let filler = self.disk().join("filler");
        fs::create_dir(&filler).expect("the disk is not yet full");
        if let Lack::Inodes = shortage {
            let mut paths = (0..).map(|index: u32| filler.join(index.to_string()));
            while paths.next().is_some_and(|path| File::create(path).is_ok()) {}
            return;
        }
        let mut file = File::create(filler.join("zeros")).expect("the disk is not yet full");
        for chunk_bytes in [1 << 20, 4_096, 512] {
            while file.write_all(&vec![0; chunk_bytes]).is_ok() {}
        }
    }

    fn free(&self) {
        fs::remove_dir_all(self.disk().join("filler")).expect("the filler can be removed");
    }

    /// Submits a job that only the small node may run.
    fn submit_there(&self, flags: &[&str], gate: &Gate) -> u64 {
        let placement = format!("place.only_nodes=[{NODE}]");
        gate.submit(&self.cluster, &[&["--set", &placement], flags].concat())
    }

    /// Submits a job while `n1` is drained, so that the small node is tried first. Afterwards the
    /// job may run on either node.
    fn submit_new(&self) -> u64 {
        self.cluster.yard(&["node", "drain", "n1"]).ok();
        let job = self.cluster.submit(&["--set", "retry.backoff=1s..1s", "--", "true"]);
        // The job is placed on the small node, unless that node has reported `DiskPressure`.
        await_true("the job is placed, or the node reports DiskPressure", || {
            let (_, attempt_count) = end_of(&self.cluster, job);
            attempt_count > 0 || self.is_short()
        });
        self.cluster.yard(&["node", "undrain", "n1"]).ok();
        job
    }

    fn is_short(&self) -> bool {
        let node = self.cluster.json(&["node", "show", NODE]);
        node.to_string().contains("DiskPressure")
    }
}

impl Drop for Small {
    fn drop(&mut self) {
        self.kill_agent();
        run(&["umount", "-l", &self.disk().display().to_string()]);
    }
}

/// Returns the exit cause of a job's last attempt, or an empty string, and the number of attempts.
fn end_of(cluster: &Cluster, job: u64) -> (String, usize) {
    let attempts = cluster.json(&["show", &job.to_string(), "--attempts"]);
    let items = attempts["items"].as_array().cloned().unwrap_or_default();
    let kind = items
        .first()
        .map(|last_attempt| last_attempt["cause"]["kind"].as_str().unwrap_or("").to_string());
    (kind.unwrap_or_default(), items.len())
}

impl Small {
    /// Runs one scenario, and asserts that all jobs end as they would with free disk space.
    fn live(&mut self, case_index: usize, scenario: Moment, shortage: Lack) {
        let case = format!("{case_index}: {scenario:?}, no {shortage:?}");
        let gate = Gate::new(&self.cluster, &format!("moment-{case_index}"));
        let flags: &[&str] =
            if let Moment::TimedOut = scenario { &["--time-limit", "4s"] } else { &[] };
        let running_job = self.submit_there(flags, &gate);
        gate.starts(0, 1);
        let mut new_jobs = Vec::new();
        match scenario {
            Moment::AgentAway => self.kill_agent(),
            Moment::Prepares => new_jobs.push(self.submit_new()),
            _ => {}
        }
        self.fill(shortage);
        match scenario {
            Moment::AgentKilled => {
                self.kill_agent();
                self.start_agent();
            }
            Moment::AgentLeaves => {
                self.terminate_agent();
                self.start_agent();
            }
            Moment::AgentAway => self.start_agent(),
            Moment::CoordinatorKilled => {
                self.cluster.kill(crate::world::COORDINATOR);
                self.cluster.start_again();
            }
            Moment::Twice => {
                self.free();
                self.fill(shortage);
            }
            Moment::Prepares
            | Moment::Ends
            | Moment::Cancelled
            | Moment::TimedOut
            | Moment::Again => {}
        }
        new_jobs.push(self.submit_new());
        let expected_cause = match scenario {
            Moment::Cancelled => {
                self.cluster.yard(&["cancel", &running_job.to_string()]).ok();
                "Cancelled"
            }
            Moment::TimedOut => "TimedOut",
            _ => {
                gate.open(0);
                "Exited"
            }
        };
        self.cluster.wait(running_job);
        assert_eq!(end_of(&self.cluster, running_job), (expected_cause.to_string(), 1), "{case}");
        await_true(&format!("the node reports DiskPressure ({case})"), || self.is_short());
        for job in &new_jobs {
            assert_eq!(self.cluster.wait(*job), 0, "{case}");
        }
        self.free();
        if let Moment::Again = scenario {
            assert_eq!(self.cluster.wait(self.submit_new()), 0, "{case}");
        }
        await_true(&format!("DiskPressure is cleared ({case})"), || !self.is_short());
        // Failed attempts on the small node may have cordoned it.
        self.cluster.yard(&["node", "undrain", NODE]).run();
    }
}

/// Runs every seventh combination of scenario and shortage, or all with `YARD_ALL_MOMENTS=1`.
#[test]
fn whenever_a_disk_is_full_nothing_is_lost_as_root() {
    need_root();
    let mut fixture = Small::start();
    fixture.start_agent();
    let long_gate = Gate::new(&fixture.cluster, "long");
    let jobs: Vec<u64> = (0..RUNNING).map(|_| fixture.submit_there(&[], &long_gate)).collect();
    let pids = long_gate.starts(0, RUNNING);
    let shortages = [Lack::Bytes, Lack::Inodes];
    let cases = MOMENTS.iter().flat_map(|scenario| shortages.map(|shortage| (*scenario, shortage)));
    let step = if std::env::var_os("YARD_ALL_MOMENTS").is_some() { 1 } else { 7 };
    for (case_index, (scenario, shortage)) in cases.enumerate().step_by(step) {
        fixture.live(case_index, scenario, shortage);
        for job in &jobs {
            assert_eq!(
                fixture.cluster.job(*job)["state"],
                "Running",
                "{case_index}: {scenario:?} {shortage:?}"
            );
        }
    }
    assert_eq!(long_gate.starts(0, RUNNING), pids, "no job was restarted");
    long_gate.open(7);
    for job in jobs {
        fixture.cluster.wait(job);
        assert_eq!(end_of(&fixture.cluster, job), ("Exited".into(), 1));
    }
    await_true("no shim directory remains", || {
        fs::read_dir(fixture.disk().join("agent/shims"))
            .is_ok_and(|mut entries| entries.next().is_none())
    });
    fixture.terminate_agent();
}
