//! Splits a history by job and by GPU, and checks each part for linearizability against the
//! sequential specification of that object. Also checks that each request takes effect once.
//!
//! A job also changes without any call, when it starts or finishes. So its state here is the set of
//! all statuses that it could have, and each answer narrows that set.

use crate::history::{Answer, Call, History, JobNumber, Operation, Phase, Refusal};
use crate::history::{RequestNumber, Shown};
use crate::linearizability::{self, Bounds, Interval, NotLinear, Object};
use crate::model::{Gpu, HolderNumber};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// An observed allocation or release of a GPU, with the interval in which it happened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sight {
    /// The GPU.
    pub gpu: Gpu,
    /// The event.
    pub step: GpuStep,
    /// The sequence number of the interval's start.
    pub began: u64,
    /// The sequence number of the interval's end. With `None`, the event may never have happened.
    pub ended: Option<u64>,
}

/// An event of one GPU.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum GpuStep {
    /// The GPU was allocated to this attempt.
    Granted(HolderNumber),
    /// This attempt released the GPU.
    Freed(HolderNumber),
}

/// How much a successful check covered.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Checked {
    /// The number of jobs.
    pub jobs: usize,
    /// The number of GPUs.
    pub gpus: usize,
    /// The number of calls and GPU observations.
    pub steps: usize,
}

/// An object that failed the check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Found {
    /// The object's name.
    pub object: String,
    /// Why the check failed.
    pub why: NotLinear,
    /// All calls on the object, formatted for the failure message.
    pub calls: Vec<String>,
}

impl fmt::Display for Found {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {:?}", self.object, self.why)?;
        self.calls.iter().try_for_each(|call| write!(f, "\n  {call}"))
    }
}

/// Checks each job, request and GPU separately. `is_schedulable` gets the number in a
/// [`Call::Submit`], and returns whether that job can start and finish without any call.
///
/// # Errors
/// The first object that fails the check.
pub fn check(
    history: &History,
    observations: &[Sight],
    is_schedulable: impl Fn(u64) -> bool,
    limits: Bounds,
) -> Result<Checked, Found> {
    let merged_calls = merge(history)?;
    let mut counts = Checked::default();
    for (number, calls) in by_job(&merged_calls) {
        counts.jobs += 1;
        counts.steps += calls.len();
        let job_file = calls.iter().find_map(|call| match call.step.call {
            Call::Submit(job_file) => Some(job_file),
            _ => None,
        });
        let job = Job { moves: job_file.is_none_or(&is_schedulable) };
        linearizability::check(&job, &calls, limits).map_err(|error| {
            let descriptions = calls.iter().map(|call| format!("{call:?}")).collect();
            Found { object: format!("job {number}"), why: error, calls: descriptions }
        })?;
    }
    let mut steps_by_gpu: BTreeMap<Gpu, Vec<Interval<GpuStep>>> = BTreeMap::new();
    for Sight { gpu, step, began: start, ended: end } in observations {
        let interval = Interval { step: *step, began: *start, ended: *end };
        steps_by_gpu.entry(*gpu).or_default().push(interval);
    }
    for (gpu, steps) in steps_by_gpu {
        counts.gpus += 1;
        counts.steps += steps.len();
        linearizability::check(&Device, &steps, limits).map_err(|error| {
            let descriptions = steps.iter().map(|step| format!("{step:?}")).collect();
            Found { object: format!("{gpu:?}"), why: error, calls: descriptions }
        })?;
    }
    Ok(counts)
}

/// A call on a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct JobStep {
    /// The request id. A read has none.
    pub request: Option<RequestNumber>,
    /// The call.
    pub call: Call,
    /// The answer, if one arrived.
    pub answer: Option<Answer>,
}

/// Merges all retries of a request into one call, since a request takes effect once. Refused calls
/// stay separate, because they change nothing and the cluster does not remember them.
///
/// # Errors
/// If one request got two different answers, or two requests created the same job.
fn merge(history: &History) -> Result<Vec<Interval<JobStep>>, Found> {
    let mut merged_requests: BTreeMap<RequestNumber, (Interval<JobStep>, &Operation)> =
        BTreeMap::new();
    let mut request_by_job: BTreeMap<JobNumber, RequestNumber> = BTreeMap::new();
    let mut intervals = Vec::new();
    for operation in &history.operations {
        let Operation { request, call, began: started_at, ended: ended_at, outcome: _, client: _ } =
            *operation;
        let answer = operation.answered().map(|(answer, _)| answer);
        let has_failed = ended_at.is_some() && answer.is_none();
        let interval = Interval {
            step: JobStep { request, call, answer },
            began: started_at.order,
            ended: ended_at.map(|ended_at| ended_at.order),
        };
        let Some(request) = request else {
            intervals.push(interval);
            continue;
        };
        match answer {
            Some(Answer::Refused(_)) => intervals.push(interval),
            _ if has_failed => (),
            Some(_) | None => {
                if let Some(Answer::Job(job)) = answer
                    && *request_by_job.entry(job).or_insert(request) != request
                {
                    return Err(twice(format!("job {job}"), request_by_job[&job], operation));
                }
                join(&mut merged_requests, request, interval, operation)?;
            }
        }
    }
    intervals.extend(merged_requests.into_values().map(|(interval, _)| interval));
    intervals.sort_by_key(|interval| interval.began);
    Ok(intervals)
}

/// Merges one call into the earlier calls of its request.
fn join<'a>(
    merged_requests: &mut BTreeMap<RequestNumber, (Interval<JobStep>, &'a Operation)>,
    request: RequestNumber,
    interval: Interval<JobStep>,
    operation: &'a Operation,
) -> Result<(), Found> {
    let Some((merged, first_operation)) = merged_requests.get_mut(&request) else {
        merged_requests.insert(request, (interval, operation));
        return Ok(());
    };
    match (merged.step.answer, interval.step.answer) {
        (Some(earlier_answer), Some(later_answer))
            if earlier_answer != later_answer || merged.step.call != interval.step.call =>
        {
            let mut failure = twice(format!("request {request:x}"), request, operation);
            failure.calls.push(first_operation.to_string());
            return Err(failure);
        }
        (None, Some(_)) => merged.step = interval.step,
        _ => (),
    }
    merged.began = merged.began.min(interval.began);
    // The request took effect no later than its first answer.
    merged.ended = [merged.ended, interval.ended].into_iter().flatten().min();
    Ok(())
}

fn twice(object: String, request: RequestNumber, operation: &Operation) -> Found {
    let description = format!("answered twice in two ways; first to {request:x}");
    let error = NotLinear::Violation { at: 0, what: description };
    Found { object, why: error, calls: vec![operation.to_string()] }
}

/// Groups the calls by job. If no answered submit created a job, an unanswered one may have: the
/// job then gets the earliest unanswered submit.
fn by_job(calls: &[Interval<JobStep>]) -> BTreeMap<JobNumber, Vec<Interval<JobStep>>> {
    let mut calls_by_job: BTreeMap<JobNumber, Vec<Interval<JobStep>>> = BTreeMap::new();
    let mut acknowledged_jobs = BTreeSet::new();
    let is_submit = |call: &&Interval<JobStep>| matches!(call.step.call, Call::Submit(_));
    for call in calls {
        let job = match call.step.answer {
            Some(Answer::Job(job)) => {
                acknowledged_jobs.insert(job);
                Some(job)
            }
            _ => call.step.call.job(),
        };
        if let Some(job) = job {
            calls_by_job.entry(job).or_default().push(call.clone());
        }
    }
    let unanswered_submit = calls.iter().filter(is_submit).find(|call| call.step.answer.is_none());
    for (job, job_calls) in &mut calls_by_job {
        if !acknowledged_jobs.contains(job) {
            job_calls.extend(unanswered_submit.cloned());
        }
    }
    calls_by_job
}

/// The sequential specification of a job.
#[derive(Clone, Copy, Debug)]
pub struct Job {
    /// Whether the job can start and finish without any call.
    pub moves: bool,
}

/// The statuses that a job could have now. `None` means that the job does not exist.
type Could = BTreeSet<Option<Shown>>;

impl Job {
    /// All statuses that the job can reach from `statuses` without any call.
    fn settle(self, statuses: &Could) -> Could {
        let mut reachable = statuses.clone();
        let mut worklist: Vec<Option<Shown>> = reachable.iter().copied().collect();
        while let Some(status) = worklist.pop() {
            let Some(status) = status.filter(|_| self.moves) else { continue };
            for phase in Job::successors(status).iter().copied() {
                let successor = Some(Shown { phase, held: status.held && !phase.is_over() });
                if reachable.insert(successor) {
                    worklist.push(successor);
                }
            }
        }
        reachable
    }

    fn successors(status: Shown) -> &'static [Phase] {
        match status.phase {
            Phase::Waiting if status.held => &[],
            Phase::Waiting => &[Phase::Active],
            Phase::Active => &[Phase::Waiting, Phase::Succeeded, Phase::Failed],
            // A cancelled job finishes as `Cancelled`, however its ranks exit.
            Phase::Stopping => &[Phase::Cancelled],
            Phase::Succeeded | Phase::Failed | Phase::Cancelled => &[],
        }
    }

    /// The job's status after a call, or `None` if the call's answer is impossible. In `current`
    /// and in the inner option, `None` means that the job does not exist.
    fn after(current: Option<Shown>, step: &JobStep) -> Option<Option<Shown>> {
        let matches_answer = |answer| step.answer.is_none_or(|actual| actual == answer);
        let refuse_wrong_state =
            || matches_answer(Answer::Refused(Refusal::WrongState)).then_some(current);
        let Some(status) = current else {
            return match step.call {
                Call::Submit(_) => Some(Some(Shown { phase: Phase::Waiting, held: false })),
                _ => matches_answer(Answer::Refused(Refusal::NotFound)).then_some(None),
            };
        };
        let Shown { phase, held: is_held } = status;
        let is_waiting = phase == Phase::Waiting;
        let (next_status, affected_tasks) = match step.call {
            // A job is created only once, and the retries of its submit were merged into one call.
            Call::Submit(_) => return None,
            Call::Show(_) => return matches_answer(Answer::Shown(status)).then_some(current),
            _ if phase.is_over() => return refuse_wrong_state(),
            Call::Cancel(_) if is_waiting => (Shown { phase: Phase::Cancelled, held: false }, 1),
            Call::Cancel(_) => (Shown { phase: Phase::Stopping, held: is_held }, 1),
            Call::Hold(_) => (Shown { phase, held: true }, u32::from(is_waiting && !is_held)),
            Call::Release(_) if !is_held => return refuse_wrong_state(),
            Call::Release(_) => (Shown { phase, held: false }, u32::from(is_waiting)),
        };
        matches_answer(Answer::Tasks(affected_tasks)).then_some(Some(next_status))
    }
}

impl Object for Job {
    type State = Could;
    type Step = JobStep;

    fn begin(&self) -> Could {
        Could::from([None])
    }

    fn step(&self, state: &Could, step: &JobStep) -> Option<Could> {
        let reachable = self.settle(state);
        let remaining: Could =
            reachable.iter().filter_map(|status| Job::after(*status, step)).collect();
        (!remaining.is_empty()).then_some(remaining)
    }
}

/// The sequential specification of a GPU: it is allocated to at most one attempt at a time.
#[derive(Clone, Copy, Debug)]
pub struct Device;

impl Object for Device {
    type State = Option<HolderNumber>;
    type Step = GpuStep;

    fn begin(&self) -> Option<HolderNumber> {
        None
    }

    fn step(&self, state: &Option<HolderNumber>, step: &GpuStep) -> Option<Option<HolderNumber>> {
        match (state, step) {
            (None, GpuStep::Granted(attempt_key)) => Some(Some(*attempt_key)),
            (Some(owner), GpuStep::Freed(attempt_key)) if owner == attempt_key => Some(None),
            (_, GpuStep::Granted(_) | GpuStep::Freed(_)) => None,
        }
    }
}
