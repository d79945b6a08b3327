//! Generates the random calls of test clients, and converts API responses to the [`Answer`]s of a
//! *history*: the record of all calls of a test, with their outcomes.

use crate::seeded_rng::SeededRng;
use yard_common::ErrorCode;
use yard_integration::history::{Answer, Call, ClientNumber, JobNumber, JobStatus, Phase, Refusal};
use yard_proto::v1;

/// Whether a submitted job can ever start. A [`Call::Submit`] identifies its job file by a number,
/// and the files with odd numbers request more GPUs than any node has.
pub fn can_job_start(file_number: u64) -> bool {
    file_number.is_multiple_of(2)
}

/// Generates the calls and request ids of one client.
pub struct CallGenerator {
    client_number: ClientNumber,
    /// The number of clients. [`CallGenerator::switch_client_number`] adds it to `client_number`,
    /// so no two clients ever get the same number.
    client_count: ClientNumber,
    write_count: u64,
    /// The last write with its request id, which the client may repeat.
    last_write: Option<(u128, Call)>,
}

impl CallGenerator {
    /// Creates the generator for one of `client_count` clients, which are numbered from 0.
    pub fn new(client_number: ClientNumber, client_count: ClientNumber) -> CallGenerator {
        CallGenerator { client_number, client_count, write_count: 0, last_write: None }
    }

    /// The number under which the history records this client's calls.
    pub fn client_number(&self) -> ClientNumber {
        self.client_number
    }

    /// Switches to a new client number, after a call with an unknown outcome. That call may still
    /// take effect, and each client of a history has at most one call in flight.
    pub fn switch_client_number(&mut self) {
        self.client_number += self.client_count;
    }

    /// Chooses the next call, which may refer to one of `jobs`. A write comes with its request id.
    pub fn next_call(&mut self, rng: &mut SeededRng, jobs: &[JobNumber]) -> (Option<u128>, Call) {
        let can_repeat = self.last_write.is_some();
        let call = match (choose_call(rng, jobs, can_repeat), self.last_write) {
            (NextCall::Write(call), _) => call,
            (NextCall::Read(call), _) => return (None, call),
            (NextCall::RepeatLastWrite, last_write) => {
                let (request_id, call) = last_write.expect("there is a write to repeat");
                return (Some(request_id), call);
            }
        };
        self.write_count += 1;
        let request_id = u128::from(self.client_number) << 64 | u128::from(self.write_count);
        self.last_write = Some((request_id, call));
        (Some(request_id), call)
    }
}

/// The kind of a client's next call.
#[derive(Clone, Copy, Debug)]
enum NextCall {
    /// A new write.
    Write(Call),
    /// The last write again, with the same request id.
    RepeatLastWrite,
    /// A read.
    Read(Call),
}

/// Chooses a call at random. The width of each range below is the weight of that kind of call. If
/// `jobs` is empty, the call is a submit.
fn choose_call(rng: &mut SeededRng, jobs: &[JobNumber], can_repeat: bool) -> NextCall {
    let job = rng.choose(jobs);
    NextCall::Write(match (rng.in_range(0, 20), job) {
        (0..3, _) | (_, None) => Call::Submit(rng.in_range(0, 1_000_000)),
        (3..5, Some(job)) => Call::Cancel(job),
        (5..9, Some(job)) => Call::Hold(job),
        (9..12, Some(job)) => Call::Release(job),
        (12, Some(_)) if can_repeat => return NextCall::RepeatLastWrite,
        (_, Some(job)) => return NextCall::Read(Call::Show(job)),
    })
}

/// The refusal that an error code stands for. `None` for an error that is not a definite answer to
/// the call, such as a timeout or a full disk.
pub fn refusal_for_code(code: &str) -> Option<Refusal> {
    let refusals = [
        (ErrorCode::NotFound, Refusal::NotFound),
        (ErrorCode::AlreadyExists, Refusal::RequestIdReused),
        (ErrorCode::WrongState, Refusal::WrongState),
    ];
    let matching_entry =
        refusals.into_iter().find(|(error_code, _)| code == error_code.to_string());
    matching_entry.map(|(_, refusal)| refusal)
}

/// Converts the response to a [`Call::Show`] into an answer and its log index.
pub fn show_response_to_answer(response: v1::GetJobResponse) -> (Answer, Option<u64>) {
    let job = response.job.unwrap_or_default();
    let status = JobStatus { phase: phase_of(job.state()), is_held: job.held.is_some() };
    (Answer::Status(status), Some(response.applied_index))
}

/// Converts the response to a cancel, hold or release into an answer and its log index.
pub fn change_response_to_answer(response: v1::JobChanged) -> (Answer, Option<u64>) {
    (Answer::TasksAffected(response.tasks), Some(response.applied_index))
}

/// Converts the response to a submit into an answer and its log index.
pub fn submit_response_to_answer(response: v1::SubmitResponse) -> (Answer, Option<u64>) {
    (Answer::Job(response.job_id), Some(response.applied_index))
}

fn phase_of(state: v1::JobState) -> Phase {
    match state {
        v1::JobState::Queued => Phase::Waiting,
        v1::JobState::Preparing | v1::JobState::Running => Phase::Active,
        v1::JobState::Stopping => Phase::Stopping,
        v1::JobState::Succeeded => Phase::Succeeded,
        v1::JobState::Failed => Phase::Failed,
        v1::JobState::Cancelled => Phase::Cancelled,
        v1::JobState::Unspecified => panic!("a job without a state"),
    }
}
