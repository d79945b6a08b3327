//! How long `yard rm` takes for a job with many output copies, and how long other jobs take then.

use crate::world::World;
use std::path::Path;
use std::sync::Arc;
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};
use yard_common::id::{AttemptNumber, JobId, NodeId, PrincipalId};
use yard_coordinator::env::{MemoryDisk, TestEnv};
use yard_coordinator_files::packs::{Label, OUTPUTS, Packs};
use yard_runtime::archive::{Content, Entry, Kind, Manifest};

/// The files of each output.
const FILES: u32 = 10;
/// The copies belong to another user than the jobs that are timed.
const OWNER: PrincipalId = PrincipalId(1_000);
/// A job whose output must be copied to the coordinator before it finishes.
const JOB: [&str; 5] = ["run", "--set", "outputs=[m]", "--", "echo w > $YARD_OUTPUT_M/w"];

/// Measures, and prints.
pub(crate) fn run() {
    [4_000, 40_000].into_iter().for_each(measure);
}

fn measure(outputs: u32) {
    let world = World::start(1);
    let job = world.yard(&["submit", "--", "true"]);
    let job = job.trim();
    world.yard(&["wait", job]);
    world.yard(&["dev", "stop"]);
    let directory = world.dev().join("coordinator/outputs");
    let last = fill(&directory, JobId(job.parse().expect("it is an id")), outputs);
    world.start_again();
    let time_job = || {
        let began = Instant::now();
        world.yard(&JOB);
        began.elapsed()
    };
    // The coordinator scans for removed jobs at its start, and then not for five seconds.
    sleep(Duration::from_secs(7));
    let before: Vec<Duration> = (0..10).map(|_| time_job()).collect();
    let (took, during) = scope(|threads| {
        let removal = threads.spawn(|| {
            let began = Instant::now();
            world.yard(&["rm", job, "--yes"]);
            // Copies are deleted in the order of their tasks.
            while directory.join(&last).exists() {
                assert!(began.elapsed() < Duration::from_secs(600), "the copies are not deleted");
                sleep(Duration::from_millis(5));
            }
            began.elapsed()
        });
        let mut during = vec![time_job()];
        while !removal.is_finished() {
            during.push(time_job());
        }
        (removal.join().expect("it does not panic"), during)
    });
    let slowest = |times: Vec<Duration>| times.into_iter().max().unwrap_or_default();
    let figures = [("", took), ("_job_before", slowest(before)), ("_job_during", slowest(during))];
    for (name, time) in figures {
        println!("remove_{outputs}{name} {} ms", time.as_millis());
    }
}

/// Writes one copy for each task, and returns the name of the last. Real tasks would take longer,
/// and one user's quota is 10,000 copies unless they are evacuated.
fn fill(directory: &Path, job: JobId, outputs: u32) -> String {
    std::fs::create_dir_all(directory).expect("the directory can be created");
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
    let runtime = runtime.expect("a runtime can be built");
    let name = |task: u32| format!("output-{}.pack", task + 1);
    for task in 0..outputs {
        let pack = runtime.block_on(pack(job, task));
        std::fs::write(directory.join(name(task)), pack).expect("the disk has free space");
    }
    name(outputs - 1)
}

/// The bytes of a copy, as the coordinator's store writes it.
async fn pack(job: JobId, task: u32) -> Vec<u8> {
    let texts: Vec<String> = (0..FILES).map(|file| format!("{task}-{file}")).collect();
    let entry = |text: &String| {
        let content =
            Content { sha256: Manifest::hash_of(text.as_bytes()), len: text.len() as u64 };
        Entry { path: text.clone().into_bytes(), kind: Kind::File { content, executable: false } }
    };
    let list = Manifest::new(texts.iter().map(entry).collect()).expect("the names are valid");
    // The last task's copy is the newest, so a full store does not evict it.
    let disk = MemoryDisk::default();
    let wall_ms = yard_sdk::now_wall_ms() + u64::from(task) - 60_000;
    let store = Packs::new("/".into(), Arc::new(TestEnv::new(disk.clone(), 1, wall_ms)), OUTPUTS);
    let label = Label { job, task, attempt: AttemptNumber(1), node: NodeId(0), name: "m".into() };
    let stored = async {
        let mut upload =
            store.begin(OWNER, list.to_bytes().into(), list.contents(), Some(label)).await?;
        upload.write(texts.concat().into()).await?;
        upload.finish().await
    };
    stored.await.expect("the copy is valid");
    disk.read(&disk.names()[0]).expect("it was written")
}
