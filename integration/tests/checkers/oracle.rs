//! Compares the linearizability search with a brute-force search that tries every order.

use proptest::prelude::*;
use std::cell::Cell;
use std::prelude::v1::test;
use yard_integration::history::{Answer, Call, JobStatus, Phase, Refusal};
use yard_integration::linearizability::{
    self, CallInterval, CheckError, SearchLimits, SequentialSpec,
};
use yard_integration::objects::{GpuEvent, GpuModel, JobModel, JobStep};

/// Whether the calls can be put in an order in which `spec` gives the recorded answers. The order
/// must include every call that ended, and may include the others. No call may precede one that
/// ended before it started.
fn is_linearizable_by_brute_force<Spec: SequentialSpec>(
    spec: &Spec,
    calls: &[CallInterval<Spec::Step>],
) -> bool {
    can_complete_order(spec, calls, &mut Vec::new(), &spec.initial_state())
}

/// Whether the calls at `ordered_indexes`, which lead to `state`, can be extended to a valid order
/// of the calls.
fn can_complete_order<Spec: SequentialSpec>(
    spec: &Spec,
    calls: &[CallInterval<Spec::Step>],
    ordered_indexes: &mut Vec<usize>,
    state: &Spec::State,
) -> bool {
    let remaining_indexes: Vec<usize> =
        (0..calls.len()).filter(|index| !ordered_indexes.contains(index)).collect();
    if remaining_indexes.iter().all(|index| calls[*index].end_sequence.is_none()) {
        return true;
    }
    for candidate in &remaining_indexes {
        let must_come_first = |other: &usize| {
            calls[*other].end_sequence.is_some_and(|end| end < calls[*candidate].start_sequence)
        };
        if remaining_indexes.iter().any(must_come_first) {
            continue;
        }
        if let Some(next_state) = spec.apply(state, &calls[*candidate].step) {
            ordered_indexes.push(*candidate);
            let is_complete = can_complete_order(spec, calls, ordered_indexes, &next_state);
            ordered_indexes.pop();
            if is_complete {
                return true;
            }
        }
    }
    false
}

/// Generates up to seven calls whose starts and ends have distinct sequence numbers. Some calls
/// never end.
fn call_intervals<S: std::fmt::Debug>(
    steps: impl Strategy<Value = S> + Clone,
) -> impl Strategy<Value = Vec<CallInterval<S>>> {
    let start_times = 0u64..12;
    let durations = 1u64..8;
    let has_end = prop::bool::weighted(0.85);
    let call = (steps, start_times, durations, has_end);
    prop::collection::vec(call, 1..8).prop_map(|calls| {
        // Each event is a time, a call's index, and whether this is the call's end.
        let mut events: Vec<(u64, usize, bool)> = Vec::new();
        for (call_index, (_, start_time, duration, _)) in calls.iter().enumerate() {
            events.push((*start_time, call_index, false));
            events.push((start_time + duration, call_index, true));
        }
        events.sort_unstable();
        let sequence_of = |call_index, is_end| {
            let position = events.iter().position(|&(_, event_call, event_is_end)| {
                event_call == call_index && event_is_end == is_end
            });
            position.unwrap() as u64
        };
        let start_of = |call_index: usize| sequence_of(call_index, false);
        let end_of = |call_index: usize| sequence_of(call_index, true);
        let to_interval = |(call_index, (step, _, _, has_end))| {
            let end = Some(end_of(call_index)).filter(|_| has_end);
            CallInterval { step, start_sequence: start_of(call_index), end_sequence: end }
        };
        calls.into_iter().enumerate().map(to_interval).collect()
    })
}

fn job_steps() -> impl Strategy<Value = JobStep> + Clone {
    let phases = [Phase::Waiting, Phase::Active, Phase::Stopping, Phase::Cancelled];
    let statuses = (prop::sample::select(phases.to_vec()), any::<bool>());
    let statuses =
        statuses.prop_map(|(phase, is_held)| Answer::Status(JobStatus { phase, is_held }));
    let wrong_state = Answer::Refused(Refusal::WrongState);
    let write_answers =
        prop::sample::select(vec![Answer::TasksAffected(0), Answer::TasksAffected(1), wrong_state]);
    prop_oneof![
        2 => Just((Call::Submit(0), Answer::Job(0))),
        1 => write_answers.clone().prop_map(|answer| (Call::Cancel(0), answer)),
        2 => write_answers.clone().prop_map(|answer| (Call::Hold(0), answer)),
        2 => write_answers.prop_map(|answer| (Call::Release(0), answer)),
        3 => statuses.prop_map(|answer| (Call::Show(0), answer)),
    ]
    .prop_flat_map(|(call, answer)| {
        let answer = prop_oneof![6 => Just(Some(answer)), 1 => Just(None)];
        answer.prop_map(move |answer| JobStep { request: None, call, answer })
    })
}

fn gpu_steps() -> impl Strategy<Value = GpuEvent> + Clone {
    (any::<bool>(), 0u64..2).prop_map(|(is_allocation, attempt_key)| {
        if is_allocation { GpuEvent::Allocated(attempt_key) } else { GpuEvent::Freed(attempt_key) }
    })
}

/// How many generated cases were linearizable, and how many were not.
#[derive(Default)]
struct CaseCounts {
    linearizable: Cell<u32>,
    not_linearizable: Cell<u32>,
}

/// Asserts that both searches agree, and counts the case.
fn check_searches_agree<Spec: SequentialSpec>(
    spec: &Spec,
    calls: &[CallInterval<Spec::Step>],
    counts: &CaseCounts,
) -> Result<(), TestCaseError> {
    let is_linearizable = is_linearizable_by_brute_force(spec, calls);
    let result = linearizability::check(spec, calls, SearchLimits::default());
    prop_assert_eq!(is_linearizable, result.is_ok(), "{:?}", result);
    let exceeds_limit = matches!(result, Err(CheckError::LimitExceeded(_)));
    prop_assert!(!exceeds_limit, "seven calls are within the search limits");
    let counter = if is_linearizable { &counts.linearizable } else { &counts.not_linearizable };
    counter.set(counter.get() + 1);
    Ok(())
}

/// Runs a property on generated cases, and asserts that enough of them were linearizable and enough
/// were not.
fn run_property<S: std::fmt::Debug>(
    steps: impl Strategy<Value = S> + Clone,
    case_count: u32,
    property: impl Fn(&[CallInterval<S>], &CaseCounts) -> Result<(), TestCaseError>,
) {
    let counts = CaseCounts::default();
    let config =
        ProptestConfig { cases: case_count, failure_persistence: None, ..Default::default() };
    let mut runner = proptest::test_runner::TestRunner::new_with_rng(
        config,
        proptest::test_runner::TestRng::deterministic_rng(Default::default()),
    );
    runner.run(&call_intervals(steps), |calls| property(&calls, &counts)).unwrap();
    let linearizable_count = counts.linearizable.get();
    let not_linearizable_count = counts.not_linearizable.get();
    assert!(
        linearizable_count > case_count / 50 && not_linearizable_count > case_count / 50,
        "{linearizable_count} cases are linearizable, {not_linearizable_count} are not"
    );
}

#[test]
fn search_agrees_with_brute_force_for_jobs() {
    for is_schedulable in [false, true] {
        run_property(job_steps(), 3_000, |calls, counts| {
            check_searches_agree(&JobModel { is_schedulable }, calls, counts)
        });
    }
}

#[test]
fn search_agrees_with_brute_force_for_gpus() {
    run_property(gpu_steps(), 3_000, |calls, counts| {
        check_searches_agree(&GpuModel, calls, counts)
    });
}
