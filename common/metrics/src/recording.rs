//! All metrics of one attempt on one node.
//!
//! A node sends numbered batches, each of which is a small [`Recording`]. Merging is idempotent and
//! independent of the order, so a batch may arrive twice, late, or as part of a larger one.

use crate::SYSTEM_PREFIX;
use crate::limits::{
    BATCH_RANGES_MAX, METRIC_NAME_BYTES_MAX, PACKAGE_NAMES_MAX, RECORDING_POINTS_MAX, SERIES_MAX,
    SERIES_POINTS_MAX, WARNING_BYTES_MAX, WARNINGS_MAX,
};
use crate::report::Report;
use crate::series::{Point, Series};
use minicbor::{Decode, Encode};
use std::collections::BTreeMap;
use std::ops::Range;

/// Identifies a series within an attempt.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct SeriesKey {
    /// The metric.
    #[n(0)]
    pub name: String,
    /// The rank that reports it.
    #[n(1)]
    pub rank: u32,
}

/// The content of some batches.
#[derive(Clone, Debug, Default, PartialEq, Encode, Decode)]
pub struct Recording {
    /// Their numbers, as sorted ranges that do not touch.
    #[n(0)]
    pub batches: Vec<Range<u64>>,
    /// Their points.
    #[n(1)]
    pub series: BTreeMap<SeriesKey, Series>,
    /// The step at which the training will finish.
    #[n(2)]
    pub total_steps: Option<u64>,
    /// Explanations of values that were not recorded.
    #[n(3)]
    pub warnings: Vec<String>,
    /// The job's installed Python packages, as `name-version`.
    #[n(4)]
    pub packages: Vec<String>,
}

impl Recording {
    /// Decodes one, and applies the limits to it. None: the bytes are invalid.
    #[must_use]
    pub fn from_bytes(bytes: &[u8]) -> Option<Recording> {
        let mut checked = Recording::default();
        checked.merge(minicbor::decode(bytes).ok()?);
        Some(checked)
    }

    /// Its stored form.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        minicbor::to_vec(self).expect("writing to memory does not fail")
    }

    /// Whether it includes all batches of another one.
    #[must_use]
    pub fn covers(&self, other: &Recording) -> bool {
        let has = |one: &Range<u64>| {
            self.batches.iter().any(|own| own.start <= one.start && one.end <= own.end)
        };
        other.batches.iter().all(has)
    }

    /// Adds the batches of another one.
    pub fn merge(&mut self, other: Recording) {
        let end = |of: &Recording| of.batches.last().map(|range| range.end);
        self.total_steps = if end(&other) >= end(self) {
            other.total_steps.or(self.total_steps)
        } else {
            self.total_steps.or(other.total_steps)
        };
        self.add_batches(other.batches);
        for (key, series) in other.series {
            let fits = self.series.len() < SERIES_MAX || self.series.contains_key(&key);
            if fits && key.name.len() <= METRIC_NAME_BYTES_MAX {
                self.series.entry(key).or_default().merge(series);
            }
        }
        other.warnings.iter().for_each(|warning| _ = self.warn(warning));
        if self.packages.is_empty() {
            self.packages = other.packages;
            self.packages.truncate(PACKAGE_NAMES_MAX);
        }
    }

    /// Marks batches as included.
    pub fn add_batches(&mut self, ranges: impl IntoIterator<Item = Range<u64>>) {
        self.batches.extend(ranges);
        self.batches.sort_by_key(|range| range.start);
        let mut excess = self.batches.len().saturating_sub(BATCH_RANGES_MAX);
        self.batches.dedup_by(|next, kept| {
            let joins = next.start <= kept.end || excess > 0;
            if joins {
                (kept.end, excess) = (kept.end.max(next.end), excess.saturating_sub(1));
            }
            joins
        });
    }

    /// Downsamples each series to `points_max` points, and further if all together have too many.
    pub fn downsample(&mut self, points_max: usize) {
        let mut by_size: Vec<&mut Series> = self.series.values_mut().collect();
        by_size.sort_by_key(|series| series.points.len());
        let mut budget = RECORDING_POINTS_MAX;
        for (remaining, series) in (1..=by_size.len()).rev().zip(by_size) {
            let share = points_max.min(budget / remaining).min(series.points.len());
            series.downsample(share);
            budget -= share;
        }
    }

    /// Keeps only the last point of each series.
    pub fn keep_last(&mut self) {
        for series in self.series.values_mut() {
            series.points.drain(..series.points.len().saturating_sub(1));
        }
    }

    /// Adds a warning. Returns whether it is new, and within the limit.
    fn warn(&mut self, text: &str) -> bool {
        let text = text[..text.floor_char_boundary(WARNING_BYTES_MAX)].to_string();
        let is_new = self.warnings.len() < WARNINGS_MAX && !self.warnings.contains(&text);
        self.warnings.extend(is_new.then_some(text));
        is_new
    }
}

/// Turns the reports of one attempt into batches.
#[derive(Debug, Default)]
pub struct Recorder {
    default_rank: u32,
    first_step: u64,
    last: BTreeMap<SeriesKey, Point>,
    /// The next batch. It repeats all warnings.
    batch: Recording,
    batch_number: u64,
    batch_points: usize,
    has_changes: bool,
}

impl Recorder {
    /// Reports without a rank belong to `default_rank`. Without a step, they count from
    /// `first_step`.
    #[must_use]
    pub fn new(default_rank: u32, first_step: u64, packages: Vec<String>) -> Recorder {
        let has_changes = !packages.is_empty();
        let batch = Recording { packages, ..Recording::default() };
        Recorder { default_rank, first_step, batch, has_changes, ..Recorder::default() }
    }

    /// Records the valid values of a report. Returns the problems of the others.
    pub fn record(&mut self, report: Report, wall_ms: u64) -> Vec<String> {
        let mut problems = report.problems;
        let rank = report.rank.unwrap_or(self.default_rank);
        let wall_ms = report.wall_ms.unwrap_or(wall_ms);
        self.batch.total_steps = report.total_steps.or(self.batch.total_steps);
        self.has_changes |= !report.values.is_empty() || report.total_steps.is_some();
        for (name, value) in report.values {
            let key = SeriesKey { name, rank };
            let last = self.last.get(&key);
            if let Some(problem) = last.is_none().then(|| self.check_new(&key.name)).flatten() {
                problems.push(problem);
                continue;
            }
            let next_step = last.map_or(self.first_step, |last| last.step.saturating_add(1));
            let index = last.map_or(0, |last| last.index + 1);
            let point = Point { index, step: report.step.unwrap_or(next_step), wall_ms, value };
            self.last.insert(key.clone(), point);
            self.batch.series.entry(key).or_default().points.push(point);
            self.batch_points += 1;
        }
        if self.batch_points > RECORDING_POINTS_MAX {
            self.batch.downsample(SERIES_POINTS_MAX);
            self.batch_points = 0;
        }
        problems
    }

    /// Records a warning. Returns whether it is new, and within the limit.
    pub fn warn(&mut self, text: &str) -> bool {
        let is_new = self.batch.warn(text);
        self.has_changes |= is_new;
        is_new
    }

    /// The last value of a metric from a rank.
    #[must_use]
    pub fn latest(&self, name: &str, rank: u32) -> Option<Point> {
        self.last.get(&SeriesKey { name: name.into(), rank }).copied()
    }

    /// Whether there is a batch to take.
    #[must_use]
    pub fn has_changes(&self) -> bool {
        self.has_changes
    }

    /// Everything since the previous batch.
    pub fn take_batch(&mut self) -> Recording {
        let mut batch = std::mem::take(&mut self.batch);
        self.batch.warnings.clone_from(&batch.warnings);
        batch.downsample(SERIES_POINTS_MAX);
        batch.batches.push(self.batch_number..self.batch_number + 1);
        (self.batch_number, self.batch_points, self.has_changes) =
            (self.batch_number + 1, 0, false);
        batch
    }

    fn check_new(&self, name: &str) -> Option<String> {
        let rule = if name.is_empty() || name.len() > METRIC_NAME_BYTES_MAX {
            format!("use a name of 1 to {METRIC_NAME_BYTES_MAX} bytes")
        } else if name.contains(char::is_control)
            || name.trim_start().starts_with(['=', '+', '-', '@'])
        {
            // A spreadsheet would evaluate such a name in a CSV file.
            "use a name without control characters that does not start with =, +, - or @".into()
        } else if name.starts_with(SYSTEM_PREFIX) {
            format!("the prefix {SYSTEM_PREFIX} is reserved; use another name")
        } else if self.last.len() >= SERIES_MAX {
            format!(
                "the attempt already has {SERIES_MAX} series on this node; report fewer metrics"
            )
        } else {
            return None;
        };
        Some(format!("cannot record {}: {rule}", crate::report::excerpt(name)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(name: &str, step: Option<u64>) -> Report {
        Report { values: vec![(name.into(), 1.0)], step, ..Report::default() }
    }

    #[test]
    fn batches_may_arrive_twice_and_in_any_order() {
        let mut recorder = Recorder::new(0, 50, Vec::new());
        let batches = [None, Some(70), None].map(|step| {
            recorder.record(report("loss", step), 0);
            recorder.take_batch()
        });
        let mut all = Recording::default();
        for (at, is_known) in [(2, false), (0, false), (2, true), (1, false), (0, true)] {
            assert_eq!(all.covers(&batches[at]), is_known);
            all.merge(Recording::from_bytes(&batches[at].to_bytes()).unwrap());
        }
        let steps: Vec<u64> =
            all.series.values().flat_map(|it| &it.points).map(|it| it.step).collect();
        assert_eq!((steps, all.batches.len()), (vec![50, 70, 71], 1));
    }

    #[test]
    fn names_series_and_points_are_limited() {
        let mut recorder = Recorder::default();
        for bad in ["", "=1+1", "a\nb", "system/cpus", &"x".repeat(METRIC_NAME_BYTES_MAX + 1)] {
            assert_eq!(recorder.record(report(bad, None), 0).len(), 1, "{bad}");
        }
        for at in 0..70 * SERIES_MAX {
            assert!(recorder.record(report(&format!("m{}", at % SERIES_MAX), None), 0).is_empty());
        }
        assert!(recorder.record(report("more", None), 0)[0].contains("already has 1000 series"));
        let batch = recorder.take_batch();
        assert!(
            batch.series.values().map(|it| it.points.len()).sum::<usize>() <= RECORDING_POINTS_MAX
        );
    }
}
