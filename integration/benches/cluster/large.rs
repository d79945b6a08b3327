//! Large things: 1,000 ranks followed at once, a 10 GB log, and a state with very many jobs.

use crate::fleet::until;
use crate::world::{World, peak_kib, print_seconds, rate, resident_kib, runtime, submit};
use futures_util::{StreamExt, stream};
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use yard_client::Client;
use yard_proto::v1;

/// One user may not have many more.
const JOBS_PER_USER: usize = 125_000;

pub(crate) fn run(jobs: usize) {
    let ranks = "--nodes 4 --set ranks_per_node=250 --set launch=plain \
                 --cpus 0.4 --memory 1GiB -- seq 1000";
    follow("ranks", 4, ranks, 1_000 * 3_893);
    follow(
        "log",
        1,
        "--cpus 1 --set logs.max_per_rank=16GiB -- head -c 10GB /dev/zero",
        10_000_000_000,
    );
    runtime().block_on(many_jobs(jobs));
}

fn follow(name: &str, nodes: u16, arguments: &str, bytes: u64) {
    let world = World::start(nodes);
    let began = Instant::now();
    world.yard(&["submit"].into_iter().chain(arguments.split(' ')).collect::<Vec<_>>());
    let mut command = world.command(&["logs", "last", "--follow", "--raw", "--rank", "all"]);
    let mut reader = command.stdout(Stdio::piped()).spawn().expect("it starts");
    let read = std::io::copy(reader.stdout.as_mut().expect("a pipe"), &mut std::io::sink());
    assert!(reader.wait().is_ok_and(|status| status.success()));
    print_seconds(&format!("{name}_followed"), began);
    println!("{name}_received {} of_{bytes}_bytes", read.expect("the pipe works"));
    for part in ["coordinator", "n1"] {
        println!("{name}_{part}_peak_memory {} MiB", peak_kib(world.pid(part)) >> 10);
    }
}

async fn many_jobs(jobs: usize) {
    let world = World::start(1);
    // They stay queued, because the node has no GPU.
    let request = submit(r#"{"command":["true"],"resources":{"gpus":1}}"#.into(), &world.scratch());
    let longest_ms = Arc::new(AtomicU64::new(0));
    let probe = tokio::spawn(probe(world.client(), request.clone(), longest_ms.clone()));
    let report = async |name: &str, began| {
        print_seconds(name, began);
        tokio::time::sleep(Duration::from_secs(1)).await;
        println!("{name}_longest_submit {} ms", longest_ms.swap(0, Ordering::Relaxed));
    };
    let began = Instant::now();
    for first in (0..jobs).step_by(JOBS_PER_USER) {
        let client = world.new_user(&format!("u{first}"));
        let submissions = stream::iter(first..jobs.min(first + JOBS_PER_USER))
            .map(|_| client.submit(request.clone()));
        submissions
            .buffer_unordered(128)
            .for_each(async |it| drop(it.expect("it is accepted")))
            .await;
    }
    println!("jobs_submitted {:.0} per_second", rate(jobs, began));
    report("jobs_fill", began).await;
    println!("jobs_memory {} MiB", resident_kib(world.pid("coordinator")) >> 10);
    let backup = world.scratch().join("backup").display().to_string();
    for (name, words) in [
        ("ls", &["ls", "--all-users"][..]),
        ("why", &["why", &jobs.to_string()]),
        ("snapshot", &["cluster", "snapshot", "save", &backup]),
    ] {
        let began = Instant::now();
        world.yard(words);
        report(&format!("jobs_{name}"), began).await;
    }
    let began = Instant::now();
    let client = world.client();
    let _member = world.join_member();
    until("the new coordinator has caught up", async || {
        let members =
            client.status(v1::StatusRequest::default()).await.expect("it answers").members;
        members.get(1).and_then(|new| new.lag_entries).is_some_and(|lag| lag < 10)
    })
    .await;
    report("jobs_new_coordinator", began).await;
    println!("jobs_peak_memory {} MiB", peak_kib(world.pid("coordinator")) >> 10);
    assert!(!probe.is_finished(), "a submission has failed");
    probe.abort();
}

/// Records the longest pause that another user notices.
async fn probe(client: Client, request: v1::SubmitRequest, longest_ms: Arc<AtomicU64>) {
    loop {
        let began = Instant::now();
        client.submit(request.clone()).await.expect("it is accepted");
        longest_ms.fetch_max(began.elapsed().as_millis() as u64, Ordering::Relaxed);
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}
