//! Tests of successive halving and of the ranking of trials.

use super::TrialStatus::{Active, Completed, Failed, Paused, Stopped};
use super::*;
use proptest::prelude::*;

fn objective(factor: u32, pauses: bool, maximizes: bool) -> Objective {
    let halving = Some(Halving { min_steps: 1, factor, pauses });
    Objective { metric: "loss".into(), maximizes, halving }
}

fn search(count: u32) -> Search {
    let mut search = Search::default();
    (0..count).for_each(|task| _ = search.trials.insert(task, Trial::new(JobId(0), Vec::new())));
    search
}

/// The first report of an attempt.
fn report(objective: &Objective, step: u64, value: f64) -> TrialReport {
    let mut report = TrialReport::default();
    assert!(report.observe(objective, Observation { step, score: Score::new(value) }));
    report
}

/// The documented rule, implemented by counting. Each trial is a tuple of its losses, its status
/// and its number of promotions. The trial at index `reporter` reports `loss`.
fn oracle(
    trials: &mut [(Vec<f64>, TrialStatus, usize)],
    reporter: usize,
    loss: f64,
    halving: Halving,
) {
    let rung = trials[reporter].0.len();
    trials[reporter].0.push(if loss.is_finite() { loss } else { f64::INFINITY });
    trials[reporter].1 = Paused;
    let diverged = |losses: &[f64]| losses.contains(&f64::INFINITY);
    let at_rung = |history: &[f64]| {
        history.get(rung).map(|value| if diverged(history) { f64::INFINITY } else { *value })
    };
    let losses: Vec<f64> = trials.iter().filter_map(|trial| at_rung(&trial.0)).collect();
    let places = 1.max(losses.len() / halving.factor as usize);
    for takes_ties in [false, true] {
        for task in 0..trials.len() {
            let (own, Paused, passed) = &trials[task] else { continue };
            let Some(own) = own.get(rung).filter(|value| value.is_finite() && *passed == rung)
            else {
                continue;
            };
            let better = losses.iter().filter(|other| *other < own).count();
            let equal = losses.iter().filter(|other| *other == own).count();
            let promoted =
                trials.iter().filter(|trial| trial.2 > rung && !diverged(&trial.0)).count();
            if better + equal <= places || takes_ties && better < places && promoted < places {
                (trials[task].1, trials[task].2) = (Active, rung + 1);
            }
        }
    }
    if trials[reporter].1 == Paused && !(halving.pauses && loss.is_finite()) {
        trials[reporter].1 = Stopped;
    }
}

proptest! {
    #[test]
    fn halving_agrees_with_an_oracle(
        (factor, pauses, maximizes) in (2..5u32, any::<bool>(), any::<bool>()),
        reports in prop::collection::vec((0..24u32, prop_oneof![
            4 => -1e3..1e3,
            4 => prop::sample::select(&[-1.0, -0.0, 0.0, 2.0][..]),
            1 => prop::sample::select(&[f64::NAN, f64::INFINITY, f64::NEG_INFINITY][..]),
        ]), 0..150),
    ) {
        let objective = objective(factor, pauses, maximizes);
        let mut search = search(24);
        let mut expected = vec![(Vec::new(), Active, 0); 24];
        for (task, value) in reports {
            let (_, status, passed) = expected[task as usize];
            let report = report(&objective, u64::from(factor).pow(passed as u32), value);
            search.report(&objective, task, &report);
            prop_assert!(search.report(&objective, task, &report).is_empty(), "a repetition");
            if status == Active {
                let loss = if maximizes { -value } else { value };
                oracle(&mut expected, task as usize, loss, objective.halving.unwrap());
            }
            for ((_, trial), (_, status, passed)) in search.trials.iter().zip(&expected) {
                prop_assert_eq!((trial.status, usize::from(trial.passed)), (*status, *passed));
            }
        }
    }
}

#[test]
fn a_flat_metric_promotes_the_usual_share() {
    let objective = objective(3, false, false);
    let mut search = search(30);
    (0..30).for_each(|task| _ = search.report(&objective, task, &report(&objective, 1, 0.1)));
    assert_eq!(search.count(Active), 10);
}

#[test]
fn only_the_highest_rung_of_an_unfinished_trial_decides() {
    let objective = objective(3, false, false);
    let mut search = search(3);
    search.report(&objective, 0, &report(&objective, 1, 0.1));
    search.report(&objective, 1, &report(&objective, 500, 0.2));
    search.report(&objective, 2, &TrialReport { is_finished: true, ..report(&objective, 9, 0.3) });
    assert_eq!(search.trials.iter().map(|(_, trial)| trial.passed).collect::<Vec<_>>(), [1, 6, 3]);
    assert_eq!(search.count(Active), 3);
}

#[test]
fn results_rank_before_stopped_trials_and_those_before_failures() {
    let objective = objective(3, false, false);
    let mut search = search(7);
    let outcomes = [
        (Failed, 9, 0.0),
        (Completed, 9, f64::NAN),
        (Stopped, 1, 0.1),
        (Stopped, 3, 0.2),
        (Completed, 9, 0.9),
        (Completed, 3, 0.8),
    ];
    for (task, (status, step, value)) in (0..).zip(outcomes) {
        search.report(&objective, task, &report(&objective, step, value));
        search.trials.get_mut(&task).unwrap().status = status;
    }
    let order: Vec<_> = search.ranking(&objective).iter().map(|(task, _)| *task).collect();
    assert_eq!(order, [5, 4, 3, 2, 0, 1, 6]);
}
