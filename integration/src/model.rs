//! A small model of how a cluster treats jobs and GPUs, and the simplified form of the Raft log
//! that it replays.
//!
//! The model follows the documented guarantees, not the implementation. Each job has one task on
//! one node, each request takes effect once, and each GPU is allocated to one attempt at a time.

use crate::history::{Answer, Call, JobNumber, Phase, Refusal, RequestNumber, Shown};
use std::collections::BTreeMap;

/// Identifies an attempt among those of all jobs. A value is never reused.
pub type HolderNumber = u64;

/// Identifies a GPU in the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Gpu {
    /// The node's id.
    pub node: u32,
    /// The GPU's index on its node.
    pub device: u32,
}

/// How an attempt ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    /// The job succeeded.
    Well,
    /// The job failed.
    Badly,
    /// The attempt was interrupted, and the job gets another one.
    Again,
}

/// An event in the Raft log, reduced to what the model needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Input {
    /// The state machine applied a client's request.
    Asked {
        /// The request id.
        request: RequestNumber,
        /// The call.
        call: Call,
        /// The state machine's answer.
        said: Answer,
    },
    /// An attempt was allocated GPUs.
    Granted {
        /// The attempt's job.
        job: JobNumber,
        /// The attempt.
        holder: HolderNumber,
        /// All GPUs of the allocation.
        gpus: Vec<Gpu>,
    },
    /// An attempt's ranks have exited, or never started because the attempt was stopped first.
    Exited {
        /// The attempt.
        holder: HolderNumber,
        /// How the attempt ended.
        end: End,
    },
    /// An attempt was cleaned up, so its GPUs are free.
    Reaped(HolderNumber),
}

/// An event with its position in the Raft log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// The index of the log entry. One entry can contain many events.
    pub index: u64,
    /// The event.
    pub input: Input,
}

/// A job of the model.
#[derive(Clone, Copy, Debug)]
struct Job {
    phase: Phase,
    held: bool,
}

/// An attempt of the model.
#[derive(Clone, Debug)]
struct Attempt {
    job: JobNumber,
    gpus: Vec<Gpu>,
    ended: bool,
}

/// The model's state after a prefix of the log.
#[derive(Clone, Debug, Default)]
pub struct Model {
    jobs: Vec<Job>,
    /// The call and the answer of each request that took effect.
    answers: BTreeMap<RequestNumber, (Call, Answer)>,
    attempts: BTreeMap<HolderNumber, Attempt>,
    holders: BTreeMap<Gpu, HolderNumber>,
}

impl Model {
    /// Applies the next event of the log.
    ///
    /// # Errors
    /// If the model does not allow the event, or gives a different answer.
    pub fn take(&mut self, event: &Input) -> Result<(), String> {
        match event {
            Input::Asked { request, call, said: answer } => {
                let expected = self.ask(*request, *call);
                if expected != *answer {
                    return Err(format!("{call:?} was told {answer:?} instead of {expected:?}"));
                }
                Ok(())
            }
            Input::Granted { job, holder: attempt_key, gpus } => {
                self.grant(*job, *attempt_key, gpus)
            }
            Input::Exited { holder: attempt_key, end: result } => self.exit(*attempt_key, *result),
            Input::Reaped(attempt_key) => self.reap(*attempt_key),
        }
    }

    /// The answer to a read of the job: its status, or `NotFound`.
    #[must_use]
    pub fn show(&self, job: JobNumber) -> Answer {
        match self.job(job) {
            Some(Job { phase, held }) => Answer::Shown(Shown { phase: *phase, held: *held }),
            None => Answer::Refused(Refusal::NotFound),
        }
    }

    /// Whether a request has taken effect.
    #[must_use]
    pub fn knows(&self, request: RequestNumber) -> bool {
        self.answers.contains_key(&request)
    }

    /// Applies a request. A retry of a request that took effect gets the original answer.
    fn ask(&mut self, request: RequestNumber, call: Call) -> Answer {
        if let Some((original_call, answer)) = self.answers.get(&request) {
            return if *original_call == call { *answer } else { Answer::Refused(Refusal::Exists) };
        }
        let answer = match call {
            Call::Submit(_) => {
                self.jobs.push(Job { phase: Phase::Waiting, held: false });
                Answer::Job(self.jobs.len() as JobNumber - 1)
            }
            Call::Cancel(job) => self.change(job, cancel),
            Call::Hold(job) => self.change(job, hold),
            Call::Release(job) => self.change(job, release),
            Call::Show(job) => self.show(job),
        };
        if !matches!(answer, Answer::Refused(_)) {
            self.answers.insert(request, (call, answer));
        }
        answer
    }

    /// Runs `update` on an unfinished job. `update` returns the number of affected tasks, or `None`
    /// to refuse the call.
    fn change(&mut self, number: JobNumber, update: fn(&mut Job) -> Option<u32>) -> Answer {
        let Some(job) = self.job_mut(number) else { return Answer::Refused(Refusal::NotFound) };
        if job.phase.is_over() {
            return Answer::Refused(Refusal::WrongState);
        }
        update(job).map_or(Answer::Refused(Refusal::WrongState), Answer::Tasks)
    }

    fn grant(
        &mut self,
        job: JobNumber,
        attempt_key: HolderNumber,
        gpus: &[Gpu],
    ) -> Result<(), String> {
        if let Some((gpu, owner)) =
            gpus.iter().find_map(|gpu| self.holders.get(gpu).map(|owner| (gpu, owner)))
        {
            return Err(format!("{gpu:?} goes to attempt {attempt_key}, and {owner} has it"));
        }
        if self.attempts.contains_key(&attempt_key) {
            return Err(format!("attempt {attempt_key} was granted before"));
        }
        let job_state =
            self.job_mut(job).ok_or(format!("job {job} is granted and does not exist"))?;
        if job_state.phase != Phase::Waiting || job_state.held {
            return Err(format!("job {job} is granted and is {job_state:?}"));
        }
        job_state.phase = Phase::Active;
        for gpu in gpus {
            self.holders.insert(*gpu, attempt_key);
        }
        self.attempts.insert(attempt_key, Attempt { job, gpus: gpus.to_vec(), ended: false });
        Ok(())
    }

    fn exit(&mut self, attempt_key: HolderNumber, result: End) -> Result<(), String> {
        let attempt = self.attempts.get_mut(&attempt_key);
        let attempt = attempt.ok_or(format!("attempt {attempt_key} ends and was never granted"))?;
        if std::mem::replace(&mut attempt.ended, true) {
            return Err(format!("attempt {attempt_key} ends twice"));
        }
        let number = attempt.job;
        let job = self.job_mut(number).ok_or(format!("job {number} is gone"))?;
        // An acknowledged cancel is final, however the ranks exited.
        job.phase = match (job.phase, result) {
            (Phase::Stopping, _) => Phase::Cancelled,
            (Phase::Active, End::Well) => Phase::Succeeded,
            (Phase::Active, End::Badly) => Phase::Failed,
            (Phase::Active, End::Again) => Phase::Waiting,
            (phase, _) => {
                return Err(format!("attempt {attempt_key} of job {number} ends at {phase:?}"));
            }
        };
        job.held &= !job.phase.is_over();
        Ok(())
    }

    fn reap(&mut self, attempt_key: HolderNumber) -> Result<(), String> {
        match self.attempts.get(&attempt_key) {
            Some(attempt) if attempt.ended => {
                for gpu in &attempt.gpus {
                    self.holders.remove(gpu);
                }
                Ok(())
            }
            Some(_) => Err(format!("attempt {attempt_key} is reaped before it ended")),
            None => Err(format!("attempt {attempt_key} is reaped and was never granted")),
        }
    }

    fn job(&self, number: JobNumber) -> Option<&Job> {
        self.jobs.get(usize::try_from(number).ok()?)
    }

    fn job_mut(&mut self, number: JobNumber) -> Option<&mut Job> {
        self.jobs.get_mut(usize::try_from(number).ok()?)
    }
}

/// Cancels a job. A running job must stop first.
fn cancel(job: &mut Job) -> Option<u32> {
    match job.phase {
        Phase::Waiting => *job = Job { phase: Phase::Cancelled, held: false },
        _ => job.phase = Phase::Stopping,
    }
    Some(1)
}

/// Prevents a job from starting. For a running job, this affects only the next attempt.
fn hold(job: &mut Job) -> Option<u32> {
    let was_runnable = job.phase == Phase::Waiting && !job.held;
    job.held = true;
    Some(u32::from(was_runnable))
}

/// Removes a job's hold.
fn release(job: &mut Job) -> Option<u32> {
    if !job.held {
        return None;
    }
    job.held = false;
    Some(u32::from(job.phase == Phase::Waiting))
}
