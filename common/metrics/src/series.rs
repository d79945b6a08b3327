//! The points of one metric.
//!
//! **Invariant:** downsampling only drops points. It keeps the first, the last, the minimum, the
//! maximum, and the first non-finite point, so these survive any order of downsampling and merging.

use crate::limits::SERIES_POINTS_MIN;
use minicbor::{Decode, Encode};
use std::collections::BTreeSet;

/// One reported value.
#[derive(Clone, Copy, Debug, PartialEq, Encode, Decode)]
pub struct Point {
    /// Identifies the point within its series and attempt. Later reports have higher indexes.
    #[n(0)]
    pub index: u64,
    /// The training step.
    #[n(1)]
    pub step: u64,
    /// When the value was reported, in milliseconds since the Unix epoch.
    #[n(2)]
    pub wall_ms: u64,
    /// The value, which may be NaN or infinite.
    #[n(3)]
    pub value: f64,
}

/// The values of one metric in one attempt.
#[derive(Clone, Debug, Default, PartialEq, Encode, Decode)]
pub struct Series {
    /// The points, sorted by index.
    #[n(0)]
    pub points: Vec<Point>,
    /// Whether points were dropped.
    #[n(1)]
    pub is_downsampled: bool,
}

impl Series {
    /// Adds the points of `other` that this series lacks.
    pub fn merge(&mut self, other: Series) {
        // The existing points are already sorted. To find out whether a sort is needed, check only
        // the order of the last existing point and the new points.
        let last_existing_position = self.points.len().saturating_sub(1);
        self.is_downsampled |= other.is_downsampled;
        self.points.extend(other.points);
        if !self.points[last_existing_position..].is_sorted_by(|a, b| a.index < b.index) {
            self.points.sort_by_key(|point| point.index);
            self.points.dedup_by_key(|point| point.index);
        }
    }

    /// Keeps at most `points_max` points; a limit below `SERIES_POINTS_MIN` is raised to that.
    /// The points kept are the first, the last, and the extremes and the first non-finite point of
    /// each *bucket*. Buckets are index ranges of equal width.
    pub fn downsample(&mut self, points_max: usize) {
        let points_max = points_max.max(SERIES_POINTS_MIN);
        let [first, .., last] = self.points[..] else { return };
        if self.points.len() <= points_max {
            return;
        }
        // Two points are reserved for the first and the last. Each bucket keeps up to three: its
        // minimum, its maximum and its first non-finite point.
        let reserved_point_count = 2;
        let points_per_bucket_max = 3;
        let bucket_count = (points_max as u64 - reserved_point_count) / points_per_bucket_max;
        let width_min = last.index.saturating_sub(first.index) / bucket_count;
        // The width is a power of two, so each bucket of a later call is a union of this call's
        // buckets.
        let width_log2 = u64::BITS - width_min.leading_zeros();
        let bucket_of =
            |point: &Point| point.index.saturating_sub(first.index).unbounded_shr(width_log2);
        let mut kept_points = vec![first, last];
        for bucket in self.points.chunk_by(|a, b| bucket_of(a) == bucket_of(b)) {
            let finite_points = bucket.iter().filter(|point| point.value.is_finite());
            kept_points.extend(finite_points.clone().min_by(|a, b| a.value.total_cmp(&b.value)));
            kept_points.extend(finite_points.max_by(|a, b| a.value.total_cmp(&b.value)));
            kept_points.extend(bucket.iter().find(|point| !point.value.is_finite()));
        }
        *self = Series::default();
        self.merge(Series { points: kept_points, is_downsampled: true });
    }
}

/// The series of one attempt, with the step at which the attempt has resumed.
#[derive(Clone, Debug, PartialEq)]
pub struct AttemptSeries {
    /// The points.
    pub series: Series,
    /// The step of the checkpoint from which the attempt resumed; `None` if there was no such
    /// checkpoint, or the cluster does not know its step.
    pub resume_step: Option<u64>,
}

/// Trims the series of a task's attempts, given oldest first, so that together they form one curve.
///
/// A program may measure a *baseline* before it resumes. So an attempt's leading points at step 0,
/// or before its resume step, replace only the points of the same steps. If its first point after
/// the baseline is at step N, the points of earlier attempts from step N on are dropped.
pub fn drop_superseded<'a>(attempts: impl DoubleEndedIterator<Item = &'a mut AttemptSeries>) {
    let mut first_repeated_step = None;
    let mut baseline_steps = BTreeSet::new();
    for AttemptSeries { series, resume_step } in attempts.rev() {
        series.points.retain(|point| {
            first_repeated_step.is_none_or(|step| point.step < step)
                && !baseline_steps.contains(&point.step)
        });
        let first_step_after_baseline = resume_step.unwrap_or(0).max(1);
        for point in &series.points {
            if point.step >= first_step_after_baseline {
                first_repeated_step = Some(point.step);
                break;
            }
            baseline_steps.insert(point.step);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::collection::vec;
    use proptest::prelude::*;

    fn series(first_index: u64, values: &[f64]) -> Series {
        let point =
            |(index, value): (u64, &f64)| Point { index, step: index, wall_ms: 0, value: *value };
        Series { points: (first_index..).zip(values).map(point).collect(), is_downsampled: false }
    }

    proptest! {
        #[test]
        fn extremes_survive_any_order_of_merging_and_downsampling(
            values in vec(prop_oneof![20 => -1e9..1e9, 1 => Just(f64::NAN)], 1..300),
            part_order in Just((0..10).chain(0..10).collect::<Vec<usize>>()).prop_shuffle(),
            points_max in 5..40usize,
        ) {
            const POINTS_PER_PART: usize = 30;
            let mut merged = Series::default();
            for part_index in part_order {
                let part_values = values.chunks(POINTS_PER_PART).nth(part_index).unwrap_or(&[]);
                let mut part = series((POINTS_PER_PART * part_index) as u64, part_values);
                part.downsample(points_max);
                merged.merge(part);
                merged.downsample(points_max);
            }
            let kept_indexes: Vec<usize> =
                merged.points.iter().map(|point| point.index as usize).collect();
            prop_assert!(kept_indexes.len() <= points_max);
            prop_assert!(kept_indexes.is_sorted_by(|a, b| a < b));
            prop_assert_eq!(merged.is_downsampled, values.len() > points_max);
            let index_of =
                |target: Option<f64>| values.iter().position(|value| Some(*value) == target);
            let required_indexes = [
                index_of(values.iter().copied().reduce(f64::min)),
                index_of(values.iter().copied().reduce(f64::max)),
                Some(0),
                Some(values.len() - 1),
                values.iter().position(|value| value.is_nan()),
            ];
            for index in required_indexes.into_iter().flatten() {
                prop_assert!(kept_indexes.contains(&index), "{index} is not in {kept_indexes:?}");
            }
        }
    }

    /// The steps that remain of each attempt, given its resume step and its reported steps.
    fn remaining_steps(attempts: &[(Option<u64>, &[u64])]) -> Vec<Vec<u64>> {
        let to_attempt = |&(resume_step, steps): &(Option<u64>, &[u64])| {
            let point = |(index, &step): (u64, &u64)| Point { index, step, wall_ms: 0, value: 0.0 };
            let points = (0..).zip(steps).map(point).collect();
            AttemptSeries { series: Series { points, is_downsampled: false }, resume_step }
        };
        let mut attempts: Vec<_> = attempts.iter().map(to_attempt).collect();
        drop_superseded(attempts.iter_mut());
        let steps_of = |attempt: &AttemptSeries| {
            attempt.series.points.iter().map(|point| point.step).collect()
        };
        attempts.iter().map(steps_of).collect()
    }

    #[test]
    fn a_resumed_attempt_replaces_the_steps_that_it_repeats() {
        let steps = remaining_steps(&[
            (None, &[0, 1, 2, 3, 4, 5]),
            (None, &[4, 5, 6]),
            (None, &[]),
            (None, &[3, 4]),
        ]);
        assert_eq!(steps, [vec![0, 1, 2], vec![], vec![], vec![3, 4]]);
        assert_eq!(remaining_steps(&[(None, &[0, 1, 2]), (None, &[0, 1])]), [vec![], vec![0, 1]]);
    }

    #[test]
    fn a_baseline_before_resuming_keeps_the_earlier_curve() {
        let steps = remaining_steps(&[(None, &[0, 100, 200, 300]), (None, &[0, 400])]);
        assert_eq!(steps, [vec![100, 200, 300], vec![0, 400]]);
        let steps = remaining_steps(&[(None, &[1, 100, 200, 300]), (Some(200), &[1, 250])]);
        assert_eq!(steps, [vec![100, 200], vec![1, 250]]);
    }
}
