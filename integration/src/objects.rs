//! Checks a history of client calls for linearizability. Each job and each GPU is a separate
//! *object*, whose calls must match its sequential specification. Also checks that each request
//! takes effect once. A *step* here is one call or event of an object, and is unrelated to the
//! steps that a job runs with `launch: steps`.
//!
//! A job also changes without any call, when it starts or finishes. So its state here is the set of
//! all statuses that it could have, and each answer narrows that set.

use crate::history::{Answer, Call, History, JobNumber, Operation, Phase, Refusal};
use crate::history::{JobStatus, RequestNumber};
use crate::linearizability::{self, CallInterval, CheckError, SearchLimits, SequentialSpec};
use crate::model::{AttemptKey, Gpu};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// An observed allocation or release of a GPU, with the interval in which it happened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GpuObservation {
    /// The GPU.
    pub gpu: Gpu,
    /// The event.
    pub event: GpuEvent,
    /// The interval's start, as a position in the total order of the history.
    pub start_sequence: u64,
    /// The interval's end, in the same order. With `None`, the event may never have happened.
    pub end_sequence: Option<u64>,
}

/// An event of one GPU.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum GpuEvent {
    /// The GPU was allocated to this attempt.
    Allocated(AttemptKey),
    /// This attempt released the GPU.
    Freed(AttemptKey),
}

/// How much a successful check covered.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CheckCounts {
    /// The number of jobs.
    pub job_count: usize,
    /// The number of GPUs.
    pub gpu_count: usize,
    /// The number of calls and GPU observations.
    pub step_count: usize,
}

/// An object that failed the check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ObjectFailure {
    /// The object's name.
    pub object_name: String,
    /// Why the check failed.
    pub error: CheckError,
    /// The calls that were checked, or that conflict, formatted for the failure message.
    pub calls: Vec<String>,
}

impl fmt::Display for ObjectFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {:?}", self.object_name, self.error)?;
        self.calls.iter().try_for_each(|call| write!(f, "\n  {call}"))
    }
}

/// Checks each job, request and GPU separately. `is_schedulable` receives the number by which a
/// [`Call::Submit`] identifies its job file. It returns whether the scheduler can run that job,
/// whose status then also changes between calls.
///
/// # Errors
/// The first object that fails the check.
pub fn check_linearizability(
    history: &History,
    observations: &[GpuObservation],
    is_schedulable: impl Fn(u64) -> bool,
    limits: SearchLimits,
) -> Result<CheckCounts, ObjectFailure> {
    let merged_calls = merge_retries(history)?;
    let mut counts = CheckCounts::default();
    for (job_number, calls) in group_by_job(&merged_calls) {
        counts.job_count += 1;
        counts.step_count += calls.len();
        let job_file_number = calls.iter().find_map(|call| match call.step.call {
            Call::Submit(job_file_number) => Some(job_file_number),
            _ => None,
        });
        let job_model = JobModel { is_schedulable: job_file_number.is_none_or(&is_schedulable) };
        linearizability::check(&job_model, &calls, limits).map_err(|error| {
            let descriptions = calls.iter().map(|call| format!("{call:?}")).collect();
            ObjectFailure { object_name: format!("job {job_number}"), error, calls: descriptions }
        })?;
    }
    let mut steps_by_gpu: BTreeMap<Gpu, Vec<CallInterval<GpuEvent>>> = BTreeMap::new();
    for &GpuObservation { gpu, event, start_sequence, end_sequence } in observations {
        let interval = CallInterval { step: event, start_sequence, end_sequence };
        steps_by_gpu.entry(gpu).or_default().push(interval);
    }
    for (gpu, steps) in steps_by_gpu {
        counts.gpu_count += 1;
        counts.step_count += steps.len();
        linearizability::check(&GpuModel, &steps, limits).map_err(|error| {
            let descriptions = steps.iter().map(|step| format!("{step:?}")).collect();
            ObjectFailure { object_name: format!("{gpu:?}"), error, calls: descriptions }
        })?;
    }
    Ok(counts)
}

/// A call on a job, with its answer: one step of [`JobModel`].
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
fn merge_retries(history: &History) -> Result<Vec<CallInterval<JobStep>>, ObjectFailure> {
    let mut merged_requests: BTreeMap<RequestNumber, (CallInterval<JobStep>, &Operation)> =
        BTreeMap::new();
    let mut request_by_job: BTreeMap<JobNumber, RequestNumber> = BTreeMap::new();
    let mut intervals = Vec::new();
    for operation in &history.operations {
        let Operation { request_id: request, call, started_at, ended_at, outcome: _, client: _ } =
            *operation;
        let answer = operation.answer_and_index().map(|(answer, _)| answer);
        // A call with an unknown outcome, such as a timeout, has no `ended_at`. So a call with
        // `ended_at` but without an answer certainly had no effect (`Outcome::Failed`). Such a call
        // is left out, unless it is a read.
        let had_no_effect = ended_at.is_some() && answer.is_none();
        let interval = CallInterval {
            step: JobStep { request, call, answer },
            start_sequence: started_at.sequence,
            end_sequence: ended_at.map(|ended_at| ended_at.sequence),
        };
        let Some(request) = request else {
            intervals.push(interval);
            continue;
        };
        match answer {
            Some(Answer::Refused(_)) => intervals.push(interval),
            _ if had_no_effect => (),
            Some(_) | None => {
                if let Some(Answer::Job(job)) = answer
                    && *request_by_job.entry(job).or_insert(request) != request
                {
                    return Err(conflicting_answers_failure(
                        format!("job {job}"),
                        request_by_job[&job],
                        operation,
                    ));
                }
                merge_call(&mut merged_requests, request, interval, operation)?;
            }
        }
    }
    intervals.extend(merged_requests.into_values().map(|(interval, _)| interval));
    intervals.sort_by_key(|interval| interval.start_sequence);
    Ok(intervals)
}

/// Merges one call into the earlier calls of its request.
fn merge_call<'a>(
    merged_requests: &mut BTreeMap<RequestNumber, (CallInterval<JobStep>, &'a Operation)>,
    request: RequestNumber,
    interval: CallInterval<JobStep>,
    operation: &'a Operation,
) -> Result<(), ObjectFailure> {
    let Some((merged, first_operation)) = merged_requests.get_mut(&request) else {
        merged_requests.insert(request, (interval, operation));
        return Ok(());
    };
    match (merged.step.answer, interval.step.answer) {
        (Some(earlier_answer), Some(later_answer))
            if earlier_answer != later_answer || merged.step.call != interval.step.call =>
        {
            let mut failure =
                conflicting_answers_failure(format!("request {request:x}"), request, operation);
            failure.calls.push(first_operation.to_string());
            return Err(failure);
        }
        (None, Some(_)) => merged.step = interval.step,
        _ => (),
    }
    merged.start_sequence = merged.start_sequence.min(interval.start_sequence);
    // The request took effect no later than its first answer.
    merged.end_sequence = [merged.end_sequence, interval.end_sequence].into_iter().flatten().min();
    Ok(())
}

/// The failure for an `operation` whose answer conflicts with the answer to `earlier_request`.
/// Either two requests got the same job, or `operation` retried that request and got another
/// answer.
fn conflicting_answers_failure(
    object: String,
    earlier_request: RequestNumber,
    operation: &Operation,
) -> ObjectFailure {
    let description = format!("conflicting answers; the first was to request {earlier_request:x}");
    let error = CheckError::Violation { call_index: 0, description };
    ObjectFailure { object_name: object, error, calls: vec![operation.to_string()] }
}

/// Groups the calls by job. If no submit has returned a job's number, an unanswered submit may have
/// created that job. So the earliest unanswered submit is added to the job's calls.
fn group_by_job(
    calls: &[CallInterval<JobStep>],
) -> BTreeMap<JobNumber, Vec<CallInterval<JobStep>>> {
    let mut calls_by_job: BTreeMap<JobNumber, Vec<CallInterval<JobStep>>> = BTreeMap::new();
    let mut acknowledged_jobs = BTreeSet::new();
    let is_submit = |call: &&CallInterval<JobStep>| matches!(call.step.call, Call::Submit(_));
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
pub struct JobModel {
    /// Whether the scheduler can run the job, whose status then also changes between calls.
    pub is_schedulable: bool,
}

/// The statuses that a job could have now. `None` means that the job does not exist.
type PossibleStatuses = BTreeSet<Option<JobStatus>>;

impl JobModel {
    /// All statuses that the job can reach from `statuses` without any call.
    fn reachable_statuses(self, statuses: &PossibleStatuses) -> PossibleStatuses {
        let mut reachable = statuses.clone();
        let mut worklist: Vec<Option<JobStatus>> = reachable.iter().copied().collect();
        while let Some(status) = worklist.pop() {
            let Some(status) = status.filter(|_| self.is_schedulable) else { continue };
            for phase in JobModel::next_phases(status).iter().copied() {
                let successor =
                    Some(JobStatus { phase, is_held: status.is_held && !phase.is_terminal() });
                if reachable.insert(successor) {
                    worklist.push(successor);
                }
            }
        }
        reachable
    }

    fn next_phases(status: JobStatus) -> &'static [Phase] {
        match status.phase {
            Phase::Waiting if status.is_held => &[],
            Phase::Waiting => &[Phase::Active],
            Phase::Active => &[Phase::Waiting, Phase::Succeeded, Phase::Failed],
            // A cancelled job finishes as `Cancelled`, however its ranks exit.
            Phase::Stopping => &[Phase::Cancelled],
            Phase::Succeeded | Phase::Failed | Phase::Cancelled => &[],
        }
    }

    /// The job's status after a call. The outer `None` means that the call's answer is impossible.
    /// An inner `None`, like a `current_status` of `None`, means that the job does not exist.
    fn status_after(
        current_status: Option<JobStatus>,
        step: &JobStep,
    ) -> Option<Option<JobStatus>> {
        let matches_answer = |answer| step.answer.is_none_or(|actual| actual == answer);
        let unchanged_if_refused =
            || matches_answer(Answer::Refused(Refusal::WrongState)).then_some(current_status);
        let Some(status) = current_status else {
            return match step.call {
                Call::Submit(_) => Some(Some(JobStatus { phase: Phase::Waiting, is_held: false })),
                _ => matches_answer(Answer::Refused(Refusal::NotFound)).then_some(None),
            };
        };
        let JobStatus { phase, is_held } = status;
        let is_waiting = phase == Phase::Waiting;
        let (next_status, affected_task_count) = match step.call {
            // A job is created only once, and the retries of its submit were merged into one call.
            Call::Submit(_) => return None,
            Call::Show(_) => {
                return matches_answer(Answer::Status(status)).then_some(current_status);
            }
            _ if phase.is_terminal() => return unchanged_if_refused(),
            Call::Cancel(_) if is_waiting => {
                (JobStatus { phase: Phase::Cancelled, is_held: false }, 1)
            }
            Call::Cancel(_) => (JobStatus { phase: Phase::Stopping, is_held }, 1),
            Call::Hold(_) => {
                (JobStatus { phase, is_held: true }, u32::from(is_waiting && !is_held))
            }
            Call::Release(_) if !is_held => return unchanged_if_refused(),
            Call::Release(_) => (JobStatus { phase, is_held: false }, u32::from(is_waiting)),
        };
        matches_answer(Answer::TasksAffected(affected_task_count)).then_some(Some(next_status))
    }
}

impl SequentialSpec for JobModel {
    type State = PossibleStatuses;
    type Step = JobStep;

    fn initial_state(&self) -> PossibleStatuses {
        PossibleStatuses::from([None])
    }

    fn apply(&self, state: &PossibleStatuses, step: &JobStep) -> Option<PossibleStatuses> {
        let reachable = self.reachable_statuses(state);
        let remaining: PossibleStatuses =
            reachable.iter().filter_map(|status| JobModel::status_after(*status, step)).collect();
        (!remaining.is_empty()).then_some(remaining)
    }
}

/// The sequential specification of a GPU: it is allocated to at most one attempt at a time.
#[derive(Clone, Copy, Debug)]
pub struct GpuModel;

impl SequentialSpec for GpuModel {
    type State = Option<AttemptKey>;
    type Step = GpuEvent;

    fn initial_state(&self) -> Option<AttemptKey> {
        None
    }

    fn apply(&self, state: &Option<AttemptKey>, step: &GpuEvent) -> Option<Option<AttemptKey>> {
        match (state, step) {
            (None, GpuEvent::Allocated(attempt_key)) => Some(Some(*attempt_key)),
            (Some(owner), GpuEvent::Freed(attempt_key)) if owner == attempt_key => Some(None),
            (_, GpuEvent::Allocated(_) | GpuEvent::Freed(_)) => None,
        }
    }
}
