//! What a report costs a training loop, how soon it is visible, and 200 tasks that report at once.

use crate::world::{self, World};
use std::io::Write;
use std::os::unix::net::UnixStream;
use std::thread::sleep;
use std::time::{Duration, Instant};
use yard_proto::v1;

const TASKS: u32 = 200;
/// Each task reports this many metrics, ten times a second.
const METRICS: usize = 10;
const LOAD: Duration = Duration::from_secs(600);

/// The client of docs/metrics.md, compared with appending the same line to a file.
const LOOP: &str = "import json, os, socket, sys, time
channel = socket.socket(socket.AF_UNIX)
channel.connect(os.environ['YARD_METRICS_SOCKET'])
channel.setblocking(False)
file = open(os.environ['TMPDIR'] + '/lines', 'ab', buffering=0)
def measure(name, write):
    took = []
    for step in range(5000):
        began = time.perf_counter()
        write(json.dumps({'step': step, 'loss': 1 / (step + 1)}).encode() + b'\\n')
        took.append((time.perf_counter() - began) * 1e6)
        while time.perf_counter() < began + 0.0005: pass
    took.sort()
    print(f'{name}_p50 {took[2500]:.1f} us\\n{name}_p99 {took[4950]:.1f} us')
measure('file_append', file.write)
measure('report', channel.send)
os.kill(int(sys.argv[1]), 9)
measure('report_without_agent', channel.send)";

pub(crate) fn run() {
    cost();
    load();
}

fn cost() {
    let world = World::start(1);
    let agent = world.pid("n1").to_string();
    let job = world.yard(&[
        "submit",
        "--set=isolation=tolerant",
        "--cpus=2",
        "--",
        "python3",
        "-c",
        LOOP,
        &agent,
    ]);
    sleep(Duration::from_secs(10));
    world.start_again();
    world.yard(&["wait", job.trim()]);
    print!("{}", world.yard(&["logs", job.trim()]));
}

/// The program of each task.
pub(crate) fn report() {
    let path = std::env::var("YARD_METRICS_SOCKET").expect("it runs as a job");
    let mut socket = UnixStream::connect(path).expect("the shim listens");
    let began = Instant::now();
    for step in 0u32.. {
        let values: String =
            (0..METRICS).map(|at| format!(",\"m{at}\":{}", f64::from(step).sin())).collect();
        socket
            .write_all(format!("{{\"step\":{step}{values}}}\n").as_bytes())
            .expect("the shim reads");
        sleep((Duration::from_millis(100) * step).saturating_sub(began.elapsed()));
    }
}

fn load() {
    let world = World::start_with(2, 3);
    let runtime = tokio::runtime::Runtime::new().expect("threads can be started");
    let client = runtime.block_on(async { world.client() });
    let program =
        std::env::current_exe().expect("a process knows its program").display().to_string();
    let array = format!("--array=0-{}", TASKS - 1);
    let job =
        world.yard(&["submit", &array, "--cpus=0.02", "--memory=16MiB", "--", &program, "report"]);
    let job_id: u64 = job.trim().parse().expect("it is an id");
    let latest = || {
        let request = v1::LatestMetricsRequest { job_ids: vec![job_id], page: None };
        let answer = runtime.block_on(client.latest_metrics(request)).expect("it answers");
        let steps: u64 = answer.tasks.iter().map(|task| task.step).sum();
        (answer.tasks.len(), steps, answer.page.unwrap_or_default().applied_index)
    };
    let submitted = Instant::now();
    while latest().0 < TASKS as usize {
        assert!(submitted.elapsed() < Duration::from_secs(120), "not all tasks report");
        sleep(Duration::from_secs(1));
    }
    let parts = [("coordinator", world.pid("coordinator")), ("agent", world.pid("n1"))];
    let before = latest();
    let cpu = parts.map(|(_, pid)| world::cpu_seconds(pid));
    let began = Instant::now();
    let mut ages = Vec::new();
    let mut memory = [0; 2];
    for first in (0..TASKS).cycle().take_while(|_| began.elapsed() < LOAD) {
        let tasks = Some(v1::TaskRange { first, len: 1 });
        let names = vec!["m0".into()];
        let request =
            v1::ReadMetricsRequest { job_id, tasks, names, points_max: 5, ..Default::default() };
        let answer = runtime.block_on(client.metrics(request)).expect("it answers");
        let newest = answer.series[0].points.last().expect("a series has points").wall_ms;
        ages.push(Duration::from_millis(yard_sdk::now_wall_ms().saturating_sub(newest)));
        memory = [0, 1].map(|at| memory[at].max(world::resident_kib(parts[at].1)));
        sleep(Duration::from_millis(330));
    }
    let after = latest();
    println!("values {:.0} 1/s", world::rate((after.1 - before.1) as usize * METRICS, began));
    println!("raft_entries {} entries", after.2 - before.2);
    world::print("age_of_newest_visible", &ages);
    println!("age_of_newest_visible_max {} ms", ages.iter().max().map_or(0, Duration::as_millis));
    for (at, (name, pid)) in parts.into_iter().enumerate() {
        println!(
            "{name}_cpu {:.3} cores",
            (world::cpu_seconds(pid) - cpu[at]) / LOAD.as_secs_f64()
        );
        println!("{name}_memory_max {} MiB", memory[at] >> 10);
    }
    let files =
        std::fs::read_dir(world.dev().join("coordinator/history")).expect("it exists").flatten();
    println!(
        "disk {} MiB",
        files.flat_map(|it| it.metadata()).map(|it| it.len()).sum::<u64>() >> 20
    );
}
