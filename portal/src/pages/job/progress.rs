//! The training steps of a task, and the time that its remaining steps will take.

use crate::app::AuthenticatedUser;
use crate::pages::job_frame::JobFrame;
use yard_proto::v1;

/// The page size of the request for the latest metrics. That request has no filter by task, and
/// only the first page is read. So no steps are shown for a task beyond that page.
const TASKS_MAX: u32 = 1_000;
/// The number of points to which a metric is downsampled, to measure the time per step.
const POINTS_MAX: u32 = 16;

/// The progress of a task that reports metrics.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct StepProgress {
    pub(super) current: u64,
    pub(super) total: Option<u64>,
    /// The recent time per step of the running attempt.
    pub(super) step_ms: Option<f64>,
}

/// The step and the loss of a running job that is not an array.
pub(super) async fn load_training(
    viewer: &AuthenticatedUser,
    frame: &JobFrame,
) -> Option<v1::TrainingStatus> {
    yard_sdk::metrics::training_statuses(viewer, &[&frame.job]).await.pop()
}

impl StepProgress {
    /// `None` for a whole array, and for a task without metrics.
    pub(super) async fn load(viewer: &AuthenticatedUser, frame: &JobFrame) -> Option<StepProgress> {
        let job = &frame.job;
        if frame.is_whole_array() || job.attempt == 0 {
            return None;
        }
        let page = Some(v1::Page { size: TASKS_MAX, ..Default::default() });
        let request = v1::LatestMetricsRequest { job_ids: vec![job.id], page, training: false };
        let tasks = viewer.client.call(request).await.ok()?.tasks;
        let task = frame.task.unwrap_or(0);
        let latest = tasks.into_iter().find(|metrics| metrics.task == task)?;
        let newest_value = latest.values.iter().max_by_key(|value| (value.attempt, value.step))?;
        let total = latest.total_steps.filter(|total| *total > 0);
        let mut steps = StepProgress { current: latest.step, total, step_ms: None };
        if frame.is_running() {
            let request = v1::ReadMetricsRequest {
                job_id: job.id,
                tasks: Some(v1::TaskRange { first: task, len: 1 }),
                names: vec![newest_value.name.clone()],
                attempt: newest_value.attempt,
                points_max: POINTS_MAX,
                ..Default::default()
            };
            let series = viewer.client.metrics(request).await.unwrap_or_default().series;
            steps.step_ms = series.first().and_then(|series| recent_step_ms(&series.points));
        }
        Some(steps)
    }

    pub(super) fn remaining_ms(self) -> Option<u64> {
        Some((self.total?.checked_sub(self.current)? as f64 * self.step_ms?) as u64)
    }
}

/// The time per step in the later half of `points`, since the first steps are often much slower.
fn recent_step_ms(points: &[v1::MetricPoint]) -> Option<f64> {
    let last = points.last()?;
    let middle = &points[(points.len() - 1) / 2];
    let step_count = last.step.checked_sub(middle.step).filter(|count| *count > 0)?;
    let elapsed_ms =
        last.wall_ms.checked_sub(middle.wall_ms).filter(|elapsed_ms| *elapsed_ms > 0)?;
    Some(elapsed_ms as f64 / step_count as f64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_remaining_time_follows_the_recent_speed() {
        let points = [(1, 0), (10, 60_000), (20, 65_000)].map(|(step, wall_ms)| v1::MetricPoint {
            step,
            wall_ms,
            ..Default::default()
        });
        let steps =
            StepProgress { current: 20, total: Some(100), step_ms: recent_step_ms(&points) };
        assert_eq!(steps.remaining_ms(), Some(40_000));
        assert_eq!(StepProgress { current: 101, ..steps }.remaining_ms(), None);
        assert_eq!([recent_step_ms(&[]), recent_step_ms(&points[..1])], [None, None]);
    }
}
