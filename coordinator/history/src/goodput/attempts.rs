//! Gathers what is known about one attempt, from its allocation's record and its recordings.

use super::TaskRef;
use crate::database::{ReadTransaction, Result};
use rusqlite::params;
use yard_common::ExitCause;
use yard_common::cause::Fault;
use yard_common::id::TaskIndex;
use yard_coordinator_files::attempts::{AllocationRecord, AttemptActivity};
use yard_core::watchdog::ErrorKind;
use yard_metrics::steps::{self, StepTimes};
use yard_watchdog::goodput::{Attempt, AttemptEnd, Checkpoint, StepSource, StepSpan, StepTime};

impl ReadTransaction<'_> {
    /// Describes the attempt that `task` ran on an allocation. `is_final` means that the task has
    /// finished, and that this was its last attempt.
    pub(super) fn read_attempt(
        &self,
        task: TaskRef,
        record: &AllocationRecord,
        is_final: bool,
    ) -> Result<Attempt> {
        let number = record.attempt_of(task.position).map_or(0, |attempt| attempt.0);
        let no_activity = AttemptActivity::default();
        let activity = record.activity.as_deref().unwrap_or(&no_activity);
        let reported_steps = self.read_step_times(task, number, StepSource::Metrics)?;
        let sampled_steps = self.read_step_times(task, number, StepSource::Samples)?;
        let to_step_time =
            |seen: steps::StepTime| StepTime { step: seen.step, at_ms: seen.wall_ms };
        let to_span = |source, times: Option<StepTimes>| {
            let StepTimes { first, last, .. } = times?;
            Some(StepSpan { source, first: to_step_time(first), last: to_step_time(last) })
        };
        let spans = [
            to_span(StepSource::Metrics, reported_steps),
            to_span(StepSource::Samples, sampled_steps),
        ];
        let checkpoints = activity.checkpoints.iter().map(|checkpoint| Checkpoint {
            reported: StepTime { step: checkpoint.step, at_ms: checkpoint.wall_ms },
            // A checkpoint is *published* if a later attempt can resume from it.
            is_published: Some(checkpoint.step) <= activity.published_step,
            is_for_planned_stop: checkpoint.is_for_planned_stop,
        });
        let hangs = activity.hangs.iter();
        let saves = reported_steps.map(|times| times.saves).unwrap_or_default();
        Ok(Attempt {
            number,
            granted_at_ms: record.granted_at.wall_ms,
            started_at_ms: record.start_of(task.position).map(|started_at| started_at.wall_ms),
            end: attempt_end(record, task.position, activity, is_final),
            spans: spans.into_iter().flatten().collect(),
            checkpoints: checkpoints.collect(),
            hangs: hangs
                .map(|hang| hang.since_wall_ms..hang.until_wall_ms.unwrap_or(u64::MAX))
                .collect(),
            measured_save_count: saves.count,
            measured_save_ms: saves.total_ms,
        })
    }

    /// Reads an attempt's step times from the recording with the lowest rank or, if that has none,
    /// from the one with the highest rank. Other recordings are not read: programs log on their
    /// first or their last rank, and a gang may have thousands of nodes.
    fn read_step_times(
        &self,
        task: TaskRef,
        attempt: u32,
        source: StepSource,
    ) -> Result<Option<StepTimes>> {
        // The agent's samples are stored as system recordings. They include the step counters that
        // the agent finds in the job's logs.
        let is_system = source == StepSource::Samples;
        let key = params![task.job.0, task.index, attempt, is_system];
        for order in ["ASC", "DESC"] {
            let sql = format!(
                "SELECT latest, id FROM recordings
                 WHERE job = ? AND task = ? AND attempt = ? AND is_system = ?
                 ORDER BY rank {order} LIMIT 1"
            );
            let Some(recording) =
                self.query_rows(&sql, key, |row| self.recording_summary(row))?.pop()
            else {
                break;
            };
            if recording.step_times.is_some() {
                return Ok(recording.step_times);
            }
        }
        Ok(None)
    }
}

fn attempt_end(
    record: &AllocationRecord,
    position: TaskIndex,
    activity: &AttemptActivity,
    is_final: bool,
) -> Option<AttemptEnd> {
    let end = record.end_of(position)?;
    let at_ms = end.ended_at.wall_ms;
    let fault = end.cause.fault();
    // A time limit is a planned stop, although it counts as the user's fault.
    let is_failure =
        matches!(fault, Fault::User | Fault::Infra) && end.cause != ExitCause::TimedOut;
    // A task's final attempt loses work only if the cluster interrupted it, because the user then
    // has to submit that work again. An earlier attempt loses work unless it succeeded.
    let loses_work = if is_final {
        matches!(fault, Fault::Infra | Fault::Reclaim)
    } else {
        !end.cause.is_success()
    };
    let diagnosis =
        record.watchdog_finding_of(position).and_then(|finding| finding.diagnosis.as_ref());
    Some(AttemptEnd {
        at_ms,
        failed_at_ms: is_failure.then(|| activity.failed_wall_ms.unwrap_or(at_ms)),
        loses_work,
        is_caused_by_hang: diagnosis
            .is_some_and(|diagnosis| diagnosis.kind == ErrorKind::CollectiveTimeout),
    })
}
