//! Violations that a buggy cluster could produce. The checkers must detect each of them.

use super::reference::{Chance, Run, run};
use yard_integration::history::{
    Answer, Call, History, Moment, Operation, Outcome, Phase, Recorder, Refusal, Shown,
};
use yard_integration::linearizability;
use yard_integration::linearizability::{Bounds, Interval, NotLinear};
use yard_integration::model::{End, Gpu, Input, Record};
use yard_integration::objects::{self, GpuStep, Job, JobStep, Sight};
use yard_integration::replay::{self, Needs, Wrong};

const NO_NEEDS: Needs = Needs { answered_min: 0, unknown_max: usize::MAX };

/// A hand-written history and its log. Calls do not overlap unless a test uses `recorder` directly.
#[derive(Default)]
struct Story {
    recorder: Recorder,
    log: Vec<Record>,
}

const fn shown(phase: Phase, is_held: bool) -> Answer {
    Answer::Shown(Shown { phase, held: is_held })
}

const WRONG_STATE: Answer = Answer::Refused(Refusal::WrongState);

impl Story {
    /// Records a call that is answered, at log index `index`, before the next call starts. A read
    /// ignores `request`, and a refusal ignores `index`.
    fn told(&self, request: u128, call: Call, answer: Answer, index: u64) -> &Story {
        let request = (!call.is_read()).then_some(request);
        let pending = self.recorder.begin(1, request, call, 0);
        let index = (!matches!(answer, Answer::Refused(_))).then_some(index);
        self.recorder.end(pending, Outcome::Answered { answer, index }, 0);
        self
    }

    /// Appends a request and the state machine's answer to the log.
    fn logged(&mut self, index: u64, request: u128, call: Call, answer: Answer) -> &mut Story {
        self.log.push(Record { index, input: Input::Asked { request, call, said: answer } });
        self
    }

    fn replayed(&self) -> Result<(), Wrong> {
        replay::check(&self.recorder.history(), &self.log, NO_NEEDS)
    }

    fn explained(&self) -> bool {
        let limits = Bounds::default();
        objects::check(&self.recorder.history(), &[], |_| false, limits).is_ok()
    }
}

/// A scenario in which request 7 has created job 0, at log index 1.
fn submitted() -> Story {
    let mut scenario = Story::default();
    scenario.logged(1, 7, Call::Submit(1), Answer::Job(0));
    scenario.told(7, Call::Submit(1), Answer::Job(0), 1);
    scenario
}

#[test]
fn the_story_without_a_violation_passes() {
    let mut scenario = submitted();
    scenario.logged(2, 8, Call::Cancel(0), Answer::Tasks(1));
    scenario.told(8, Call::Cancel(0), Answer::Tasks(1), 3);
    scenario.told(0, Call::Show(0), shown(Phase::Cancelled, false), 2);
    scenario.replayed().unwrap();
    assert!(scenario.explained());
}

#[test]
fn a_lost_ack() {
    let scenario = submitted();
    scenario.told(8, Call::Cancel(0), Answer::Tasks(1), 2);
    scenario.told(0, Call::Show(0), shown(Phase::Waiting, false), 2);
    assert!(matches!(scenario.replayed(), Err(Wrong::Told { .. })));
    assert!(!scenario.explained());
}

#[test]
fn a_lost_submit() {
    let scenario = submitted();
    scenario.told(0, Call::Show(0), Answer::Refused(Refusal::NotFound), 1);
    assert!(scenario.replayed().is_err() && !scenario.explained());
}

#[test]
fn a_stale_read_that_says_so_and_one_that_lies() {
    for index in [1, 2] {
        let mut scenario = submitted();
        scenario.logged(2, 8, Call::Cancel(0), Answer::Tasks(1));
        scenario.told(8, Call::Cancel(0), Answer::Tasks(1), 2);
        scenario.told(0, Call::Show(0), shown(Phase::Waiting, false), index);
        assert!(matches!(scenario.replayed(), Err(Wrong::Told { .. })), "index {index}");
        assert!(!scenario.explained());
    }
}

#[test]
fn a_read_of_the_future_is_none() {
    let mut scenario = submitted();
    scenario.told(0, Call::Show(0), shown(Phase::Cancelled, false), 1);
    scenario.logged(2, 8, Call::Cancel(0), Answer::Tasks(1));
    scenario.told(8, Call::Cancel(0), Answer::Tasks(1), 2);
    assert!(scenario.replayed().is_err() && !scenario.explained());
}

#[test]
fn a_duplicate_submit_under_one_request() {
    let mut scenario = submitted();
    scenario.logged(2, 7, Call::Submit(1), Answer::Job(1));
    assert!(
        matches!(scenario.replayed(), Err(Wrong::Log { index: 2, .. })),
        "the log alone reveals it"
    );
    assert!(scenario.explained(), "clients cannot see it yet");
    scenario.told(7, Call::Submit(1), Answer::Job(1), 2);
    assert!(!scenario.explained());
}

#[test]
fn two_requests_that_made_one_job() {
    let mut scenario = submitted();
    scenario.logged(2, 8, Call::Submit(2), Answer::Job(0));
    scenario.told(8, Call::Submit(2), Answer::Job(0), 2);
    assert!(scenario.replayed().is_err() && !scenario.explained());
}

#[test]
fn a_cancel_that_is_undone() {
    let mut scenario = submitted();
    scenario.logged(2, 8, Call::Cancel(0), Answer::Tasks(1));
    scenario.told(8, Call::Cancel(0), Answer::Tasks(1), 2);
    scenario.told(0, Call::Show(0), shown(Phase::Cancelled, false), 2);
    scenario.logged(3, 9, Call::Hold(0), Answer::Tasks(1));
    scenario.told(9, Call::Hold(0), Answer::Tasks(1), 3);
    assert!(matches!(scenario.replayed(), Err(Wrong::Log { index: 3, .. })));
    assert!(!scenario.explained());
}

#[test]
fn a_reordered_reply() {
    let mut scenario = submitted();
    // The client sent the release after the hold was answered, but the log has the release first.
    scenario.logged(2, 9, Call::Release(0), WRONG_STATE);
    scenario.logged(3, 8, Call::Hold(0), Answer::Tasks(1));
    scenario.told(8, Call::Hold(0), Answer::Tasks(1), 3);
    scenario.told(9, Call::Release(0), WRONG_STATE, 3);
    assert!(matches!(scenario.replayed(), Err(Wrong::Told { .. })));
    assert!(!scenario.explained());
}

#[test]
fn an_effect_of_what_nobody_asked_for_or_what_failed() {
    let mut scenario = submitted();
    scenario.logged(2, 8, Call::Hold(0), Answer::Tasks(1));
    assert!(matches!(scenario.replayed(), Err(Wrong::Log { index: 2, .. })));
    let pending = scenario.recorder.begin(1, Some(8), Call::Hold(0), 0);
    scenario.recorder.end(pending, Outcome::Failed, 0);
    assert!(matches!(scenario.replayed(), Err(Wrong::Told { .. })));
    scenario.told(0, Call::Show(0), shown(Phase::Waiting, true), 2);
    assert!(!scenario.explained());
}

#[test]
fn an_unknown_outcome_may_be_either() {
    for took_effect in [false, true] {
        let mut scenario = submitted();
        let _ = scenario.recorder.begin(2, Some(8), Call::Hold(0), 0);
        if took_effect {
            scenario.logged(2, 8, Call::Hold(0), Answer::Tasks(1));
        }
        scenario.told(0, Call::Show(0), shown(Phase::Waiting, took_effect), 2);
        scenario.replayed().unwrap();
        assert!(scenario.explained());
        // A second read with the opposite answer contradicts the log.
        scenario.told(0, Call::Show(0), shown(Phase::Waiting, !took_effect), 2);
        assert!(scenario.replayed().is_err());
        assert_eq!(
            scenario.explained(),
            !took_effect,
            "a hold may take effect late, but is never undone"
        );
    }
}

#[test]
fn a_gpu_that_is_granted_twice() {
    let gpu = Gpu { node: 1, device: 3 };
    let grant_record = |index, job, attempt_key| {
        let event = Input::Granted { job, holder: attempt_key, gpus: vec![gpu] };
        Record { index, input: event }
    };
    let record = |index, event| Record { index, input: event };
    for is_reaped in [false, true] {
        let mut scenario = submitted();
        scenario.logged(2, 8, Call::Submit(2), Answer::Job(1));
        scenario.told(8, Call::Submit(2), Answer::Job(1), 2);
        scenario.log.push(grant_record(3, 0, 1));
        scenario.log.push(record(4, Input::Exited { holder: 1, end: End::Well }));
        if is_reaped {
            scenario.log.push(record(5, Input::Reaped(1)));
        }
        scenario.log.push(grant_record(6, 1, 2));
        assert_eq!(scenario.replayed().is_ok(), is_reaped);
        let observation = |start, step| Sight { gpu, step, began: start, ended: Some(start + 1) };
        let mut observations =
            vec![observation(10, GpuStep::Granted(1)), observation(30, GpuStep::Granted(2))];
        if is_reaped {
            observations.push(observation(20, GpuStep::Freed(1)));
        }
        let history = scenario.recorder.history();
        let result = objects::check(&history, &observations, |_| true, Bounds::default());
        assert_eq!(result.is_ok(), is_reaped, "{result:?}");
    }
}

#[test]
fn too_little_to_prove_anything() {
    let scenario = submitted();
    let _ = scenario.recorder.begin(2, Some(8), Call::Hold(0), 0);
    let history = scenario.recorder.history();
    let met = Needs { answered_min: 1, unknown_max: 1 };
    assert!(replay::check(&history, &scenario.log, met).is_ok());
    for unmet in [Needs { answered_min: 2, ..met }, Needs { unknown_max: 0, ..met }] {
        assert!(matches!(replay::check(&history, &scenario.log, unmet), Err(Wrong::History(_))));
    }
}

#[test]
fn a_history_that_cannot_be() {
    let valid_operation = submitted().recorder.history().operations[0];
    let validate_after = |change: fn(&mut Operation)| {
        let mut operation = valid_operation;
        change(&mut operation);
        History { operations: vec![operation] }.check()
    };
    assert!(validate_after(|_| ()).is_ok());
    assert!(
        validate_after(|operation| operation.ended = Some(Moment { order: 0, at_ms: 0 })).is_err()
    );
    assert!(validate_after(|operation| operation.ended = None).is_err());
    assert!(validate_after(|operation| operation.request = None).is_err());
    assert!(validate_after(|operation| operation.outcome = Outcome::Unknown).is_err());
    // The same client starts a second call before its first has ended.
    let mut second = valid_operation;
    second.began.order = 2;
    second.ended = Some(Moment { order: 3, at_ms: 0 });
    let mut first = valid_operation;
    first.ended = Some(Moment { order: 4, at_ms: 0 });
    let overlapping = History { operations: vec![first, second] };
    assert!(overlapping.check().unwrap_err().contains("busy"));
}

#[test]
fn a_search_without_end_is_no_pass() {
    // Holds and releases that may take effect at any time, and then an impossible answer. The
    // search has to try every combination of them.
    let step = |call, answer| JobStep { request: None, call, answer };
    let mut calls = vec![Interval { step: step(Call::Submit(0), None), began: 0, ended: Some(1) }];
    for index in 0..12 {
        let call = if index % 2 == 0 { Call::Hold(0) } else { Call::Release(0) };
        calls.push(Interval { step: step(call, None), began: 2 + index, ended: None });
    }
    let answer = Some(shown(Phase::Active, false));
    calls.push(Interval { step: step(Call::Show(0), answer), began: 50, ended: Some(51) });
    let job = Job { moves: false };
    let limits = |steps_max, configurations_max| Bounds { steps_max, configurations_max };
    assert!(matches!(
        linearizability::check(&job, &calls, limits(1_000, 10_000)),
        Err(NotLinear::OutOfBounds(_))
    ));
    assert!(matches!(
        linearizability::check(&job, &calls, limits(1_000_000, 50)),
        Err(NotLinear::OutOfBounds(_))
    ));
    let result = linearizability::check(&job, &calls, Bounds::default());
    assert!(matches!(result, Err(NotLinear::Violation { at: 13, .. })), "{result:?}");
    let open_call = Interval { step: step(Call::Hold(0), None), began: 0, ended: None };
    let open_calls: Vec<_> =
        (0..65).map(|start| Interval { began: start, ..open_call.clone() }).collect();
    let result = linearizability::check(&job, &open_calls, Bounds::default());
    assert!(matches!(result, Err(NotLinear::OutOfBounds(_))), "65 calls are open");
}

/// Injects one violation into a valid trace. Returns false if the trace has no suitable place for
/// it.
type Plant = fn(&mut Run, &mut Chance) -> bool;

/// The position of a random operation that matches `predicate`.
fn some_answered(
    trace: &Run,
    rng: &mut Chance,
    predicate: fn(&Operation) -> bool,
) -> Option<usize> {
    let operations = trace.history.operations.iter().enumerate();
    let matching: Vec<usize> = operations
        .filter(|(_, operation)| predicate(operation))
        .map(|(position, _)| position)
        .collect();
    let chosen = rng.below(matching.len().max(1) as u64) as usize;
    matching.get(chosen).copied()
}

const PLANTS: [(&str, Plant); 4] = [
    ("an answer that the state did not give", |trace, rng| {
        let is_status_read =
            |operation: &Operation| matches!(operation.answered(), Some((Answer::Shown(_), _)));
        let Some(position) = some_answered(trace, rng, is_status_read) else { return false };
        let Outcome::Answered { answer: Answer::Shown(status), .. } =
            &mut trace.history.operations[position].outcome
        else {
            return false;
        };
        status.held = !status.held;
        true
    }),
    ("an effect that was answered and is not in the log", |trace, rng| {
        let is_accepted_update =
            |operation: &Operation| matches!(operation.answered(), Some((Answer::Tasks(_), _)));
        let Some(position) = some_answered(trace, rng, is_accepted_update) else { return false };
        let lost_request = trace.history.operations[position].request;
        trace.log.retain(|record| match &record.input {
            Input::Asked { request, .. } => Some(*request) != lost_request,
            _ => true,
        });
        true
    }),
    ("a job that was submitted twice", |trace, rng| {
        let is_accepted_submit =
            |operation: &Operation| matches!(operation.answered(), Some((Answer::Job(_), _)));
        let Some(position) = some_answered(trace, rng, is_accepted_submit) else { return false };
        let Operation { request: Some(request), call, .. } = trace.history.operations[position]
        else {
            return false;
        };
        let index = trace.log.last().unwrap().index;
        let answer = Answer::Job(9_999);
        trace.log.push(Record { index, input: Input::Asked { request, call, said: answer } });
        true
    }),
    ("a GPU that goes to the next before it is free", |trace, _| {
        let is_grant = |record: &Record| matches!(record.input, Input::Granted { .. });
        let Some(position) = trace.log.iter().position(is_grant) else { return false };
        let Input::Granted { gpus, .. } = trace.log[position].input.clone() else { return false };
        let index = trace.log[position].index;
        let event = Input::Granted { job: 0, holder: 9_999, gpus };
        trace.log.insert(position + 1, Record { index, input: event });
        true
    }),
];

#[test]
fn what_is_planted_in_legal_histories_is_found() {
    for (name, inject) in PLANTS {
        let mut injected_count = 0;
        for seed in 0..100 {
            let mut trace = run(seed, 200, true);
            let mut rng = Chance::new(seed);
            if !inject(&mut trace, &mut rng) {
                continue;
            }
            injected_count += 1;
            let result = replay::check(&trace.history, &trace.log, NO_NEEDS);
            assert!(result.is_err(), "{name}: seed {seed}");
        }
        assert!(injected_count > 80, "{name}: {injected_count} planted");
    }
}

#[test]
fn clients_alone_see_most_wrong_answers() {
    let mut injected_count = 0;
    let mut detected_count = 0;
    let (_, inject_wrong_read) = PLANTS[0];
    let are_jobs_schedulable = false;
    for seed in 0..200 {
        let mut trace = run(seed, 300, are_jobs_schedulable);
        if inject_wrong_read(&mut trace, &mut Chance::new(seed)) {
            injected_count += 1;
            let result = objects::check(
                &trace.history,
                &trace.sights,
                |_| are_jobs_schedulable,
                Bounds::default(),
            );
            detected_count += u32::from(result.is_err());
        }
    }
    assert!(
        detected_count * 2 > injected_count && injected_count > 150,
        "{detected_count} of {injected_count}"
    );
}
