//! Samples the parameters of trials: on a grid, at random, or by TPE, the tree-structured Parzen
//! estimator (Bergstra et al., "Algorithms for Hyper-Parameter Optimization", 2011). Random
//! sampling is reproducible: a value is computed from the seed, the trial's index and the
//! parameter. In a finite space it also depends on the earlier trials, since a trial that would
//! repeat one of them is resampled.
//!
//! A parameter's *sampling interval* is its range, on a logarithmic scale for a `log` range, or the
//! indexes of its choices. A value's *fraction* says how far into that interval it is, from 0 at
//! the start to 1 at the end.

use super::finite_space::{self, Point};
use rand::rngs::Xoshiro256PlusPlus;
use rand::{Rng, SeedableRng};
use std::collections::BTreeSet;
use tpe::TpeOptimizer;
use yard_common::id::{JobId, TaskIndex};
use yard_common::spec::search::{Distribution, Method, Parameter, Search};
use yard_core::search::{SampledParameters, Trial, TrialStatus};

/// The number of trial results that TPE needs. With fewer, values are sampled at random.
const TPE_RESULTS_MIN: usize = 10;
/// How many times values are sampled again, at random, if they repeat an earlier trial.
const RESAMPLES_MAX: u32 = 16;

/// Samples the parameters of the trials with the indexes `tasks`. `ranking` has the earlier trials,
/// best first.
pub(super) fn sample_trials(
    search: &Search,
    mut ranking: Vec<Trial>,
    tasks: &[TaskIndex],
) -> Vec<SampledParameters> {
    let is_finite = finite_space::point_count(&search.params).is_some();
    let mut used_points: BTreeSet<Point> =
        ranking.iter().map(|trial| trial.parameter_values.clone()).collect();
    let sample_trial = |&task: &TaskIndex| {
        let values = match search.sampling_method() {
            Method::Grid => finite_space::point_at(&search.params, task),
            Method::Random => {
                let resample_count = 0;
                let point = sample_parameters(search, &[], task, resample_count);
                if is_finite { avoid_repetition(search, &used_points, task, point) } else { point }
            }
            Method::Tpe => {
                avoid_repetition(search, &used_points, task, sample_by_tpe(search, &ranking, task))
            }
        };
        used_points.insert(values.clone());
        // Rank the new trial last until it has a result, which steers concurrent trials away from
        // its values.
        let placeholder_job = JobId(0);
        ranking.push(Trial::new(placeholder_job, values.clone()));
        SampledParameters { task, parameter_values: values }
    };
    tasks.iter().map(sample_trial).collect()
}

/// Samples by TPE, or at random while too few trials have results.
fn sample_by_tpe(search: &Search, ranking: &[Trial], task: TaskIndex) -> Vec<Box<str>> {
    let is_evaluated = |trial: &&Trial| {
        trial.last_observation.is_some()
            && (trial.status != TrialStatus::Active || trial.rungs_passed > 0)
    };
    let has_enough_results = ranking.iter().filter(is_evaluated).count() >= TPE_RESULTS_MIN;
    let tpe_ranking = if has_enough_results { ranking } else { &[] };
    let resample_count = 0;
    sample_parameters(search, tpe_ranking, task, resample_count)
}

/// Returns `point` if no trial has used it, and otherwise a random unused point. If no unused point
/// is found, returns `point` nevertheless.
fn avoid_repetition(
    search: &Search,
    used_points: &BTreeSet<Point>,
    task: TaskIndex,
    point: Point,
) -> Point {
    if !used_points.contains(&point) {
        return point;
    }
    let mut resamples = (1..=RESAMPLES_MAX)
        .map(|resample_count| sample_parameters(search, &[], task, resample_count));
    let scan_for_unused_point = || {
        let seed = u64::from(search.seed.get()) << 32 | u64::from(task);
        let start = Xoshiro256PlusPlus::seed_from_u64(seed).next_u32();
        finite_space::unused_points(&search.params, used_points, start).next()
    };
    let unused_resample = resamples.find(|resample| !used_points.contains(resample));
    unused_resample.or_else(scan_for_unused_point).unwrap_or(point)
}

/// Samples all parameters by TPE, or uniformly if the ranking is empty. Each `resample_count` gives
/// different random values.
fn sample_parameters(
    search: &Search,
    ranking: &[Trial],
    task: TaskIndex,
    resample_count: u32,
) -> Vec<Box<str>> {
    let sample_parameter = |(index, Parameter { name, distribution, .. }): (usize, &Parameter)| {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(0);
        for seed_part in
            [search.seed.get(), task, resample_count].into_iter().chain(name.bytes().map(u32::from))
        {
            rng = Xoshiro256PlusPlus::seed_from_u64(rng.next_u64() ^ u64::from(seed_part));
        }
        // The top 53 bits give a uniform `f64` in [0, 1).
        let uniform = (rng.next_u64() >> 11) as f64 / (1u64 << 53) as f64;
        let earlier_fractions: Vec<_> = ranking
            .iter()
            .filter_map(|trial| fraction_of(distribution, trial.parameter_values.get(index)?))
            .collect();
        value_at(
            distribution,
            best_fraction(distribution, &earlier_fractions, &mut rng).unwrap_or(uniform),
        )
    };
    search.params.iter().enumerate().map(sample_parameter).collect()
}

/// The most promising fraction, given the fractions of earlier trials from best to worst. Returns
/// `None` if there are none.
fn best_fraction(
    distribution: &Distribution,
    earlier_fractions: &[f64],
    rng: &mut impl Rng,
) -> Option<f64> {
    if earlier_fractions.is_empty() {
        return None;
    }
    // The optimizer samples from `0..width`. For a list of choices, it returns an index; adding
    // `offset` gives the center of that choice's cell, `index..index + 1`.
    let (estimator, width, offset) = match distribution {
        Distribution::Choice(values) => (tpe::histogram_estimator(), values.len() as f64, 0.5),
        Distribution::Range { .. } => (tpe::parzen_estimator(), 1.0, 0.0),
    };
    let mut optimizer = TpeOptimizer::new(estimator, tpe::range(0.0, width).ok()?);
    for (place_in_ranking, fraction) in (0..).zip(earlier_fractions) {
        // Skip a fraction that the optimizer rejects as out of range. That can happen if this
        // search extends an earlier search that had a different range.
        let _ = optimizer.tell(fraction * width, f64::from(place_in_ranking));
    }
    Some((optimizer.ask(rng).ok()? + offset) / width)
}

/// The ends of the sampling interval. Each integer or choice gets a cell of width 1, before any
/// logarithm is taken.
fn sampling_interval(distribution: &Distribution) -> [f64; 2] {
    match *distribution {
        Distribution::Choice(ref values) => [0.0, values.len() as f64],
        Distribution::Range { low, high, is_log, is_integer } => {
            let margin = if is_integer { 0.5 } else { 0.0 };
            [low.get() - margin, high.get() + margin].map(|end| if is_log { end.ln() } else { end })
        }
    }
}

/// The parameter value at this fraction of the sampling interval.
pub(super) fn value_at(distribution: &Distribution, fraction: f64) -> Box<str> {
    let [start, end] = sampling_interval(distribution);
    let coordinate = start + fraction * (end - start);
    match *distribution {
        Distribution::Choice(ref values) => {
            values[(coordinate as usize).min(values.len() - 1)].as_str().into()
        }
        Distribution::Range { low, high, is_log, is_integer } => {
            let value = if is_log { coordinate.exp() } else { coordinate };
            let low = low.get();
            let high = high.get();
            if is_integer {
                return (value.round().clamp(low, high) as i64).to_string().into();
            }
            // Four significant digits (three decimals in scientific notation) are readable, and
            // hide platform differences in the last bits of `exp`. A narrow range needs more.
            let decimals = 3 + (high.abs().max(low.abs()) / (high - low)).log10() as usize;
            let rounded: f64 = format!("{value:.decimals$e}").parse().unwrap_or(value);
            format!("{:?}", rounded.clamp(low, high)).into()
        }
    }
}

/// The fraction of a parameter value: the inverse of `value_at`.
fn fraction_of(distribution: &Distribution, value: &str) -> Option<f64> {
    let coordinate = match distribution {
        Distribution::Choice(values) => {
            values.iter().position(|choice| choice.as_str() == value)? as f64 + 0.5
        }
        Distribution::Range { is_log: true, .. } => value.parse::<f64>().ok()?.ln(),
        Distribution::Range { is_log: false, .. } => value.parse().ok()?,
    };
    let [start, end] = sampling_interval(distribution);
    // The last factor keeps the fraction below 1, since the optimizer's range excludes its end.
    Some((coordinate - start) / (end - start) * (1.0 - f64::EPSILON))
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_common::spec::JobSpec;
    use yard_core::search::{MetricObservation, Score};

    fn parse_search(fields: &str) -> Search {
        let yaml = format!("command: a\nsearch: {{metric: loss, goal: min, {fields}}}");
        JobSpec::from_yaml(&yaml).unwrap().search.clone().unwrap()
    }

    /// The values of each trial of a search, joined by spaces.
    fn trial_values(fields: &str) -> Vec<String> {
        let search = parse_search(fields);
        let trials = sample_trials(&search, Vec::new(), &Vec::from_iter(0..search.trial_count()));
        trials.iter().map(|trial| trial.parameter_values.join(" ")).collect()
    }

    #[test]
    fn a_grid_has_every_combination() {
        assert_eq!(
            trial_values("a: [x, z], b: -1..1"),
            ["x -1", "x 0", "x 1", "z -1", "z 0", "z 1"]
        );
    }

    #[test]
    fn a_seed_gives_the_same_values_in_every_version() {
        let fields = "lr: log 1e-5..1e-1, samples: 3, seed: 7";
        assert_eq!(trial_values(fields), ["0.004855", "8.89e-5", "0.0001922"]);
        // Adding a parameter does not change the values of the others.
        assert_eq!(
            trial_values(&format!("a: [x], {fields}"))[2],
            format!("x {}", trial_values(fields)[2])
        );
        // Appending a digit changes the seed from 7 to 70.
        assert_ne!(trial_values(&format!("{fields}0")), trial_values(fields));
    }

    #[test]
    fn a_finite_space_is_sampled_without_replacement() {
        for (space, point_count) in
            [("a: [1, 2, 3], b: [p, q, r], c: 1..4", 36), ("a: log 1..90", 90)]
        {
            for method in ["random", "tpe"] {
                let values = trial_values(&format!(
                    "{space}, method: {method}, samples: {}",
                    point_count + 2
                ));
                assert_eq!(
                    BTreeSet::from_iter(&values[..point_count]).len(),
                    point_count,
                    "{space}"
                );
                assert_eq!(BTreeSet::from_iter(&values).len(), point_count, "{space}");
            }
        }
    }

    #[test]
    fn a_space_of_repeated_values_is_not_scanned_to_its_end() {
        let list = format!("[{}]", ["1"; 256].join(", "));
        let fields = format!("a: {list}, b: {list}, c: {list}, d: {list}, samples: 2");
        assert_eq!(trial_values(&fields), ["1 1 1 1", "1 1 1 1"]);
    }

    #[test]
    fn samples_follow_their_distributions() {
        for (range, low, first_quartile, high) in [
            ("log 1e-5..1e-1", 1e-5, 1e-4, 0.1),
            ("-1.0..1", -1.0, -0.5, 1.0),
            ("0.99990..0.99994", 0.9999, 0.99991, 0.99994),
            ("1..4", 1.0, 1.0, 4.0),
            ("log 100..1600", 100.0, 200.0, 1600.0),
            ("[1, 2, 3, 4]", 1.0, 1.0, 4.0),
        ] {
            // The parameter `z` makes the space infinite, so that values of `x` may repeat.
            let values: Vec<f64> = trial_values(&format!("x: {range}, z: 0.0..1, samples: 2000"))
                .iter()
                .map(|text| text.split(' ').next().unwrap().parse().unwrap())
                .collect();
            assert!(values.iter().all(|value| (low..=high).contains(value)), "{range}");
            let count_below_quartile =
                values.iter().filter(|value| **value <= first_quartile).count();
            // About a quarter of the 2,000 samples.
            assert!((440..560).contains(&count_below_quartile), "{range}: {count_below_quartile}");
        }
    }

    #[test]
    fn tpe_beats_random_search_and_repeats_no_trial() {
        let best_loss = |method, seed| {
            let search = parse_search(&format!(
                "a: log 1e-6..1, b: 0..40, c: [0, 1, 2], samples: 60, method: {method}, \
                 seed: {seed}"
            ));
            let mut ranking = Vec::new();
            let loss_of = |trial: &Trial| trial.last_observation.unwrap().score.to_f64();
            for task in 0..60 {
                let values =
                    sample_trials(&search, ranking.clone(), &[task]).remove(0).parameter_values;
                let [a, b, c] = [0, 1, 2].map(|index| values[index].parse::<f64>().unwrap());
                let score = Score::new((a.log10() + 2.0).powi(2) + (b / 5.0 - 6.0).powi(2) + c);
                let status = TrialStatus::Completed;
                let last_observation = Some(MetricObservation { step: 0, score });
                ranking.push(Trial { status, last_observation, ..Trial::new(JobId(0), values) });
                ranking.sort_by(|a, b| loss_of(a).total_cmp(&loss_of(b)));
            }
            loss_of(&ranking[0])
        };
        let [tpe_loss, random_loss] = ["tpe", "random"]
            .map(|method| (0..20).map(|seed| best_loss(method, seed)).sum::<f64>());
        assert!(tpe_loss < random_loss / 2.0, "{tpe_loss} against {random_loss}");
        assert_eq!(
            BTreeSet::from_iter(trial_values("a: 1..40, samples: 20, method: tpe")).len(),
            20
        );
    }
}
