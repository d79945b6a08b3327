use super::Phase::*;
use super::*;
use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;

const SECOND_MS: u64 = 1_000;

fn step_at(step: u64, at_s: u64) -> StepTime {
    StepTime { step, at_ms: at_s * SECOND_MS }
}

fn checkpoint(step: u64, at_s: u64) -> Checkpoint {
    Checkpoint { reported: step_at(step, at_s), is_published: true, is_for_planned_stop: false }
}

/// The end of an attempt that is stopped on purpose, as in a preemption.
fn stop_at(at_s: u64) -> AttemptEnd {
    let at_ms = at_s * SECOND_MS;
    AttemptEnd { at_ms, failed_at_ms: None, loses_work: true, is_caused_by_hang: false }
}

fn success_at(at_s: u64) -> AttemptEnd {
    AttemptEnd { loses_work: false, ..stop_at(at_s) }
}

/// An attempt that is granted at `granted_at_s`, prepares for 5 s, starts for 20 s, and then runs
/// one step per second until it ends. It reports every tenth step.
fn attempt(number: u32, granted_at_s: u64, resume_step: u64, end: AttemptEnd) -> Attempt {
    let training_since_s = granted_at_s + 25;
    let step_count =
        (end.failed_at_ms.unwrap_or(end.at_ms) / SECOND_MS - training_since_s) / 10 * 10;
    let first = step_at(resume_step + 10, training_since_s + 10);
    let last = step_at(resume_step + step_count, training_since_s + step_count);
    Attempt {
        number,
        granted_at_ms: granted_at_s * SECOND_MS,
        started_at_ms: Some((granted_at_s + 5) * SECOND_MS),
        end: Some(end),
        spans: vec![StepSpan { source: StepSource::Metrics, first, last }],
        ..Attempt::default()
    }
}

/// A task that saves steps 100 and 200, fails at step 265, and resumes from `resume_step`.
fn task_that_fails_once(resume_step: u64) -> Task {
    let failure = AttemptEnd { failed_at_ms: Some(300 * SECOND_MS), ..stop_at(303) };
    let checkpoints = vec![checkpoint(100, 135), checkpoint(200, 235)];
    let first = Attempt { checkpoints, ..attempt(1, 10, 0, failure) };
    let second = attempt(2, 310, resume_step, success_at(435));
    Task { lifetime: 0..435 * SECOND_MS, attempts: vec![first, second] }
}

/// The seconds of each phase that has any.
fn seconds(task: &Task) -> Vec<(Phase, u64)> {
    let times = Timeline::of(task).phase_times();
    let phases = Phase::ALL.into_iter().filter(|phase| times[*phase] > 0);
    phases.map(|phase| (phase, times[phase] / SECOND_MS)).collect()
}

fn seconds_in(task: &Task, phase: Phase) -> u64 {
    Timeline::of(task).phase_times()[phase] / SECOND_MS
}

#[test]
fn a_failure_costs_the_steps_after_the_checkpoint_and_the_recovery() {
    let mut task = task_that_fails_once(200);
    task.attempts[0].measured_save_ms = 4 * SECOND_MS;
    assert_eq!(
        seconds(&task),
        [
            (Waiting, 10),
            (Preparing, 5),
            (Starting, 40),
            (Training, 296),
            (Saving, 4),
            (Repeated, 65),
            (Recovering, 15)
        ]
    );
}

#[test]
fn a_preemption_is_followed_by_waiting_and_loses_nothing_after_its_checkpoint() {
    let mut task = task_that_fails_once(200);
    task.attempts[0].end = Some(stop_at(303));
    let last_checkpoint = Checkpoint { is_for_planned_stop: true, ..checkpoint(265, 300) };
    task.attempts[0].checkpoints.push(last_checkpoint);
    task.attempts[1] = attempt(2, 310, 265, success_at(435));
    assert_eq!(
        seconds(&task),
        [(Waiting, 17), (Preparing, 10), (Starting, 40), (Training, 365), (Saving, 3)]
    );
    assert_eq!(Timeline::of(&task).checkpoint_advice, None);
}

#[test]
fn hangs_are_neither_training_nor_repeated() {
    let mut task = task_that_fails_once(200);
    task.attempts[0].spans[0].last = step_at(220, 255);
    task.attempts[0].hangs.push(255 * SECOND_MS..u64::MAX);
    assert_eq!([Repeated, Hung].map(|phase| seconds_in(&task, phase)), [20, 45]);

    // A collective timed out before the hang was reported.
    task.attempts[0].hangs.clear();
    task.attempts[0].end.as_mut().unwrap().is_caused_by_hang = true;
    assert_eq!([Repeated, Hung].map(|phase| seconds_in(&task, phase)), [20, 45]);

    // A hang from which the attempt recovered does not distort the estimate of its start.
    task.attempts[1].hangs.push(350 * SECOND_MS..400 * SECOND_MS);
    task.attempts[1].spans[0].last.step -= 50;
    assert_eq!(
        [Starting, Training, Hung].map(|phase| seconds_in(&task, phase)),
        [40, 200 + 50, 45 + 50]
    );
}

#[test]
fn steps_count_as_repeated_if_the_next_attempt_does_not_resume_from_their_checkpoint() {
    let mut unpublished = task_that_fails_once(100);
    unpublished.attempts[0].checkpoints[1].is_published = false;
    let mut fallen_back = task_that_fails_once(100);
    // A report just after the start names the checkpoint from which the attempt resumes.
    fallen_back.attempts[1].checkpoints = vec![checkpoint(100, 316)];
    for task in [unpublished, fallen_back] {
        assert_eq!([Starting, Repeated].map(|phase| seconds_in(&task, phase)), [40, 165]);
    }
    let mut not_resumed = task_that_fails_once(0);
    // This report comes much later, so the attempt has trained to step 100 again, and saved it.
    not_resumed.attempts[1].checkpoints = vec![checkpoint(100, 435)];
    assert_eq!([Starting, Repeated].map(|phase| seconds_in(&not_resumed, phase)), [40, 265]);
}

#[test]
fn an_unreported_checkpoint_is_inferred_from_the_first_step_of_the_next_attempt() {
    let mut task = task_that_fails_once(200);
    task.attempts[0].checkpoints.clear();
    // The estimate is off by the ten steps between two reports.
    assert_eq!(seconds_in(&task, Repeated), 55);
    assert_eq!(Timeline::of(&task).checkpoint_advice, None);
}

#[test]
fn without_a_progress_signal_the_running_time_is_unknown() {
    let mut task = task_that_fails_once(200);
    task.attempts[0].checkpoints.clear();
    task.attempts[0].spans.clear();
    // A single report, such as a final result, does not count as a progress signal.
    task.attempts[1].spans[0].first = task.attempts[1].spans[0].last;
    assert!(!Timeline::of(&task).has_progress_signal);
    assert_eq!(seconds(&task), [(Waiting, 10), (Preparing, 5), (Recovering, 15), (Unknown, 405)]);
}

#[test]
fn checkpoints_alone_are_a_progress_signal() {
    let mut task = task_that_fails_once(200);
    task.attempts.iter_mut().for_each(|attempt| attempt.spans.clear());
    assert_eq!(
        [Starting, Training, Repeated, Unknown].map(|phase| seconds_in(&task, phase)),
        [20, 200, 65, 120]
    );
}

#[test]
fn an_attempt_that_is_too_short_to_be_sampled_is_unknown() {
    let starting_and_unknown = |source, run_s: u64, sampled_step: Option<StepTime>| {
        let mut task = task_that_fails_once(0);
        let span = sampled_step.map(|seen| StepSpan { source, first: seen, last: seen });
        task.attempts[0].spans = span.into_iter().collect();
        task.attempts[0].checkpoints.clear();
        task.attempts[0].end = Some(stop_at(15 + run_s));
        task.attempts[1].spans[0].source = source;
        [Starting, Unknown].map(|phase| seconds_in(&task, phase))
    };
    assert_eq!(starting_and_unknown(StepSource::Samples, 7, None), [20, 7]);
    assert_eq!(starting_and_unknown(StepSource::Samples, 7, Some(step_at(4, 19))), [20, 2]);
    assert_eq!(starting_and_unknown(StepSource::Samples, 30, None), [50, 0]);
    assert_eq!(starting_and_unknown(StepSource::Metrics, 7, None), [27, 0]);
}

#[test]
fn the_time_of_attempts_that_are_missing_from_the_input_is_unknown() {
    let mut task = task_that_fails_once(200);
    task.attempts.remove(0);
    assert_eq!([Waiting, Unknown].map(|phase| seconds_in(&task, phase)), [0, 310]);
}

#[test]
fn the_best_interval_matches_reference_values_for_large_clusters() {
    // The failure rate is Meta's: 6.5 failures per 1,000 node-days.
    let uptime_ms = |node_count: u64| 86_400 * SECOND_MS * 10_000 / (65 * node_count);
    for (node_count, save_s, interval_s) in
        [(128, 60, 3_530), (512, 300, 3_947), (2_048, 60, 883), (2_048, 2, 161)]
    {
        let interval_ms = best_interval_ms(save_s * SECOND_MS, uptime_ms(node_count));
        assert_eq!((interval_ms + SECOND_MS / 2) / SECOND_MS, interval_s, "{node_count} nodes");
    }
}

#[test]
fn advice_is_given_only_if_the_checkpoint_interval_wastes_much_time() {
    // Returns the observed and the suggested interval, in seconds, if there is advice. The observed
    // interval excludes the time of the save.
    let advice_for = |save_ms: u64, interval_s: u64, has_failure: bool| {
        let mut task = task_that_fails_once(264 / interval_s * interval_s);
        let first = &mut task.attempts[0];
        let steps = (1..=264 / interval_s).map(|count| count * interval_s);
        first.checkpoints = steps.map(|step| checkpoint(step, 35 + step)).collect();
        first.measured_save_count = first.checkpoints.len() as u64;
        first.measured_save_ms = first.measured_save_count * save_ms;
        if !has_failure {
            first.end = Some(success_at(300));
            task.attempts.pop();
        }
        let advice = Timeline::of(&task).checkpoint_advice?;
        let observed_s = advice.interval_ms.map(|interval_ms| interval_ms / SECOND_MS);
        Some((observed_s, advice.suggested_interval_ms / SECOND_MS))
    };
    let save_ms = 1_000;
    let has_failure = true;
    assert_eq!(
        advice_for(save_ms, 200, has_failure),
        Some((None, 27)),
        "one checkpoint is no interval"
    );
    assert_eq!(advice_for(save_ms, 100, has_failure), Some((Some(99), 27)));
    assert_eq!(advice_for(save_ms, 30, has_failure), None);
    assert_eq!(advice_for(save_ms, 4, has_failure), Some((Some(3), 27)));
    let has_failure = false;
    assert_eq!(advice_for(save_ms, 4, has_failure), Some((Some(3), 23)));
    assert_eq!(advice_for(save_ms, 200, has_failure), None);
}

#[test]
fn an_interrupted_task_without_checkpoints_is_advised_to_save() {
    let mut task = task_that_fails_once(0);
    task.attempts[0].checkpoints.clear();
    assert_eq!(seconds_in(&task, Repeated), 265);
    let expected = CheckpointAdvice {
        suggested_interval_ms: 51_618,
        interval_ms: None,
        save_ms: 3_650,
        is_save_measured: false,
        interruption_count: 1,
        working_ms: 365 * SECOND_MS,
    };
    assert_eq!(Timeline::of(&task).checkpoint_advice, Some(expected));
}

/// Mostly small numbers, so that times interleave; sometimes huge ones, as from a broken clock.
fn any_number() -> impl Strategy<Value = u64> {
    prop_oneof![20 => 0..100_000u64, 1 => any::<u64>(), 1 => Just(u64::MAX)]
}

fn any_step_time() -> impl Strategy<Value = StepTime> {
    (any_number(), any_number()).prop_map(|(step, at_ms)| StepTime { step, at_ms })
}

prop_compose! {
    fn any_attempt()(
        number in 0..5u32,
        granted_at_ms in any_number(),
        started_at_ms in option::of(any_number()),
        end in option::of((any_number(), option::of(any_number()), any::<[bool; 2]>())),
        spans in vec((any::<bool>(), any_step_time(), any_step_time()), 0..3),
        checkpoints in vec((any_step_time(), any::<[bool; 2]>()), 0..4),
        hangs in vec((any_number(), any_number()), 0..3),
        measured_save_count in any_number(),
        measured_save_ms in any_number(),
    ) -> Attempt {
        let end = end.map(|(at_ms, failed_at_ms, [loses_work, is_caused_by_hang])| {
            AttemptEnd { at_ms, failed_at_ms, loses_work, is_caused_by_hang }
        });
        let spans = spans.into_iter().map(|(is_sampled, first, last)| {
            let source = if is_sampled { StepSource::Samples } else { StepSource::Metrics };
            StepSpan { source, first, last }
        });
        let checkpoints = checkpoints.into_iter().map(|(reported, [is_published, is_planned])| {
            Checkpoint { reported, is_published, is_for_planned_stop: is_planned }
        });
        Attempt {
            number,
            granted_at_ms,
            started_at_ms,
            end,
            spans: spans.collect(),
            checkpoints: checkpoints.collect(),
            hangs: hangs.into_iter().map(|(start, end)| start..end).collect(),
            measured_save_count,
            measured_save_ms,
        }
    }
}

proptest! {
    #[test]
    fn the_phases_of_any_input_cover_the_lifetime_exactly_once(
        submitted_at_ms in 0..10_000u64,
        until_ms in any_number(),
        attempts in vec(any_attempt(), 0..4),
        midnight_ms in any_number(),
    ) {
        let timeline = Timeline::of(&Task { lifetime: submitted_at_ms..until_ms, attempts });
        let mut covered_until_ms = submitted_at_ms;
        let mut sum_of_days = PhaseTimes::default();
        for segment in &timeline.segments {
            prop_assert_eq!(segment.period.start, covered_until_ms);
            covered_until_ms = segment.period.end;
            sum_of_days += segment.phase_times_within(&(0..midnight_ms));
            sum_of_days += segment.phase_times_within(&(midnight_ms..u64::MAX));
        }
        let times = timeline.phase_times();
        prop_assert_eq!(times.total_ms(), until_ms.saturating_sub(submitted_at_ms));
        prop_assert_eq!(times, sum_of_days);
        if !timeline.has_progress_signal {
            let estimates_ms = [Starting, Training, Saving, Repeated].map(|phase| times[phase]);
            prop_assert_eq!(estimates_ms, [0; 4]);
        }
    }

    /// Simulates a run whose steps all take the same time, and compares the estimated phases with
    /// the true ones.
    #[test]
    fn the_phases_of_a_steady_run_are_recovered_from_its_reports(
        step_ms in 10..5_000u64,
        steps_per_checkpoint in 1..30u64,
        plans in vec((0..9_000u64, 0..9_000u64, 3_000..90_000u64, 2..100u64), 1..6),
    ) {
        let mut expected = PhaseTimes::default();
        let mut attempts = Vec::new();
        let mut now_ms = 0;
        let mut resume_step = 0;
        for (number, &(waiting_ms, preparing_ms, starting_ms, step_count)) in (1..).zip(&plans) {
            let is_last = number as usize == plans.len();
            let granted_at_ms = now_ms + waiting_ms;
            let training_since_ms = granted_at_ms + preparing_ms + starting_ms;
            let after_steps = |count: u64| {
                StepTime { step: resume_step + count, at_ms: training_since_ms + count * step_ms }
            };
            let saved_step_count = step_count / steps_per_checkpoint * steps_per_checkpoint;
            let checkpoints = (1..=step_count / steps_per_checkpoint).map(|count| Checkpoint {
                reported: after_steps(count * steps_per_checkpoint),
                ..checkpoint(0, 0)
            });
            let first = after_steps(1);
            let last = after_steps(step_count);
            now_ms = last.at_ms;
            let failed_at_ms = (!is_last).then_some(now_ms);
            attempts.push(Attempt {
                number,
                granted_at_ms,
                started_at_ms: Some(granted_at_ms + preparing_ms),
                end: Some(
                    AttemptEnd { at_ms: now_ms, failed_at_ms, loses_work: !is_last, ..stop_at(0) }
                ),
                spans: vec![StepSpan { source: StepSource::Metrics, first, last }],
                checkpoints: checkpoints.collect(),
                ..Attempt::default()
            });
            let kept_step_count = if is_last { step_count } else { saved_step_count };
            expected[if number == 1 { Waiting } else { Recovering }] += waiting_ms;
            expected[if number == 1 { Preparing } else { Recovering }] += preparing_ms;
            expected[Starting] += starting_ms;
            expected[Training] += kept_step_count * step_ms;
            expected[Repeated] += (step_count - kept_step_count) * step_ms;
            resume_step += saved_step_count;
        }
        let timeline = Timeline::of(&Task { lifetime: 0..now_ms, attempts });
        prop_assert_eq!(timeline.phase_times(), expected);
    }
}
