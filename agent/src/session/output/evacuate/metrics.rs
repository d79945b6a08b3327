//! Metrics that no coordinator has stored. They delay the deletion of a machine only for a limited
//! time, and their loss is noted in the preparation log of their attempt.

use super::Attempt;
use super::unsaved::Problem;
use crate::limits::UNSENT_METRICS_MS;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write};
use std::time::{Duration, SystemTime};
use yard_agent_base::metric_spool::SpoolFile;
use yard_agent_base::paths::Paths;
use yard_agent_base::task_files::open_stream;
use yard_common::format_duration;

const NOTE: &str = "yard: some metrics of this attempt are lost: no coordinator stored them before \
                    the machine was removed; see yard doctor\n";

/// The attempts with unsent metrics, and when each wrote its last ones.
pub(super) fn unsent(paths: &Paths) -> io::Result<BTreeMap<Attempt, SystemTime>> {
    let spool = paths.metric_spool();
    let mut attempts = BTreeMap::new();
    for file in SpoolFile::list(&spool)? {
        // The file may have been uploaded meanwhile.
        let Ok(metadata) = spool.join(file.to_string()).metadata() else { continue };
        let written = metadata.modified()?;
        let attempt = Attempt { job: file.job, task: file.task, attempt: file.attempt };
        let last = attempts.entry(attempt).or_insert(written);
        *last = written.max(*last);
    }
    Ok(attempts)
}

/// Whether unsent metrics no longer delay the machine's deletion. A time in the future means that
/// the clock was set back, and must not extend the limit.
pub(super) fn are_overdue(written: SystemTime, now: SystemTime) -> bool {
    let age = now.duration_since(written).unwrap_or_else(|error| error.duration());
    age >= Duration::from_millis(UNSENT_METRICS_MS)
}

/// The reason to keep the machine for an attempt's metrics.
pub(super) fn problem(attempt: Attempt) -> Problem {
    let why = format!(
        "no coordinator has stored the metrics of job {}; see yard doctor. They keep the machine \
         for at most {} after the job",
        attempt.job,
        format_duration(UNSENT_METRICS_MS)
    );
    Problem::temporary(Some(attempt.job), 0, why)
}

/// Reports the loss of an attempt's metrics, unless the attempt is in `noted`. Returns whether its
/// logs have changed.
pub(super) fn note_loss(paths: &Paths, attempt: Attempt, noted: &mut BTreeSet<Attempt>) -> bool {
    if !noted.insert(attempt) {
        return false;
    }
    tracing::warn!(job = %attempt.job, "abandoning metrics that no coordinator has stored");
    let log = open_stream(&attempt.directory(paths).join("prepare.err"));
    log.and_then(|mut log| log.write_all(NOTE.as_bytes())).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metrics_are_overdue_after_the_limit_whichever_way_the_clock_was_set() {
        let now = SystemTime::now();
        let limit = Duration::from_millis(UNSENT_METRICS_MS);
        assert!(!are_overdue(now - limit / 2, now) && !are_overdue(now + limit / 2, now));
        assert!(are_overdue(now - limit, now) && are_overdue(now + limit, now));
    }
}
