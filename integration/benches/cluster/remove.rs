//! How long `yard rm` takes for a job with many output copies, and how much it delays other jobs.

use crate::harness::BenchCluster;
use std::path::Path;
use std::sync::Arc;
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};
use yard_common::id::{AttemptNumber, JobId, NodeId, PrincipalId};
use yard_coordinator::env::{MemoryDisk, TestEnv};
use yard_coordinator_files::bundles::{BundleStore, CopyLabel, OUTPUT_STORE_SETTINGS};
use yard_coordinator_files::bundles::{EvacuationQuota, NewCopy};
use yard_runtime::archive::{ContentId, Entry, EntryKind, Manifest};

const FILES_PER_OUTPUT: u32 = 10;
/// The owner of the copies. A different user runs the jobs that are timed.
const COPY_OWNER: PrincipalId = PrincipalId(1_000);
/// Runs a job that finishes only after its output has been copied to the coordinator.
const TIMED_JOB_ARGS: [&str; 5] =
    ["run", "--set", "outputs=[m]", "--", "echo w > $YARD_OUTPUT_M/w"];

/// Runs the benchmark and prints its results.
pub(crate) fn run() {
    [4_000, 40_000].into_iter().for_each(measure);
}

fn measure(copy_count: u32) {
    let cluster = BenchCluster::start(1);
    let job_id = cluster.yard(&["submit", "--", "true"]);
    let job_id = job_id.trim();
    cluster.yard(&["wait", job_id]);
    cluster.yard(&["dev", "stop"]);
    let directory = cluster.dev_dir().join("coordinator/outputs");
    let last_copy_name = write_output_copies(
        &directory,
        JobId(job_id.parse().expect("the output is a job id")),
        copy_count,
    );
    cluster.start_stopped_daemons();
    let time_job = || {
        let started_at = Instant::now();
        cluster.yard(&TIMED_JOB_ARGS);
        started_at.elapsed()
    };
    // A starting coordinator scans for the copies of removed jobs, and then pauses for five
    // seconds. Wait for the pause to end, so that it does not count toward the removal time.
    sleep(Duration::from_secs(7));
    let job_times_before_removal: Vec<Duration> = (0..10).map(|_| time_job()).collect();
    let (removal_time, job_times_during_removal) = scope(|threads| {
        let removal = threads.spawn(|| {
            let started_at = Instant::now();
            cluster.yard(&["rm", job_id, "--yes"]);
            // Copies are deleted in the order of their tasks.
            while directory.join(&last_copy_name).exists() {
                assert!(
                    started_at.elapsed() < Duration::from_secs(600),
                    "the copies are not deleted"
                );
                sleep(Duration::from_millis(5));
            }
            started_at.elapsed()
        });
        let mut job_times_during_removal = vec![time_job()];
        while !removal.is_finished() {
            job_times_during_removal.push(time_job());
        }
        (removal.join().expect("the removal does not panic"), job_times_during_removal)
    });
    let slowest = |times: Vec<Duration>| times.into_iter().max().unwrap_or_default();
    let results = [
        ("", removal_time),
        ("_job_before", slowest(job_times_before_removal)),
        ("_job_during", slowest(job_times_during_removal)),
    ];
    for (name, time) in results {
        println!("remove_{copy_count}{name} {} ms", time.as_millis());
    }
}

/// Writes one output copy per task directly to disk, and returns the last one's file name. Running
/// real tasks would take longer, and could not create 40,000 copies: a user's quota allows only
/// 10,000. A real cluster can still have that many, since the copies from evacuated nodes may
/// exceed the quota.
fn write_output_copies(directory: &Path, job: JobId, copy_count: u32) -> String {
    std::fs::create_dir_all(directory).expect("the directory can be created");
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
    let runtime = runtime.expect("a runtime can be built");
    let file_name = |task: u32| format!("output-{}.pack", task + 1);
    for task in 0..copy_count {
        let bytes = runtime.block_on(encode_output_copy(job, task));
        std::fs::write(directory.join(file_name(task)), bytes).expect("the disk has free space");
    }
    file_name(copy_count - 1)
}

/// The bytes of an output copy, as the coordinator's store writes them.
async fn encode_output_copy(job: JobId, task: u32) -> Vec<u8> {
    let contents: Vec<String> =
        (0..FILES_PER_OUTPUT).map(|file| format!("{task}-{file}")).collect();
    let to_entry = |text: &String| {
        let content =
            ContentId { sha256: Manifest::hash_of(text.as_bytes()), len: text.len() as u64 };
        Entry {
            path: text.clone().into_bytes(),
            kind: EntryKind::File { content, executable: false },
        }
    };
    let manifest =
        Manifest::new(contents.iter().map(to_entry).collect()).expect("the names are valid");
    let disk = MemoryDisk::default();
    // Give later tasks newer copies, so that a full store does not evict the last task's copy.
    let wall_ms = yard_sdk::now_wall_ms() + u64::from(task) - 60_000;
    let seed = 1;
    let store = BundleStore::new(
        "/".into(),
        Arc::new(TestEnv::new(disk.clone(), seed, wall_ms)),
        OUTPUT_STORE_SETTINGS.with_evacuated_bytes_max(u64::MAX),
    );
    let label =
        CopyLabel { job, task, attempt: AttemptNumber(1), node: NodeId(0), name: "m".into() };
    let store_copy = async {
        let copy = NewCopy {
            owner: COPY_OWNER,
            label,
            retention: None,
            quota: EvacuationQuota::All,
            stored_wall_ms: None,
            may_share: false,
        };
        let mut upload = store.begin_tree(copy, manifest.to_bytes().into(), manifest).await?;
        upload.write(contents.concat().into()).await?;
        upload.finish().await
    };
    store_copy.await.expect("the copy is valid");
    disk.read_file(&disk.file_names()[0]).expect("the copy was written")
}
