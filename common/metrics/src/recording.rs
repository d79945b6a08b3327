//! All metrics of one attempt on one node.
//!
//! A node sends its metrics in numbered *batches* (unrelated to batch scoring), each of which is a
//! small [`Recording`]. Merging is idempotent and independent of the order, so a batch may arrive
//! twice, late, or as part of a merged recording.

use crate::SYSTEM_PREFIX;
use crate::limits::{
    BATCH_RANGES_MAX, METRIC_NAME_BYTES_MAX, PACKAGE_NAMES_MAX, RECORDING_POINTS_MAX, SERIES_MAX,
    SERIES_POINTS_MAX, WARNING_BYTES_MAX, WARNINGS_MAX,
};
use crate::report::{QUOTED_INPUT_SEPARATOR, Report};
use crate::series::{Point, Series};
use crate::steps::{StepTime, StepTimer, StepTimes};
use minicbor::{Decode, Encode};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// Identifies a series within an attempt.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct SeriesKey {
    /// The metric's name.
    #[n(0)]
    pub name: String,
    /// The rank that reports the metric.
    #[n(1)]
    pub rank: u32,
}

/// The merged content of one or more batches.
#[derive(Clone, Debug, Default, PartialEq, Encode, Decode)]
pub struct Recording {
    /// The numbers of the included batches, as sorted ranges that neither touch nor overlap.
    #[n(0)]
    pub batch_numbers: Vec<Range<u64>>,
    /// The points of each metric and rank.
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
    /// The step of the checkpoint from which the attempt has resumed.
    #[n(5)]
    pub resume_step: Option<u64>,
    /// The times of the attempt's first and last step, and of its saves.
    #[n(6)]
    pub step_times: Option<StepTimes>,
    /// The names of the metrics whose steps the job has not numbered; `None` if there are none.
    #[n(7)]
    pub unnumbered_names: Option<BTreeSet<String>>,
    /// The renames of series, by their position in the attempt; `None` if there are none.
    #[n(8)]
    pub renames: Option<BTreeMap<u32, Rename>>,
}

/// Moves points to another series, in whichever batch they arrive.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Rename {
    #[n(0)]
    old_key: SeriesKey,
    /// The indexes of the points. Another series may use the old name afterwards.
    #[n(1)]
    indexes: Range<u64>,
    #[n(2)]
    new_name: String,
}

impl Recording {
    /// Decodes a recording, and applies the limits to it. Returns `None` if the bytes are invalid.
    #[must_use]
    pub fn from_bytes(bytes: &[u8]) -> Option<Recording> {
        let mut recording = Recording::default();
        recording.merge(minicbor::decode(bytes).ok()?);
        Some(recording)
    }

    /// Encodes the recording as CBOR.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        minicbor::to_vec(self).expect("writing to memory does not fail")
    }

    /// Whether this recording includes all batches of `other`.
    #[must_use]
    pub fn covers(&self, other: &Recording) -> bool {
        let is_included = |other_range: &Range<u64>| {
            self.batch_numbers
                .iter()
                .any(|range| range.start <= other_range.start && other_range.end <= range.end)
        };
        other.batch_numbers.iter().all(is_included)
    }

    /// Merges the batches of `other` into this recording. Series, warnings and packages beyond the
    /// limits are dropped.
    pub fn merge(&mut self, other: Recording) {
        let batch_numbers_end =
            |recording: &Recording| recording.batch_numbers.last().map(|range| range.end);
        // The recording with the later batch has the newer `total_steps`.
        self.total_steps = if batch_numbers_end(&other) >= batch_numbers_end(self) {
            other.total_steps.or(self.total_steps)
        } else {
            self.total_steps.or(other.total_steps)
        };
        self.resume_step = self.resume_step.or(other.resume_step);
        self.step_times = StepTimes::merge(self.step_times, other.step_times);
        self.add_batch_numbers(other.batch_numbers);
        for (key, series) in other.series {
            let is_within_series_limit =
                self.series.len() < SERIES_MAX || self.series.contains_key(&key);
            if is_within_series_limit && key.name.len() <= METRIC_NAME_BYTES_MAX {
                if other.unnumbered_names.as_ref().is_some_and(|names| names.contains(&key.name)) {
                    self.unnumbered_names.get_or_insert_default().insert(key.name.clone());
                }
                self.series.entry(key).or_default().merge(series);
            }
        }
        for (position, rename) in other.renames.into_iter().flatten() {
            if (position as usize) < SERIES_MAX && rename.new_name.len() <= METRIC_NAME_BYTES_MAX {
                self.renames.get_or_insert_default().insert(position, rename);
            }
        }
        self.apply_renames();
        other.warnings.iter().for_each(|warning| _ = self.add_warning(warning));
        if self.packages.is_empty() {
            self.packages = other.packages;
            self.packages.truncate(PACKAGE_NAMES_MAX);
        }
    }

    fn apply_renames(&mut self) {
        for Rename { old_key, indexes, new_name } in self.renames.iter().flat_map(BTreeMap::values)
        {
            let Some(Series { points, is_downsampled }) = self.series.remove(old_key) else {
                continue;
            };
            let (moved, kept) =
                points.into_iter().partition(|point| indexes.contains(&point.index));
            let new_key = SeriesKey { name: new_name.clone(), rank: old_key.rank };
            for (key, points) in [(new_key, moved), (old_key.clone(), kept)] {
                let series = Series { points, is_downsampled };
                if !series.points.is_empty() {
                    self.series.entry(key).or_default().merge(series);
                }
            }
        }
    }

    /// Marks these batch numbers as included. Beyond `BATCH_RANGES_MAX` ranges, the oldest ranges
    /// are joined, so the batches between them also count as included.
    pub fn add_batch_numbers(&mut self, ranges: impl IntoIterator<Item = Range<u64>>) {
        self.batch_numbers.extend(ranges);
        self.batch_numbers.sort_by_key(|range| range.start);
        let mut excess_range_count = self.batch_numbers.len().saturating_sub(BATCH_RANGES_MAX);
        self.batch_numbers.dedup_by(|range, previous| {
            let should_join = range.start <= previous.end || excess_range_count > 0;
            if should_join {
                previous.end = previous.end.max(range.end);
                excess_range_count = excess_range_count.saturating_sub(1);
            }
            should_join
        });
    }

    /// Downsamples each series to `points_per_series_max` points, and further if the total would
    /// exceed `RECORDING_POINTS_MAX`.
    pub fn downsample(&mut self, points_per_series_max: usize) {
        let mut shortest_first: Vec<&mut Series> = self.series.values_mut().collect();
        shortest_first.sort_by_key(|series| series.points.len());
        let mut points_budget = RECORDING_POINTS_MAX;
        for (remaining_series_count, series) in (1..=shortest_first.len()).rev().zip(shortest_first)
        {
            let allowed_point_count = points_per_series_max
                .min(points_budget / remaining_series_count)
                .min(series.points.len());
            series.downsample(allowed_point_count);
            points_budget -= allowed_point_count;
        }
    }

    /// Keeps only the last point of each series.
    pub fn keep_last_points(&mut self) {
        for series in self.series.values_mut() {
            series.points.drain(..series.points.len().saturating_sub(1));
        }
    }

    /// Adds a warning, unless it is a duplicate or the limit is reached. Returns whether it was
    /// added. Warnings that differ only in their example are duplicates.
    fn add_warning(&mut self, text: &str) -> bool {
        let text = text[..text.floor_char_boundary(WARNING_BYTES_MAX)].to_string();
        let is_duplicate = |warning: &String| {
            warning.split(QUOTED_INPUT_SEPARATOR).next()
                == text.split(QUOTED_INPUT_SEPARATOR).next()
        };
        let should_add =
            self.warnings.len() < WARNINGS_MAX && !self.warnings.iter().any(is_duplicate);
        self.warnings.extend(should_add.then_some(text));
        should_add
    }
}

/// Turns the reports of one attempt into batches.
#[derive(Debug, Default)]
pub struct Recorder {
    default_rank: u32,
    first_step: u64,
    last_points: BTreeMap<SeriesKey, Point>,
    /// For each name that a rename has freed, the index of its next point.
    first_indexes: BTreeMap<SeriesKey, u64>,
    rename_count: u32,
    step_timer: StepTimer,
    /// The batch that is being filled. Every batch repeats all earlier warnings.
    batch: Recording,
    batch_number: u64,
    /// Points added to `batch` since it was started or last downsampled.
    batch_point_count: usize,
    has_changes: bool,
}

impl Recorder {
    /// Creates a recorder. Reports without a rank belong to `default_rank`. A series whose reports
    /// have no step is numbered from `first_step`, the step at which the attempt resumes.
    #[must_use]
    pub fn new(default_rank: u32, first_step: u64, packages: Vec<String>) -> Recorder {
        let has_changes = !packages.is_empty();
        let batch = Recording { packages, ..Recording::default() };
        Recorder { default_rank, first_step, batch, has_changes, ..Recorder::default() }
    }

    /// Records the valid values of a report, at `now_wall_ms` unless the report has a time. Returns
    /// the report's own problems, and one for each value that was not recorded.
    pub fn record(&mut self, report: Report, now_wall_ms: u64) -> Vec<String> {
        let mut problems = report.problems;
        let rank = report.rank.unwrap_or(self.default_rank);
        let wall_ms = report.wall_ms.unwrap_or(now_wall_ms);
        self.batch.total_steps = report.total_steps.or(self.batch.total_steps);
        self.has_changes |= !report.values.is_empty() || report.total_steps.is_some();
        for (name, new_name) in report.renames {
            self.rename(SeriesKey { name, rank }, new_name);
        }
        for (name, value) in report.values {
            let key = SeriesKey { name, rank };
            let last_point = self.last_points.get(&key);
            if last_point.is_none()
                && let Some(problem) = self.new_series_problem(&key.name)
            {
                problems.push(problem);
                continue;
            }
            let next_step =
                last_point.map_or(self.first_step, |last_point| last_point.step.saturating_add(1));
            let index = last_point.map_or(self.first_index(&key), |point| point.index + 1);
            let point = Point { index, step: report.step.unwrap_or(next_step), wall_ms, value };
            let is_numbered_by_job = report.step.is_some();
            self.step_timer.record_step(StepTime { wall_ms, step: point.step }, is_numbered_by_job);
            if !is_numbered_by_job {
                self.batch.unnumbered_names.get_or_insert_default().insert(key.name.clone());
            }
            self.last_points.insert(key.clone(), point);
            self.batch.series.entry(key).or_default().points.push(point);
            self.batch_point_count += 1;
        }
        if self.batch_point_count > RECORDING_POINTS_MAX {
            self.batch.downsample(SERIES_POINTS_MAX);
            self.batch_point_count = 0;
        }
        problems
    }

    /// Notes that the job has saved this step, so that the next batch has the duration of the save.
    pub fn record_checkpoint(&mut self, step: u64) {
        self.step_timer.record_checkpoint(step);
    }

    /// Records a warning, unless it is a duplicate or the limit is reached. Returns whether it was
    /// added.
    pub fn add_warning(&mut self, text: &str) -> bool {
        let was_added = self.batch.add_warning(text);
        self.has_changes |= was_added;
        was_added
    }

    /// The last point that `rank` has reported for the metric `name`.
    #[must_use]
    pub fn last_point(&self, name: &str, rank: u32) -> Option<Point> {
        self.last_points.get(&SeriesKey { name: name.into(), rank }).copied()
    }

    /// Whether anything has been recorded since the last [`Recorder::take_batch`].
    #[must_use]
    pub fn has_changes(&self) -> bool {
        self.has_changes
    }

    /// Returns everything that was recorded since the previous batch, and starts the next batch.
    pub fn take_batch(&mut self) -> Recording {
        let mut batch = std::mem::take(&mut self.batch);
        self.batch.warnings.clone_from(&batch.warnings);
        batch.resume_step = Some(self.first_step).filter(|step| *step > 0);
        batch.step_times = self.step_timer.times();
        batch.downsample(SERIES_POINTS_MAX);
        batch.batch_numbers.push(self.batch_number..self.batch_number + 1);
        self.batch_number += 1;
        self.batch_point_count = 0;
        self.has_changes = false;
        batch
    }

    /// Does nothing unless the new name is valid, and was never used.
    fn rename(&mut self, old_key: SeriesKey, new_name: String) {
        let new_key = SeriesKey { name: new_name.clone(), rank: old_key.rank };
        if self.rename_count as usize >= SERIES_MAX
            || self.last_points.contains_key(&new_key)
            || self.first_indexes.contains_key(&new_key)
            || self.new_series_problem(&new_name).is_some()
        {
            return;
        }
        let Some(last_point) = self.last_points.remove(&old_key) else { return };
        let indexes = self.first_index(&old_key)..last_point.index + 1;
        self.last_points.insert(new_key, last_point);
        self.first_indexes.insert(old_key.clone(), indexes.end);
        let rename = Rename { old_key, indexes, new_name };
        self.batch.renames.get_or_insert_default().insert(self.rename_count, rename);
        self.rename_count += 1;
        self.has_changes = true;
    }

    fn first_index(&self, key: &SeriesKey) -> u64 {
        self.first_indexes.get(key).copied().unwrap_or(0)
    }

    /// Why a new series with this name cannot be added; `None` if it can.
    fn new_series_problem(&self, name: &str) -> Option<String> {
        let fix = if name.is_empty() || name.len() > METRIC_NAME_BYTES_MAX {
            format!("use a name of 1 to {METRIC_NAME_BYTES_MAX} bytes")
        } else if name.contains(char::is_control)
            || name.trim_start().starts_with(['=', '+', '-', '@'])
        {
            // A spreadsheet would evaluate such a name in a CSV file.
            "use a name without control characters that does not start with =, +, - or @".into()
        } else if name.starts_with(SYSTEM_PREFIX) {
            format!("the prefix {SYSTEM_PREFIX} is reserved; use another name")
        } else if self.last_points.len() >= SERIES_MAX {
            format!(
                "the attempt already has {SERIES_MAX} series on this node; report fewer metrics"
            )
        } else {
            return None;
        };
        Some(format!("cannot record {}: {fix}", crate::report::excerpt(name)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_WALL_MS: u64 = 0;

    fn report(name: &str, step: Option<u64>) -> Report {
        Report { values: vec![(name.into(), 1.0)], step, ..Report::default() }
    }

    #[test]
    fn batches_may_arrive_twice_and_in_any_order() {
        let default_rank = 0;
        let first_step = 50;
        let mut recorder = Recorder::new(default_rank, first_step, Vec::new());
        let batches = [None, Some(70), None].map(|step| {
            recorder.record(report("loss", step), NOW_WALL_MS);
            recorder.take_batch()
        });
        let mut merged = Recording::default();
        for (batch_index, is_duplicate) in
            [(2, false), (0, false), (2, true), (1, false), (0, true)]
        {
            assert_eq!(merged.covers(&batches[batch_index]), is_duplicate);
            merged.merge(Recording::from_bytes(&batches[batch_index].to_bytes()).unwrap());
        }
        let points = merged.series.values().flat_map(|series| &series.points);
        let steps: Vec<u64> = points.map(|point| point.step).collect();
        assert_eq!(steps, [50, 70, 71]);
        assert_eq!(merged.batch_numbers.len(), 1, "the batch numbers form one range");
    }

    #[test]
    fn renames_apply_to_batches_in_any_order() {
        let mut recorder = Recorder::default();
        let lines = ["{a: 1}", "{_rename: [a, b], b: 2, a: 3}", "{_rename: [b, c], c: 4}"];
        let batches = lines.map(|line| {
            recorder.record(Report::parse(line), NOW_WALL_MS);
            recorder.take_batch().to_bytes()
        });
        for order in [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]] {
            let mut merged = Recording::default();
            for index in order {
                merged.merge(Recording::from_bytes(&batches[index]).unwrap());
            }
            let values = merged.series.iter().flat_map(|(key, series)| {
                series.points.iter().map(|point| format!("{}{}", key.name, point.value))
            });
            assert_eq!(Vec::from_iter(values), ["a3", "c1", "c2", "c4"], "{order:?}");
        }
    }

    #[test]
    fn a_field_gets_one_warning_for_all_its_invalid_values() {
        let mut recorder = Recorder::default();
        let were_added = ["{'a': 'x'}", "{'a': 'y'}", "{'b': 'x'}"]
            .map(|line| recorder.add_warning(&Report::parse(line).problems[0]));
        assert_eq!(were_added, [true, false, true]);
    }

    #[test]
    fn names_series_and_points_are_limited() {
        let mut recorder = Recorder::default();
        for invalid_name in
            ["", "=1+1", "a\nb", "system/cpus", &"x".repeat(METRIC_NAME_BYTES_MAX + 1)]
        {
            let problems = recorder.record(report(invalid_name, None), NOW_WALL_MS);
            assert_eq!(problems.len(), 1, "{invalid_name}");
        }
        // With 70 points in each series, the total exceeds `RECORDING_POINTS_MAX`.
        for index in 0..70 * SERIES_MAX {
            let name = format!("m{}", index % SERIES_MAX);
            assert!(recorder.record(report(&name, None), NOW_WALL_MS).is_empty());
        }
        let problems = recorder.record(report("more", None), NOW_WALL_MS);
        assert!(problems[0].contains("already has 1000 series"));
        let batch = recorder.take_batch();
        assert!(
            batch.series.values().map(|series| series.points.len()).sum::<usize>()
                <= RECORDING_POINTS_MAX
        );
    }
}
