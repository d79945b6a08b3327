//! Describes managed checkpoints: which step is safe, where its copies are, and what puts it at
//! risk.
//!
//! A job's *last files* are the files that it leaves in its checkpoint directory and that belong to
//! no checkpoint, such as a final model. They are stored with the last checkpoint or, if the job
//! left no checkpoint, as one without a step.

use super::output_warnings::LISTED_MAX;
use crate::text;
use yard_common::limits::{CHECKPOINT_NOTE_PREFIX, SPOT_NOTICE_MS_MIN};
use yard_common::spec::policy::{Checkpoint, CheckpointMode, expand_resume_argument, step_of_save};
use yard_common::spec::run::Command;
use yard_common::spec::{JobSpec, shell_quote};
use yard_proto::v1::{self, CheckpointProblem, CheckpointStorage, SnapshotEvidence};

/// The texts of a task's warnings. Each names the step at risk, the step from which the task would
/// resume, and the fix. If the job is an array, each also names the task.
pub fn warnings(status: &v1::CheckpointStatus, is_array: bool) -> Vec<String> {
    let task_prefix =
        if is_array { format!("task {}: ", status.task_index) } else { String::new() };
    let describe = |warning: &v1::CheckpointWarning| {
        let (problem, fix) = problem_and_fix(status, warning);
        let consequence = consequence(status, warning);
        text::sanitize(&format!(
            "{CHECKPOINT_NOTE_PREFIX}{task_prefix}{problem}. {consequence}. {fix}"
        ))
    };
    let mut warnings: Vec<String> = status.warnings.iter().map(describe).collect();
    if status.warned_task_count > 1 {
        warnings.push(format!(
            "{CHECKPOINT_NOTE_PREFIX}{} tasks have warnings; to see those of one task, run \
             yard why 'JOB[INDEX]'",
            status.warned_task_count
        ));
    }
    warnings
}

/// The section of `yard show`.
pub(super) fn section(status: &v1::CheckpointStatus, is_array: bool, spec: &str) -> String {
    let task_suffix =
        if is_array { format!(" of task {}", status.task_index) } else { String::new() };
    let lines = lines(status).into_iter().chain(snapshot_lines(status));
    let lines = lines.chain(next_command(status, spec).map(|text| format!("next attempt: {text}")));
    let lines: String = lines.map(|line| format!("  {line}\n")).collect();
    format!("\nmanaged checkpoints{task_suffix}\n{lines}")
}

/// A line for the newest safe checkpoint, and one for each of the following that exists: the
/// job's stored last files, the checkpoint that is being copied, and the other durable steps.
pub(super) fn lines(status: &v1::CheckpointStatus) -> Vec<String> {
    let describe_copies = |checkpoint| describe_copies(status, checkpoint);
    let safe = newest_safe(status);
    let mut lines = vec![format!("safe: {}", safe.map_or("none".into(), describe_copies))];
    // A job that deletes its checkpoints before it exits leaves only its last files.
    let last_files = status.checkpoints.first().filter(|newest| newest.step.is_none());
    let safe_last_files = last_files.filter(|files| files.is_safe);
    lines.extend(safe_last_files.map(|files| format!("stored: {}", describe_copies(files))));
    lines.extend(copying(status).map(|newer| format!("copying: {}", describe_copies(newer))));
    let safe_step = safe.and_then(|checkpoint| checkpoint.step);
    let older_steps = durable_steps(status).into_iter().filter(|step| Some(*step) != safe_step);
    let older_steps: Vec<String> = older_steps.map(|step| format!("step {step}")).collect();
    if !older_steps.is_empty() && !status.has_snapshots {
        lines.push(format!("also in durable storage: {}", older_steps.join(", ")));
    }
    lines
}

/// The command that an attempt would run now; `None` if it would not resume.
fn next_command(status: &v1::CheckpointStatus, spec: &str) -> Option<String> {
    let spec = JobSpec::from_json(spec)
        .ok()
        .filter(|_| status.task_state() != v1::TaskState::Succeeded)?;
    let (checkpoint, number) = spec.checkpoint.as_ref().zip(status.resume_step)?;
    let name = &status.checkpoints.iter().find(|it| it.step == Some(number))?.path;
    let (path, step) = if status.has_snapshots {
        let absolute = format!("/{name}");
        let is_absolute = checkpoint.path.iter().any(|path| absolute.starts_with(path.as_str()));
        let step = step_of_save(checkpoint.format.as_ref(), name).unwrap_or(0);
        (if is_absolute { absolute } else { name.clone() }, step)
    } else if checkpoint.mode == CheckpointMode::Published {
        (format!("{}/resume/{name}", Checkpoint::MANAGED_DIR), number)
    } else {
        (format!("{}/{name}", Checkpoint::MANAGED_DIR), number)
    };
    let flag = checkpoint.resume_flag.iter().flat_map(|flag| match flag.as_str() {
        flag if flag.ends_with('=') => vec![format!("{flag}{path}")],
        flag => vec![flag.into(), path.clone()],
    });
    let arguments =
        checkpoint.resume_args.iter().map(|it| expand_resume_argument(it.as_str(), &path, step));
    let arguments = spec.args.iter().map(|word| word.to_string()).chain(flag).chain(arguments);
    let command = match spec.command.as_ref() {
        Some(Command::Exec(words)) => {
            words.iter().map(|word| shell_quote(word.as_str()).to_string()).collect()
        }
        Some(Command::Shell(text)) if !text.as_str().trim().contains('\n') => {
            vec![text.as_str().trim().into()]
        }
        Some(Command::Shell(_)) | None => vec!["COMMAND".into()],
    };
    let words: Vec<String> =
        command.into_iter().chain(arguments.map(|it| shell_quote(&it).to_string())).collect();
    Some(text::sanitize(&words.join(" ")))
}

/// A line for each snapshot that is kept, with its number, path, attempt and evidence.
fn snapshot_lines(status: &v1::CheckpointStatus) -> Vec<String> {
    let describe = |snapshot: &v1::StoredCheckpoint| {
        let evidence = match snapshot.evidence() {
            SnapshotEvidence::Unspecified => return None,
            SnapshotEvidence::Partial => "partial: a usual file is missing or truncated",
            SnapshotEvidence::Unconfirmed => "unconfirmed: no earlier save has the same files",
            SnapshotEvidence::Repeated => "repeated: it has the files of earlier saves",
            SnapshotEvidence::Declared => "declared: by the format, or by the job's success",
        };
        let (number, path) = (snapshot.step?, text::sanitize(&snapshot.path));
        Some(format!("snapshot {number}: {path}, attempt {}, {evidence}", snapshot.attempt))
    };
    status.checkpoints.iter().filter_map(describe).collect()
}

/// What the `step` of a checkpoint counts.
#[doc(hidden)]
#[must_use]
pub fn step_noun(is_snapshot: bool) -> &'static str {
    if is_snapshot { "snapshot" } else { "step" }
}

/// The newest safe checkpoint that an attempt can resume from.
#[doc(hidden)]
#[must_use]
pub fn newest_safe(status: &v1::CheckpointStatus) -> Option<&v1::StoredCheckpoint> {
    status.checkpoints.iter().find(|checkpoint| {
        checkpoint.is_safe
            && checkpoint.step.is_some()
            && checkpoint.evidence() != SnapshotEvidence::Partial
    })
}

/// The checkpoint that is still being copied: the newest one, unless that is already safe.
pub(crate) fn copying(status: &v1::CheckpointStatus) -> Option<&v1::StoredCheckpoint> {
    status.checkpoints.first().filter(|newest| !newest.is_safe)
}

/// The steps in durable storage, newest first.
pub(crate) fn durable_steps(status: &v1::CheckpointStatus) -> Vec<u64> {
    let is_durable =
        |checkpoint: &&v1::StoredCheckpoint| checkpoint.storage() != CheckpointStorage::Unspecified;
    let durable = status.checkpoints.iter().filter(is_durable);
    let mut steps: Vec<u64> = durable.filter_map(|checkpoint| checkpoint.step).collect();
    // The last checkpoint is stored again with the files that the job wrote after it.
    steps.dedup();
    steps
}

/// A checkpoint's step, size and locations: `step 5, 2GiB, on n1, n2 and the coordinators`.
fn describe_copies(status: &v1::CheckpointStatus, checkpoint: &v1::StoredCheckpoint) -> String {
    let name = checkpoint_name(status, checkpoint.step);
    if checkpoint.size_bytes == 0 {
        return name;
    }
    let mut places: Vec<String> = checkpoint.nodes.iter().take(LISTED_MAX).cloned().collect();
    let other_count = u64::from(checkpoint.node_count).saturating_sub(places.len() as u64);
    places.extend((other_count > 0).then(|| text::count(other_count, "other node")));
    match checkpoint.storage() {
        CheckpointStorage::Coordinators => places.push("the coordinators".into()),
        CheckpointStorage::Bucket => places.push("the cluster's bucket".into()),
        CheckpointStorage::Unspecified => {}
    }
    let location = match places.split_last() {
        None => "no reachable node".into(),
        Some((only_place, [])) => only_place.clone(),
        Some((last_place, others)) => format!("{} and {last_place}", others.join(", ")),
    };
    format!("{name}, {}, on {location}", text::bytes(checkpoint.size_bytes))
}

/// Names a stored checkpoint. One without a step has only the job's last files.
fn checkpoint_name(status: &v1::CheckpointStatus, step: Option<u64>) -> String {
    let noun = step_noun(status.has_snapshots);
    step.map_or("the job's last files".into(), |step| format!("{noun} {step}"))
}

fn problem_and_fix(
    status: &v1::CheckpointStatus,
    warning: &v1::CheckpointWarning,
) -> (String, &'static str) {
    let name = checkpoint_name(status, warning.step);
    // The last capture of a job that succeeds includes the files after its last checkpoint.
    let files = match warning.step {
        Some(_) if status.task_state() == v1::TaskState::Succeeded => {
            format!("the job's last files ({name})")
        }
        Some(_) | None => name.clone(),
    };
    let cause = warning.cause.trim_end_matches('.');
    match warning.problem() {
        CheckpointProblem::CaptureFailed => (
            format!("cannot copy {files}: {cause}"),
            "Check that the node's disk has space for a copy of the checkpoint's files, and that \
             the job's user can read all of them",
        ),
        CheckpointProblem::UploadFailed => (
            format!("cannot upload {files} to durable storage: {cause}"),
            "The upload is retried. The storage needs space for two checkpoints; if it is full, \
             remove finished jobs with `yard rm`, or ask an operator for more space or a bucket",
        ),
        CheckpointProblem::CopyLost => (
            format!("a copy of {name} is missing or damaged: {cause}"),
            "Other copies remain; if this recurs, ask an operator to check the disks",
        ),
        CheckpointProblem::Lost => (
            format!("all copies of a part of {name} are lost"),
            "Before nodes are removed, drain them and wait until `yard show` lists a durable copy",
        ),
        CheckpointProblem::KeepsBeingReplaced if status.has_snapshots => (
            "the job began its next save before the previous one was copied".into(),
            "Save less often",
        ),
        CheckpointProblem::KeepsBeingReplaced => (
            format!("the job deleted or overwrote {name} before the copy"),
            "Save less often, keep at least two checkpoints, and give each its own name",
        ),
        CheckpointProblem::RankFilesMissing => (
            format!("{name} is incomplete: the ranks exited before all had written their files"),
            "Let every rank finish its save; if the job was stopped, raise checkpoint.notice",
        ),
        CheckpointProblem::Unreachable => (
            format!("{name} is not readable without nodes that were lost"),
            "If those nodes return, a later attempt can resume from it: see `yard node ls`",
        ),
        CheckpointProblem::NotCopied => (
            format!("the job has finished, but there is no second copy of {files} yet"),
            "Keep its nodes running until `yard show` lists the copy; to allow more time, raise \
             checkpoint.max_grace",
        ),
        CheckpointProblem::StartedOver => (
            format!("the job did not continue from {name}, which is kept"),
            "It did not read the files, or counts its steps from 0 again. Set or correct \
             checkpoint.resume_args, such as [--resume, $YARD_RESUME_FROM]; a new job continues \
             from that checkpoint with checkpoint.from and checkpoint.from_step",
        ),
        CheckpointProblem::FailsToLoad => (
            format!("an attempt failed while loading {name}, or before its first save"),
            "Check the logs of that attempt, and the arguments with which it resumed. To continue \
             a failed job with others, run `yard retry JOB --set checkpoint.resume_args=ARGUMENTS`",
        ),
        CheckpointProblem::Partial => (
            format!("{name} is partial: a usual file is missing or truncated"),
            "If the save is usable, a job can start from it with checkpoint.from_step",
        ),
        CheckpointProblem::DiskTooSmall => disk_problem_and_fix(&name, warning),
        CheckpointProblem::SlowerThanNotice => notice_problem_and_fix(&name, warning),
        CheckpointProblem::Unspecified => {
            (format!("{name} may be at risk"), "Upgrade `yard` to see the cause")
        }
    }
}

fn disk_problem_and_fix(name: &str, warning: &v1::CheckpointWarning) -> (String, &'static str) {
    let [needed, available] = [warning.needed_bytes, warning.available_bytes].map(text::bytes);
    (
        format!(
            "to resume from {name} and save again, each node needs {needed} of disk space, but \
             one has only {available}"
        ),
        "Use larger disks. A multi-node job can set checkpoint.restore: own, if each rank loads \
         only its node's files",
    )
}

fn notice_problem_and_fix(name: &str, warning: &v1::CheckpointWarning) -> (String, &'static str) {
    let [size, size_in_time] = [warning.needed_bytes, warning.available_bytes].map(text::bytes);
    let [copy, notice] = [warning.copy_duration_ms, SPOT_NOTICE_MS_MIN].map(text::duration);
    (
        format!(
            "{name} took {copy} to become safe, with {size} per node. A spot notice can be as \
             short as {notice}, which is enough for {size_in_time}"
        ),
        "Save regularly instead of relying on a save at the notice, or use a faster network",
    )
}

/// Says where the task has resumed or would resume. For a finished task, names its newest safe
/// checkpoint instead.
fn consequence(status: &v1::CheckpointStatus, warning: &v1::CheckpointWarning) -> String {
    use v1::TaskState::{Cancelled, Failed, Succeeded};
    let describe_resume_point =
        |step: Option<u64>| step.map_or("the beginning".into(), |_| checkpoint_name(status, step));
    if let Some(v1::CheckpointFallback { attempt, step }) = warning.fallback {
        return format!("Attempt {attempt} started from {}", describe_resume_point(step));
    }
    let safe_step = newest_safe(status).and_then(|checkpoint| checkpoint.step);
    // A task resumes from the newest checkpoint that can be read. So if the safe step is newer than
    // `resume_step`, it is unreadable.
    let readable_safe_step = safe_step.min(status.resume_step);
    if matches!(status.task_state(), Succeeded | Failed | Cancelled) {
        return readable_safe_step.map_or("No checkpoint is safe".into(), |step| {
            format!("The newest safe checkpoint is {}", checkpoint_name(status, Some(step)))
        });
    }
    let mut consequence =
        format!("The next attempt would start from {}", describe_resume_point(status.resume_step));
    if readable_safe_step != status.resume_step {
        consequence +=
            &format!(", or from {} if a node fails", describe_resume_point(readable_safe_step));
    }
    consequence
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stored(step: u64, nodes: &[&str], storage: CheckpointStorage) -> v1::StoredCheckpoint {
        v1::StoredCheckpoint {
            step: Some(step),
            is_safe: nodes.len() > 1 || storage != CheckpointStorage::Unspecified,
            size_bytes: 2 << 30,
            nodes: nodes.iter().map(ToString::to_string).collect(),
            node_count: nodes.len() as u32,
            storage: storage.into(),
            ..v1::StoredCheckpoint::default()
        }
    }

    fn status_with(problem: CheckpointProblem) -> v1::CheckpointStatus {
        let warning = v1::CheckpointWarning {
            problem: problem.into(),
            step: Some(40),
            cause: "the quota is used up".into(),
            ..v1::CheckpointWarning::default()
        };
        v1::CheckpointStatus {
            task_state: v1::TaskState::Running.into(),
            checkpoints: vec![stored(30, &["n1"], CheckpointStorage::Coordinators)],
            resume_step: Some(30),
            warnings: vec![warning],
            ..Default::default()
        }
    }

    fn warning_text(status: &v1::CheckpointStatus) -> String {
        warnings(status, /* is_array */ false).join("\n")
    }

    #[test]
    fn section_names_the_safe_step_and_its_copies() {
        let checkpoints = vec![
            stored(40, &["n1"], CheckpointStorage::Unspecified),
            stored(30, &["n1", "n2", "n3", "n4", "n5"], CheckpointStorage::Bucket),
            stored(20, &[], CheckpointStorage::Bucket),
            stored(10, &[], CheckpointStorage::Coordinators),
        ];
        let status = v1::CheckpointStatus { task_index: 7, checkpoints, ..Default::default() };
        let expected = "
managed checkpoints of task 7
  safe: step 30, 2GiB, on n1, n2, n3, 2 other nodes and the cluster's bucket
  copying: step 40, 2GiB, on n1
  also in durable storage: step 20, step 10
";
        assert_eq!(section(&status, /* is_array */ true, ""), expected);
        assert_eq!(lines(&v1::CheckpointStatus::default()), ["safe: none"]);
    }

    #[test]
    fn every_warning_names_the_step_at_risk_and_the_resume_point() {
        for problem in (0..).map_while(|number| CheckpointProblem::try_from(number).ok()) {
            let text = warning_text(&status_with(problem));
            assert!(text.contains("step 40"), "{text}");
            assert!(text.contains(". The next attempt would start from step 30. "), "{text}");
        }
    }

    #[test]
    fn a_warning_says_when_the_task_starts_from_the_beginning() {
        let mut status = status_with(CheckpointProblem::UploadFailed);
        status.checkpoints = vec![stored(40, &["n1"], CheckpointStorage::Unspecified)];
        status.resume_step = Some(40);
        let expected = "checkpoint: cannot upload step 40 to durable storage: the quota is used \
                        up. The next attempt would start from step 40, or from the beginning if a \
                        node fails. The upload is retried.";
        assert!(warning_text(&status).starts_with(expected), "{}", warning_text(&status));

        let mut status = status_with(CheckpointProblem::Unreachable);
        status.warnings[0].fallback = Some(v1::CheckpointFallback { attempt: 2, step: None });
        assert!(warning_text(&status).contains(". Attempt 2 started from the beginning. "));
    }

    #[test]
    fn a_task_that_succeeded_is_warned_about_its_last_files() {
        let mut status = status_with(CheckpointProblem::CaptureFailed);
        status.set_task_state(v1::TaskState::Succeeded);
        status.warned_task_count = 3;
        let texts = warnings(&status, /* is_array */ true);
        let expected = "checkpoint: task 0: cannot copy the job's last files (step 40): the quota \
                        is used up. The newest safe checkpoint is step 30. ";
        assert!(texts[0].starts_with(expected), "{texts:?}");
        assert!(texts[1].starts_with("checkpoint: 3 tasks have warnings"), "{texts:?}");
    }
}
