//! A small model of how a cluster treats jobs and GPUs, and the simplified form of the Raft log
//! that it replays.
//!
//! The model follows the documented guarantees, not the implementation. Each job has one task on
//! one node, each request takes effect once, and each GPU is allocated to one attempt at a time.

use crate::history::{Answer, Call, JobNumber, JobStatus, Phase, Refusal, RequestNumber};
use std::collections::BTreeMap;

/// Identifies an attempt among those of all jobs. A value is never reused.
pub type AttemptKey = u64;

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
pub enum AttemptResult {
    /// The job succeeded.
    Succeeded,
    /// The job failed.
    Failed,
    /// The attempt was interrupted, and the job gets another one.
    Requeued,
}

/// An event in the Raft log, reduced to what the model needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LogEvent {
    /// The state machine applied a client's request.
    Request {
        /// The request id.
        request_id: RequestNumber,
        /// The call.
        call: Call,
        /// The state machine's answer.
        answer: Answer,
    },
    /// An attempt was allocated GPUs.
    GpusAllocated {
        /// The attempt's job.
        job: JobNumber,
        /// The attempt.
        attempt_key: AttemptKey,
        /// All GPUs of the allocation.
        gpus: Vec<Gpu>,
    },
    /// An attempt's ranks have exited, or never started because the attempt was stopped first.
    Exited {
        /// The attempt.
        attempt_key: AttemptKey,
        /// How the attempt ended.
        result: AttemptResult,
    },
    /// An attempt was cleaned up, so its GPUs are free.
    Reaped(AttemptKey),
}

/// An event with its position in the Raft log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogRecord {
    /// The index of the log entry. One entry can contain many events.
    pub index: u64,
    /// The event.
    pub event: LogEvent,
}

/// A job of the model.
#[derive(Clone, Copy, Debug)]
struct Job {
    phase: Phase,
    is_held: bool,
}

/// An attempt of the model.
#[derive(Clone, Debug)]
struct Attempt {
    job: JobNumber,
    gpus: Vec<Gpu>,
    has_exited: bool,
}

/// The model's state after a prefix of the log.
#[derive(Clone, Debug, Default)]
pub struct Model {
    jobs: Vec<Job>,
    /// The call and the answer of each request that took effect.
    applied_requests: BTreeMap<RequestNumber, (Call, Answer)>,
    attempts: BTreeMap<AttemptKey, Attempt>,
    gpu_owners: BTreeMap<Gpu, AttemptKey>,
}

impl Model {
    /// Applies the next event of the log.
    ///
    /// # Errors
    /// If the model does not allow the event, or gives a different answer.
    pub fn apply(&mut self, event: &LogEvent) -> Result<(), String> {
        match event {
            LogEvent::Request { request_id: request, call, answer } => {
                let expected = self.apply_request(*request, *call);
                if expected != *answer {
                    return Err(format!(
                        "{call:?} was answered with {answer:?} instead of {expected:?}"
                    ));
                }
                Ok(())
            }
            LogEvent::GpusAllocated { job, attempt_key, gpus } => {
                self.allocate_gpus(*job, *attempt_key, gpus)
            }
            LogEvent::Exited { attempt_key, result } => self.record_exit(*attempt_key, *result),
            LogEvent::Reaped(attempt_key) => self.reap(*attempt_key),
        }
    }

    /// The answer to a read of the job: its status, or `NotFound`.
    #[must_use]
    pub fn read_status(&self, job: JobNumber) -> Answer {
        match self.job(job) {
            Some(Job { phase, is_held }) => {
                Answer::Status(JobStatus { phase: *phase, is_held: *is_held })
            }
            None => Answer::Refused(Refusal::NotFound),
        }
    }

    /// Applies a request. A retry of a request that took effect gets the original answer.
    fn apply_request(&mut self, request: RequestNumber, call: Call) -> Answer {
        if let Some((original_call, answer)) = self.applied_requests.get(&request) {
            return if *original_call == call {
                *answer
            } else {
                Answer::Refused(Refusal::RequestIdReused)
            };
        }
        let answer = match call {
            Call::Submit(_) => {
                self.jobs.push(Job { phase: Phase::Waiting, is_held: false });
                Answer::Job(self.jobs.len() as JobNumber - 1)
            }
            Call::Cancel(job) => self.update_job(job, cancel),
            Call::Hold(job) => self.update_job(job, hold),
            Call::Release(job) => self.update_job(job, release),
            Call::Show(job) => self.read_status(job),
        };
        if !matches!(answer, Answer::Refused(_)) {
            self.applied_requests.insert(request, (call, answer));
        }
        answer
    }

    /// Runs `update` on an unfinished job. `update` returns the number of affected tasks, or `None`
    /// to refuse the call.
    fn update_job(&mut self, job_number: JobNumber, update: fn(&mut Job) -> Option<u32>) -> Answer {
        let Some(job) = self.job_mut(job_number) else { return Answer::Refused(Refusal::NotFound) };
        if job.phase.is_terminal() {
            return Answer::Refused(Refusal::WrongState);
        }
        update(job).map_or(Answer::Refused(Refusal::WrongState), Answer::TasksAffected)
    }

    fn allocate_gpus(
        &mut self,
        job: JobNumber,
        attempt_key: AttemptKey,
        gpus: &[Gpu],
    ) -> Result<(), String> {
        if let Some((gpu, owner)) =
            gpus.iter().find_map(|gpu| self.gpu_owners.get(gpu).map(|owner| (gpu, owner)))
        {
            return Err(format!("{gpu:?} is allocated to {attempt_key}, but {owner} still has it"));
        }
        if self.attempts.contains_key(&attempt_key) {
            return Err(format!("attempt {attempt_key} already has an allocation"));
        }
        let job_record =
            self.job_mut(job).ok_or(format!("job {job} gets GPUs but does not exist"))?;
        if job_record.phase != Phase::Waiting || job_record.is_held {
            return Err(format!("job {job} gets GPUs but is {job_record:?}"));
        }
        job_record.phase = Phase::Active;
        for gpu in gpus {
            self.gpu_owners.insert(*gpu, attempt_key);
        }
        self.attempts.insert(attempt_key, Attempt { job, gpus: gpus.to_vec(), has_exited: false });
        Ok(())
    }

    fn record_exit(
        &mut self,
        attempt_key: AttemptKey,
        result: AttemptResult,
    ) -> Result<(), String> {
        let attempt = self.attempts.get_mut(&attempt_key);
        let attempt = attempt.ok_or(format!("attempt {attempt_key} exits but never had GPUs"))?;
        if std::mem::replace(&mut attempt.has_exited, true) {
            return Err(format!("attempt {attempt_key} ends twice"));
        }
        let job_number = attempt.job;
        let job = self.job_mut(job_number).ok_or(format!("job {job_number} is gone"))?;
        // An acknowledged cancel is final, however the ranks exited.
        job.phase = match (job.phase, result) {
            (Phase::Stopping, _) => Phase::Cancelled,
            (Phase::Active, AttemptResult::Succeeded) => Phase::Succeeded,
            (Phase::Active, AttemptResult::Failed) => Phase::Failed,
            (Phase::Active, AttemptResult::Requeued) => Phase::Waiting,
            (phase, _) => {
                return Err(format!("attempt {attempt_key} of job {job_number} ends at {phase:?}"));
            }
        };
        job.is_held &= !job.phase.is_terminal();
        Ok(())
    }

    fn reap(&mut self, attempt_key: AttemptKey) -> Result<(), String> {
        match self.attempts.get(&attempt_key) {
            Some(attempt) if attempt.has_exited => {
                for gpu in &attempt.gpus {
                    self.gpu_owners.remove(gpu);
                }
                Ok(())
            }
            Some(_) => Err(format!("attempt {attempt_key} is reaped before it ended")),
            None => Err(format!("attempt {attempt_key} is reaped but never had GPUs")),
        }
    }

    fn job(&self, number: JobNumber) -> Option<&Job> {
        self.jobs.get(usize::try_from(number).ok()?)
    }

    fn job_mut(&mut self, number: JobNumber) -> Option<&mut Job> {
        self.jobs.get_mut(usize::try_from(number).ok()?)
    }
}

/// Cancels a job: a waiting job finishes immediately, and a running job starts to stop. Returns the
/// number of affected tasks.
fn cancel(job: &mut Job) -> Option<u32> {
    match job.phase {
        Phase::Waiting => *job = Job { phase: Phase::Cancelled, is_held: false },
        _ => job.phase = Phase::Stopping,
    }
    Some(1)
}

/// Puts a job on hold, which prevents it from starting. For a running job, this affects only the
/// next attempt. Returns the number of affected tasks.
fn hold(job: &mut Job) -> Option<u32> {
    let was_runnable = job.phase == Phase::Waiting && !job.is_held;
    job.is_held = true;
    Some(u32::from(was_runnable))
}

/// Releases a job. Returns the number of affected tasks, or `None` if the job was not on hold.
fn release(job: &mut Job) -> Option<u32> {
    if !job.is_held {
        return None;
    }
    job.is_held = false;
    Some(u32::from(job.phase == Phase::Waiting))
}
