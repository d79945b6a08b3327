//! Generates random load on a real cluster through `yard-client`, and records every call in a
//! history. Afterwards, it checks that history against the Raft log and for linearizability.

use super::raft_log;
use super::trio::{COORDINATOR_IDS, GPU_COUNT, Trio};
use crate::calls::{
    CallGenerator, can_job_start, change_response_to_answer, refusal_for_code,
    show_response_to_answer, submit_response_to_answer,
};
use crate::seeded_rng::SeededRng;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;
use tokio::time::sleep;
use yard_client::{Client, ClientError};
use yard_common::ErrorCode;
use yard_integration::history::{Answer, Call, ClientNumber, History, Outcome, Recorder};
use yard_integration::linearizability::SearchLimits;
use yard_integration::objects;
use yard_integration::replay::{self, HistoryRequirements};
use yard_proto::v1;

/// The number of concurrent clients.
const CLIENT_COUNT: u32 = 4;
/// The longest pause between two calls of a client.
const PAUSE_MAX_MS: u64 = 40;
/// The delay before a call is retried after a `DiskFull` error.
const DISK_FULL_RETRY_DELAY: Duration = Duration::from_millis(100);
/// How long a client retries after `DiskFull` errors. After that, the call's outcome is unknown.
const DISK_FULL_TIMEOUT: Duration = Duration::from_secs(2);
/// The number of most recent jobs that clients choose from when they change or read a job.
const RECENT_JOB_COUNT: usize = 3;

/// The number in [`Call::Submit`] that stands for the job file of [`ClientLoad::submit_test_job`].
/// It is above the numbers that the random clients choose.
pub const TEST_JOB_FILE_NUMBER: u64 = 2_000_000;

/// The state that all clients share.
struct SharedState {
    recorder: Recorder,
    started_at: Instant,
    /// The ids of the jobs that the clients have submitted, oldest first.
    jobs: Mutex<Vec<u64>>,
    should_stop: AtomicBool,
    /// The number of `DiskFull` errors so far.
    disk_full_error_count: AtomicUsize,
    /// The directory with one lock file per GPU. A rank that finds its GPU locked adds its job id
    /// to the file `twice` there.
    gpu_lock_dir: PathBuf,
}

impl SharedState {
    fn now_ms(&self) -> u64 {
        u64::try_from(self.started_at.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    fn recent_jobs(&self) -> Vec<u64> {
        let jobs = self.jobs.lock().unwrap_or_else(PoisonError::into_inner);
        jobs[jobs.len().saturating_sub(RECENT_JOB_COUNT)..].to_vec()
    }
}

/// Running clients that make random calls.
pub struct ClientLoad {
    shared: Arc<SharedState>,
    clients: JoinSet<()>,
}

impl ClientLoad {
    /// Starts clients that run until [`ClientLoad::stop_and_check`].
    pub fn start(trio: &Trio, seed: u64) -> ClientLoad {
        let gpu_lock_dir = trio.home.path("gpu-locks");
        std::fs::create_dir(&gpu_lock_dir).expect("a directory can be created");
        let shared = Arc::new(SharedState {
            recorder: Recorder::default(),
            started_at: Instant::now(),
            jobs: Mutex::default(),
            should_stop: AtomicBool::new(false),
            disk_full_error_count: AtomicUsize::new(0),
            gpu_lock_dir,
        });
        let mut clients = JoinSet::new();
        let _runtime_guard = trio.runtime().enter();
        for number in 0..CLIENT_COUNT {
            let client = trio.client_preferring(number as usize);
            let random_client = RandomClient::new(number, seed, client, Arc::clone(&shared));
            clients.spawn(random_client.run());
        }
        ClientLoad { shared, clients }
    }

    /// Submits and records a job that the random clients never change. Returns its id.
    pub fn submit_test_job(&self, trio: &Trio, command: &str) -> u64 {
        let call = Call::Submit(TEST_JOB_FILE_NUMBER);
        // No random client has this number. It forms the upper half of the request id.
        let client_number = u32::MAX;
        let request_id = u128::from(client_number) << 64;
        let now_ms = || self.shared.now_ms();
        let pending_call =
            self.shared.recorder.begin(client_number, Some(request_id), call, now_ms());
        let response = trio.runtime().block_on(async {
            let client = trio.client_preferring(0);
            client
                .submit(submit_request(
                    request_id,
                    TEST_JOB_FILE_NUMBER,
                    format!("command: {command:?}\n"),
                ))
                .await
        });
        let (answer, log_index) =
            submit_response_to_answer(response.expect("the cluster is healthy"));
        self.shared.recorder.end(pending_call, Outcome::Answered { answer, log_index }, now_ms());
        let Answer::Job(job) = answer else { panic!("a submit is answered with a job") };
        job
    }

    /// The time in the history: milliseconds since the load started.
    pub fn now_ms(&self) -> u64 {
        self.shared.now_ms()
    }

    /// The number of calls that were answered so far.
    pub fn answered_count(&self) -> usize {
        self.shared.recorder.history().answered_count()
    }

    /// Waits until `call_count` more calls are answered.
    pub fn await_more_answers(&self, call_count: usize) {
        let initial_count = self.answered_count();
        super::await_true(&format!("{call_count} more calls are answered"), || {
            self.answered_count() >= initial_count + call_count
        });
    }

    /// The number of `DiskFull` errors so far.
    pub fn disk_full_error_count(&self) -> usize {
        self.shared.disk_full_error_count.load(Ordering::Relaxed)
    }

    /// Stops the clients, waits until all coordinators have caught up, and checks the history
    /// twice: by replaying the Raft log on a reference model of the cluster, and for
    /// linearizability without the log.
    ///
    /// # Panics
    /// If the history is inconsistent, or has too few answers or too many unknown outcomes.
    pub fn stop_and_check(mut self, trio: &Trio, requirements: HistoryRequirements) -> History {
        self.shared.should_stop.store(true, Ordering::Relaxed);
        while let Some(client_result) = trio.runtime().block_on(self.clients.join_next()) {
            client_result.expect("no client panics");
        }
        trio.await_caught_up();
        let history = self.shared.recorder.history();
        // The logs are compared and replayed up to `last_index`, which must cover every answer.
        // Refusals carry no log index, so take the index of one more read. It is at least as high
        // as that of any refusal.
        let request = v1::GetJobRequest { job_id: 0 };
        let final_read =
            trio.runtime().block_on(async { trio.client_preferring(0).job(request).await });
        let last_index = final_read.expect("job 0, the first job, exists").applied_index;
        let read_log = |member: u8| {
            let copy_dir = trio.home.path(&format!("log{member}-{}", history.operations.len()));
            trio.runtime().block_on(raft_log::read(&trio.data_dir(member), &copy_dir))
        };
        let logs = COORDINATOR_IDS.map(read_log);
        let [reference_log, ..] = &logs;
        for (member, log) in COORDINATOR_IDS.into_iter().zip(&logs) {
            let first_difference = raft_log::first_difference(reference_log, log, last_index);
            assert_eq!(first_difference, None, "coordinator {member} differs from coordinator 1");
        }
        let records = raft_log::to_model_records(reference_log, last_index);
        let format_history = || -> String {
            history.operations.iter().map(|operation| format!("\n  {operation}")).collect()
        };
        replay::check(&history, &records, requirements)
            .unwrap_or_else(|violation| panic!("{violation}\nthe history:{}", format_history()));
        let no_gpu_observations = &[];
        let summary = objects::check_linearizability(
            &history,
            no_gpu_observations,
            can_job_start,
            SearchLimits::default(),
        )
        .unwrap_or_else(|error| panic!("{error}\nthe history:{}", format_history()));
        let conflicting_jobs =
            std::fs::read_to_string(self.shared.gpu_lock_dir.join("twice")).unwrap_or_default();
        assert_eq!(conflicting_jobs, "", "jobs that found their GPU in use");
        println!(
            "{} calls answered, {} unknown, {} jobs, {} entries",
            history.answered_count(),
            history.unknown_outcome_count(),
            summary.job_count,
            last_index
        );
        history
    }
}

/// The longest period between `from_at_ms` and `to_at_ms` in which no write was answered.
pub fn longest_write_gap_ms(history: &History, from_at_ms: u64, to_at_ms: u64) -> u64 {
    let writes = history.operations.iter().filter(|operation| !operation.call.is_read());
    let answered_writes = writes.filter(|write| write.answer_and_index().is_some());
    let mut answers_at_ms: Vec<u64> =
        answered_writes.filter_map(|write| write.ended_at).map(|moment| moment.at_ms).collect();
    answers_at_ms.extend([from_at_ms, to_at_ms]);
    answers_at_ms.retain(|at_ms| (from_at_ms..=to_at_ms).contains(at_ms));
    answers_at_ms.sort_unstable();
    answers_at_ms.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap_or(0)
}

/// A client that makes random calls, one at a time.
struct RandomClient {
    call_generator: CallGenerator,
    rng: SeededRng,
    client: Client,
    shared: Arc<SharedState>,
}

impl RandomClient {
    fn new(
        number: ClientNumber,
        seed: u64,
        client: Client,
        shared: Arc<SharedState>,
    ) -> RandomClient {
        let rng = SeededRng::new(seed, &format!("client {number}"));
        RandomClient {
            call_generator: CallGenerator::new(number, CLIENT_COUNT),
            rng,
            client,
            shared,
        }
    }

    async fn run(mut self) {
        while !self.shared.should_stop.load(Ordering::Relaxed) {
            sleep(Duration::from_millis(self.rng.in_range(0, PAUSE_MAX_MS))).await;
            self.make_random_call().await;
        }
    }

    /// Makes one random call, and records its outcome.
    async fn make_random_call(&mut self) {
        let shared = Arc::clone(&self.shared);
        let (request_id, call) =
            self.call_generator.next_call(&mut self.rng, &shared.recent_jobs());
        let client_number = self.call_generator.client_number();
        let pending_call = shared.recorder.begin(client_number, request_id, call, shared.now_ms());
        let retry_deadline = Instant::now() + DISK_FULL_TIMEOUT;
        let (answer, log_index) = loop {
            let error = match self.send_call(call, request_id).await {
                Ok(response) => break response,
                Err(error) => error,
            };
            match &error {
                ClientError::Refused(rejection) => {
                    let code = rejection.code.as_deref().unwrap_or_default();
                    if let Some(reason) = refusal_for_code(code) {
                        break (Answer::Refused(reason), None);
                    }
                    assert_eq!(code, ErrorCode::DiskFull.to_string(), "{call:?}: {error:?}");
                    shared.disk_full_error_count.fetch_add(1, Ordering::Relaxed);
                    if Instant::now() < retry_deadline {
                        sleep(DISK_FULL_RETRY_DELAY).await;
                        continue;
                    }
                }
                ClientError::TimedOut(_) | ClientError::Unreachable(_) => {}
                _ => panic!("{call:?}: {error:?}"),
            }
            // The call's outcome is unknown, so it stays pending in the history. Later calls must
            // appear to come from another client.
            self.call_generator.switch_client_number();
            return;
        };
        if let Answer::Job(job) = answer {
            let mut jobs = shared.jobs.lock().unwrap_or_else(PoisonError::into_inner);
            if !jobs.contains(&job) {
                jobs.push(job);
            }
        }
        shared.recorder.end(pending_call, Outcome::Answered { answer, log_index }, shared.now_ms());
    }

    /// Sends a call. Returns the answer, and the log index at which the state reflects it.
    async fn send_call(
        &self,
        call: Call,
        request_id: Option<u128>,
    ) -> Result<(Answer, Option<u64>), ClientError> {
        let id_bytes = || bytes::Bytes::from(request_id.unwrap_or(0).to_be_bytes().to_vec());
        let client = &self.client;
        match call {
            Call::Submit(file_number) => {
                let fields = gpu_locking_job_fields(&self.shared.gpu_lock_dir, file_number);
                client
                    .submit(submit_request(request_id.unwrap_or(0), file_number, fields))
                    .await
                    .map(submit_response_to_answer)
            }
            Call::Cancel(job_id) => {
                let request =
                    v1::CancelRequest { request_id: id_bytes(), job_id, ..Default::default() };
                client.cancel(request).await.map(change_response_to_answer)
            }
            Call::Hold(job_id) => {
                let request =
                    v1::HoldRequest { request_id: id_bytes(), job_id, reason: "test".into() };
                client.hold(request).await.map(change_response_to_answer)
            }
            Call::Release(job_id) => client
                .release(v1::ReleaseRequest { request_id: id_bytes(), job_id })
                .await
                .map(change_response_to_answer),
            Call::Show(job_id) => {
                client.job(v1::GetJobRequest { job_id }).await.map(show_response_to_answer)
            }
        }
    }
}

/// Builds the request for a job that is named after `file_number`. `fields` is the rest of its job
/// file.
fn submit_request(request_id: u128, file_number: u64, fields: String) -> v1::SubmitRequest {
    let request_id = bytes::Bytes::from(request_id.to_be_bytes().to_vec());
    let spec = format!("name: job-{file_number}\n{fields}");
    let submit_dir = "/".to_string();
    v1::SubmitRequest { request_id, spec, submit_dir, ..Default::default() }
}

/// The command and resources of a random job. It locks a file named after its GPU, and records a
/// conflict if another job has that lock. The kernel releases the lock however the process exits.
fn gpu_locking_job_fields(gpu_lock_dir: &Path, file_number: u64) -> String {
    let dir = gpu_lock_dir.display();
    let command = format!(
        "exec 9>{dir}/$YARD_NODE_NAME-$CUDA_VISIBLE_DEVICES; \
         flock -n 9 || echo $YARD_JOB_ID >>{dir}/twice; exec sleep 0.05"
    );
    let gpus = if can_job_start(file_number) { 1 } else { GPU_COUNT + 1 };
    let resources = format!("resources: {{ gpus: {gpus}, cpus: 0.1, memory: 32MiB }}\n");
    format!("command: {command:?}\n{resources}")
}
