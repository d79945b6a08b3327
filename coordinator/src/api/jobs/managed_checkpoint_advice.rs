//! The warnings of `yard why` about managed checkpoints.

use yard_common::id::{JobId, TaskId};
use yard_common::limits::CHECKPOINT_NOTE_PREFIX;
use yard_common::spec::policy::Checkpoint;
use yard_core::checkpoints::{Archive, DurableStorage};
use yard_core::state::{Job, State};
use yard_present::view::{checkpoint_status, remark};
use yard_proto::v1;

/// A checkpoint that is larger by less than this has probably only a longer log.
const GROWTH_BYTES_MIN: u64 = 1 << 20;

const DAY_MS: u64 = 24 * 60 * 60 * 1_000;

/// The warnings about the checkpoints of the task that `explanation` describes. If the request is
/// for a whole array and that task has no warnings, returns the warnings of another task.
pub(super) fn explanation_warnings(
    state: &State,
    (id, job): (JobId, &Job),
    explanation: &v1::Explanation,
    is_request_for_whole_job: bool,
) -> Vec<v1::Remark> {
    let Some(mut status) = explanation.managed_checkpoints.clone() else { return Vec::new() };
    let is_array = job.compiled.array.is_some();
    if is_array
        && is_request_for_whole_job
        && let Some(job_status) = yard_convert::job_checkpoint_status(state, (id, job))
    {
        if status.warnings.is_empty() {
            status = job_status;
        } else {
            status.warned_task_count = job_status.warned_task_count;
        }
    }
    let mut warnings = checkpoint_status::warnings(&status, is_array);
    // A large array keeps the checkpoints of only some of its finished tasks. So for an array, an
    // empty list does not prove that the task saved nothing.
    let has_saved_nothing = !is_array && status.checkpoints.is_empty() && warnings.is_empty();
    if has_saved_nothing && status.task_state() == v1::TaskState::Succeeded {
        let place = if status.has_snapshots { "checkpoint.path" } else { "$YARD_CHECKPOINT_DIR" };
        warnings.push(format!(
            "{CHECKPOINT_NOTE_PREFIX}nothing was stored from {place}, so a failure \
             would have lost all of the job's progress. Check that the program saves there"
        ));
    }
    let stderr_tail = explanation.failure.as_ref().map(|failure| &*failure.stderr_tail);
    let stderr_tail = String::from_utf8_lossy(stderr_tail.unwrap_or_default());
    if !status.has_snapshots && stderr_tail.lines().any(is_failed_removal_of_directory) {
        warnings.push(format!(
            "{CHECKPOINT_NOTE_PREFIX}the job tried to remove $YARD_CHECKPOINT_DIR, as Keras's \
             BackupAndRestore does after training, but that directory is a mount point. Let the \
             script save to a directory in its code, and write checkpoint: {{path: backup}}"
        ));
    }
    let mut remarks: Vec<v1::Remark> = warnings.into_iter().map(remark::warning).collect();
    // The first texts are those of `status.warnings`, in order.
    for (remark, warning) in remarks.iter_mut().zip(&status.warnings) {
        if warning.problem() == v1::CheckpointProblem::StartedOver {
            remark.set_topic(v1::RemarkTopic::StartedOver);
        }
    }
    remarks
}

/// A warning if the storage, which allows a user `quota_bytes`, cannot hold a task's next
/// checkpoint: it keeps the previous one until then.
pub(super) fn quota_warning(
    status: &v1::CheckpointStatus,
    (storage, quota_bytes): (DurableStorage, u64),
) -> Option<String> {
    let size_bytes = status.checkpoints.iter().map(|checkpoint| checkpoint.size_bytes).max()?;
    let needed_bytes = size_bytes.saturating_mul(2);
    let is_running = status.task_state() == v1::TaskState::Running;
    let [needed, quota] = [needed_bytes, quota_bytes].map(yard_present::text::bytes);
    let (place, fix) = match storage {
        DurableStorage::Bucket => ("in the bucket", "raise bucket.size_mib"),
        DurableStorage::Coordinators => {
            ("on the coordinators", "configure a bucket, or to raise evacuated_mib")
        }
    };
    (is_running && needed_bytes > quota_bytes).then(|| {
        format!(
            "{CHECKPOINT_NOTE_PREFIX}replacing the durable copy takes {needed} {place}, but you \
             may use only {quota}. Ask an operator to {fix}"
        )
    })
}

/// Says when a running task's checkpoints will exceed its nodes' disks or `quota_bytes`, if they
/// keep growing as they have. That is a warning if it takes less than a day.
pub(super) fn growth_remark(state: &State, task: TaskId, quota_bytes: u64) -> Option<v1::Remark> {
    let record = state.checkpoints.tasks.get(&task)?;
    let attempt = record.attempt.as_ref()?;
    let saves =
        record.checkpoints.iter().filter(|it| it.is_resumable() && it.attempt == attempt.number);
    let sizes = saves.filter_map(|checkpoint| {
        let archives = checkpoint.parts.iter().filter_map(|part| part.archive.as_ref());
        Some((checkpoint.report.as_ref()?.wall_ms, archives.map(Archive::total_bytes).sum()))
    });
    let nodes = attempt.nodes.iter().filter_map(|node| state.nodes.get(*node));
    let disk_sizes = nodes.map(|node| node.inventory.amounts.disk_bytes).filter(|bytes| *bytes > 0);
    let space_bytes = disk_sizes.fold(quota_bytes, u64::min);
    let (bytes_per_hour, full_in_ms) = forecast(&sizes.collect::<Vec<_>>(), space_bytes)?;
    let horizon_ms = state.jobs.get(task.job)?.compiled.time_limit_ms.unwrap_or(30 * DAY_MS);
    let [growth, space] = [bytes_per_hour, space_bytes].map(yard_present::text::bytes);
    let text = format!(
        "{CHECKPOINT_NOTE_PREFIX}the checkpoints grow by {growth} per hour, and would exceed the \
         {space} that they may use in about {}. If the script needs only its newest saves, let it \
         delete the others, or set checkpoint.keep",
        yard_present::text::duration(full_in_ms.div_ceil(60_000) * 60_000)
    );
    let to_remark = if full_in_ms < DAY_MS { remark::warning } else { remark::note };
    (full_in_ms < horizon_ms).then(|| to_remark(text))
}

/// The growth per hour of checkpoints with these times and sizes, newest first, and the time until
/// they fill the space. `None` unless each is considerably larger than the one before.
fn forecast(sizes: &[(u64, u64)], space_bytes: u64) -> Option<(u64, u64)> {
    let [(newest_ms, newest_bytes), .., (oldest_ms, oldest_bytes)] = *sizes else { return None };
    if sizes.windows(2).any(|pair| pair[0].1 < pair[1].1 + GROWTH_BYTES_MIN) {
        return None;
    }
    let bytes_per_ms =
        (newest_bytes - oldest_bytes) as f64 / newest_ms.saturating_sub(oldest_ms).max(1) as f64;
    let full_in_ms = space_bytes.saturating_sub(newest_bytes) as f64 / bytes_per_ms;
    Some(((bytes_per_ms * 3_600_000.0) as u64, full_in_ms as u64))
}

/// Whether a line of stderr is an error about the managed directory itself. The job owns that
/// directory, so only its removal or renaming can be refused.
fn is_failed_removal_of_directory(line: &str) -> bool {
    let names_directory = line
        .split(['\'', '"', ';', ':', ' ', '‘', '’'])
        .any(|word| word.trim_end_matches('/') == Checkpoint::MANAGED_DIR);
    names_directory && ["Permission denied", "resource busy"].iter().any(|text| line.contains(text))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checkpoints_that_keep_growing_get_a_forecast() {
        const GIB: u64 = 1 << 30;
        let growing = [(7_200_000, 3 * GIB), (3_600_000, 2 * GIB), (0, GIB)];
        let (bytes_per_hour, full_in_ms) = forecast(&growing, 13 * GIB).unwrap();
        assert_eq!((bytes_per_hour.div_ceil(1 << 20), full_in_ms.div_ceil(60_000)), (1_024, 600));
        assert_eq!(forecast(&[(9_000_000, 3 * GIB), growing[0], growing[1]], 13 * GIB), None);
        assert_eq!(forecast(&growing[..1], 13 * GIB), None);
    }

    #[test]
    fn only_an_error_about_the_directory_itself_counts_as_its_removal() {
        for (line, expected) in [
            ("PermissionError: [Errno 13] Permission denied: '/run/yard-checkpoint'", true),
            ("rmdir: '/run/yard-checkpoint/': Device or resource busy", true),
            ("PermissionError: [Errno 13] Permission denied: '/run/yard-checkpoint/a'", false),
            ("saving to /run/yard-checkpoint", false),
        ] {
            assert_eq!(is_failed_removal_of_directory(line), expected, "{line}");
        }
    }

    #[test]
    fn the_first_checkpoint_gets_a_warning_if_the_second_would_exceed_the_quota() {
        let first = v1::StoredCheckpoint { size_bytes: 100 << 30, ..Default::default() };
        let mut status = v1::CheckpointStatus { checkpoints: vec![first], ..Default::default() };
        status.set_task_state(v1::TaskState::Running);
        let warning = quota_warning(&status, (DurableStorage::Coordinators, 128 << 30)).unwrap();
        assert!(warning.contains("takes 200GiB on the coordinators, but you may use only 128GiB"));
        let in_bucket = |quota_bytes| quota_warning(&status, (DurableStorage::Bucket, quota_bytes));
        assert!(in_bucket(128 << 30).unwrap().ends_with("raise bucket.size_mib"));
        assert_eq!(in_bucket(256 << 30), None);
    }
}
