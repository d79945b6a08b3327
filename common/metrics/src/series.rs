//! The points of one metric.
//!
//! **Invariant:** downsampling only drops points, and never the first, the last, the minimum, the
//! maximum, or the first that is not finite. So parts can be downsampled and merged in any order.

use crate::limits::SERIES_POINTS_MIN;
use minicbor::{Decode, Encode};

/// One reported value.
#[derive(Clone, Copy, Debug, PartialEq, Encode, Decode)]
pub struct Point {
    /// Identifies the point within its series and attempt. Later reports have higher indexes.
    #[n(0)]
    pub index: u64,
    /// The training step.
    #[n(1)]
    pub step: u64,
    /// When it was reported, in milliseconds since 1970.
    #[n(2)]
    pub wall_ms: u64,
    /// May be NaN or infinite.
    #[n(3)]
    pub value: f64,
}

/// The values of one metric in one attempt.
#[derive(Clone, Debug, Default, PartialEq, Encode, Decode)]
pub struct Series {
    /// In the order of their indexes.
    #[n(0)]
    pub points: Vec<Point>,
    /// Whether points were dropped.
    #[n(1)]
    pub is_downsampled: bool,
}

impl Series {
    /// Adds the points that it lacks.
    pub fn merge(&mut self, other: Series) {
        let from = self.points.len().saturating_sub(1);
        self.is_downsampled |= other.is_downsampled;
        self.points.extend(other.points);
        if !self.points[from..].is_sorted_by(|a, b| a.index < b.index) {
            self.points.sort_by_key(|point| point.index);
            self.points.dedup_by_key(|point| point.index);
        }
    }

    /// Keeps at most `points_max` points: both ends, and the extremes of equal ranges of indexes.
    pub fn downsample(&mut self, points_max: usize) {
        let points_max = points_max.max(SERIES_POINTS_MIN);
        let [first, .., last] = self.points[..] else { return };
        if self.points.len() <= points_max {
            return;
        }
        // With powers of two, a later range is made of whole earlier ones.
        let span = last.index.saturating_sub(first.index) / ((points_max as u64 - 2) / 3);
        let shift = u64::BITS - span.leading_zeros();
        let range = |point: &Point| point.index.saturating_sub(first.index).unbounded_shr(shift);
        let mut kept = vec![first, last];
        for points in self.points.chunk_by(|a, b| range(a) == range(b)) {
            let finite = points.iter().filter(|point| point.value.is_finite());
            kept.extend(finite.clone().min_by(|a, b| a.value.total_cmp(&b.value)));
            kept.extend(finite.max_by(|a, b| a.value.total_cmp(&b.value)));
            kept.extend(points.iter().find(|point| !point.value.is_finite()));
        }
        *self = Series::default();
        self.merge(Series { points: kept, is_downsampled: true });
    }
}

/// Joins the attempts of a task into one curve. They are given oldest first. An attempt that
/// resumes at an earlier step replaces the points of its predecessors from that step on.
pub fn drop_superseded<'a>(attempts: impl DoubleEndedIterator<Item = &'a mut Series>) {
    let mut resumed_at = None;
    for series in attempts.rev() {
        series.points.retain(|point| resumed_at.is_none_or(|step| point.step < step));
        resumed_at = series.points.first().map(|point| point.step).or(resumed_at);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::collection::vec;
    use proptest::prelude::*;

    fn series(from: u64, values: &[f64]) -> Series {
        let point =
            |(index, value): (u64, &f64)| Point { index, step: index, wall_ms: 0, value: *value };
        Series { points: (from..).zip(values).map(point).collect(), is_downsampled: false }
    }

    proptest! {
        #[test]
        fn extremes_survive_any_order_of_merging_and_downsampling(
            values in vec(prop_oneof![20 => -1e9..1e9, 1 => Just(f64::NAN)], 1..300),
            order in Just((0..10).chain(0..10).collect::<Vec<usize>>()).prop_shuffle(),
            points_max in 5..40usize,
        ) {
            let mut all = Series::default();
            for part in order {
                let mut part = series(30 * part as u64, values.chunks(30).nth(part).unwrap_or(&[]));
                part.downsample(points_max);
                all.merge(part);
                all.downsample(points_max);
            }
            let kept: Vec<usize> = all.points.iter().map(|point| point.index as usize).collect();
            prop_assert!(kept.len() <= points_max && kept.is_sorted_by(|a, b| a < b));
            prop_assert_eq!(all.is_downsampled, values.len() > points_max);
            let position = |value: Option<f64>| values.iter().position(|one| Some(*one) == value);
            let extremes = [f64::min, f64::max].map(|f| position(values.iter().copied().reduce(f)));
            let ends = [Some(0), Some(values.len() - 1), values.iter().position(|it| it.is_nan())];
            for index in extremes.into_iter().chain(ends).flatten() {
                prop_assert!(kept.contains(&index), "{index} is not in {kept:?}");
            }
        }
    }

    #[test]
    fn a_resumed_attempt_replaces_the_steps_that_it_repeats() {
        let mut attempts =
            [(0, 6), (4, 3), (0, 0), (3, 2)].map(|(from, len)| series(from, &vec![0.0; len]));
        drop_superseded(attempts.iter_mut());
        let steps = attempts.map(|it| it.points.iter().map(|point| point.step).collect::<Vec<_>>());
        assert_eq!(steps, [vec![0, 1, 2], vec![], vec![], vec![3, 4]]);
    }
}
