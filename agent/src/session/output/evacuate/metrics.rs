//! Metrics that no coordinator has stored. They delay the deletion of a machine only for a limited
//! time. Their loss is noted in their attempt's prepare log, `prepare.err`, the file in which the
//! node leaves errors and notes for the user.

use super::TaskAttempt;
use super::unsaved::{EvacuationProblem, UNKNOWN_SIZE};
use crate::limits::UNSENT_METRICS_TIMEOUT_MS;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write};
use std::time::{Duration, SystemTime};
use yard_agent_base::metric_spool::SpoolFile;
use yard_agent_base::paths::Paths;
use yard_agent_base::task_files::{open_for_appending, record_event};
use yard_common::format_duration;
use yard_common::node_event::EventKind;

const METRICS_LOST_MESSAGE: &str = "some metrics of this attempt are lost: no coordinator \
    stored them before the machine was removed; see yard doctor";

/// The attempts with unsent metrics, and when each wrote its newest spool file.
pub(super) fn find_unsent(paths: &Paths) -> io::Result<BTreeMap<TaskAttempt, SystemTime>> {
    let spool = paths.metric_spool();
    let mut attempts = BTreeMap::new();
    for file in SpoolFile::list(&spool)? {
        // The file may have been uploaded meanwhile.
        let Ok(metadata) = spool.join(file.to_string()).metadata() else { continue };
        let written_at = metadata.modified()?;
        let attempt = TaskAttempt { job: file.job, task: file.task, number: file.attempt };
        let last_written_at = attempts.entry(attempt).or_insert(written_at);
        *last_written_at = written_at.max(*last_written_at);
    }
    Ok(attempts)
}

/// Whether unsent metrics are too old to delay the machine's deletion. A time in the future means
/// that the clock was set back. Its distance from `now` then counts as the age, so that the delay
/// stays limited.
pub(super) fn are_overdue(written_at: SystemTime, now: SystemTime) -> bool {
    let age = now.duration_since(written_at).unwrap_or_else(|error| error.duration());
    age >= Duration::from_millis(UNSENT_METRICS_TIMEOUT_MS)
}

/// The problem that delays the machine's deletion while an attempt has unsent metrics.
pub(super) fn unsent_metrics_problem(attempt: TaskAttempt) -> EvacuationProblem {
    let reason = format!(
        "no coordinator has stored the metrics of job {}; see yard doctor. They keep the machine \
         for at most {} after the job",
        attempt.job,
        format_duration(UNSENT_METRICS_TIMEOUT_MS)
    );
    EvacuationProblem::temporary(Some(attempt.job), UNKNOWN_SIZE, reason)
}

/// Writes a message about an attempt's lost metrics to its prepare log, unless the attempt is
/// already in `reported_attempts`. Returns whether the message was written.
pub(super) fn report_loss_once(
    paths: &Paths,
    attempt: TaskAttempt,
    reported_attempts: &mut BTreeSet<TaskAttempt>,
) -> bool {
    if !reported_attempts.insert(attempt) {
        return false;
    }
    tracing::warn!(job = %attempt.job, "abandoning metrics that no coordinator has stored");
    let (directory, event) =
        (attempt.directory(paths), EventKind::General.note(METRICS_LOST_MESSAGE));
    record_event(&directory, &event);
    let log = open_for_appending(&directory.join("prepare.err"));
    log.and_then(|mut log| log.write_all(event.log_line().as_bytes())).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metrics_become_overdue_even_if_the_clock_was_set_back() {
        let now = SystemTime::now();
        let limit = Duration::from_millis(UNSENT_METRICS_TIMEOUT_MS);
        assert!(!are_overdue(now - limit / 2, now) && !are_overdue(now + limit / 2, now));
        assert!(are_overdue(now - limit, now) && are_overdue(now + limit, now));
    }
}
