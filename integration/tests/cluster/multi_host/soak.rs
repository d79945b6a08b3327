//! A soak test: gangs, arrays, a scoring job, a training and a pipeline run under power cuts,
//! erased disks, partitions and full disks. A seed determines the faults, but not their timing.
//! `YARD_SEEDS=first..end` selects the seeds. One host sends at 1 Mbit/s, some outputs are large,
//! and with an odd seed the cluster has a bucket. One coordinator is erased before the final check.
//!
//! The oracle does not ask the cluster. Each file and log is a function of its job's name, its task
//! and its rank, so the test computes what must be served. A training must leave the files that it
//! leaves on one machine. There is one fault at a time, which the two copies of a file must
//! survive.

use super::hosts::{MultiHostCluster, USER_MACHINE};
use crate::seeded_rng::SeededRng;
use crate::world::bucket::{BucketKind, BucketServer};
use crate::world::network::Network;
use crate::world::{await_some, await_true};
use std::fs;
use std::path::Path;
use std::process::Command;
use std::thread::sleep;
use std::time::Duration;

const HOST_COUNT: u8 = 4;
const SLOW_HOST: u8 = HOST_COUNT;
const ROUND_COUNT: usize = 10;
const ITEM_COUNT: u64 = 60;
const LINE_COUNT: u32 = 3_000;
const COMMON_FIELDS: &str = "code: .\nresources: {cpus: 1, memory: 64MiB}\n";

/// `work.sh NAME` writes its lines to a file and to its log. The pause lets faults hit running
/// jobs. With an input, it copies that instead, so damage would spread down the pipeline.
const WORK: &str = r#"set -e
part=$YARD_TASK_INDEX-$YARD_RANK
lines() { seq -f "$1 $part %g" 3000; }
lines "$1" | head -n 1000
sleep 1
lines "$1" | tail -n 2000
if [ -n "$YARD_INPUT_OUT" ]; then cp "$YARD_INPUT_OUT/$part" "$YARD_OUTPUT_OUT"
else lines "$1" >"$YARD_OUTPUT_OUT/$part"; fi
"#;

/// Prints the contents of an output of 264 MiB, in which no two segments are equal.
const LARGE_OUTPUT: &str = "seq 32000000";

const SCORER: &str = "import json, sys, time
for line in sys.stdin:
    batch = json.loads(line)
    time.sleep(0.1)
    results = [3 * item for item in batch['items']]
    print(json.dumps(dict(id=batch['id'], results=results)), flush=True)";

/// Keeps each save and a database that stays open, and finally averages the saves. Its argument is
/// the time of an epoch.
const TRAINER: &str = "import glob, os, sqlite3, struct, sys, time
os.makedirs('out', exist_ok=True)
database = sqlite3.connect('scores.db')
database.execute('create table if not exists scores (epoch primary key, score)')
for epoch in range(len(glob.glob('out/epoch_*.raw')), 5):
    time.sleep(float(sys.argv[1]))
    with database:
        database.execute('replace into scores values (?, ?)', (epoch, epoch ** 3))
    with open('out/new.tmp', 'wb') as file:
        file.write(struct.pack('q', epoch ** 2))
    os.rename('out/new.tmp', f'out/epoch_{epoch}.raw')
saves = [struct.unpack('q', open(name, 'rb').read())[0] for name in glob.glob('out/epoch_*.raw')]
with open('out/result', 'w') as file:
    print(sum(saves) / len(saves), list(database.execute('select * from scores')), file=file)";

#[derive(Clone, Copy, Debug)]
enum Fault {
    HostPowerCut,
    /// Of all hosts and coordinators.
    SitePowerCut,
    ErasedDisk,
    Partition,
    FullDisk,
}

/// A job with the output `out`.
struct Job {
    id: String,
    name: String,
    /// The name in the lines of its files: that of the pipeline's first job.
    origin: String,
    task_count: u32,
    rank_count: u32,
}

fn submit(hosts: &MultiHostCluster, job_yaml: &str) -> String {
    fs::write(hosts.home.work_dir().join("job.yaml"), job_yaml).expect("a file can be written");
    hosts.yard(&["submit", "job.yaml"]).run_ok().stdout.trim().into()
}

/// Submits a job whose results [`assert_scores`] checks.
pub(super) fn submit_scoring_job(hosts: &MultiHostCluster) -> String {
    let items: String = (0..ITEM_COUNT).map(|item| format!("{item}\n")).collect();
    fs::write(hosts.home.work_dir().join("in.jsonl"), items).expect("a file can be written");
    fs::write(hosts.home.work_dir().join("score.py"), SCORER).expect("a file can be written");
    let batch = "batch: {items: in.jsonl, size: 5, workers: 2}";
    submit(hosts, &format!("{COMMON_FIELDS}{batch}\ncommand: python3 -S score.py"))
}

pub(super) fn assert_scores(results: &str) {
    let parse = |line| serde_json::from_str::<serde_json::Value>(line).expect("a row is JSON");
    let scores: Vec<_> = results.lines().map(|line| parse(line)["result"].as_u64()).collect();
    assert_eq!(scores, (0..ITEM_COUNT).map(|item| Some(3 * item)).collect::<Vec<_>>());
}

/// Waits until a host has no files, processes or mounts of jobs.
pub(super) fn await_no_leftovers(hosts: &MultiHostCluster, host: u8) {
    for directory in ["jobs", "shims", "logs", "unflushed-logs", "copy-queue", "trash"] {
        let path = hosts.disk(host).join("agent").join(directory);
        await_true(&format!("{} is empty", path.display()), || {
            fs::read_dir(&path).into_iter().flatten().next().is_none()
        });
    }
    let agent = hosts.agent(host);
    await_true("only the agent and its standby shims run", || {
        let is_own = |line: String| line.contains(" agent run ") || line.contains(" shim ");
        hosts.processes(host).into_iter().all(|process| is_own(process.command_line()))
    });
    let mounts = fs::read_to_string(format!("/proc/{}/mounts", agent.pid)).expect("the agent runs");
    let data_directory = hosts.disk(host).join("agent").display().to_string();
    assert!(!mounts.contains(&data_directory), "{mounts}");
}

fn submit_round(hosts: &MultiHostCluster, round: usize, fault: Fault) -> Vec<Job> {
    // On a full disk, the script's own write fails, and it exits with an error.
    let is_disk_filled = matches!(fault, Fault::FullDisk);
    let retry = if is_disk_filled { "retry: {user: 3, backoff: 3s..3s}\n" } else { "" };
    fs::write(hosts.home.work_dir().join("work.sh"), WORK).expect("a file can be written");
    let submit_job = |kind: &str, fields: &str, (task_count, rank_count)| {
        let name = format!("{kind}{round}");
        let job_yaml =
            format!("{COMMON_FIELDS}{retry}{fields}outputs: [out]\ncommand: sh work.sh {name}");
        Job { id: submit(hosts, &job_yaml), origin: name.clone(), name, task_count, rank_count }
    };
    let first = submit_job("first", "", (1, 1));
    let input = format!("inputs: {{out: '{}:out'}}\n", first.id);
    let second = Job { origin: first.origin.clone(), ..submit_job("second", &input, (1, 1)) };
    let gang = submit_job("gang", "nodes: 2\n", (1, 2));
    let array = submit_job("array", "array: 0-3\n", (4, 1));
    let origin = format!("data{round}");
    fs::write(hosts.home.path("0-0"), lines(&origin, 0, 0)).expect("a file can be written");
    hosts.yard(&["data", "put", "set", &hosts.home.path("0-0").display().to_string()]).run_ok();
    let reader = Job { origin, ..submit_job("reader", "inputs: {out: {data: set}}\n", (1, 1)) };
    vec![first, second, gang, array, reader]
}

/// The first line has another length in each round, so that no two outputs share a segment.
fn submit_large_job(hosts: &MultiHostCluster, round: usize) -> String {
    let command = format!("(seq -s '' 0 {round}; {LARGE_OUTPUT}) >$YARD_OUTPUT_OUT/w");
    let exclude = format!("place: {{exclude_nodes: [{}]}}", hosts.node_name(SLOW_HOST));
    let retry = "retry: {user: 3, backoff: 3s..3s}";
    submit(hosts, &format!("{COMMON_FIELDS}{exclude}\n{retry}\noutputs: [out]\ncommand: {command}"))
}

fn check_large_job(hosts: &MultiHostCluster, id: &str, round: usize) {
    let directory = download(hosts, &format!("{id}:out"));
    let script = format!("(seq -s '' 0 {round}; {LARGE_OUTPUT}) | cmp - out/w");
    let status = Command::new("sh").args(["-c", &script]).current_dir(&directory).status();
    assert!(status.expect("the shell starts").success(), "job {id}");
}

/// Returns when the training has a safe checkpoint.
fn start_training(hosts: &MultiHostCluster) -> String {
    fs::write(hosts.home.work_dir().join("train.py"), TRAINER).expect("a file can be written");
    let fields = "checkpoint: true\noutputs: {out: {path: out}}\nretry: {user: 3, backoff: 3s..3s}";
    let id = submit(hosts, &format!("{COMMON_FIELDS}{fields}\ncommand: python3 -S train.py 3"));
    await_true("the training has saved", || {
        let job = hosts.yard(&["show", &id, "-o", "json"]).run_ok().json();
        job["managed_checkpoints"]["safe_step"].is_u64()
    });
    id
}

fn check_training(hosts: &MultiHostCluster, id: &str) {
    let (served, local) = (
        download(hosts, &format!("{id}:out")),
        tempfile::tempdir().expect("a directory can be created"),
    );
    let script = r#"python3 -S -c "$0" 0 && diff -r out "$1/out""#;
    let mut command = Command::new("sh");
    let status =
        command.args(["-c", script, TRAINER]).arg(served.path()).current_dir(&local).status();
    assert!(status.expect("the shell starts").success(), "job {id}");
}

pub(crate) fn add_bucket(hosts: &mut MultiHostCluster) -> BucketServer {
    let address = Network::address(USER_MACHINE);
    let server = BucketServer::start(BucketKind::S3, &hosts.home.path("bucket"), &address);
    for id in hosts.coordinator_ids() {
        let config_file = hosts.home.path(&format!("m{id}.toml"));
        let config = read(&config_file) + &server.coordinator_settings();
        fs::write(config_file, config).expect("a file can be written");
        hosts.kill_coordinator(id);
        hosts.start_coordinator(id);
        hosts.await_coordinators();
    }
    server
}

fn inject(hosts: &mut MultiHostCluster, fault: Fault, host: u8) {
    let outage = Duration::from_secs(5);
    match fault {
        Fault::HostPowerCut => hosts.power_cycle_host(host),
        Fault::SitePowerCut => {
            hosts.host_numbers().for_each(|host| hosts.switch_host_off(host));
            hosts.coordinator_ids().for_each(|id| hosts.switch_coordinator_off(id));
            hosts.coordinator_ids().for_each(|id| hosts.switch_coordinator_on(id));
            hosts.host_numbers().for_each(|host| hosts.switch_host_on(host));
        }
        Fault::ErasedDisk => {
            let name = hosts.node_name(host);
            hosts.switch_host_off(host);
            hosts.erase_disk(host);
            await_true("the node is lost", || {
                hosts.yard(&["node", "show", &name, "-o", "json"]).run_ok().json()["state"]
                    == "Lost"
            });
            hosts.switch_erased_host_on(host);
        }
        Fault::Partition => {
            let (isolated, all) = ([hosts.host_machine(host)], hosts.network.machines());
            hosts.network.set_partitions(&[(&isolated, &all), (&all, &isolated)]);
            sleep(outage);
            hosts.network.set_partitions(&[]);
        }
        Fault::FullDisk => {
            let _filler = hosts.fill_disk(host);
            sleep(outage);
        }
    }
    hosts.await_coordinators();
    hosts.host_numbers().for_each(|host| await_true("the host is up", || hosts.is_up(host)));
}

fn lines(name: &str, task: u32, rank: u32) -> String {
    (1..=LINE_COUNT).map(|line| format!("{name} {task}-{rank} {line}\n")).collect()
}

/// Downloads to an empty directory. Retries, since a node may still be reconnecting.
fn download(hosts: &MultiHostCluster, output: &str) -> tempfile::TempDir {
    await_some(&format!("{output} is downloaded"), || {
        let directory = tempfile::tempdir().expect("a directory can be created");
        let result = hosts.yard(&["files", "get", output]).current_dir(directory.path()).run();
        (result.exit_code == 0).then_some(directory)
    })
}

fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// Checks a job's files and logs. Returns how many of its logs are marked as incomplete.
fn check(hosts: &MultiHostCluster, job: &Job) -> usize {
    let mut marked_count = 0;
    for task in 0..job.task_count {
        let id = &job.id;
        let selector = if job.task_count > 1 { format!("{id}[{task}]") } else { id.clone() };
        let directory = download(hosts, &format!("{selector}:out"));
        for rank in 0..job.rank_count {
            let file = read(&directory.path().join(format!("out/{task}-{rank}")));
            assert!(file == lines(&job.origin, task, rank), "{selector}: {} bytes", file.len());
            let logs = hosts.yard(&["logs", &selector, "--rank", &rank.to_string()]).run();
            let expected = lines(&job.name, task, rank);
            if logs.stdout != expected {
                let is_known_line =
                    |line: &str| line.starts_with("yard: ") || expected.contains(line);
                assert!(logs.stdout.lines().all(is_known_line), "{selector} has wrong lines");
                assert!(!logs.stderr.is_empty(), "the gap in {selector} is not marked: {logs}");
                marked_count += 1;
            }
        }
    }
    marked_count
}

fn soak(seed: u64) {
    use Fault::{ErasedDisk, FullDisk, HostPowerCut, Partition, SitePowerCut};
    let mut rng = SeededRng::new(seed, "soak");
    let mut hosts = MultiHostCluster::start_with_coordinators(3, HOST_COUNT, "");
    let bucket = (seed % 2 == 1).then(|| add_bucket(&mut hosts));
    let (mut jobs, mut scoring_jobs, mut large_jobs) = (Vec::new(), Vec::new(), Vec::new());
    let faults = [HostPowerCut, SitePowerCut, ErasedDisk, Partition, FullDisk];
    let first_fault = rng.in_range(0, faults.len() as u64) as usize;
    for (round, fault) in faults.into_iter().cycle().skip(first_fault).take(ROUND_COUNT).enumerate()
    {
        // A power cut removes the limit.
        hosts.network.limit_bandwidth(hosts.host_machine(SLOW_HOST), 1);
        let training = start_training(&hosts);
        large_jobs.extend((round % 3 == 0).then(|| (submit_large_job(&hosts, round), round)));
        scoring_jobs.push(submit_scoring_job(&hosts));
        let new_jobs = submit_round(&hosts, round, fault);
        let host = rng.choose(&hosts.host_numbers().collect::<Vec<_>>()).expect("there are hosts");
        sleep(Duration::from_millis(rng.in_range(0, 4_000)));
        eprintln!("round {round}: {fault:?}, n{host}");
        inject(&mut hosts, fault, host);
        let other_ids = scoring_jobs.last().into_iter().chain(large_jobs.last().map(|it| &it.0));
        for id in new_jobs.iter().map(|job| &job.id).chain(other_ids).chain([&training]) {
            let result = hosts.yard(&["wait", id]).run();
            assert_eq!(result.exit_code, 0, "{}", hosts.yard(&["why", id]).run());
        }
        jobs.extend(new_jobs);
        check_training(&hosts, &training);
        let _ = hosts.yard(&["rm", "--yes", &training]).run();
    }
    assert!(bucket.as_ref().is_none_or(|bucket| !bucket.chunk_paths().is_empty()));
    let erased = rng.choose(&hosts.coordinator_ids().collect::<Vec<_>>()).expect("there are three");
    hosts.erase_coordinator(erased);
    large_jobs.iter().for_each(|(id, round)| check_large_job(&hosts, id, *round));
    for round in 0..ROUND_COUNT {
        let (version, path) =
            (format!("set@{}/0-0", round + 1), hosts.home.path(&format!("v{round}")));
        hosts.yard(&["data", "get", &version, &path.display().to_string()]).run_ok();
        assert!(read(&path) == lines(&format!("data{round}"), 0, 0), "{version}");
    }
    let marked_count: usize = jobs.iter().map(|job| check(&hosts, job)).sum();
    eprintln!("{} jobs; {marked_count} logs have a marked gap", jobs.len() + scoring_jobs.len());
    for id in &scoring_jobs {
        let directory = download(&hosts, &format!("{id}:results"));
        assert_scores(&read(&directory.path().join("results/results.jsonl")));
    }
    let other_ids = scoring_jobs.iter().chain(large_jobs.iter().map(|(id, _)| id));
    for id in jobs.iter().map(|job| &job.id).chain(other_ids) {
        // The command names the erased nodes, on which it cannot delete anything.
        let _ = hosts.yard(&["rm", "--yes", id]).run();
    }
    hosts.host_numbers().for_each(|host| await_no_leftovers(&hosts, host));
}

#[test]
#[ignore = "slow: needs minutes"]
fn nothing_that_is_served_differs_from_what_the_jobs_wrote() {
    let range = std::env::var("YARD_SEEDS").unwrap_or_else(|_| "0..3".into());
    let (first_seed, end_seed) = range.split_once("..").expect("a range of seeds such as 0..3");
    let seeds = first_seed.parse::<u64>().unwrap()..end_seed.parse().unwrap();
    assert!(!seeds.is_empty(), "YARD_SEEDS is an empty range");
    for seed in seeds {
        eprintln!("seed {seed}; to repeat it, set YARD_SEEDS={seed}..{}", seed + 1);
        // Each cluster moves its thread into another network namespace.
        std::thread::spawn(move || soak(seed)).join().expect("the seed passes");
    }
}
