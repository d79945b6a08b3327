//! Enumerates the points of a finite search space, which is one without floating-point ranges. A
//! *point* is one combination of the parameters' values.

use super::sampler::value_at;
use std::collections::BTreeSet;
use yard_common::limits::SEARCH_TRIALS_MAX;
use yard_common::spec::search::{Distribution, Parameter, Space};

/// The most points that one scan checks. That is enough to skip the points of all trials of a
/// search, and to find as many unused ones. The limit is needed because, if lists of choices repeat
/// a value, billions of indexes may map to the same few points.
const SCANNED_POINTS_MAX: usize = 2 * SEARCH_TRIALS_MAX as usize;

/// The value of each parameter.
pub(crate) type Point = Vec<Box<str>>;

/// The number of points, saturating at `u32::MAX`; `None` if the space is not finite.
pub(crate) fn point_count(space: &Space) -> Option<u32> {
    space.iter().try_fold(1u32, |count, param| {
        Some(count.saturating_mul(value_count(&param.distribution)?))
    })
}

/// The point at `index` in the enumeration of all points, where the last parameter changes fastest.
pub(super) fn point_at(space: &Space, mut index: u32) -> Point {
    let mut values = Vec::new();
    for Parameter { distribution, .. } in space.iter().rev() {
        let value_count = value_count(distribution).unwrap_or(1);
        let value_index = index % value_count;
        // `value_at` takes a position from 0 to 1, a range in which each value has an equal slice.
        let slice_center = (f64::from(value_index) + 0.5) / f64::from(value_count);
        values.push(match log_integer_bounds(distribution) {
            Some((low, _)) => (low + i64::from(value_index)).to_string().into(),
            None => value_at(distribution, slice_center),
        });
        index /= value_count;
    }
    values.reverse();
    values
}

/// The points that are not among `used_points`; none if the space is not finite. The order begins
/// at the index `start`, wraps around, and stops after `SCANNED_POINTS_MAX` indexes.
pub(crate) fn unused_points(
    space: &Space,
    used_points: &BTreeSet<Point>,
    start: u32,
) -> impl Iterator<Item = Point> {
    let point_count = point_count(space).unwrap_or(0);
    let start = start.checked_rem(point_count).unwrap_or(0);
    let points = (start..point_count).chain(0..start).map(move |index| point_at(space, index));
    points.take(SCANNED_POINTS_MAX).filter(move |point| !used_points.contains(point))
}

fn value_count(distribution: &Distribution) -> Option<u32> {
    match log_integer_bounds(distribution) {
        Some((low, high)) => Some(u32::try_from(high - low + 1).unwrap_or(u32::MAX)),
        None => distribution.grid_size(),
    }
}

/// The inclusive bounds of a range of log-uniform integers; `None` for any other distribution. Such
/// a range is finite, but has no `grid_size`, because a grid search cannot use it.
fn log_integer_bounds(distribution: &Distribution) -> Option<(i64, i64)> {
    let Distribution::Range { low, high, is_log: true, is_integer: true } = distribution else {
        return None;
    };
    Some((low.get() as i64, high.get() as i64))
}
