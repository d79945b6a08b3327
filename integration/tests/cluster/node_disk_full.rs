//! A node whose disk runs out of bytes or inodes. Its running jobs finish normally, and new jobs
//! run on another node. The jobs keep running until the test opens their [`Gate`].

use crate::world::cleanup_guard::CleanupGuard;
use crate::world::gate::Gate;
use crate::world::yard::RunningCommand;
use crate::world::{Cluster, await_true, create_private_dir, require_root};
use std::fs::{self, File};
use std::io::Write;
use std::path::PathBuf;
use std::process::Command;

/// The name of the node with the small disk. The other node is `n1`.
const SMALL_NODE: &str = "small";
/// The number of jobs that run on the small node throughout the test.
const LONG_JOB_COUNT: usize = 10;
/// The only rank of each job.
const ONLY_RANK: u32 = 0;

/// The resource that the disk runs out of.
#[derive(Clone, Copy, Debug)]
enum Shortage {
    Bytes,
    Inodes,
}

/// The event that coincides with the full disk.
#[derive(Clone, Copy, Debug)]
enum Scenario {
    /// The disk fills while a new job is being prepared, before it has a process.
    JobPrepares,
    /// A running job exits normally.
    JobExits,
    /// A running job is cancelled.
    JobCancelled,
    /// A running job reaches its time limit.
    JobTimesOut,
    /// The agent is killed, and restarts.
    AgentKilled,
    /// The disk fills while the agent is down.
    AgentDown,
    /// The agent shuts down gracefully, and restarts.
    AgentTerminated,
    /// The coordinator is killed, and restarts.
    CoordinatorKilled,
    /// The disk is freed briefly, and fills again.
    FilledTwice,
    /// A new job is submitted immediately after the disk is freed.
    SubmitAfterFreeing,
}

const SCENARIOS: [Scenario; 10] = [
    Scenario::JobPrepares,
    Scenario::JobExits,
    Scenario::JobCancelled,
    Scenario::JobTimesOut,
    Scenario::AgentKilled,
    Scenario::AgentDown,
    Scenario::AgentTerminated,
    Scenario::CoordinatorKilled,
    Scenario::FilledTwice,
    Scenario::SubmitAfterFreeing,
];

/// A cluster of two nodes, one of which has its own small disk.
struct SmallDiskCluster {
    cluster: Cluster,
    agent: Option<RunningCommand>,
    _guard: CleanupGuard,
}

/// Runs a command, and returns whether it succeeded.
fn command_succeeds(args: &[&str]) -> bool {
    let output = Command::new(args[0]).args(&args[1..]).output();
    output.is_ok_and(|output| output.status.success())
}

impl SmallDiskCluster {
    fn start() -> SmallDiskCluster {
        let cluster = Cluster::start(1);
        let disks = cluster.home.path("disks");
        create_private_dir(&disks.join(SMALL_NODE));
        let guard = CleanupGuard::for_mounts(disks.as_os_str());
        let fixture = SmallDiskCluster { cluster, agent: None, _guard: guard };
        fixture.mount_disk();
        let address = fixture.cluster.port.address();
        let config = format!(
            "directory = {:?}\naddress = \"127.0.0.1\"\ncgroup = \"none\"\ngpus = false\n\
             jobs_as_agent = true\nlisten = \"none\"\n",
            fixture.mount_point().join("agent")
        );
        fs::write(fixture.agent_config_file(), config).expect("a file can be written");
        let token = fixture.cluster.yard(&["node", "invite"]).run_ok().stdout;
        let config_file = fixture.agent_config_file().display().to_string();
        let join = ["agent", "join", &address, "-", "--name", SMALL_NODE, "--config", &config_file];
        fixture.cluster.yard(&join).input(&token).run_ok();
        fixture
    }

    /// Creates and mounts the small disk: an ext4 file system without blocks reserved for root.
    fn mount_disk(&self) {
        let image = self.cluster.home.path("image");
        let disk = self.mount_point();
        let image = image.display().to_string();
        let disk = disk.display().to_string();
        File::create(&image)
            .and_then(|file| file.set_len(64 << 20))
            .expect("the image file can be created");
        let is_formatted = command_succeeds(&["mkfs.ext4", "-q", "-m", "0", "-N", "2000", &image]);
        assert!(is_formatted, "this test needs mkfs.ext4: apt-get install e2fsprogs");
        let is_mounted = command_succeeds(&["mount", "-o", "loop", &image, &disk]);
        assert!(is_mounted, "this test needs a loop device: modprobe loop");
    }

    fn mount_point(&self) -> PathBuf {
        self.cluster.home.path("disks").join(SMALL_NODE)
    }

    fn agent_config_file(&self) -> PathBuf {
        self.cluster.home.path("small.toml")
    }

    fn start_agent(&mut self) {
        let config_file = self.agent_config_file().display().to_string();
        let args = ["agent", "run", "--config", &config_file];
        self.agent = Some(self.cluster.yard(&args).spawn());
        await_true("the node is up", || {
            let node = self.cluster.json(&["node", "show", SMALL_NODE]);
            node["state"] == "Up"
                && node["silent_ms"]
                    .as_u64()
                    .is_some_and(|heartbeat_age_ms| heartbeat_age_ms < 2_000)
        });
    }

    /// Stops the agent with SIGTERM, as a service manager does, and asserts that it exits cleanly.
    fn terminate_agent(&mut self) {
        let Some(agent) = self.agent.take() else { return };
        assert!(command_succeeds(&["kill", &agent.pid().to_string()]));
        let result = agent.wait();
        assert_eq!(result.exit_code, 0, "{result}");
    }

    fn kill_agent(&mut self) {
        // Dropping the handle sends SIGKILL.
        drop(self.agent.take());
    }

    /// Uses up the remaining bytes or inodes of the disk.
    fn fill_disk(&self, shortage: Shortage) {
        let filler = self.mount_point().join("filler");
        fs::create_dir(&filler).expect("the disk is not yet full");
        if let Shortage::Inodes = shortage {
            let mut paths = (0..).map(|index: u32| filler.join(index.to_string()));
            while paths.next().is_some_and(|path| File::create(path).is_ok()) {}
            return;
        }
        let mut file = File::create(filler.join("zeros")).expect("the disk is not yet full");
        for chunk_bytes in [1 << 20, 4_096, 512] {
            while file.write_all(&vec![0; chunk_bytes]).is_ok() {}
        }
    }

    fn free_disk_space(&self) {
        fs::remove_dir_all(self.mount_point().join("filler")).expect("the filler can be removed");
    }

    /// Submits a job that only the small node may run.
    fn submit_to_small_node(&self, flags: &[&str], gate: &Gate) -> u64 {
        let node_selector = format!("place.only_nodes=[{SMALL_NODE}]");
        gate.submit(&self.cluster, &[&["--set", &node_selector], flags].concat())
    }

    /// Submits a job while `n1` is drained, so that the small node is tried first. Afterwards the
    /// job may run on either node.
    fn submit_preferring_small_node(&self) -> u64 {
        self.cluster.yard(&["node", "drain", "n1"]).run_ok();
        let job = self.cluster.submit(&["--set", "retry.backoff=1s..1s", "--", "true"]);
        // The job is placed on the small node, unless that node has reported `DiskPressure`.
        await_true("the job is placed, or the node reports DiskPressure", || {
            let (_, attempt_count) = last_cause_and_attempt_count(&self.cluster, job);
            attempt_count > 0 || self.has_disk_pressure()
        });
        self.cluster.yard(&["node", "undrain", "n1"]).run_ok();
        job
    }

    fn has_disk_pressure(&self) -> bool {
        let node = self.cluster.json(&["node", "show", SMALL_NODE]);
        node.to_string().contains("DiskPressure")
    }
}

impl Drop for SmallDiskCluster {
    fn drop(&mut self) {
        self.kill_agent();
        let _ = command_succeeds(&["umount", "-l", &self.mount_point().display().to_string()]);
    }
}

/// Returns the exit cause of a job's last attempt, and the number of attempts. The cause is empty
/// if there is no attempt, or if the last one has not finished.
fn last_cause_and_attempt_count(cluster: &Cluster, job: u64) -> (String, usize) {
    let attempts = cluster.json(&["show", &job.to_string(), "--attempts"]);
    let attempt_list = attempts["items"].as_array().cloned().unwrap_or_default();
    // Attempts are listed newest first.
    let cause_kind = attempt_list
        .first()
        .map(|last_attempt| last_attempt["cause"]["kind"].as_str().unwrap_or("").to_string());
    (cause_kind.unwrap_or_default(), attempt_list.len())
}

impl SmallDiskCluster {
    /// Runs one scenario, and asserts that all jobs end as they would with free disk space.
    fn run_scenario(&mut self, case_index: usize, scenario: Scenario, shortage: Shortage) {
        let case = format!("{case_index}: {scenario:?}, no {shortage:?}");
        let gate = Gate::new(&self.cluster, &format!("case-{case_index}"));
        let flags: &[&str] =
            if let Scenario::JobTimesOut = scenario { &["--time-limit", "4s"] } else { &[] };
        let running_job = self.submit_to_small_node(flags, &gate);
        gate.await_rank_starts(ONLY_RANK, 1);
        let mut new_jobs = Vec::new();
        match scenario {
            Scenario::AgentDown => self.kill_agent(),
            Scenario::JobPrepares => new_jobs.push(self.submit_preferring_small_node()),
            _ => {}
        }
        self.fill_disk(shortage);
        match scenario {
            Scenario::AgentKilled => {
                self.kill_agent();
                self.start_agent();
            }
            Scenario::AgentTerminated => {
                self.terminate_agent();
                self.start_agent();
            }
            Scenario::AgentDown => self.start_agent(),
            Scenario::CoordinatorKilled => {
                self.cluster.kill(crate::world::COORDINATOR);
                self.cluster.start_stopped_daemons();
            }
            Scenario::FilledTwice => {
                self.free_disk_space();
                self.fill_disk(shortage);
            }
            Scenario::JobPrepares
            | Scenario::JobExits
            | Scenario::JobCancelled
            | Scenario::JobTimesOut
            | Scenario::SubmitAfterFreeing => {}
        }
        new_jobs.push(self.submit_preferring_small_node());
        let expected_cause = match scenario {
            Scenario::JobCancelled => {
                self.cluster.yard(&["cancel", &running_job.to_string()]).run_ok();
                "Cancelled"
            }
            Scenario::JobTimesOut => "TimedOut",
            _ => {
                let exit_code = 0;
                gate.open_with_exit_code(exit_code);
                "Exited"
            }
        };
        self.cluster.wait(running_job);
        assert_eq!(
            last_cause_and_attempt_count(&self.cluster, running_job),
            (expected_cause.to_string(), 1),
            "{case}"
        );
        await_true(&format!("the node reports DiskPressure ({case})"), || self.has_disk_pressure());
        for job in &new_jobs {
            assert_eq!(self.cluster.wait(*job), 0, "{case}");
        }
        self.free_disk_space();
        if let Scenario::SubmitAfterFreeing = scenario {
            assert_eq!(self.cluster.wait(self.submit_preferring_small_node()), 0, "{case}");
        }
        await_true(&format!("DiskPressure is cleared ({case})"), || !self.has_disk_pressure());
        // Failed attempts on the small node may have cordoned it.
        self.cluster.yard(&["node", "undrain", SMALL_NODE]).run();
    }
}

/// Must be run as root. Runs every seventh combination of scenario and shortage. Runs all of them
/// in the slow test tier, for which `scripts/test` sets `YARD_ALL_MOMENTS`.
#[test]
fn full_node_disk_loses_no_job_as_root() {
    require_root();
    let mut fixture = SmallDiskCluster::start();
    fixture.start_agent();
    let long_gate = Gate::new(&fixture.cluster, "long");
    let long_jobs: Vec<u64> =
        (0..LONG_JOB_COUNT).map(|_| fixture.submit_to_small_node(&[], &long_gate)).collect();
    // The jobs share one gate, so it records one start of `ONLY_RANK` for each job.
    let pids = long_gate.await_rank_starts(ONLY_RANK, LONG_JOB_COUNT);
    let shortages = [Shortage::Bytes, Shortage::Inodes];
    let cases =
        SCENARIOS.iter().flat_map(|scenario| shortages.map(|shortage| (*scenario, shortage)));
    let is_slow_tier = std::env::var_os("YARD_ALL_MOMENTS").is_some();
    let case_stride = if is_slow_tier { 1 } else { 7 };
    for (case_index, (scenario, shortage)) in cases.enumerate().step_by(case_stride) {
        fixture.run_scenario(case_index, scenario, shortage);
        for job in &long_jobs {
            assert_eq!(
                fixture.cluster.job(*job)["state"],
                "Running",
                "{case_index}: {scenario:?} {shortage:?}"
            );
        }
    }
    assert_eq!(
        long_gate.await_rank_starts(ONLY_RANK, LONG_JOB_COUNT),
        pids,
        "no job was restarted"
    );
    let long_job_exit_code = 7;
    long_gate.open_with_exit_code(long_job_exit_code);
    for job in long_jobs {
        fixture.cluster.wait(job);
        assert_eq!(last_cause_and_attempt_count(&fixture.cluster, job), ("Exited".into(), 1));
    }
    await_true("no shim directory remains", || {
        fs::read_dir(fixture.mount_point().join("agent/shims"))
            .is_ok_and(|mut entries| entries.next().is_none())
    });
    fixture.terminate_agent();
}
