//! Extracts training steps from the files in the metrics spool, and keeps them until the sampler
//! next observes their task.

use crate::limits::{PENDING_STEP_REPORTS_MAX, SAMPLED_ASSIGNMENTS_MAX};
use std::collections::BTreeMap;
use yard_agent_base::metric_spool::SpoolFile;
use yard_common::id::{AttemptNumber, JobId, TaskIndex};
use yard_metrics::SYSTEM_PREFIX;
use yard_metrics::limits::SERIES_MAX;
use yard_metrics::recording::{Recording, SeriesKey};
use yard_metrics::series::Point;
use yard_watchdog::rhythm::{ReportKind, ReportedSteps};

/// A task's entry is dropped after this long without new metrics or an observation, since the task
/// has then finished.
const UNUSED_AGE_MS_MAX: u64 = 30_000;

/// The job, task, attempt and first rank to which metrics belong.
pub(super) type MetricSource = (JobId, TaskIndex, AttemptNumber, u32);

/// The training steps that running tasks have reported with their metrics. All times are on the
/// boot clock.
#[derive(Debug, Default)]
pub(super) struct MetricSteps {
    by_source: BTreeMap<MetricSource, SourceSteps>,
}

#[derive(Debug, Default)]
struct SourceSteps {
    last_points: BTreeMap<SeriesKey, Point>,
    /// The steps that have not been taken yet.
    pending: Vec<(ReportKind, ReportedSteps)>,
    used_at_ms: u64,
    /// Whether the job has numbered the steps of a metric. Those without steps are then ignored.
    has_numbered_steps: bool,
}

impl MetricSteps {
    pub(super) fn record(&mut self, file: &SpoolFile, recording: &[u8], now_ms: u64) {
        let key = (file.job, file.task, file.attempt, file.first_rank);
        let has_too_many_sources =
            self.by_source.len() >= SAMPLED_ASSIGNMENTS_MAX && !self.by_source.contains_key(&key);
        // An attempt's last spool file is written after the ranks have exited, so its steps are not
        // needed. Skipping it also avoids an entry for each short task, which has no other file.
        if file.is_last || has_too_many_sources {
            return;
        }
        let Some(recording) = Recording::from_bytes(recording) else { return };
        let source = self.by_source.entry(key).or_default();
        source.used_at_ms = now_ms;
        let Some(steps) = source.new_steps(recording, now_ms) else { return };
        // At the limit, the new steps replace the most recent pending ones.
        if source.pending.len() >= PENDING_STEP_REPORTS_MAX {
            source.pending.pop();
        }
        let kind = if source.has_numbered_steps {
            ReportKind::Metrics
        } else {
            ReportKind::UnnumberedMetrics
        };
        source.pending.push((kind, steps));
    }

    /// Removes and returns the steps that have arrived since the last call.
    pub(super) fn take(
        &mut self,
        key: MetricSource,
        now_ms: u64,
    ) -> Vec<(ReportKind, ReportedSteps)> {
        let Some(source) = self.by_source.get_mut(&key) else { return Vec::new() };
        source.used_at_ms = now_ms;
        std::mem::take(&mut source.pending)
    }

    pub(super) fn forget_unused(&mut self, now_ms: u64) {
        self.by_source
            .retain(|_, source| now_ms.saturating_sub(source.used_at_ms) < UNUSED_AGE_MS_MAX);
    }
}

impl SourceSteps {
    /// The new steps in a recording; `None` if no series has reached another step.
    fn new_steps(&mut self, recording: Recording, at_ms: u64) -> Option<ReportedSteps> {
        let mut count = 0;
        let unnumbered_names = recording.unnumbered_names.unwrap_or_default();
        let is_numbered = |key: &SeriesKey| {
            !key.name.starts_with(SYSTEM_PREFIX) && !unnumbered_names.contains(&key.name)
        };
        if !self.has_numbered_steps && recording.series.keys().any(is_numbered) {
            self.has_numbered_steps = true;
            self.last_points.clear();
        }
        for (key, series) in recording.series {
            let mut last_point = self.last_points.get(&key).copied();
            let is_beyond_limit = last_point.is_none() && self.last_points.len() >= SERIES_MAX;
            let is_ignored = self.has_numbered_steps && !is_numbered(&key);
            if key.name.starts_with(SYSTEM_PREFIX) || is_beyond_limit || is_ignored {
                continue;
            }
            let mut new_step_count = 0;
            for point in &series.points {
                if last_point.is_none_or(|last| point.index > last.index && point.step != last.step)
                {
                    new_step_count += 1;
                    last_point = Some(*point);
                }
            }
            count = count.max(new_step_count);
            self.last_points.extend(last_point.map(|point| (key, point)));
        }
        // Report the step of the series with the most points, which is probably a training metric
        // rather than an evaluation metric.
        let point = self.last_points.values().max_by_key(|point| point.index)?;
        (count > 0).then_some(ReportedSteps { step: point.step, count, at_ms })
    }
}
