//! A reference cluster that is correct by construction: it is sequential and never fails. Simulated
//! clients call it at random and lose some answers, which generates a valid history.

use yard_integration::history::{
    Answer, Call, History, JobStatus, Outcome, PendingCall, Phase, Recorder, Refusal,
};
use yard_integration::model::{AttemptResult, Gpu, LogEvent, LogRecord};
use yard_integration::objects::{GpuEvent, GpuObservation};

/// A seeded random number generator.
pub(crate) struct SplitMix64(u64);

impl SplitMix64 {
    pub(crate) fn new(seed: u64) -> SplitMix64 {
        SplitMix64(seed)
    }

    fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ z >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ z >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ z >> 31
    }

    /// A random number in `0..end`.
    pub(crate) fn below(&mut self, end: u64) -> u64 {
        self.next_u64() % end
    }

    /// Returns true with a probability of 1 in `denominator`.
    pub(crate) fn one_in(&mut self, denominator: u64) -> bool {
        self.below(denominator) == 0
    }
}

/// Everything that one run of the reference cluster recorded.
#[derive(Clone)]
pub(crate) struct Trace {
    pub(crate) history: History,
    pub(crate) log: Vec<LogRecord>,
    pub(crate) gpu_observations: Vec<GpuObservation>,
}

/// The stage that a client's current call has reached.
enum ClientState {
    Idle,
    RequestInFlight { pending: PendingCall, request_id: Option<u128>, call: Call },
    AnswerInFlight { pending: PendingCall, outcome: Outcome },
}

struct ReferenceCluster {
    /// Each job's status, and the key of its latest attempt: an index into `gpu_by_attempt`.
    jobs: Vec<(JobStatus, Option<usize>)>,
    /// The GPU of each attempt, or `None` once the attempt has released it.
    gpu_by_attempt: Vec<Option<u32>>,
    gpu_count: u32,
    applied_requests: Vec<(u128, Call, Answer)>,
    log: Vec<LogRecord>,
    last_index: u64,
    /// The highest log index that an answer has revealed.
    revealed_index: u64,
}

impl ReferenceCluster {
    fn append_to_log(&mut self, rng: &mut SplitMix64, event: LogEvent) {
        // The index advances by 0 to 2, because several events may be in one entry, and some
        // entries have no event. An entry whose index an answer has revealed gets no further
        // events.
        self.last_index += rng.below(3);
        self.last_index = self.last_index.max(self.revealed_index + 1);
        self.log.push(LogRecord { index: self.last_index, event });
    }

    /// Answers a call. Only a write has a request id: it is deduplicated by that id, and appended
    /// to the log.
    fn handle_call(
        &mut self,
        rng: &mut SplitMix64,
        request_id: Option<u128>,
        call: Call,
    ) -> Answer {
        let Some(request_id) = request_id else { return self.execute(call) };
        let earlier_request = self.applied_requests.iter().find(|(id, ..)| *id == request_id);
        let answer = match earlier_request {
            Some((_, original_call, answer)) if *original_call == call => *answer,
            Some(_) => Answer::Refused(Refusal::RequestIdReused),
            None => {
                let answer = self.execute(call);
                if !matches!(answer, Answer::Refused(_)) {
                    self.applied_requests.push((request_id, call, answer));
                }
                answer
            }
        };
        self.append_to_log(rng, LogEvent::Request { request_id, call, answer });
        answer
    }

    fn execute(&mut self, call: Call) -> Answer {
        let Some(job_number) = call.job() else {
            // Only a submit refers to no job.
            self.jobs.push((JobStatus { phase: Phase::Waiting, is_held: false }, None));
            return Answer::Job(self.jobs.len() as u64 - 1);
        };
        let Some((job, _)) = self.jobs.get_mut(job_number as usize) else {
            return Answer::Refused(Refusal::NotFound);
        };
        let is_waiting = job.phase == Phase::Waiting;
        match call {
            Call::Show(_) => Answer::Status(*job),
            _ if job.phase.is_terminal() => Answer::Refused(Refusal::WrongState),
            Call::Cancel(_) => {
                job.phase = if is_waiting { Phase::Cancelled } else { Phase::Stopping };
                job.is_held &= !is_waiting;
                Answer::TasksAffected(1)
            }
            Call::Hold(_) => {
                let affected_task_count = u32::from(is_waiting && !job.is_held);
                job.is_held = true;
                Answer::TasksAffected(affected_task_count)
            }
            Call::Release(_) if !job.is_held => Answer::Refused(Refusal::WrongState),
            Call::Release(_) => {
                job.is_held = false;
                Answer::TasksAffected(u32::from(is_waiting))
            }
            Call::Submit(_) => unreachable!("a submit refers to no job"),
        }
    }

    /// Whether the attempt, if there is one, has released its GPU.
    fn has_released_gpu(&self, attempt: Option<usize>) -> bool {
        attempt.is_none_or(|attempt| self.gpu_by_attempt[attempt].is_none())
    }

    /// Advances a random job: starts it, ends its attempt, or reaps that attempt. Returns the
    /// resulting GPU event, if any.
    fn advance_random_job(&mut self, rng: &mut SplitMix64) -> Option<(Gpu, GpuEvent)> {
        let job_number = rng.below(self.jobs.len().max(1) as u64) as usize;
        let (job, attempt) = *self.jobs.get(job_number)?;
        let gpu = |device| Gpu { node: 0, device };
        match (job.phase, attempt) {
            (Phase::Waiting, previous_attempt)
                if !job.is_held && self.has_released_gpu(previous_attempt) =>
            {
                let free_device = (0..self.gpu_count)
                    .find(|device| !self.gpu_by_attempt.contains(&Some(*device)))?;
                let attempt_key = self.gpu_by_attempt.len();
                self.gpu_by_attempt.push(Some(free_device));
                self.jobs[job_number] =
                    (JobStatus { phase: Phase::Active, ..job }, Some(attempt_key));
                let job = job_number as u64;
                let attempt_key = attempt_key as u64;
                self.append_to_log(
                    rng,
                    LogEvent::GpusAllocated { job, attempt_key, gpus: vec![gpu(free_device)] },
                );
                Some((gpu(free_device), GpuEvent::Allocated(attempt_key)))
            }
            (Phase::Active | Phase::Stopping, Some(attempt_key)) => {
                let result =
                    [AttemptResult::Succeeded, AttemptResult::Failed, AttemptResult::Requeued]
                        [rng.below(3) as usize];
                let phase = match (job.phase, result) {
                    (Phase::Stopping, _) => Phase::Cancelled,
                    (_, AttemptResult::Succeeded) => Phase::Succeeded,
                    (_, AttemptResult::Failed) => Phase::Failed,
                    (_, AttemptResult::Requeued) => Phase::Waiting,
                };
                let status = JobStatus { phase, is_held: job.is_held && !phase.is_terminal() };
                self.jobs[job_number] = (status, attempt);
                self.append_to_log(
                    rng,
                    LogEvent::Exited { attempt_key: attempt_key as u64, result },
                );
                None
            }
            (_, Some(attempt_key)) => {
                let device = self.gpu_by_attempt[attempt_key].take()?;
                self.append_to_log(rng, LogEvent::Reaped(attempt_key as u64));
                Some((gpu(device), GpuEvent::Freed(attempt_key as u64)))
            }
            _ => None,
        }
    }
}

/// Generates a random trace. If `are_jobs_schedulable` is set, jobs also start and finish.
pub(crate) fn generate_trace(seed: u64, step_count: u64, are_jobs_schedulable: bool) -> Trace {
    let mut rng = SplitMix64::new(seed);
    let recorder = Recorder::default();
    let mut cluster = ReferenceCluster {
        jobs: Vec::new(),
        gpu_by_attempt: Vec::new(),
        gpu_count: 2,
        applied_requests: Vec::new(),
        log: Vec::new(),
        last_index: 0,
        revealed_index: 0,
    };
    let mut clients: Vec<ClientState> = (0..4).map(|_| ClientState::Idle).collect();
    let mut client_numbers: Vec<u32> = (0..4).collect();
    let mut sent_requests: Vec<(u128, Call)> = Vec::new();
    let mut observations = Vec::new();
    for step in 0..step_count {
        if are_jobs_schedulable && rng.one_in(4) {
            let gpu_event = cluster.advance_random_job(&mut rng);
            // GPU observations are checked separately from the clients' calls, so their sequence
            // numbers only need to increase. The factor keeps consecutive intervals apart.
            let start = step * 1_000_000;
            observations.extend(gpu_event.map(|(gpu, event)| GpuObservation {
                gpu,
                event,
                start_sequence: start,
                end_sequence: Some(start + 1),
            }));
        }
        let client_index = rng.below(clients.len() as u64) as usize;
        clients[client_index] =
            match std::mem::replace(&mut clients[client_index], ClientState::Idle) {
                ClientState::Idle => {
                    let (request_id, call) = choose_call(&mut rng, &cluster, &mut sent_requests);
                    let pending =
                        recorder.begin(client_numbers[client_index], request_id, call, step);
                    ClientState::RequestInFlight { pending, request_id, call }
                }
                ClientState::RequestInFlight { request_id, call, pending } => {
                    let answer = cluster.handle_call(&mut rng, request_id, call);
                    cluster.revealed_index = cluster.last_index;
                    if rng.one_in(40) {
                        // The answer is lost, so the call stays pending forever. The client
                        // continues under a new number, so that no client has two pending calls.
                        client_numbers[client_index] = client_numbers.iter().max().unwrap() + 1;
                        ClientState::Idle
                    } else {
                        let has_index = !matches!(answer, Answer::Refused(_));
                        let index = has_index.then_some(cluster.last_index);
                        ClientState::AnswerInFlight {
                            pending,
                            outcome: Outcome::Answered { answer, log_index: index },
                        }
                    }
                }
                ClientState::AnswerInFlight { pending, outcome } => {
                    recorder.end(pending, outcome, step);
                    ClientState::Idle
                }
            };
    }
    Trace { history: recorder.history(), log: cluster.log, gpu_observations: observations }
}

/// Chooses a random call and its request id. Some calls retry an earlier request.
fn choose_call(
    rng: &mut SplitMix64,
    cluster: &ReferenceCluster,
    sent_requests: &mut Vec<(u128, Call)>,
) -> (Option<u128>, Call) {
    if !sent_requests.is_empty() && rng.one_in(10) {
        let (request_id, call) = sent_requests[rng.below(sent_requests.len() as u64) as usize];
        return (Some(request_id), call);
    }
    let job = rng.below(cluster.jobs.len() as u64 + 1);
    let call = match rng.below(10) {
        0 | 1 => Call::Submit(rng.below(1_000)),
        2 => Call::Cancel(job),
        3 | 4 => Call::Hold(job),
        5 => Call::Release(job),
        _ => return (None, Call::Show(job)),
    };
    let request_id = sent_requests.len() as u128 + 1;
    sent_requests.push((request_id, call));
    (Some(request_id), call)
}
