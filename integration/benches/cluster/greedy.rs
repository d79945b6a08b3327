//! One user among many: how long somebody waits who submits a job and follows it to its end, alone,
//! and beside another who submits large jobs, watches, follows and sends bad job files as quickly
//! as they go; what that does to the memory of coordinators and agents, and whether a node is lost.

use crate::world::{World, has_ended, percentiles, print, resident_kib, submit};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use tokio::runtime::Handle;
use tokio::task::JoinSet;
use tokio::time::sleep;
use yard_client::{Client, ClientError, LogItem, Options, login};
use yard_proto::v1;

/// Jobs that are measured, alone and beside the other one.
const ROUNDS: usize = 200;
/// What the other one does.
const SUBMITS: usize = 100_000;
const SUBMITTERS: usize = 256;
const WATCHES: usize = 2_000;
const FOLLOWERS: usize = 200;
const BAD_FILES: usize = 64;
/// Calls that share the connections of one client.
const CALLS_PER_CLIENT: usize = 100;
/// Arguments of a large job, and the bytes of each: nearly as long as a file may be.
const ARGUMENTS: usize = 4;
const ARGUMENT_BYTES: usize = 60_000;
/// How long a refused call waits until it is made again.
const AGAIN: Duration = Duration::from_millis(50);
/// How long the other one goes on before anything is measured.
const RISE: Duration = Duration::from_secs(20);

/// What came of the calls of the other one.
#[derive(Default)]
struct Counts {
    begun: AtomicUsize,
    taken: AtomicUsize,
    refused: AtomicUsize,
    watches: AtomicUsize,
    followed_bytes: AtomicUsize,
    bad_files: AtomicUsize,
    over: AtomicBool,
}

/// Measures, and prints.
pub(crate) fn run() {
    let runtime = |begin: fn()| {
        let mut builder = tokio::runtime::Builder::new_multi_thread();
        builder.enable_all().on_thread_start(begin).build().expect("a runtime can be made")
    };
    // The other one would have a machine of its own: its threads get what is left of this one.
    let others = runtime(|| {
        rustix::process::nice(19).expect("anybody may ask for less");
    });
    runtime(|| {}).block_on(measure(others.handle()));
    others.shutdown_background();
}

async fn measure(others: &Handle) {
    let world = World::start_with(2, 3);
    let client = world.client();
    let scratch = world.scratch();
    let alone = rounds(&client, &scratch).await;
    print("alone_submit_to_end", &alone);
    tell_memory(&world, "alone");
    let mut greedy = Greedy::new(&world, &client, &scratch, others).await;
    greedy.begin(others);
    sleep(RISE).await;
    let beside = rounds(&client, &scratch).await;
    print("beside_submit_to_end", &beside);
    println!("beside_to_alone_p99 {:.2} ratio", percentiles(&beside).1 / percentiles(&alone).1);
    tell_memory(&world, "beside");
    greedy.end().await;
    let nodes = client.nodes(v1::ListNodesRequest::default()).await.expect("it answers").nodes;
    let up = nodes.iter().filter(|node| node.state() == v1::NodeState::Up);
    println!("nodes_not_up {} count", nodes.len() - up.count());
}

/// What the processes of the cluster hold.
fn tell_memory(world: &World, when: &str) {
    for part in world.coordinators().iter().map(String::as_str).chain(["n1", "n2"]) {
        println!("{when}_memory_{part} {} MiB", resident_kib(world.pid(part)) / 1024);
    }
}

/// Submits jobs one after the other, and reads what each says until it has ended.
async fn rounds(client: &Client, scratch: &Path) -> Vec<Duration> {
    let mut took = Vec::new();
    for _ in 0..ROUNDS {
        let spec = r#"{"command":["echo","done"]}"#.to_string();
        let begun = Instant::now();
        let job_id = client.submit(submit(spec, scratch)).await.expect("it is taken").job_id;
        let read = follow(client, job_id).await;
        took.push(begun.elapsed());
        assert_eq!(read, 5, "job {job_id}");
    }
    took
}

/// How many bytes a job writes until it has ended, from its first attempt on.
async fn follow(client: &Client, job_id: u64) -> usize {
    let mut read = 0;
    loop {
        let request = v1::LogsRequest { job_id, follow: true, ..v1::LogsRequest::default() };
        let mut logs = client.logs(request);
        loop {
            match logs.next().await {
                Ok(Some(LogItem::Chunk(chunk))) => read += chunk.data.len(),
                Ok(Some(_)) => {}
                Ok(None) => return read,
                Err(ClientError::Refused(why)) if why.code.as_deref() == Some("Y2004") => break,
                Err(error) => panic!("job {job_id} cannot be followed: {error}"),
            }
        }
        // It has not been placed yet.
        sleep(Duration::from_millis(2)).await;
    }
}

/// A user who wants everything.
struct Greedy {
    clients: Vec<Client>,
    /// A job that writes for as long as it is followed.
    talks: u64,
    admin: Client,
    large: v1::SubmitRequest,
    counts: Arc<Counts>,
    tasks: JoinSet<()>,
}

impl Greedy {
    async fn new(world: &World, admin: &Client, scratch: &Path, on: &Handle) -> Greedy {
        world.yard(&["user", "add", "greedy"]);
        let token = world.yard(&["user", "invite", "greedy"]);
        let identity =
            login(&world.addresses()[0], token.trim()).await.expect("it is new").identity;
        let clients = (WATCHES + FOLLOWERS + SUBMITTERS + BAD_FILES) / CALLS_PER_CLIENT + 1;
        let client = |at: usize| {
            let mut addresses = world.addresses().to_vec();
            addresses.rotate_left(at % world.addresses().len());
            Client::connect(&Options::new(addresses, identity.clone())).expect("it is legal")
        };
        let talks = r#"{"command":["sh","-c","while sleep 0.1; do date; done"]}"#.to_string();
        let talks = admin.submit(submit(talks, scratch)).await.expect("it is taken").job_id;
        while state_of(admin, talks).await != i32::from(v1::JobState::Running) {
            sleep(AGAIN).await;
        }
        let arguments = vec!["x".repeat(ARGUMENT_BYTES); ARGUMENTS].join(r#"",""#);
        let large = format!(r#"{{"command":["/bin/true","{arguments}"],"hold":true}}"#);
        // Their connections are served where they are made.
        let clients = {
            let _here = on.enter();
            (0..clients).map(client).collect()
        };
        Greedy {
            clients,
            talks,
            admin: admin.clone(),
            large: submit(large, scratch),
            counts: Arc::default(),
            tasks: JoinSet::new(),
        }
    }

    fn begin(&mut self, on: &Handle) {
        let counts = &self.counts;
        let client = |at: usize| self.clients[at / CALLS_PER_CLIENT].clone();
        let mut nth = 0..;
        let mut next = || client(nth.next().unwrap_or_default());
        for _ in 0..SUBMITTERS {
            self.tasks.spawn_on(submits(next(), self.large.clone(), Arc::clone(counts)), on);
        }
        for _ in 0..WATCHES {
            self.tasks.spawn_on(watches(next(), Arc::clone(counts)), on);
        }
        for _ in 0..FOLLOWERS {
            self.tasks.spawn_on(follows(next(), self.talks, Arc::clone(counts)), on);
        }
        for _ in 0..BAD_FILES {
            self.tasks.spawn_on(sends_bad_files(next(), Arc::clone(counts)), on);
        }
    }

    async fn end(mut self) {
        self.counts.over.store(true, Ordering::Relaxed);
        self.tasks.shutdown().await;
        let Counts { taken, refused, watches, followed_bytes, bad_files, .. } = &*self.counts;
        let tell = |name: &str, count: &AtomicUsize, unit: &str| {
            println!("greedy_{name} {} {unit}", count.load(Ordering::Relaxed));
        };
        tell("submits_taken", taken, "count");
        tell("submits_refused", refused, "count");
        tell("watches", watches, "count");
        tell("followed", followed_bytes, "bytes");
        tell("bad_files", bad_files, "count");
        let cancel = v1::CancelRequest { job_id: self.talks, ..Default::default() };
        self.admin.cancel(cancel).await.expect("it runs");
        while !has_ended(state_of(&self.admin, self.talks).await) {
            sleep(AGAIN).await;
        }
    }
}

async fn state_of(client: &Client, job_id: u64) -> i32 {
    let job = client.job(v1::GetJobRequest { job_id }).await.expect("it is there").job;
    job.unwrap_or_default().state
}

async fn submits(client: Client, large: v1::SubmitRequest, counts: Arc<Counts>) {
    while counts.begun.fetch_add(1, Ordering::Relaxed) < SUBMITS {
        match client.submit(large.clone()).await {
            Ok(_) => counts.taken.fetch_add(1, Ordering::Relaxed),
            Err(_) => counts.refused.fetch_add(1, Ordering::Relaxed),
        };
    }
}

async fn watches(client: Client, counts: Arc<Counts>) {
    while !counts.over.load(Ordering::Relaxed) {
        let mut watch = client.watch_jobs(v1::WatchJobsRequest::default());
        if matches!(watch.next().await, Ok(Some(_))) {
            counts.watches.fetch_add(1, Ordering::Relaxed);
            while let Ok(Some(_)) = watch.next().await {}
        }
        sleep(AGAIN).await;
    }
}

async fn follows(client: Client, job_id: u64, counts: Arc<Counts>) {
    while !counts.over.load(Ordering::Relaxed) {
        let request = v1::LogsRequest { job_id, follow: true, ..v1::LogsRequest::default() };
        let mut logs = client.logs(request);
        while let Ok(Some(item)) = logs.next().await {
            if let LogItem::Chunk(chunk) = item {
                counts.followed_bytes.fetch_add(chunk.data.len(), Ordering::Relaxed);
            }
        }
        sleep(AGAIN).await;
    }
}

/// Files of the longest kind, of which the last line is wrong.
async fn sends_bad_files(client: Client, counts: Arc<Counts>) {
    let mut spec = "- {a: 1, b: [2, 3]}\n".repeat(10_000);
    spec.insert_str(0, "array:\n each:\n");
    spec.push_str("}\n");
    while !counts.over.load(Ordering::Relaxed) {
        let request = v1::SubmitRequest { spec: spec.clone(), ..v1::SubmitRequest::default() };
        assert!(client.submit(request).await.is_err(), "it makes no sense");
        counts.bad_files.fetch_add(1, Ordering::Relaxed);
    }
}
