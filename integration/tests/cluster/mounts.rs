//! Mounting and cleanup of volumes, even if processes are killed or a server hangs. Mounting needs
//! root, which the suffix `_as_root` of a test's name indicates.

use crate::exit_code;
use crate::seeded_rng::SeededRng;
use crate::world::gate::Gate;
use crate::world::process::{Process, processes_mentioning_path};
use crate::world::ssh_server::SshServer;
use crate::world::{Cluster, await_some, await_true};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use yard_agent_base::paths::Paths;

/// The size of the test that kills processes at random.
struct Workload {
    task_count: u32,
    kill_count_max: u32,
}

const DEFAULT_WORKLOAD: Workload = Workload { task_count: 24, kill_count_max: 12 };
/// Used in the slow test tier, which sets `YARD_ALL_MOMENTS`.
const LARGE_WORKLOAD: Workload = Workload { task_count: 200, kill_count_max: 120 };
/// The time within which all tasks must finish.
const WORKLOAD_TIMEOUT: Duration = Duration::from_secs(1_200);
const KILL_INTERVAL_MS_MIN: u64 = 100;
const KILL_INTERVAL_MS_MAX: u64 = 700;
/// The command of each task, which reads or writes each volume of the job. While the command runs,
/// the directory `$PID_DIR` has a file named after its process id.
const TASK_SCRIPT: &str = r#"
set -e
cd "$YARD_JOB_MOUNT_ROOT"
touch "$PID_DIR/$$"
trap 'rm -f "$PID_DIR/$$"' EXIT
[ "$(cat sets/one local/one)" = "11" ]
echo "$YARD_TASK_INDEX" >"share/$YARD_TASK_INDEX"
head -c 64k /dev/zero | tee fast/x >memory/x
sleep 0.3
[ "$(cat "share/$YARD_TASK_INDEX")" = "$YARD_TASK_INDEX" ]
"#;

/// The node `n1`, with the directories in which jobs and volumes can leave files behind.
struct Node<'a> {
    cluster: &'a Cluster,
    data_directory: PathBuf,
    /// The directory below which this agent keeps all its volumes.
    volumes_root: PathBuf,
}

impl Node<'_> {
    fn new(cluster: &Cluster) -> Node<'_> {
        let data_directory = cluster.dev_path("n1");
        let volume_mounts = Paths::new(&data_directory).volume_mounts();
        let volumes_root = volume_mounts.parent().expect("the path has a parent").to_path_buf();
        Node { cluster, data_directory, volumes_root }
    }

    /// Lists the mounts, volume client processes (such as `sshfs`) and files that must be gone once
    /// all jobs have ended.
    fn leftovers(&self) -> Vec<String> {
        let node_paths =
            [&self.data_directory, &self.volumes_root].map(|path| path.display().to_string());
        let mount_table = fs::read_to_string("/proc/self/mountinfo").expect("mounts can be read");
        let is_node_mount =
            |line: &&str| node_paths.iter().any(|path| line.contains(path.as_str()));
        let mut leftovers: Vec<String> =
            mount_table.lines().filter(is_node_mount).map(String::from).collect();
        let clients = processes_mentioning_path(&self.volumes_root).into_iter();
        leftovers
            .extend(clients.map(|client| format!("{}: {}", client.pid, client.command_line())));
        leftovers
            .extend(self.volumes_root.exists().then(|| self.volumes_root.display().to_string()));
        for subdirectory in ["shims", "jobs", "trash"] {
            let entries = fs::read_dir(self.data_directory.join(subdirectory))
                .into_iter()
                .flatten()
                .flatten();
            let entries = entries.filter(|entry| !is_marker_file(&entry.path()));
            leftovers.extend(entries.map(|entry| entry.path().display().to_string()));
        }
        leftovers
    }

    /// Waits until there are no leftovers.
    fn await_clean(&self) {
        let deadline = Instant::now() + Duration::from_secs(60);
        while !self.leftovers().is_empty() {
            assert!(Instant::now() < deadline, "leftovers: {:#?}", self.leftovers());
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    /// Kills a process that a job needs, and returns its description. `victim_choice` is a random
    /// number in `0..8` that selects the kind of process. Half of its values select a rank.
    fn kill_random_process(
        &self,
        victim_choice: u64,
        pid_directory: &Path,
        rng: &mut SeededRng,
    ) -> &'static str {
        let entries = fs::read_dir(pid_directory).into_iter().flatten().flatten();
        let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
        let ranks: Vec<Process> = pids.filter_map(Process::find).collect();
        let rank = rng.choose(&ranks);
        match victim_choice {
            0 => {
                self.cluster.kill("n1");
                self.cluster.start_stopped_daemons();
                "the agent"
            }
            1 | 2 => {
                rank.and_then(Process::find_shim).into_iter().for_each(Process::kill);
                "a shim"
            }
            3 => {
                let clients = processes_mentioning_path(&self.volumes_root);
                rng.choose(&clients).into_iter().for_each(Process::kill);
                "the client of a volume"
            }
            _ => {
                rank.into_iter().for_each(Process::kill);
                "a rank"
            }
        }
    }
}

/// Whether `path` is a dot file. Those are the agent's own markers, not leftovers of a job.
fn is_marker_file(path: &Path) -> bool {
    path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"."))
}

#[test]
fn volumes_are_cleaned_up_despite_random_kills_as_root() {
    let is_large = std::env::var_os("YARD_ALL_MOMENTS").is_some();
    let Workload { task_count, kill_count_max } =
        if is_large { LARGE_WORKLOAD } else { DEFAULT_WORKLOAD };
    let seed = std::env::var("YARD_SEED").ok().and_then(|seed| seed.parse().ok()).unwrap_or(1);
    let mut rng = SeededRng::new(seed, "kills of volumes");
    let cluster = Cluster::start(1);
    let node = Node::new(&cluster);
    let server = SshServer::start(&cluster);
    let [share_dir, datasets, pid_directory] =
        ["share", "sets", "ranks"].map(|name| cluster.home.path(name));
    [&share_dir, &datasets, &pid_directory]
        .into_iter()
        .for_each(|path| fs::create_dir(path).expect("the path is writable"));
    fs::write(datasets.join("one"), "1").expect("the path is writable");
    server.create_volume(&cluster, "share", &share_dir, &[]);
    server.create_volume(&cluster, "sets", &datasets, &["--read-only"]);
    let local_source = datasets.display().to_string();
    cluster.yard(&["mount", "create", "local", "local", &local_source]).run_ok();
    cluster.yard(&["mount", "create", "fast", "tmpfs", "-O", "size=1MiB"]).run_ok();
    cluster.yard(&["mount", "create", "memory", "tmpfs"]).run_ok();
    let mounts = ["share", "sets", "local", "fast", "memory"];
    let mounts = mounts.map(|name| format!("{{name: {name}, path: {name}}}")).join(", ");
    let script: String = TASK_SCRIPT.lines().map(|line| format!("  {line}\n")).collect();
    let job_yaml = format!(
        "mounts: [{mounts}]\nenv: {{PID_DIR: '{}'}}\nretry: {{infra: 500, user: 500, backoff: \
         100ms..200ms}}\ncommand: |\n{script}",
        pid_directory.display()
    );
    fs::write(cluster.home.work_dir().join("job.yaml"), job_yaml).expect("the path is writable");
    let job = cluster.submit(&["--array", &format!("0-{}", task_count - 1), "job.yaml"]);
    let mut wait_process = cluster.yard(&["wait", &job.to_string()]).spawn();
    let deadline = Instant::now() + WORKLOAD_TIMEOUT;
    let mut kill_count = 0;
    let job_exit_code = loop {
        if let Some(job_exit_code) = wait_process.try_exit_code() {
            break job_exit_code;
        }
        assert!(Instant::now() < deadline, "{}", cluster.yard(&["why", &job.to_string()]).run());
        if kill_count < kill_count_max {
            let victim = node.kill_random_process(rng.in_range(0, 8), &pid_directory, &mut rng);
            println!("killed: {victim}");
            kill_count += 1;
        }
        std::thread::sleep(Duration::from_millis(
            rng.in_range(KILL_INTERVAL_MS_MIN, KILL_INTERVAL_MS_MAX),
        ));
    };
    assert_eq!(job_exit_code, 0, "{}", cluster.yard(&["why", &job.to_string()]).run());
    let written_file_count = fs::read_dir(&share_dir).expect("the share can be listed").count();
    assert_eq!(written_file_count, task_count as usize);
    node.await_clean();
}

/// Submits a job that mounts the volume `share`, and runs `command` in it.
fn submit_with_share(cluster: &Cluster, command: &str, flags: &[&str]) -> u64 {
    let job_yaml = format!(
        "mounts: [{{name: share, path: share}}]\nstop: {{grace: 1s}}\n\
         command: 'cd $YARD_JOB_MOUNT_ROOT/share; {command}'"
    );
    fs::write(cluster.home.work_dir().join("job.yaml"), job_yaml).expect("the path is writable");
    cluster.submit(&[&["job.yaml"], flags].concat())
}

#[test]
fn a_hung_server_is_reported_and_blocks_only_its_own_jobs_as_root() {
    let cluster = Cluster::start_with_short_lease(1);
    let node = Node::new(&cluster);
    let server = SshServer::start(&cluster);
    let share_dir = cluster.home.path("share");
    fs::create_dir(&share_dir).expect("the path is writable");
    server.create_volume(&cluster, "share", &share_dir, &[]);
    let hanging_job =
        submit_with_share(&cluster, "touch started; while ls >/dev/null; do sleep 0.05; done", &[]);
    // The neighbor is a job on the same node that does not use the share. It runs until the test
    // opens its gate.
    let neighbor_gate = Gate::new(&cluster, "neighbour");
    let neighbor_job = neighbor_gate.submit(&cluster, &[]);
    await_true("the job uses the share", || share_dir.join("started").exists());
    let neighbor_rank = neighbor_gate.await_process_of_rank(0);
    server.freeze();
    let mut heartbeat_age_ms_max = 0;
    let node_details = await_some("the node reports the unresponsive server", || {
        let node_details = cluster.json(&["node", "show", "n1"]);
        // `silent_ms` is the time since the node's last heartbeat.
        heartbeat_age_ms_max =
            heartbeat_age_ms_max.max(node_details["silent_ms"].as_u64().unwrap_or(u64::MAX));
        (node_details["facts"]["mounts"][0]["problem"] == "does not answer").then_some(node_details)
    });
    // The hung mount never delayed a heartbeat by as much as this cluster's short lease, which is
    // the default of 3 seconds.
    assert!(
        heartbeat_age_ms_max < yard_common::limits::LEASE_MS_DEFAULT
            && node_details["state"] == "Up",
        "no heartbeat for {heartbeat_age_ms_max} ms: {node_details}"
    );
    println!("the longest heartbeat gap was {heartbeat_age_ms_max} ms");
    let source = format!("root@127.0.0.1:{}", share_dir.display());
    let why = cluster.yard(&["why", &hanging_job.to_string()]).run_ok().stdout;
    assert!(why.contains(&format!("share: {source} does not answer on n1, for ")), "{why}");
    // Once the hang has lasted for a while, new jobs that need the volume wait. Other jobs still
    // run. `--hold` keeps the new job from starting until the scheduler knows of the hang.
    let waiting_job = submit_with_share(&cluster, "rm started", &["--hold"]);
    await_true("`yard why` names the unresponsive server", || {
        let why = cluster.yard(&["why", &waiting_job.to_string()]).run_ok().stdout;
        why.contains(&format!("on n1, {source} does not answer"))
    });
    cluster.yard(&["release", &waiting_job.to_string()]).run_ok();
    assert_eq!(cluster.wait(cluster.submit(&["--", "true"])), 0);
    cluster.yard(&["cancel", &hanging_job.to_string()]).run_ok();
    assert_eq!(cluster.wait(hanging_job), exit_code::JOB_WITHOUT_EXIT_CODE);
    // The job was released, so only the hung server keeps it waiting.
    assert_eq!(cluster.job(waiting_job)["state"], "Queued");
    server.thaw();
    assert_eq!(cluster.wait(waiting_job), 0);
    assert!(neighbor_rank.is_alive() && !share_dir.join("started").exists());
    neighbor_gate.open_with_exit_code(0);
    assert_eq!(cluster.wait(neighbor_job), 0);
    node.await_clean();
}

#[test]
fn every_job_gets_the_volumes_of_its_pool_as_root() {
    let cluster = Cluster::start(1);
    let node = Node::new(&cluster);
    let server = SshServer::start(&cluster);
    let [tools_dir, job_volume_dir, mount_point] =
        ["tools", "own", "place"].map(|name| cluster.home.path(name));
    for directory in [&tools_dir, &job_volume_dir, &mount_point] {
        fs::create_dir(directory).expect("the path is writable");
        fs::write(directory.join("name"), format!("{}\n", directory.display()))
            .expect("the path is writable");
    }
    cluster.yard(&["workspace", "create", "team"]).run_ok();
    server.set_key_secret(&cluster, "team");
    server.create_volume(&cluster, "tools", &tools_dir, &["--workspace", "team", "--read-only"]);
    let mount_point = mount_point.display().to_string();
    cluster
        .yard(&["pool", "set", "default", "--mount", &format!("team/tools:{mount_point}")])
        .run_ok();
    let name_file = format!("{mount_point}/name");
    let read_name_file = |flags: &[&str]| {
        let args = [&["run"][..], flags, &["--", "cat", &name_file]].concat();
        cluster.yard(&args).run_ok().stdout
    };
    assert_eq!(read_name_file(&[]), format!("{}\n", tools_dir.display()));
    // A job's own volume takes precedence over the pool's volume at the same path.
    cluster
        .yard(&["mount", "create", "own", "local", &job_volume_dir.display().to_string()])
        .run_ok();
    let mounts = format!("mounts=[{{name: own, path: '{mount_point}'}}]");
    assert_eq!(read_name_file(&["--set", &mounts]), format!("{}\n", job_volume_dir.display()));
    // Killing the volume's client process breaks the mount for running jobs. The next job mounts
    // the volume again.
    let neighbor_gate = Gate::new(&cluster, "neighbour");
    let neighbor_job = neighbor_gate.submit(&cluster, &[]);
    neighbor_gate.await_process_of_rank(0);
    processes_mentioning_path(&node.volumes_root).into_iter().for_each(Process::kill);
    await_true("the node reports the lost client", || {
        let node_details = cluster.json(&["node", "show", "n1"]);
        node_details["facts"]["mounts"][0]["problem"] == "has lost its client"
    });
    assert_eq!(read_name_file(&[]), format!("{}\n", tools_dir.display()));
    neighbor_gate.open_with_exit_code(0);
    assert_eq!(cluster.wait(neighbor_job), 0);
    // Neither the volume nor its secret can be removed while the pool mounts it.
    let rejection = cluster.yard(&["secret", "rm", "ssh-key", "--workspace", "team"]).run();
    assert!(
        rejection.exit_code != 0 && rejection.stderr.contains("a volume of pool default"),
        "{rejection}"
    );
    let rejection = cluster.yard(&["mount", "rm", "tools", "--workspace", "team"]).run();
    assert!(
        rejection.exit_code != 0 && rejection.stderr.contains("pool default mounts it"),
        "{rejection}"
    );
    cluster.yard(&["pool", "set", "default", "--mount="]).run_ok();
    cluster.yard(&["mount", "rm", "tools", "--workspace", "team"]).run_ok();
    assert_eq!(read_name_file(&[]), format!("{mount_point}\n"));
    node.await_clean();
}
