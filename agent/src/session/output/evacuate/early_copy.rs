//! Early copies: a spot VM may disappear without notice, so it copies each finished attempt that
//! may have data which the coordinators lack.
//!
//! Every node already copies outputs and short logs in other ways. An attempt that has nothing else
//! is skipped here, so that an array of tiny tasks is not copied twice.

use super::copy_schedule::CopySchedule;
use super::upload::Uploader;
use super::{TaskAttempt, attempt, run_blocking};
use crate::limits::LOG_REPLICA_HEAD_BYTES;
use crate::session::SessionState;
use std::collections::BTreeSet;
use std::{fs, io};
use tokio::sync::watch;
use tokio::time::Instant;
use yard_agent_base::logs::{AttemptLogs, WriterId};
use yard_agent_base::output_record::OutputRecord;
use yard_agent_base::output_size::directory_size;
use yard_agent_base::paths::{Paths, parse_assignment_tag};
use yard_agent_base::shim_dir::SHIM_INPUT_FILE;
use yard_agent_shim::launch::ShimInput;
use yard_proto::internal::Evacuate;

/// Copies the finished attempts that need an early copy. If the leader sends a new evacuation
/// request, this function finishes the current attempt's copy before it returns, so that a drain
/// does not restart a long upload.
pub(super) async fn copy_finished_attempts(
    session: &SessionState,
    schedule: &mut CopySchedule,
    requests: &watch::Receiver<Evacuate>,
) {
    let Ok(mut attempts) = super::list_attempts(&session.paths).await else { return };
    schedule.retain(&attempts);
    let now = Instant::now();
    attempts.retain(|attempt| schedule.is_due(*attempt, now));
    if attempts.is_empty() {
        return;
    }
    let paths = session.paths.clone();

    let classify_attempts = move || {
        // List the assignments after the attempts. An assignment exists before its attempts have
        // logs, so this order misses no attempt that is still running.
        let assigned_attempts = list_assigned_attempts(&paths)?;
        attempts.retain(|attempt| !assigned_attempts.contains(attempt));
        let classify = |attempt| (attempt, may_have_uncopied_data(&paths, attempt));
        Ok(attempts.into_iter().map(classify).collect::<Vec<_>>())
    };
    let uploader = Uploader::new(session);
    for (attempt, needs_copy) in run_blocking(classify_attempts).await.unwrap_or_default() {
        if requests.has_changed().unwrap_or(true) {
            return;
        }
        if needs_copy
            && let Some(problem) = attempt::copy_attempt(session, &uploader, attempt).await.first()
        {
            tracing::warn!(job = %attempt.job, why = problem.reason, "cannot copy a job's results");
            schedule.record_failure(attempt, Instant::now());
        } else {
            schedule.record_success(attempt);
        }
    }
}

/// The attempts of the assignments that still have a shim directory. Their files may still change.
fn list_assigned_attempts(paths: &Paths) -> io::Result<BTreeSet<TaskAttempt>> {
    let mut attempts = BTreeSet::new();
    let names = attempt::list_names(&paths.shim_dirs_root())?;
    for id in names.iter().filter_map(|name| parse_assignment_tag(name)) {
        // Without a complete shim input file, the assignment has not started yet, or its directory
        // is being deleted.
        let bytes = match fs::read(paths.shim_dir(id).join(SHIM_INPUT_FILE)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            bytes => bytes?,
        };
        let Ok(ShimInput { assignment, chain, .. }) = ShimInput::from_bytes(&bytes) else {
            continue;
        };
        let job = assignment.job;
        attempts.extend(chain.tasks().map(|(task, number)| TaskAttempt { job, task, number }));
    }
    Ok(attempts)
}

fn may_have_uncopied_data(paths: &Paths, attempt: TaskAttempt) -> bool {
    may_exceed_log_replicas(paths, attempt) || has_undeclared_files(paths, attempt)
}

/// Whether the log replicas may lack part of an attempt's logs. Replicas contain none of a
/// launcher's logs, and omit data after the head of a stream that grows quickly. They also lack the
/// prepare log, but that does not count, since most attempts have one.
fn may_exceed_log_replicas(paths: &Paths, attempt: TaskAttempt) -> bool {
    let logs = AttemptLogs::new(paths, attempt.job, attempt.task, attempt.number);
    // If the logs cannot be listed, the copy reports the cause.
    let Ok(streams) = logs.streams() else { return true };
    let mut rank_bytes = 0u64;
    for stream in streams {
        match stream.writer {
            WriterId::Rank(_) => rank_bytes = rank_bytes.saturating_add(stream.size),
            WriterId::Launcher if stream.size > 0 => return true,
            WriterId::Launcher | WriterId::Prepare => {}
        }
    }
    rank_bytes > LOG_REPLICA_HEAD_BYTES
}

fn has_undeclared_files(paths: &Paths, attempt: TaskAttempt) -> bool {
    let record = OutputRecord::read(&attempt.directory(paths));
    let outputs_dir = paths.outputs(attempt.job, attempt.task, attempt.number);
    let files = record.and_then(|record| record.undeclared_files);
    files.is_some_and(|files| directory_size(&outputs_dir.join(&files.name)).file_count > 0)
}
