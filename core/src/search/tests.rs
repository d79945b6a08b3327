//! Tests of successive halving and of the ranking of trials.

use super::TrialStatus::{Active, Completed, Failed, Paused, Stopped};
use super::*;
use crate::limits::TRIAL_BEST_VALUES_MAX;
use proptest::prelude::*;

/// The state of a trial in the model that serves as the test oracle.
#[derive(Clone)]
struct ModelTrial {
    /// The loss at each rung. Infinity stands for every value that is not finite.
    losses: Vec<f64>,
    status: TrialStatus,
    rungs_passed: usize,
}

fn objective(factor: u32, pauses_trials: bool, maximizes: bool) -> Objective {
    let halving = Some(Halving { min_steps: 1, factor, pauses_trials });
    Objective { metric: "loss".into(), maximizes, halving, ranks_by_best: None }
}

/// Minimizes the metric, promotes the best third of the trials at each rung, and stops the others.
fn default_objective() -> Objective {
    let pauses_trials = false;
    let maximizes = false;
    objective(3, pauses_trials, maximizes)
}

fn search_with_trials(trial_count: u32) -> Search {
    let mut search = Search::default();
    for task in 0..trial_count {
        search.trials.insert(task, Trial::new(JobId(0), Vec::new()));
    }
    search
}

/// The report of an attempt whose only metric value is `value` at `step`.
fn first_report(objective: &Objective, step: u64, value: f64) -> TrialReport {
    let mut report = TrialReport::default();
    assert!(report.observe(objective, MetricObservation { step, score: Score::new(value) }));
    report
}

/// The oracle: records that the trial at `reporter_index` has reported `loss`, and applies the
/// documented promotion rule. It counts the better trials, whereas the real code sorts them.
fn record_report_in_model(
    trials: &mut [ModelTrial],
    reporter_index: usize,
    loss: f64,
    halving: Halving,
) {
    let reporter = &mut trials[reporter_index];
    let rung = reporter.losses.len();
    reporter.losses.push(if loss.is_finite() { loss } else { f64::INFINITY });
    reporter.status = Paused;
    let has_diverged = |trial: &ModelTrial| trial.losses.contains(&f64::INFINITY);
    let loss_at_rung = |trial: &ModelTrial| {
        trial.losses.get(rung).map(|value| if has_diverged(trial) { f64::INFINITY } else { *value })
    };
    let rung_losses: Vec<f64> = trials.iter().filter_map(loss_at_rung).collect();
    let slot_count = 1.max(rung_losses.len() / halving.factor as usize);
    // The first pass promotes the clear winners. The second gives the remaining slots to tied
    // trials.
    for promotes_ties in [false, true] {
        for task in 0..trials.len() {
            let ModelTrial { losses, status: Paused, rungs_passed } = &trials[task] else {
                continue;
            };
            let Some(trial_loss) =
                losses.get(rung).filter(|value| value.is_finite() && *rungs_passed == rung)
            else {
                continue;
            };
            let better_count =
                rung_losses.iter().filter(|other_loss| *other_loss < trial_loss).count();
            let equal_count =
                rung_losses.iter().filter(|other_loss| *other_loss == trial_loss).count();
            let used_slot_count = trials
                .iter()
                .filter(|trial| trial.rungs_passed > rung && !has_diverged(trial))
                .count();
            let wins_tie =
                promotes_ties && better_count < slot_count && used_slot_count < slot_count;
            if better_count + equal_count <= slot_count || wins_tie {
                trials[task].status = Active;
                trials[task].rungs_passed = rung + 1;
            }
        }
    }
    if trials[reporter_index].status == Paused && !(halving.pauses_trials && loss.is_finite()) {
        trials[reporter_index].status = Stopped;
    }
}

proptest! {
    #[test]
    fn halving_agrees_with_an_oracle(
        (factor, pauses_trials, maximizes) in (2..5u32, any::<bool>(), any::<bool>()),
        reports in prop::collection::vec((0..24u32, prop_oneof![
            4 => -1e3..1e3,
            4 => prop::sample::select(&[-1.0, -0.0, 0.0, 2.0][..]),
            1 => prop::sample::select(&[f64::NAN, f64::INFINITY, f64::NEG_INFINITY][..]),
        ]), 0..150),
    ) {
        let objective = objective(factor, pauses_trials, maximizes);
        let mut search = search_with_trials(24);
        let new_trial = ModelTrial { losses: Vec::new(), status: Active, rungs_passed: 0 };
        let mut model = vec![new_trial; 24];
        for (task, value) in reports {
            let ModelTrial { status, rungs_passed, .. } = model[task as usize];
            let rung_step = u64::from(factor).pow(rungs_passed as u32);
            let report = first_report(&objective, rung_step, value);
            search.record_report(&objective, task, &report);
            let decided_trials = search.record_report(&objective, task, &report);
            prop_assert!(decided_trials.is_empty(), "a repeated report decides nothing");
            if status == Active {
                let loss = if maximizes { -value } else { value };
                record_report_in_model(&mut model, task as usize, loss, objective.halving.unwrap());
            }
            for ((_, trial), expected) in search.trials.iter().zip(&model) {
                prop_assert_eq!(trial.status, expected.status);
                prop_assert_eq!(usize::from(trial.rungs_passed), expected.rungs_passed);
            }
        }
    }
}

#[test]
fn a_flat_metric_promotes_a_third_of_the_trials_with_a_factor_of_3() {
    let objective = default_objective();
    let mut search = search_with_trials(30);
    for task in 0..30 {
        search.record_report(&objective, task, &first_report(&objective, 1, 0.1));
    }
    assert_eq!(search.count_with_status(Active), 10);
}

#[test]
fn a_trial_is_not_stopped_at_a_rung_that_it_has_left_or_after_it_has_finished() {
    let objective = default_objective();
    let mut search = search_with_trials(3);
    // The rungs are at the steps 1, 3, 9 and so on. Trials 1 and 2 are worse than trial 0 at the
    // first rung, but trial 1 is already far beyond that rung, and trial 2 has finished.
    search.record_report(&objective, 0, &first_report(&objective, 1, 0.1));
    search.record_report(&objective, 1, &first_report(&objective, 500, 0.2));
    search.record_report(
        &objective,
        2,
        &TrialReport { is_finished: true, ..first_report(&objective, 9, 0.3) },
    );
    assert_eq!(
        search.trials.iter().map(|(_, trial)| trial.rungs_passed).collect::<Vec<_>>(),
        [1, 6, 3]
    );
    assert_eq!(search.count_with_status(Active), 3);
}

#[test]
fn completed_trials_rank_first_then_stopped_then_failed_ones() {
    let objective = default_objective();
    let mut search = search_with_trials(7);
    let statuses_steps_and_values = [
        (Failed, 9, 0.0),
        (Completed, 9, f64::NAN),
        (Stopped, 1, 0.1),
        (Stopped, 3, 0.2),
        (Completed, 9, 0.9),
        (Completed, 3, 0.8),
    ];
    for (task, (status, step, value)) in (0..).zip(statuses_steps_and_values) {
        search.record_report(&objective, task, &first_report(&objective, step, value));
        search.trials.get_mut(&task).unwrap().status = status;
    }
    let ranked_tasks: Vec<_> = search.ranking(&objective).iter().map(|(task, _)| *task).collect();
    // Trial 1 has no finite value, and trial 6 has no report, so both rank with the failed trial.
    assert_eq!(ranked_tasks, [5, 4, 3, 2, 0, 1, 6]);
}

/// Runs one attempt of a trial that is ranked by its best value. Each value is reported twice, to
/// check that a repeated report changes nothing.
fn run_attempt(
    search: &mut Search,
    objective: &Objective,
    task: TaskIndex,
    resume_step: u64,
    steps_and_values: &[(u64, f64)],
) {
    let mut report = TrialReport::default();
    for &(step, value) in steps_and_values {
        let observation = MetricObservation { step, score: Score::new(value) };
        report.observe(objective, observation);
        report.best_values.get_or_insert_default().observe(objective, observation, resume_step);
        search.record_report(objective, task, &report);
        search.record_report(objective, task, &report);
    }
}

fn result_of(search: &Search, task: TaskIndex) -> (u64, f64) {
    let result = search.trials.get(&task).unwrap().result().unwrap();
    (result.step, result.score.to_f64())
}

proptest! {
    #[test]
    fn the_best_value_is_that_of_the_curve_that_the_attempts_form(
        maximizes in any::<bool>(),
        attempts in prop::collection::vec((0..6usize, prop::collection::vec(prop_oneof![
            4 => -9.0..9.0,
            1 => prop::sample::select(&[f64::NAN, f64::INFINITY, f64::NEG_INFINITY][..]),
        ], 2..TRIAL_BEST_VALUES_MAX)), 1..5),
    ) {
        let ranks_by_best = Some(true);
        let objective =
            Objective { maximizes, halving: None, ranks_by_best, ..default_objective() };
        let mut search = search_with_trials(1);
        // The value at each step, from step 1 on.
        let mut curve: Vec<f64> = Vec::new();
        for (kept_step_count, mut values) in attempts {
            curve.truncate(kept_step_count);
            values.truncate(TRIAL_BEST_VALUES_MAX - curve.len());
            let resume_step = curve.len() as u64;
            let steps_and_values: Vec<_> = (resume_step + 1..).zip(values.clone()).collect();
            run_attempt(&mut search, &objective, 0, resume_step, &steps_and_values);
            curve.extend(values);
            let finite_values = curve.iter().copied().filter(|value| value.is_finite());
            let expected = finite_values.reduce(if maximizes { f64::max } else { f64::min });
            let (_, value) = result_of(&search, 0);
            prop_assert_eq!(Some(value).filter(|value| value.is_finite()), expected);
        }
    }
}

/// A *baseline* is a value that the program measures before it loads its checkpoint. Here it is at
/// step 0. With a `resume_step` of 0, an attempt counts as resumed at its first step above 0, and
/// replaces earlier attempts' values from that step on. So the second attempt of trial 0 resumes at
/// step 300, and the value at step 100 remains.
#[test]
fn a_baseline_before_resuming_replaces_only_its_own_step() {
    let objective = Objective { halving: None, ranks_by_best: Some(true), ..default_objective() };
    let mut search = search_with_trials(2);
    let resume_step = 0;
    run_attempt(&mut search, &objective, 0, resume_step, &[(0, 9.0), (100, 0.1), (200, 0.5)]);
    run_attempt(&mut search, &objective, 0, resume_step, &[(0, 9.0), (300, 0.4)]);
    run_attempt(&mut search, &objective, 1, resume_step, &[(0, 0.1)]);
    run_attempt(&mut search, &objective, 1, resume_step, &[(0, 0.2)]);
    assert_eq!([result_of(&search, 0), result_of(&search, 1)], [(100, 0.1), (0, 0.2)]);
}

#[test]
fn a_trial_competes_at_a_rung_with_its_best_value_unless_it_has_diverged() {
    let objective = Objective { ranks_by_best: Some(true), ..default_objective() };
    let mut search = search_with_trials(3);
    let resume_step = 0;
    for (task, values) in (0..).zip([[0.5, 0.5], [0.2, 0.9], [0.1, f64::NAN]]) {
        run_attempt(&mut search, &objective, task, resume_step, &[(0, values[0]), (1, values[1])]);
    }
    let statuses: Vec<_> = search.trials.iter().map(|(_, trial)| trial.status).collect();
    assert_eq!(statuses, [Active, Active, Stopped]);
}

#[test]
fn a_retry_replaces_only_a_trial_without_a_result() {
    let objective = Objective { halving: None, ..default_objective() };
    let mut search = search_with_trials(5);
    let statuses_and_values = [
        (Completed, 0.1),
        (Stopped, 0.1),
        (Failed, 0.1),
        (TrialStatus::Cancelled, 0.1),
        (Completed, f64::NAN),
    ];
    for (task, (status, value)) in (0..).zip(statuses_and_values) {
        search.record_report(&objective, task, &first_report(&objective, 1, value));
        search.trials.get_mut(&task).unwrap().status = status;
        search.add_trial(5 + task, Trial::new(JobId(1), Vec::new()), Some(task));
    }
    let tasks: Vec<_> = search.trials.iter().map(|(task, _)| *task).collect();
    assert_eq!(tasks, [0, 1, 5, 6, 7, 8, 9]);
}
