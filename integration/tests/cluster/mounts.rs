//! Volumes of jobs, whatever is killed: nothing of them is left. Only root mounts.

use crate::chance::Chance;
use crate::world::gate::Gate;
use crate::world::process::{Process, started_with};
use crate::world::ssh_server::SshServer;
use crate::world::{Cluster, await_some, await_true};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use yard_agent_base::paths::Paths;

/// Tasks of a run, and how often something is killed meanwhile.
const FEW: (u32, u32) = (24, 12);
const MANY: (u32, u32) = (200, 120);
/// How long all of them may take.
const PATIENCE: Duration = Duration::from_secs(1_200);
/// Between two kills, in milliseconds.
const PAUSE_MS: (u64, u64) = (100, 700);
/// What each task does: it is seen while it runs, and finds all of its volumes.
const SCRIPT: &str = r#"
set -e
cd "$YARD_JOB_MOUNT_ROOT"
touch "$RANKS/$$"
trap 'rm -f "$RANKS/$$"' EXIT
[ "$(cat sets/one local/one)" = "11" ]
echo "$YARD_TASK_INDEX" >"share/$YARD_TASK_INDEX"
head -c 64k /dev/zero | tee fast/x >memory/x
sleep 0.3
[ "$(cat "share/$YARD_TASK_INDEX")" = "$YARD_TASK_INDEX" ]
"#;

/// What a node has of volumes, in memory and on disk.
struct Node<'a> {
    cluster: &'a Cluster,
    directory: PathBuf,
    volumes: PathBuf,
}

impl Node<'_> {
    fn new(cluster: &Cluster) -> Node<'_> {
        let directory = cluster.dev("n1");
        // Where all volumes of this agent are.
        let volumes = Paths::new(&directory).volumes();
        let volumes = volumes.parent().expect("it has one").to_path_buf();
        Node { cluster, directory, volumes }
    }

    /// Everything that is there for a job and must not stay.
    fn left(&self) -> Vec<String> {
        let own = [&self.directory, &self.volumes].map(|at| at.display().to_string());
        let table = fs::read_to_string("/proc/self/mountinfo").expect("mounts can be read");
        let of_node = |line: &&str| own.iter().any(|at| line.contains(at.as_str()));
        let mut left: Vec<String> = table.lines().filter(of_node).map(String::from).collect();
        let clients = started_with(&self.volumes).into_iter();
        left.extend(clients.map(|client| format!("{}: {}", client.pid, client.words())));
        left.extend(self.volumes.exists().then(|| self.volumes.display().to_string()));
        for part in ["shims", "jobs", "trash"] {
            let entries = fs::read_dir(self.directory.join(part)).into_iter().flatten().flatten();
            let entries = entries.filter(|entry| !is_mark(&entry.path()));
            left.extend(entries.map(|entry| entry.path().display().to_string()));
        }
        left
    }

    /// Waits until nothing is left.
    fn await_clean(&self) {
        let end = Instant::now() + Duration::from_secs(60);
        while !self.left().is_empty() {
            assert!(Instant::now() < end, "this is left: {:#?}", self.left());
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    /// Kills something that a job needs. Returns what it was.
    fn kill(&self, what: u64, ranks: &Path, chance: &mut Chance) -> &'static str {
        let entries = fs::read_dir(ranks).into_iter().flatten().flatten();
        let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
        let ranks: Vec<Process> = pids.filter_map(Process::find).collect();
        let rank = chance.of(&ranks);
        match what {
            0 => {
                self.cluster.kill("n1");
                self.cluster.start_again();
                "the agent"
            }
            1 | 2 => {
                rank.and_then(Process::find_shim).into_iter().for_each(Process::kill);
                "a shim"
            }
            3 => {
                let clients = started_with(&self.volumes);
                chance.of(&clients).into_iter().for_each(Process::kill);
                "the client of a volume"
            }
            _ => {
                rank.into_iter().for_each(Process::kill);
                "a rank"
            }
        }
    }
}

/// Whether it is a file that stays beside what is being removed.
fn is_mark(path: &Path) -> bool {
    path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"."))
}

#[test]
fn nothing_is_left_of_volumes_whatever_is_killed_as_root() {
    let (tasks, kills) = match std::env::var_os("YARD_ALL_MOMENTS") {
        Some(_) => MANY,
        None => FEW,
    };
    let seed = std::env::var("YARD_SEED").ok().and_then(|seed| seed.parse().ok()).unwrap_or(1);
    let mut chance = Chance::new(seed, "kills of volumes");
    let cluster = Cluster::start(1);
    let node = Node::new(&cluster);
    let server = SshServer::start(&cluster);
    let [share, sets, ranks] = ["share", "sets", "ranks"].map(|name| cluster.home.path(name));
    [&share, &sets, &ranks].into_iter().for_each(|at| fs::create_dir(at).expect("one's own"));
    fs::write(sets.join("one"), "1").expect("one's own");
    server.volume(&cluster, "share", &share, &[]);
    server.volume(&cluster, "sets", &sets, &["--read-only"]);
    let local = sets.display().to_string();
    cluster.yard(&["mount", "create", "local", "local", &local]).ok();
    cluster.yard(&["mount", "create", "fast", "tmpfs", "-O", "size=1MiB"]).ok();
    cluster.yard(&["mount", "create", "memory", "tmpfs"]).ok();
    let mounts = ["share", "sets", "local", "fast", "memory"];
    let mounts = mounts.map(|name| format!("{{name: {name}, path: {name}}}")).join(", ");
    let script: String = SCRIPT.lines().map(|line| format!("  {line}\n")).collect();
    let text = format!(
        "mounts: [{mounts}]\nenv: {{RANKS: '{}'}}\nretry: {{infra: 500, user: 500, backoff: \
         100ms..200ms}}\ncommand: |\n{script}",
        ranks.display()
    );
    fs::write(cluster.home.work().join("job.yaml"), text).expect("one's own");
    let job = cluster.submit(&["--array", &format!("0-{}", tasks - 1), "job.yaml"]);
    let mut waits = cluster.yard(&["wait", &job.to_string()]).spawn();
    let end = Instant::now() + PATIENCE;
    let mut killed = 0;
    let code = loop {
        if let Some(code) = waits.has_ended() {
            break code;
        }
        assert!(Instant::now() < end, "{}", cluster.yard(&["why", &job.to_string()]).run());
        if killed < kills {
            let what = node.kill(chance.within(0, 8), &ranks, &mut chance);
            println!("killed: {what}");
            killed += 1;
        }
        std::thread::sleep(Duration::from_millis(chance.within(PAUSE_MS.0, PAUSE_MS.1)));
    };
    assert_eq!(code, 0, "{}", cluster.yard(&["why", &job.to_string()]).run());
    let written = fs::read_dir(&share).expect("one's own").count();
    assert_eq!(written, tasks as usize);
    node.await_clean();
}

/// Submits a job that has the volume `share`, and is in its directory.
fn with_share(cluster: &Cluster, command: &str, flags: &[&str]) -> u64 {
    let text = format!(
        "mounts: [{{name: share, path: share}}]\nstop: {{grace: 1s}}\n\
         command: 'cd $YARD_JOB_MOUNT_ROOT/share; {command}'"
    );
    fs::write(cluster.home.work().join("job.yaml"), text).expect("one's own");
    cluster.submit(&[&["job.yaml"], flags].concat())
}

#[test]
fn a_server_that_hangs_is_told_and_holds_up_nobody_else_as_root() {
    let cluster = Cluster::start_with_short_lease(1);
    let node = Node::new(&cluster);
    let server = SshServer::start(&cluster);
    let share = cluster.home.path("share");
    fs::create_dir(&share).expect("one's own");
    server.volume(&cluster, "share", &share, &[]);
    let hangs = with_share(&cluster, "touch began; while ls >/dev/null; do sleep 0.05; done", &[]);
    let neighbour = Gate::new(&cluster, "neighbour");
    let other = neighbour.submit(&cluster, &[]);
    await_true("it uses the share", || share.join("began").exists());
    let rank = neighbour.only_process(0);
    server.freeze();
    let mut silent_ms = 0;
    let shown = await_some("the node says that it does not answer", || {
        let shown = cluster.json(&["node", "show", "n1"]);
        silent_ms = silent_ms.max(shown["silent_ms"].as_u64().unwrap_or(u64::MAX));
        (shown["facts"]["mounts"][0]["problem"] == "does not answer").then_some(shown)
    });
    // Its lease is of 3 seconds, and was never late meanwhile.
    assert!(
        silent_ms < yard_common::limits::LEASE_MS && shown["state"] == "Up",
        "silent for {silent_ms} ms: {shown}"
    );
    println!("the node was silent for {silent_ms} ms at most");
    let source = format!("root@127.0.0.1:{}", share.display());
    let why = cluster.yard(&["why", &hangs.to_string()]).ok().out;
    assert!(why.contains(&format!("share: {source} does not answer on n1, for ")), "{why}");
    // What needs it waits once that has lasted for a while, and the rest does not.
    let waits = with_share(&cluster, "rm began", &["--hold"]);
    await_true("it is known why the next one waits", || {
        let why = cluster.yard(&["why", &waits.to_string()]).ok().out;
        why.contains(&format!("on n1, {source} does not answer"))
    });
    cluster.yard(&["release", &waits.to_string()]).ok();
    assert_eq!(cluster.wait(cluster.submit(&["--", "true"])), 0);
    cluster.yard(&["cancel", &hangs.to_string()]).ok();
    assert_eq!(cluster.wait(hangs), 125);
    assert_eq!(cluster.job(waits)["state"], "Queued");
    server.thaw();
    assert_eq!(cluster.wait(waits), 0);
    assert!(rank.lives() && !share.join("began").exists());
    neighbour.open(0);
    assert_eq!(cluster.wait(other), 0);
    node.await_clean();
}

#[test]
fn each_job_of_a_pool_finds_its_volumes_as_root() {
    let cluster = Cluster::start(1);
    let node = Node::new(&cluster);
    let server = SshServer::start(&cluster);
    let [tools, own, place] = ["tools", "own", "place"].map(|name| cluster.home.path(name));
    for at in [&tools, &own, &place] {
        fs::create_dir(at).expect("one's own");
        fs::write(at.join("name"), format!("{}\n", at.display())).expect("one's own");
    }
    cluster.yard(&["workspace", "create", "team"]).ok();
    server.give_key(&cluster, "team");
    server.volume(&cluster, "tools", &tools, &["--workspace", "team", "--read-only"]);
    let place = place.display().to_string();
    cluster.yard(&["pool", "set", "default", "--mount", &format!("team/tools:{place}")]).ok();
    let name = format!("{place}/name");
    let read = |flags: &[&str]| {
        let words = [&["run"][..], flags, &["--", "cat", &name]].concat();
        cluster.yard(&words).ok().out
    };
    assert_eq!(read(&[]), format!("{}\n", tools.display()));
    cluster.yard(&["mount", "create", "own", "local", &own.display().to_string()]).ok();
    let mounts = format!("mounts=[{{name: own, path: '{place}'}}]");
    assert_eq!(read(&["--set", &mounts]), format!("{}\n", own.display()));
    // Without its client it is of no use to whoever has it; the next job mounts it anew.
    let neighbour = Gate::new(&cluster, "neighbour");
    let other = neighbour.submit(&cluster, &[]);
    neighbour.only_process(0);
    started_with(&node.volumes).into_iter().for_each(Process::kill);
    await_true("the node says that its client is gone", || {
        let shown = cluster.json(&["node", "show", "n1"]);
        shown["facts"]["mounts"][0]["problem"] == "has lost its client"
    });
    assert_eq!(read(&[]), format!("{}\n", tools.display()));
    neighbour.open(0);
    assert_eq!(cluster.wait(other), 0);
    let refused = cluster.yard(&["secret", "rm", "ssh-key", "--workspace", "team"]).run();
    assert!(refused.code != 0 && refused.err.contains("a volume of pool default"), "{refused}");
    let refused = cluster.yard(&["mount", "rm", "tools", "--workspace", "team"]).run();
    assert!(refused.code != 0 && refused.err.contains("pool default mounts it"), "{refused}");
    cluster.yard(&["pool", "set", "default", "--mount="]).ok();
    cluster.yard(&["mount", "rm", "tools", "--workspace", "team"]).ok();
    assert_eq!(read(&[]), format!("{place}\n"));
    node.await_clean();
}
