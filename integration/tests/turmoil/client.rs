//! A client that makes random calls, and retries each at one coordinator after another until it
//! gets an answer or times out.

use super::agent::GPU_COUNT;
use super::initial_cluster::{MEMBER_COUNT, coordinator_address};
use super::net::{self, Connections};
use super::shared_state::SharedState;
use crate::calls::{
    CallGenerator, can_job_start, change_response_to_answer, refusal_for_code,
    show_response_to_answer, submit_response_to_answer,
};
use crate::seeded_rng::SeededRng;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use tonic::{Code, Status};
use yard_integration::history::{Answer, Call, ClientNumber, Outcome};
use yard_proto::convert::error::ErrorStatus;
use yard_proto::v1;
use yard_proto::v1::job_service_client::JobServiceClient;
use yard_runtime::identity::{Identity, PrincipalKind};
use yard_runtime::tls::{ClientTls, ExpectedServer, channel_over};

/// How long the client waits for one coordinator.
const PER_COORDINATOR_TIMEOUT: Duration = Duration::from_millis(400);
/// How long a call is retried before its outcome counts as unknown.
const CALL_TIMEOUT: Duration = Duration::from_secs(15);
/// Replaces [`CALL_TIMEOUT`] for one call in four, so that some recorded calls have an unknown
/// outcome.
const SHORT_CALL_TIMEOUT: Duration = Duration::from_millis(300);
/// The number of answers that each client must get after the last fault.
const REQUIRED_ANSWERS_AFTER_FAULTS: usize = 5;
/// The number of most recent jobs that a client chooses from when it changes or reads a job.
const RECENT_JOB_COUNT: usize = 3;

type JobClient = JobServiceClient<tonic::transport::Channel>;

/// A simulated user of the job API.
pub(crate) struct Client {
    call_generator: CallGenerator,
    rng: SeededRng,
    shared: SharedState,
    tls: Arc<ClientTls>,
    connections: Connections,
    /// The gRPC client for each coordinator, once it has been created.
    job_clients: Vec<Option<JobClient>>,
    /// The index in `job_clients` of the coordinator to try next.
    coordinator_index: usize,
}

impl Client {
    /// Creates one of `client_count` clients, which are numbered from 0.
    pub(crate) fn new(
        number: ClientNumber,
        client_count: ClientNumber,
        seed: u64,
        identity: &Identity,
        shared: SharedState,
    ) -> Client {
        Client {
            call_generator: CallGenerator::new(number, client_count),
            rng: SeededRng::new(seed, &format!("client {number}")),
            connections: Connections::new(shared.trace.clone()),
            shared,
            tls: ClientTls::new(identity).unwrap(),
            job_clients: (0..MEMBER_COUNT).map(|_| None).collect(),
            coordinator_index: number as usize % MEMBER_COUNT as usize,
        }
    }

    /// Makes calls until enough of them were answered after the last fault.
    pub(crate) async fn run(mut self) -> turmoil::Result {
        while !self.shared.is_cluster_formed() {
            sleep(Duration::from_millis(10)).await;
        }
        let mut answer_count_after_faults = 0;
        while answer_count_after_faults < REQUIRED_ANSWERS_AFTER_FAULTS {
            sleep(Duration::from_millis(self.rng.in_range(1, 100))).await;
            let is_healed = self.shared.healed_at_ms().is_some();
            let is_answered = self.make_random_call().await;
            answer_count_after_faults += usize::from(is_healed && is_answered);
        }
        Ok(())
    }

    /// Makes one random call, and records its outcome. Returns whether it was answered.
    async fn make_random_call(&mut self) -> bool {
        let jobs = self.shared.recent_jobs(RECENT_JOB_COUNT);
        let (request_id, call) = self.call_generator.next_call(&mut self.rng, &jobs);
        let pending_call = self.shared.recorder.begin(
            self.call_generator.client_number(),
            request_id,
            call,
            now_ms(),
        );
        let call_timeout =
            if self.rng.in_range(0, 4) == 0 { SHORT_CALL_TIMEOUT } else { CALL_TIMEOUT };
        let deadline = Instant::now() + call_timeout;
        while Instant::now() < deadline {
            let result = timeout(
                PER_COORDINATOR_TIMEOUT.min(call_timeout),
                self.send_call(call, request_id),
            )
            .await;
            let status = match result {
                Ok(Ok((answer, log_index))) => {
                    if let Answer::Job(job) = answer {
                        self.shared.add_job(job);
                    }
                    let outcome = Outcome::Answered { answer, log_index };
                    self.shared.recorder.end(pending_call, outcome, now_ms());
                    return true;
                }
                Ok(Err(status)) => Some(status),
                Err(_) => None,
            };
            self.fail_over(call, status.as_ref());
            sleep(Duration::from_millis(self.rng.in_range(5, 100))).await;
        }
        // The call may still take effect, so it stays open in the recorded call history. The
        // history allows only one open call per client number, so continue under a new number.
        self.call_generator.switch_client_number();
        false
    }

    /// Switches to the next coordinator after a failed try; `status` is `None` after a timeout.
    /// After a timeout or a transport error, it also drops the connection, which may be broken.
    /// Panics on an error that is not retryable.
    fn fail_over(&mut self, call: Call, status: Option<&Status>) {
        let is_transport_failure =
            status.is_none_or(|status| std::error::Error::source(status).is_some());
        if is_transport_failure {
            self.job_clients[self.coordinator_index] = None;
        }
        if let Some(status) = status {
            let retryable_codes = [
                Code::Unavailable,
                Code::DeadlineExceeded,
                Code::Cancelled,
                Code::Unknown,
                Code::Internal,
                Code::ResourceExhausted,
            ];
            assert!(
                is_transport_failure || retryable_codes.contains(&status.code()),
                "{call:?}: {status:?}"
            );
        }
        self.coordinator_index = (self.coordinator_index + 1) % self.job_clients.len();
    }

    /// The gRPC client for the current coordinator, which is created on first use.
    fn get_or_connect_job_client(&mut self) -> JobClient {
        let index = self.coordinator_index;
        let tls = &self.tls;
        let connections = &self.connections;
        let connect = || {
            let connections = connections.clone();
            let dial = move |host, port| net::dial(host, port, connections.clone());
            let member_id = index as u64 + 1;
            let target = coordinator_address(member_id);
            let expected_server = ExpectedServer::Any(PrincipalKind::Member);
            JobServiceClient::new(channel_over(&target, tls, expected_server, dial).unwrap())
        };
        self.job_clients[index].get_or_insert_with(connect).clone()
    }

    /// Sends a call to the current coordinator, without retrying. Returns the answer, and the Raft
    /// log index of the response if it has one.
    async fn send_call(
        &mut self,
        call: Call,
        request_id: Option<u128>,
    ) -> Result<(Answer, Option<u64>), Status> {
        let mut client = self.get_or_connect_job_client();
        let id_bytes = || bytes::Bytes::from(request_id.unwrap_or(0).to_be_bytes().to_vec());
        let result = match call {
            Call::Submit(job_file_number) => {
                // The number of the job file decides whether the job fits on a node, or requests
                // too many GPUs to ever start.
                let gpus = if can_job_start(job_file_number) { 1 } else { GPU_COUNT + 1 };
                let resources = format!("resources: {{ gpus: {gpus} }}");
                let spec = format!("name: job-{job_file_number}\ncommand: 'true'\n{resources}\n");
                let submit_dir = "/srv".to_string();
                let request = v1::SubmitRequest {
                    request_id: id_bytes(),
                    spec,
                    submit_dir,
                    ..Default::default()
                };
                client
                    .submit(request)
                    .await
                    .map(|response| submit_response_to_answer(response.into_inner()))
            }
            Call::Cancel(job_id) => {
                let request =
                    v1::CancelRequest { request_id: id_bytes(), job_id, ..Default::default() };
                client
                    .cancel(request)
                    .await
                    .map(|response| change_response_to_answer(response.into_inner()))
            }
            Call::Hold(job_id) => {
                let request =
                    v1::HoldRequest { request_id: id_bytes(), job_id, reason: "test".into() };
                client
                    .hold(request)
                    .await
                    .map(|response| change_response_to_answer(response.into_inner()))
            }
            Call::Release(job_id) => {
                let request = v1::ReleaseRequest { request_id: id_bytes(), job_id };
                client
                    .release(request)
                    .await
                    .map(|response| change_response_to_answer(response.into_inner()))
            }
            Call::Show(job_id) => {
                let response = client.get(v1::GetJobRequest { job_id }).await;
                response.map(|response| show_response_to_answer(response.into_inner()))
            }
        };
        result.or_else(refusal_as_answer)
    }
}

/// Converts an error that is a refusal by the state machine into an answer, which has no log index.
fn refusal_as_answer(status: Status) -> Result<(Answer, Option<u64>), Status> {
    match refusal_for_code(&ErrorStatus::from_status(&status).reason) {
        Some(reason) => Ok((Answer::Refused(reason), None)),
        None => Err(status),
    }
}

/// The simulated time: milliseconds since the run started.
pub(crate) fn now_ms() -> u64 {
    let elapsed = turmoil::sim_elapsed().unwrap_or_default();
    u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX)
}
