//! A reference cluster that is correct by construction: it is sequential and never fails. Simulated
//! clients call it at random and lose some answers, which generates a valid history.

use yard_integration::history::{
    Answer, Begun, Call, History, Outcome, Phase, Recorder, Refusal, Shown,
};
use yard_integration::model::{End, Gpu, Input, Record};
use yard_integration::objects::{GpuStep, Sight};

/// A seeded random number generator.
pub(crate) struct Chance(u64);

impl Chance {
    pub(crate) fn new(seed: u64) -> Chance {
        Chance(seed)
    }

    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ z >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ z >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ z >> 31
    }

    pub(crate) fn below(&mut self, end: u64) -> u64 {
        self.next() % end
    }

    pub(crate) fn one_in(&mut self, denominator: u64) -> bool {
        self.below(denominator) == 0
    }
}

/// Everything that one run of the reference cluster recorded.
#[derive(Clone)]
pub(crate) struct Run {
    pub(crate) history: History,
    pub(crate) log: Vec<Record>,
    pub(crate) sights: Vec<Sight>,
}

/// The progress of a client's current call.
enum Client {
    Idle,
    Asked { begun: Begun, request: Option<u128>, call: Call },
    Answered { begun: Begun, outcome: Outcome },
}

struct Cluster {
    /// Each job's status, and the index of its latest attempt.
    jobs: Vec<(Shown, Option<usize>)>,
    /// The GPU of each attempt, or `None` once the attempt has released it.
    attempts: Vec<Option<u32>>,
    gpus: u32,
    answers: Vec<(u128, Call, Answer)>,
    log: Vec<Record>,
    index: u64,
    /// The highest log index that an answer has revealed.
    seen: u64,
}

impl Cluster {
    fn write(&mut self, rng: &mut Chance, event: Input) {
        // The index advances by 0 to 2: events may share an entry that no answer has revealed yet,
        // and some entries have no event.
        self.index += rng.below(3);
        self.index = self.index.max(self.seen + 1);
        self.log.push(Record { index: self.index, input: event });
    }

    /// Answers a call, deduplicating writes by request id and logging them.
    fn ask(&mut self, rng: &mut Chance, request: Option<u128>, call: Call) -> Answer {
        let Some(request) = request else { return self.answer(call) };
        let applied = self.answers.iter().find(|(id, ..)| *id == request);
        let answer = match applied {
            Some((_, original_call, answer)) if *original_call == call => *answer,
            Some(_) => Answer::Refused(Refusal::Exists),
            None => {
                let answer = self.answer(call);
                if !matches!(answer, Answer::Refused(_)) {
                    self.answers.push((request, call, answer));
                }
                answer
            }
        };
        self.write(rng, Input::Asked { request, call, said: answer });
        answer
    }

    fn answer(&mut self, call: Call) -> Answer {
        let Some(number) = call.job() else {
            self.jobs.push((Shown { phase: Phase::Waiting, held: false }, None));
            return Answer::Job(self.jobs.len() as u64 - 1);
        };
        let Some((job, _)) = self.jobs.get_mut(number as usize) else {
            return Answer::Refused(Refusal::NotFound);
        };
        let is_waiting = job.phase == Phase::Waiting;
        match call {
            Call::Show(_) => Answer::Shown(*job),
            _ if job.phase.is_over() => Answer::Refused(Refusal::WrongState),
            Call::Cancel(_) => {
                job.phase = if is_waiting { Phase::Cancelled } else { Phase::Stopping };
                job.held &= !is_waiting;
                Answer::Tasks(1)
            }
            Call::Hold(_) => {
                let affected_tasks = u32::from(is_waiting && !job.held);
                job.held = true;
                Answer::Tasks(affected_tasks)
            }
            Call::Release(_) if !job.held => Answer::Refused(Refusal::WrongState),
            Call::Release(_) => {
                job.held = false;
                Answer::Tasks(u32::from(is_waiting))
            }
            Call::Submit(_) => unreachable!("a submit refers to no job"),
        }
    }

    /// Whether the attempt, if there is one, has released its GPU.
    fn is_free(&self, attempt: Option<usize>) -> bool {
        attempt.is_none_or(|attempt| self.attempts[attempt].is_none())
    }

    /// Advances a random job: starts it, ends its attempt, or reaps that attempt. Returns the
    /// resulting GPU event, if any.
    fn happen(&mut self, rng: &mut Chance) -> Option<(Gpu, GpuStep)> {
        let number = rng.below(self.jobs.len().max(1) as u64) as usize;
        let (job, attempt) = *self.jobs.get(number)?;
        let gpu = |device| Gpu { node: 0, device };
        match (job.phase, attempt) {
            (Phase::Waiting, previous_attempt) if !job.held && self.is_free(previous_attempt) => {
                let free_device =
                    (0..self.gpus).find(|device| !self.attempts.contains(&Some(*device)))?;
                let attempt_key = self.attempts.len();
                self.attempts.push(Some(free_device));
                self.jobs[number] = (Shown { phase: Phase::Active, ..job }, Some(attempt_key));
                let job = number as u64;
                let attempt_key = attempt_key as u64;
                self.write(
                    rng,
                    Input::Granted { job, holder: attempt_key, gpus: vec![gpu(free_device)] },
                );
                Some((gpu(free_device), GpuStep::Granted(attempt_key)))
            }
            (Phase::Active | Phase::Stopping, Some(attempt_key)) => {
                let result = [End::Well, End::Badly, End::Again][rng.below(3) as usize];
                let phase = match (job.phase, result) {
                    (Phase::Stopping, _) => Phase::Cancelled,
                    (_, End::Well) => Phase::Succeeded,
                    (_, End::Badly) => Phase::Failed,
                    (_, End::Again) => Phase::Waiting,
                };
                let status = Shown { phase, held: job.held && !phase.is_over() };
                self.jobs[number] = (status, attempt);
                self.write(rng, Input::Exited { holder: attempt_key as u64, end: result });
                None
            }
            (_, Some(attempt_key)) => {
                let device = self.attempts[attempt_key].take()?;
                self.write(rng, Input::Reaped(attempt_key as u64));
                Some((gpu(device), GpuStep::Freed(attempt_key as u64)))
            }
            _ => None,
        }
    }
}

/// Generates a random trace. If `are_jobs_schedulable` is set, jobs also start and finish.
pub(crate) fn run(seed: u64, steps: u64, are_jobs_schedulable: bool) -> Run {
    let mut rng = Chance::new(seed);
    let recorder = Recorder::default();
    let mut cluster = Cluster {
        jobs: Vec::new(),
        attempts: Vec::new(),
        gpus: 2,
        answers: Vec::new(),
        log: Vec::new(),
        index: 0,
        seen: 0,
    };
    let mut clients: Vec<Client> = (0..4).map(|_| Client::Idle).collect();
    let mut client_numbers: Vec<u32> = (0..4).collect();
    let mut sent_requests: Vec<(u128, Call)> = Vec::new();
    let mut observations = Vec::new();
    for step in 0..steps {
        if are_jobs_schedulable && rng.one_in(4) {
            let gpu_event = cluster.happen(&mut rng);
            // GPUs are checked separately, so these sequence numbers only need to be increasing.
            let start = step * 1_000_000;
            observations.extend(gpu_event.map(|(gpu, gpu_step)| Sight {
                gpu,
                step: gpu_step,
                began: start,
                ended: Some(start + 1),
            }));
        }
        let client_index = rng.below(clients.len() as u64) as usize;
        clients[client_index] = match std::mem::replace(&mut clients[client_index], Client::Idle) {
            Client::Idle => {
                let (request, call) = choose(&mut rng, &cluster, &mut sent_requests);
                let pending = recorder.begin(client_numbers[client_index], request, call, step);
                Client::Asked { begun: pending, request, call }
            }
            Client::Asked { request, call, begun: pending } => {
                let answer = cluster.ask(&mut rng, request, call);
                cluster.seen = cluster.index;
                if rng.one_in(40) {
                    // The answer is lost, so the client continues under a new number.
                    client_numbers[client_index] = client_numbers.iter().max().unwrap() + 1;
                    Client::Idle
                } else {
                    let has_index = !matches!(answer, Answer::Refused(_));
                    let index = has_index.then_some(cluster.index);
                    Client::Answered {
                        begun: pending,
                        outcome: Outcome::Answered { answer, index },
                    }
                }
            }
            Client::Answered { begun: pending, outcome } => {
                recorder.end(pending, outcome, step);
                Client::Idle
            }
        };
    }
    Run { history: recorder.history(), log: cluster.log, sights: observations }
}

/// Chooses a random call and its request id. Some calls retry an earlier request.
fn choose(
    rng: &mut Chance,
    cluster: &Cluster,
    sent_requests: &mut Vec<(u128, Call)>,
) -> (Option<u128>, Call) {
    if !sent_requests.is_empty() && rng.one_in(10) {
        let (request, call) = sent_requests[rng.below(sent_requests.len() as u64) as usize];
        return (Some(request), call);
    }
    let job = rng.below(cluster.jobs.len() as u64 + 1);
    let call = match rng.below(10) {
        0 | 1 => Call::Submit(rng.below(1_000)),
        2 => Call::Cancel(job),
        3 | 4 => Call::Hold(job),
        5 => Call::Release(job),
        _ => return (None, Call::Show(job)),
    };
    let request = sent_requests.len() as u128 + 1;
    sent_requests.push((request, call));
    (Some(request), call)
}
