//! Turns samples of each attempt's resource usage into the `system/` metric series, the times of
//! the attempt's first and last training step, and idle GPU time.

use crate::limits::{USAGE_POINTS_UNSENT_MAX, USAGE_RECORDINGS_UNSENT_MAX};
use std::collections::BTreeMap;
use yard_agent_shim::samples::UsageReport;
use yard_metrics::SYSTEM_PREFIX;
use yard_metrics::recording::{Recording, SeriesKey};
use yard_metrics::series::Point;
use yard_metrics::steps::{SaveTimes, StepTime, StepTimes};
use yard_proto::internal::{GpuIdleTime, MetricBatch, PutMetricsRequest};

const DAY_MS: u64 = 86_400_000;
/// The most idle time that one sample adds per GPU. A longer time between two samples means that
/// the node was paused, or that its clock was changed.
const IDLE_MS_PER_SAMPLE_MAX: u64 = 60_000;

/// Identifies the recording of one attempt on this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct RecordingKey {
    job_id: u64,
    task: u32,
    attempt: u32,
    first_rank: u32,
}

/// The `system/` series and idle GPU times of this node that no coordinator has stored yet, and the
/// last sample of each running attempt.
#[derive(Debug, Default)]
pub(crate) struct SystemSeries {
    last_samples: BTreeMap<RecordingKey, LastSample>,
    unsent_recordings: BTreeMap<RecordingKey, Recording>,
    /// Idle GPU times, by recording and by `since_wall_ms`.
    unsent_idle_times: BTreeMap<(RecordingKey, u64), GpuIdleTime>,
}

/// The state of a running attempt after its last sample.
#[derive(Debug)]
struct LastSample {
    sampled_wall_ms: u64,
    idle_time_today: Option<GpuIdleTime>,
}

impl SystemSeries {
    /// Adds one round of samples. Recording starts with a task's second sample, so short tasks cost
    /// nothing.
    pub(crate) fn add_samples(&mut self, samples: &[UsageReport], sampled_wall_ms: u64) {
        let mut previous_round = std::mem::take(&mut self.last_samples);
        for sample in samples {
            let key = RecordingKey {
                job_id: sample.job.0,
                task: sample.task,
                attempt: sample.attempt.0,
                first_rank: sample.first_rank,
            };
            let is_within_recording_limit = self.unsent_recordings.len()
                < USAGE_RECORDINGS_UNSENT_MAX
                || self.unsent_recordings.contains_key(&key);
            // A sample is recorded only if it is within the limit on recordings, and the wall clock
            // has advanced.
            let previous_sample = previous_round.remove(&key).filter(|last_sample| {
                is_within_recording_limit && last_sample.sampled_wall_ms < sampled_wall_ms
            });
            let idle_time_today = previous_sample.and_then(|previous_sample| {
                self.record_sample(key, sample, previous_sample, sampled_wall_ms)
            });
            self.last_samples.insert(key, LastSample { sampled_wall_ms, idle_time_today });
        }
    }

    /// Records one sample. Returns the task's idle GPU time of the current day.
    fn record_sample(
        &mut self,
        key: RecordingKey,
        sample: &UsageReport,
        previous_sample: LastSample,
        wall_ms: u64,
    ) -> Option<GpuIdleTime> {
        let RecordingKey { job_id, task, attempt, first_rank } = key;
        let recording = self.unsent_recordings.entry(key).or_default();
        // A recording identifies its data by unique *batch numbers*. A counter would not be unique,
        // since it would restart with the agent. So each wall-clock millisecond since the previous
        // sample serves as one batch number.
        recording.add_batch_numbers(Some(previous_sample.sampled_wall_ms..wall_ms));
        for (name, value) in [
            ("cpus", sample.rates.map(|rates| rates.cpu_milli as f64 / 1e3)),
            ("memory_bytes", sample.usage.memory_bytes.map(|bytes| bytes as f64)),
            ("gpu_percent", sample.gpu_usage.and_then(|gpu| gpu.busy_percent).map(f64::from)),
            ("gpu_memory_bytes", sample.gpu_usage.map(|gpu| gpu.used_bytes as f64)),
        ] {
            let Some(value) = value else { continue };
            let series_key = SeriesKey { name: format!("{SYSTEM_PREFIX}{name}"), rank: first_rank };
            let unix_seconds = wall_ms / 1_000;
            recording.series.entry(series_key).or_default().points.push(Point {
                index: unix_seconds,
                step: unix_seconds,
                wall_ms,
                value,
            });
        }
        recording.downsample(USAGE_POINTS_UNSENT_MAX);
        recording.step_times = StepTimes::merge(recording.step_times, step_times(sample, wall_ms));

        let idle_time_today = previous_sample
            .idle_time_today
            .filter(|idle_time| idle_time.since_wall_ms / DAY_MS == wall_ms / DAY_MS);
        // Any one GPU will do: coordinators use its UUID only to find the GPU model.
        let Some(gpu_uuid) = sample.idle_gpus.first().cloned() else { return idle_time_today };
        let mut idle_time = idle_time_today.unwrap_or(GpuIdleTime {
            job_id,
            task,
            attempt,
            first_rank,
            since_wall_ms: wall_ms,
            until_wall_ms: wall_ms,
            idle_ms: 0,
            gpu_uuid,
        });
        idle_time.until_wall_ms = wall_ms;
        idle_time.idle_ms += (wall_ms - previous_sample.sampled_wall_ms)
            .min(IDLE_MS_PER_SAMPLE_MAX)
            * sample.idle_gpus.len() as u64;
        self.unsent_idle_times.insert((key, idle_time.since_wall_ms), idle_time.clone());
        Some(idle_time)
    }

    /// Adds all unsent samples and idle times to a request.
    pub(crate) fn add_unsent_to(&self, request: &mut PutMetricsRequest) {
        for (&RecordingKey { job_id, task, attempt, first_rank }, recording) in
            &self.unsent_recordings
        {
            let recording = recording.to_bytes().into();
            request.batches.push(MetricBatch {
                job_id,
                task,
                attempt,
                first_rank,
                is_system: true,
                recording,
                owner: String::new(),
            });
        }
        request.gpu_idle_times.extend(self.unsent_idle_times.values().cloned());
    }

    /// Drops the unsent samples and idle times. Call it once a coordinator has received them.
    pub(crate) fn mark_sent(&mut self) {
        self.unsent_recordings.clear();
        self.unsent_idle_times.clear();
    }
}

/// The attempt's first and latest training step, according to a sample that was taken at `wall_ms`.
fn step_times(sample: &UsageReport, wall_ms: u64) -> Option<StepTimes> {
    let progress = sample.progress.as_ref()?;
    let step_time = |step: Option<u64>, age_ms| StepTime {
        wall_ms: wall_ms.saturating_sub(age_ms),
        step: step.unwrap_or(0),
    };
    Some(StepTimes {
        first: step_time(progress.first_step, progress.first_progress_age_ms),
        last: step_time(progress.step, progress.age_ms),
        saves: SaveTimes::default(),
    })
}
