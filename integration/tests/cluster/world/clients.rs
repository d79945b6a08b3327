//! Generates random load on a real cluster through `yard-client`, and records every call in a
//! history. Afterwards, it checks that history against the Raft log and for linearizability.

use super::logbook;
use super::trio::{GPUS, MEMBERS, Trio};
use crate::calls::{Requests, changed, moves, refusal, shown, submitted};
use crate::chance::Chance;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;
use tokio::time::sleep;
use yard_client::{Client, ClientError};
use yard_common::ErrorCode;
use yard_integration::history::{Answer, Call, ClientNumber, History, Outcome, Recorder};
use yard_integration::linearizability::Bounds;
use yard_integration::objects;
use yard_integration::replay::{self, Needs};
use yard_proto::v1;

/// The number of concurrent clients.
const CLIENTS: u32 = 4;
/// The longest pause between two calls of a client.
const PAUSE_MS: u64 = 40;
/// The delay before a call is retried after a `DiskFull` error.
const FULL_PAUSE: Duration = Duration::from_millis(100);
/// How long a client retries after `DiskFull` errors. After that, the call's outcome is unknown.
const FULL_PATIENCE: Duration = Duration::from_secs(2);
/// Clients change and read only this many of the most recent jobs.
const LATEST: usize = 3;

/// The number in [`Call::Submit`] that stands for the job file of [`Load::submit_test_job`]. It is
/// above the numbers that the random clients choose.
pub(crate) const HELD: u64 = 2_000_000;

/// The state that all clients share.
struct Shared {
    recorder: Recorder,
    begun: Instant,
    /// The ids of the jobs that the clients have submitted, oldest first.
    jobs: Mutex<Vec<u64>>,
    stop: AtomicBool,
    /// The number of `DiskFull` errors so far.
    full: AtomicUsize,
    /// The directory with one lock file per GPU. A rank that finds its GPU locked adds its job id
    /// to the file `twice` there.
    witness: PathBuf,
}

impl Shared {
    fn now_ms(&self) -> u64 {
        u64::try_from(self.begun.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    fn latest_jobs(&self) -> Vec<u64> {
        let jobs = self.jobs.lock().unwrap_or_else(PoisonError::into_inner);
        jobs[jobs.len().saturating_sub(LATEST)..].to_vec()
    }
}

/// Running clients that make random calls.
pub(crate) struct Load {
    shared: Arc<Shared>,
    clients: JoinSet<()>,
}

impl Load {
    /// Starts clients that run until [`Load::stop_and_check`].
    pub(crate) fn start(trio: &Trio, seed: u64) -> Load {
        let gpu_lock_dir = trio.home.path("witness");
        std::fs::create_dir(&gpu_lock_dir).expect("a directory can be created");
        let shared = Arc::new(Shared {
            recorder: Recorder::default(),
            begun: Instant::now(),
            jobs: Mutex::default(),
            stop: AtomicBool::new(false),
            full: AtomicUsize::new(0),
            witness: gpu_lock_dir,
        });
        let mut clients = JoinSet::new();
        let _runtime_guard = trio.runtime().enter();
        for number in 0..CLIENTS {
            let client = trio.client_from(number as usize);
            let caller = Caller::new(number, seed, client, Arc::clone(&shared));
            clients.spawn(caller.run());
        }
        Load { shared, clients }
    }

    /// Submits and records a job that the random clients never change. Returns its id.
    pub(crate) fn submit(&self, trio: &Trio, command: &str) -> u64 {
        let call = Call::Submit(HELD);
        // A client number that no random client reaches. It is the upper half of the request id.
        let client_number = u32::MAX;
        let request_id = u128::from(client_number) << 64;
        let now_ms = || self.shared.now_ms();
        let pending_call =
            self.shared.recorder.begin(client_number, Some(request_id), call, now_ms());
        let response = trio.runtime().block_on(async {
            let client = trio.client_from(0);
            client.submit(submit(request_id, HELD, format!("command: {command:?}\n"))).await
        });
        let (answer, index) = submitted(response.expect("the cluster is healthy"));
        self.shared.recorder.end(pending_call, Outcome::Answered { answer, index }, now_ms());
        let Answer::Job(job) = answer else { panic!("a submit is answered with a job") };
        job
    }

    /// The time in the history: milliseconds since the load started.
    pub(crate) fn now_ms(&self) -> u64 {
        self.shared.now_ms()
    }

    /// The number of calls that were answered so far.
    pub(crate) fn answered(&self) -> usize {
        self.shared.recorder.history().answered()
    }

    /// Waits until `calls` more calls are answered.
    pub(crate) fn await_more(&self, calls: usize) {
        let initial_count = self.answered();
        super::await_true(&format!("{calls} more calls are answered"), || {
            self.answered() >= initial_count + calls
        });
    }

    /// The number of `DiskFull` errors so far.
    pub(crate) fn full(&self) -> usize {
        self.shared.full.load(Ordering::Relaxed)
    }

    /// Stops the clients, waits until all coordinators have caught up, and checks the history
    /// twice: by replaying the Raft log in the model, and for linearizability without the log.
    ///
    /// # Panics
    /// If the history is inconsistent, or has too few answers or too many unknown outcomes.
    pub(crate) fn end(mut self, trio: &Trio, needs: Needs) -> History {
        self.shared.stop.store(true, Ordering::Relaxed);
        while let Some(client_result) = trio.runtime().block_on(self.clients.join_next()) {
            client_result.expect("no client panics");
        }
        trio.await_whole();
        let history = self.shared.recorder.history();
        // Refusals carry no log index, so make one more read: its index is at or above all of
        // theirs.
        let final_read = trio
            .runtime()
            .block_on(async { trio.client_from(0).job(v1::GetJobRequest::default()).await });
        let last_index = final_read.expect("there is a first job").applied_index;
        let read_log = |member: u8| {
            let copy_dir = trio.home.path(&format!("log{member}-{}", history.operations.len()));
            trio.runtime().block_on(logbook::read(&trio.folder(member), &copy_dir))
        };
        let logs = MEMBERS.map(read_log);
        let [reference_log, ..] = &logs;
        for (member, log) in MEMBERS.into_iter().zip(&logs) {
            let first_difference = logbook::differ(reference_log, log, last_index);
            assert_eq!(first_difference, None, "coordinator {member} differs from coordinator 1");
        }
        let records = logbook::tell(reference_log, last_index);
        let format_history = || -> String {
            history.operations.iter().map(|operation| format!("\n  {operation}")).collect()
        };
        replay::check(&history, &records, needs)
            .unwrap_or_else(|violation| panic!("{violation}\nthe history:{}", format_history()));
        let summary = objects::check(&history, &[], moves, Bounds::default())
            .unwrap_or_else(|error| panic!("{error}\nthe history:{}", format_history()));
        let conflicting_jobs =
            std::fs::read_to_string(self.shared.witness.join("twice")).unwrap_or_default();
        assert_eq!(conflicting_jobs, "", "jobs that found their GPU in use");
        println!(
            "{} calls answered, {} unknown, {} jobs, {} entries",
            history.answered(),
            history.unknown(),
            summary.jobs,
            last_index
        );
        history
    }
}

/// The longest period between `from_at_ms` and `to_at_ms` in which no write was answered.
pub(crate) fn longest_gap_ms(history: &History, from_at_ms: u64, to_at_ms: u64) -> u64 {
    let writes = history.operations.iter().filter(|operation| !operation.call.is_read());
    let answered_writes = writes.filter(|write| write.answered().is_some());
    let mut times_ms: Vec<u64> =
        answered_writes.filter_map(|write| write.ended).map(|moment| moment.at_ms).collect();
    times_ms.extend([from_at_ms, to_at_ms]);
    times_ms.retain(|at_ms| (from_at_ms..=to_at_ms).contains(at_ms));
    times_ms.sort_unstable();
    times_ms.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap_or(0)
}

/// A client that makes random calls, one at a time.
struct Caller {
    requests: Requests,
    chance: Chance,
    client: Client,
    shared: Arc<Shared>,
}

impl Caller {
    fn new(number: ClientNumber, seed: u64, client: Client, shared: Arc<Shared>) -> Caller {
        let rng = Chance::new(seed, &format!("client {number}"));
        Caller { requests: Requests::new(number, CLIENTS), chance: rng, client, shared }
    }

    async fn run(mut self) {
        while !self.shared.stop.load(Ordering::Relaxed) {
            sleep(Duration::from_millis(self.chance.within(0, PAUSE_MS))).await;
            self.call().await;
        }
    }

    /// Makes one random call, and records its outcome.
    async fn call(&mut self) {
        let shared = Arc::clone(&self.shared);
        let (request_id, call) = self.requests.next(&mut self.chance, &shared.latest_jobs());
        let client_number = self.requests.client();
        let pending_call = shared.recorder.begin(client_number, request_id, call, shared.now_ms());
        let retry_deadline = Instant::now() + FULL_PATIENCE;
        let (answer, index) = loop {
            let error = match self.ask(call, request_id).await {
                Ok(response) => break response,
                Err(error) => error,
            };
            match &error {
                ClientError::Refused(rejection) => {
                    let code = rejection.code.as_deref().unwrap_or_default();
                    if let Some(reason) = refusal(code) {
                        break (Answer::Refused(reason), None);
                    }
                    assert_eq!(code, ErrorCode::DiskFull.to_string(), "{call:?}: {error:?}");
                    shared.full.fetch_add(1, Ordering::Relaxed);
                    if Instant::now() < retry_deadline {
                        sleep(FULL_PAUSE).await;
                        continue;
                    }
                }
                ClientError::TimedOut(_) | ClientError::Unreachable(_) => {}
                _ => panic!("{call:?}: {error:?}"),
            }
            self.requests.go_on_as_another();
            return;
        };
        if let Answer::Job(job) = answer {
            let mut jobs = shared.jobs.lock().unwrap_or_else(PoisonError::into_inner);
            if !jobs.contains(&job) {
                jobs.push(job);
            }
        }
        shared.recorder.end(pending_call, Outcome::Answered { answer, index }, shared.now_ms());
    }

    /// Sends a call. Returns the answer, and the log index at which the state reflects it.
    async fn ask(
        &self,
        call: Call,
        request_id: Option<u128>,
    ) -> Result<(Answer, Option<u64>), ClientError> {
        let id_bytes = || bytes::Bytes::from(request_id.unwrap_or(0).to_be_bytes().to_vec());
        let client = &self.client;
        match call {
            Call::Submit(file_number) => {
                let fields = work(&self.shared.witness, file_number);
                client
                    .submit(submit(request_id.unwrap_or(0), file_number, fields))
                    .await
                    .map(submitted)
            }
            Call::Cancel(job_id) => {
                let request =
                    v1::CancelRequest { request_id: id_bytes(), job_id, ..Default::default() };
                client.cancel(request).await.map(changed)
            }
            Call::Hold(job_id) => {
                let request =
                    v1::HoldRequest { request_id: id_bytes(), job_id, reason: "test".into() };
                client.hold(request).await.map(changed)
            }
            Call::Release(job_id) => client
                .release(v1::ReleaseRequest { request_id: id_bytes(), job_id })
                .await
                .map(changed),
            Call::Show(job_id) => client.job(v1::GetJobRequest { job_id }).await.map(shown),
        }
    }
}

/// Builds the request for a job that is named after `file_number`. `fields` is the rest of its job
/// file.
fn submit(request_id: u128, file_number: u64, fields: String) -> v1::SubmitRequest {
    let request_id = bytes::Bytes::from(request_id.to_be_bytes().to_vec());
    let spec = format!("name: job-{file_number}\n{fields}");
    let submit_dir = "/".to_string();
    v1::SubmitRequest { request_id, spec, submit_dir, ..Default::default() }
}

/// The command and resources of a random job. It locks a file named after its GPU, and records a
/// conflict if another job has that lock. The kernel releases the lock however the process exits.
fn work(gpu_lock_dir: &Path, file_number: u64) -> String {
    let dir = gpu_lock_dir.display();
    let command = format!(
        "exec 9>{dir}/$CUDA_VISIBLE_DEVICES; flock -n 9 || echo $YARD_JOB_ID >>{dir}/twice; \
         exec sleep 0.05"
    );
    let gpus = if moves(file_number) { 1 } else { GPUS + 1 };
    let resources = format!("resources: {{ gpus: {gpus}, cpus: 0.1, memory: 32MiB }}\n");
    format!("command: {command:?}\n{resources}")
}
