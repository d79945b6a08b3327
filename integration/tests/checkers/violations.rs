//! Violations that a buggy cluster could produce. The checkers must detect each of them.
//!
//! The number in `Call::Submit` stands for a job file. In the other calls, and in `Answer::Job`, it
//! identifies a job.

use super::reference::{SplitMix64, Trace, generate_trace};
use std::prelude::v1::test;
use yard_integration::history::{
    Answer, Call, History, JobStatus, Moment, Operation, Outcome, Phase, Recorder, Refusal,
};
use yard_integration::linearizability;
use yard_integration::linearizability::{CallInterval, CheckError, SearchLimits};
use yard_integration::model::{AttemptResult, Gpu, LogEvent, LogRecord};
use yard_integration::objects::{self, GpuEvent, GpuObservation, JobModel, JobStep};
use yard_integration::replay::{self, HistoryRequirements, ReplayError};

const NO_REQUIREMENTS: HistoryRequirements =
    HistoryRequirements { answered_calls_min: 0, unknown_calls_max: usize::MAX };

/// A scripted history and its log. Calls do not overlap unless a test uses `recorder` directly.
#[derive(Default)]
struct Scenario {
    recorder: Recorder,
    log: Vec<LogRecord>,
}

const fn status_answer(phase: Phase, is_held: bool) -> Answer {
    Answer::Status(JobStatus { phase, is_held })
}

const WRONG_STATE: Answer = Answer::Refused(Refusal::WrongState);
/// The placeholder that a read passes to [`Scenario::record_call`] as its request id.
const NO_REQUEST_ID: u128 = 0;
/// The client that makes the calls of [`Scenario::record_call`].
const CLIENT: u32 = 1;
/// The client for a call that is never answered, since each client makes one call at a time.
const OTHER_CLIENT: u32 = 2;
/// The time of every call. The recorder orders calls by sequence number, not by time.
const CALL_AT_MS: u64 = 0;

impl Scenario {
    /// Records a call that is answered before the next call starts. `log_index` is an index at
    /// which the state reflects the answer, and is ignored for a refusal. `request_id` is ignored
    /// for a read.
    fn record_call(
        &self,
        request_id: u128,
        call: Call,
        answer: Answer,
        log_index: u64,
    ) -> &Scenario {
        let request_id = (!call.is_read()).then_some(request_id);
        let pending = self.recorder.begin(CLIENT, request_id, call, CALL_AT_MS);
        let log_index = (!matches!(answer, Answer::Refused(_))).then_some(log_index);
        self.recorder.end(pending, Outcome::Answered { answer, log_index }, CALL_AT_MS);
        self
    }

    /// Appends a request and the state machine's answer to the log.
    fn append_to_log(
        &mut self,
        index: u64,
        request_id: u128,
        call: Call,
        answer: Answer,
    ) -> &mut Scenario {
        self.log.push(LogRecord { index, event: LogEvent::Request { request_id, call, answer } });
        self
    }

    fn check_by_replay(&self) -> Result<(), ReplayError> {
        replay::check(&self.recorder.history(), &self.log, NO_REQUIREMENTS)
    }

    fn is_linearizable(&self) -> bool {
        let limits = SearchLimits::default();
        let is_schedulable = |_job_file_number| false;
        objects::check_linearizability(&self.recorder.history(), &[], is_schedulable, limits)
            .is_ok()
    }
}

/// A scenario in which request 7 has created job 0, at log index 1.
fn scenario_with_submitted_job() -> Scenario {
    let mut scenario = Scenario::default();
    scenario.append_to_log(1, 7, Call::Submit(1), Answer::Job(0));
    scenario.record_call(7, Call::Submit(1), Answer::Job(0), 1);
    scenario
}

#[test]
fn scenario_without_a_violation_passes() {
    let mut scenario = scenario_with_submitted_job();
    scenario.append_to_log(2, 8, Call::Cancel(0), Answer::TasksAffected(1));
    scenario.record_call(8, Call::Cancel(0), Answer::TasksAffected(1), 3);
    scenario.record_call(NO_REQUEST_ID, Call::Show(0), status_answer(Phase::Cancelled, false), 2);
    scenario.check_by_replay().unwrap();
    assert!(scenario.is_linearizable());
}

#[test]
fn lost_acknowledged_cancel_is_detected() {
    let scenario = scenario_with_submitted_job();
    scenario.record_call(8, Call::Cancel(0), Answer::TasksAffected(1), 2);
    scenario.record_call(NO_REQUEST_ID, Call::Show(0), status_answer(Phase::Waiting, false), 2);
    assert!(matches!(scenario.check_by_replay(), Err(ReplayError::WrongClientOutcome { .. })));
    assert!(!scenario.is_linearizable());
}

#[test]
fn lost_acknowledged_submit_is_detected() {
    let scenario = scenario_with_submitted_job();
    scenario.record_call(NO_REQUEST_ID, Call::Show(0), Answer::Refused(Refusal::NotFound), 1);
    assert!(scenario.check_by_replay().is_err() && !scenario.is_linearizable());
}

#[test]
fn stale_read_is_detected_whether_its_index_is_correct_or_wrong() {
    for index in [1, 2] {
        let mut scenario = scenario_with_submitted_job();
        scenario.append_to_log(2, 8, Call::Cancel(0), Answer::TasksAffected(1));
        scenario.record_call(8, Call::Cancel(0), Answer::TasksAffected(1), 2);
        scenario.record_call(
            NO_REQUEST_ID,
            Call::Show(0),
            status_answer(Phase::Waiting, false),
            index,
        );
        assert!(
            matches!(scenario.check_by_replay(), Err(ReplayError::WrongClientOutcome { .. })),
            "index {index}"
        );
        assert!(!scenario.is_linearizable());
    }
}

#[test]
fn read_of_a_future_change_is_detected() {
    let mut scenario = scenario_with_submitted_job();
    scenario.record_call(NO_REQUEST_ID, Call::Show(0), status_answer(Phase::Cancelled, false), 1);
    scenario.append_to_log(2, 8, Call::Cancel(0), Answer::TasksAffected(1));
    scenario.record_call(8, Call::Cancel(0), Answer::TasksAffected(1), 2);
    assert!(scenario.check_by_replay().is_err() && !scenario.is_linearizable());
}

#[test]
fn request_that_creates_two_jobs_is_detected() {
    let mut scenario = scenario_with_submitted_job();
    scenario.append_to_log(2, 7, Call::Submit(1), Answer::Job(1));
    assert!(
        matches!(scenario.check_by_replay(), Err(ReplayError::InvalidLog { index: 2, .. })),
        "the log alone reveals it"
    );
    assert!(scenario.is_linearizable(), "clients cannot see it yet");
    scenario.record_call(7, Call::Submit(1), Answer::Job(1), 2);
    assert!(!scenario.is_linearizable());
}

#[test]
fn two_requests_that_create_the_same_job_are_detected() {
    let mut scenario = scenario_with_submitted_job();
    scenario.append_to_log(2, 8, Call::Submit(2), Answer::Job(0));
    scenario.record_call(8, Call::Submit(2), Answer::Job(0), 2);
    assert!(scenario.check_by_replay().is_err() && !scenario.is_linearizable());
}

#[test]
fn undone_cancel_is_detected() {
    let mut scenario = scenario_with_submitted_job();
    scenario.append_to_log(2, 8, Call::Cancel(0), Answer::TasksAffected(1));
    scenario.record_call(8, Call::Cancel(0), Answer::TasksAffected(1), 2);
    scenario.record_call(NO_REQUEST_ID, Call::Show(0), status_answer(Phase::Cancelled, false), 2);
    scenario.append_to_log(3, 9, Call::Hold(0), Answer::TasksAffected(1));
    scenario.record_call(9, Call::Hold(0), Answer::TasksAffected(1), 3);
    assert!(matches!(scenario.check_by_replay(), Err(ReplayError::InvalidLog { index: 3, .. })));
    assert!(!scenario.is_linearizable());
}

#[test]
fn log_order_that_contradicts_real_time_is_detected() {
    let mut scenario = scenario_with_submitted_job();
    // The client sent the release after the hold was answered, but the log has the release first.
    scenario.append_to_log(2, 9, Call::Release(0), WRONG_STATE);
    scenario.append_to_log(3, 8, Call::Hold(0), Answer::TasksAffected(1));
    scenario.record_call(8, Call::Hold(0), Answer::TasksAffected(1), 3);
    scenario.record_call(9, Call::Release(0), WRONG_STATE, 3);
    assert!(matches!(scenario.check_by_replay(), Err(ReplayError::WrongClientOutcome { .. })));
    assert!(!scenario.is_linearizable());
}

#[test]
fn effect_of_an_unsent_or_failed_request_is_detected() {
    let mut scenario = scenario_with_submitted_job();
    scenario.append_to_log(2, 8, Call::Hold(0), Answer::TasksAffected(1));
    assert!(matches!(scenario.check_by_replay(), Err(ReplayError::InvalidLog { index: 2, .. })));
    let pending = scenario.recorder.begin(CLIENT, Some(8), Call::Hold(0), CALL_AT_MS);
    scenario.recorder.end(pending, Outcome::Failed, CALL_AT_MS);
    assert!(matches!(scenario.check_by_replay(), Err(ReplayError::WrongClientOutcome { .. })));
    scenario.record_call(NO_REQUEST_ID, Call::Show(0), status_answer(Phase::Waiting, true), 2);
    assert!(!scenario.is_linearizable());
}

#[test]
fn call_with_an_unknown_outcome_may_or_may_not_take_effect() {
    for took_effect in [false, true] {
        let mut scenario = scenario_with_submitted_job();
        let _ = scenario.recorder.begin(OTHER_CLIENT, Some(8), Call::Hold(0), CALL_AT_MS);
        if took_effect {
            scenario.append_to_log(2, 8, Call::Hold(0), Answer::TasksAffected(1));
        }
        scenario.record_call(
            NO_REQUEST_ID,
            Call::Show(0),
            status_answer(Phase::Waiting, took_effect),
            2,
        );
        scenario.check_by_replay().unwrap();
        assert!(scenario.is_linearizable());
        // A second read with the opposite answer contradicts the log.
        scenario.record_call(
            NO_REQUEST_ID,
            Call::Show(0),
            status_answer(Phase::Waiting, !took_effect),
            2,
        );
        assert!(scenario.check_by_replay().is_err());
        assert_eq!(
            scenario.is_linearizable(),
            !took_effect,
            "a hold may take effect late, but is never undone"
        );
    }
}

#[test]
fn gpu_that_is_allocated_twice_is_detected() {
    let gpu = Gpu { node: 1, device: 3 };
    let allocation_record = |index, job, attempt_key| {
        let event = LogEvent::GpusAllocated { job, attempt_key, gpus: vec![gpu] };
        LogRecord { index, event }
    };
    let record = |index, event| LogRecord { index, event };
    for is_reaped in [false, true] {
        let mut scenario = scenario_with_submitted_job();
        scenario.append_to_log(2, 8, Call::Submit(2), Answer::Job(1));
        scenario.record_call(8, Call::Submit(2), Answer::Job(1), 2);
        scenario.log.push(allocation_record(3, 0, 1));
        scenario
            .log
            .push(record(4, LogEvent::Exited { attempt_key: 1, result: AttemptResult::Succeeded }));
        if is_reaped {
            scenario.log.push(record(5, LogEvent::Reaped(1)));
        }
        scenario.log.push(allocation_record(6, 1, 2));
        assert_eq!(scenario.check_by_replay().is_ok(), is_reaped);
        let observation = |start_sequence, event| GpuObservation {
            gpu,
            event,
            start_sequence,
            end_sequence: Some(start_sequence + 1),
        };
        let mut observations =
            vec![observation(10, GpuEvent::Allocated(1)), observation(30, GpuEvent::Allocated(2))];
        if is_reaped {
            observations.push(observation(20, GpuEvent::Freed(1)));
        }
        let history = scenario.recorder.history();
        let is_schedulable = |_job_file_number| true;
        let result = objects::check_linearizability(
            &history,
            &observations,
            is_schedulable,
            SearchLimits::default(),
        );
        assert_eq!(result.is_ok(), is_reaped, "{result:?}");
    }
}

#[test]
fn history_below_the_requirements_is_rejected() {
    let scenario = scenario_with_submitted_job();
    let _ = scenario.recorder.begin(OTHER_CLIENT, Some(8), Call::Hold(0), CALL_AT_MS);
    let history = scenario.recorder.history();
    let met_requirements = HistoryRequirements { answered_calls_min: 1, unknown_calls_max: 1 };
    assert!(replay::check(&history, &scenario.log, met_requirements).is_ok());
    for unmet_requirements in [
        HistoryRequirements { answered_calls_min: 2, ..met_requirements },
        HistoryRequirements { unknown_calls_max: 0, ..met_requirements },
    ] {
        assert!(matches!(
            replay::check(&history, &scenario.log, unmet_requirements),
            Err(ReplayError::UnusableHistory(_))
        ));
    }
}

#[test]
fn malformed_history_is_rejected() {
    let valid_operation = scenario_with_submitted_job().recorder.history().operations[0];
    let validate_after = |change: fn(&mut Operation)| {
        let mut operation = valid_operation;
        change(&mut operation);
        History { operations: vec![operation] }.validate()
    };
    assert!(validate_after(|_| ()).is_ok());
    assert!(
        validate_after(|operation| operation.ended_at = Some(Moment { sequence: 0, at_ms: 0 }))
            .is_err()
    );
    assert!(validate_after(|operation| operation.ended_at = None).is_err());
    assert!(validate_after(|operation| operation.request_id = None).is_err());
    assert!(validate_after(|operation| operation.outcome = Outcome::Unknown).is_err());
    // The same client starts a second call before its first has ended.
    let mut second_call = valid_operation;
    second_call.started_at.sequence = 2;
    second_call.ended_at = Some(Moment { sequence: 3, at_ms: 0 });
    let mut first_call = valid_operation;
    first_call.ended_at = Some(Moment { sequence: 4, at_ms: 0 });
    let overlapping_history = History { operations: vec![first_call, second_call] };
    assert!(overlapping_history.validate().unwrap_err().contains("busy"));
}

#[test]
fn linearizability_search_that_exceeds_its_limits_fails() {
    // The history has holds and releases that may take effect at any time, and then an impossible
    // answer. The search has to try every combination of them.
    let step = |call, answer| JobStep { request: None, call, answer };
    let mut calls = vec![CallInterval {
        step: step(Call::Submit(0), None),
        start_sequence: 0,
        end_sequence: Some(1),
    }];
    for index in 0..12 {
        let call = if index % 2 == 0 { Call::Hold(0) } else { Call::Release(0) };
        calls.push(CallInterval {
            step: step(call, None),
            start_sequence: 2 + index,
            end_sequence: None,
        });
    }
    let answer = Some(status_answer(Phase::Active, false));
    calls.push(CallInterval {
        step: step(Call::Show(0), answer),
        start_sequence: 50,
        end_sequence: Some(51),
    });
    let job_model = JobModel { is_schedulable: false };
    let limits = |steps_max, configurations_max| SearchLimits { steps_max, configurations_max };
    assert!(matches!(
        linearizability::check(&job_model, &calls, limits(1_000, 10_000)),
        Err(CheckError::LimitExceeded(_))
    ));
    assert!(matches!(
        linearizability::check(&job_model, &calls, limits(1_000_000, 50)),
        Err(CheckError::LimitExceeded(_))
    ));
    let result = linearizability::check(&job_model, &calls, SearchLimits::default());
    assert!(matches!(result, Err(CheckError::Violation { call_index: 13, .. })), "{result:?}");
    // The search supports at most 64 calls that are open, that is, started but not ended.
    let open_call =
        CallInterval { step: step(Call::Hold(0), None), start_sequence: 0, end_sequence: None };
    let open_calls: Vec<_> =
        (0..65).map(|start| CallInterval { start_sequence: start, ..open_call.clone() }).collect();
    let result = linearizability::check(&job_model, &open_calls, SearchLimits::default());
    assert!(matches!(result, Err(CheckError::LimitExceeded(_))), "65 calls are open");
}

/// Injects one violation into a valid trace. Returns false if the trace has no call or event to
/// which the violation applies.
type Injector = fn(&mut Trace, &mut SplitMix64) -> bool;

/// The position of a random operation that matches `predicate`.
fn pick_operation(
    trace: &Trace,
    rng: &mut SplitMix64,
    predicate: fn(&Operation) -> bool,
) -> Option<usize> {
    let operations = trace.history.operations.iter().enumerate();
    let matching_positions: Vec<usize> = operations
        .filter(|(_, operation)| predicate(operation))
        .map(|(position, _)| position)
        .collect();
    let chosen_index = rng.below(matching_positions.len().max(1) as u64) as usize;
    matching_positions.get(chosen_index).copied()
}

const INJECTORS: [(&str, Injector); 4] = [
    ("an answer that the state machine did not give", |trace, rng| {
        let is_status_read = |operation: &Operation| {
            matches!(operation.answer_and_index(), Some((Answer::Status(_), _)))
        };
        let Some(position) = pick_operation(trace, rng, is_status_read) else { return false };
        let Outcome::Answered { answer: Answer::Status(status), .. } =
            &mut trace.history.operations[position].outcome
        else {
            return false;
        };
        status.is_held = !status.is_held;
        true
    }),
    ("an acknowledged change that is not in the log", |trace, rng| {
        let is_accepted_update = |operation: &Operation| {
            matches!(operation.answer_and_index(), Some((Answer::TasksAffected(_), _)))
        };
        let Some(position) = pick_operation(trace, rng, is_accepted_update) else { return false };
        let lost_request = trace.history.operations[position].request_id;
        trace.log.retain(|record| match &record.event {
            LogEvent::Request { request_id: request, .. } => Some(*request) != lost_request,
            _ => true,
        });
        true
    }),
    ("a job that was submitted twice", |trace, rng| {
        let is_accepted_submit = |operation: &Operation| {
            matches!(operation.answer_and_index(), Some((Answer::Job(_), _)))
        };
        let Some(position) = pick_operation(trace, rng, is_accepted_submit) else { return false };
        let Operation { request_id: Some(request), call, .. } = trace.history.operations[position]
        else {
            return false;
        };
        let index = trace.log.last().unwrap().index;
        let answer = Answer::Job(9_999);
        trace.log.push(LogRecord {
            index,
            event: LogEvent::Request { request_id: request, call, answer },
        });
        true
    }),
    ("a GPU that is allocated again before it is free", |trace, _| {
        let is_allocation =
            |record: &LogRecord| matches!(record.event, LogEvent::GpusAllocated { .. });
        let Some(position) = trace.log.iter().position(is_allocation) else { return false };
        let LogEvent::GpusAllocated { gpus, .. } = trace.log[position].event.clone() else {
            return false;
        };
        let index = trace.log[position].index;
        let event = LogEvent::GpusAllocated { job: 0, attempt_key: 9_999, gpus };
        trace.log.insert(position + 1, LogRecord { index, event });
        true
    }),
];

#[test]
fn replay_detects_every_injected_violation() {
    for (name, inject) in INJECTORS {
        let mut injected_count = 0;
        for seed in 0..100 {
            let are_jobs_schedulable = true;
            let mut trace = generate_trace(seed, 200, are_jobs_schedulable);
            let mut rng = SplitMix64::new(seed);
            if !inject(&mut trace, &mut rng) {
                continue;
            }
            injected_count += 1;
            let result = replay::check(&trace.history, &trace.log, NO_REQUIREMENTS);
            assert!(result.is_err(), "{name}: seed {seed}");
        }
        assert!(injected_count > 80, "{name}: {injected_count} injected");
    }
}

#[test]
fn linearizability_check_detects_most_wrong_reads() {
    let mut injected_count = 0;
    let mut detected_count = 0;
    let (_, inject_wrong_read) = INJECTORS[0];
    let are_jobs_schedulable = false;
    for seed in 0..200 {
        let mut trace = generate_trace(seed, 300, are_jobs_schedulable);
        if inject_wrong_read(&mut trace, &mut SplitMix64::new(seed)) {
            injected_count += 1;
            let result = objects::check_linearizability(
                &trace.history,
                &trace.gpu_observations,
                |_| are_jobs_schedulable,
                SearchLimits::default(),
            );
            detected_count += u32::from(result.is_err());
        }
    }
    assert!(
        detected_count * 2 > injected_count && injected_count > 150,
        "{detected_count} of {injected_count}"
    );
}
