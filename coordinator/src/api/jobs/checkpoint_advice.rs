//! Warnings at submission about a job's checkpoints, and the notes about them in `yard why`.
//!
//! In the checkpoint mode `simple`, all attempts write to one directory. In the mode `published`,
//! each attempt has its own directory, and reports its complete checkpoints.

use std::path::Path;
use yard_common::id::TaskIndex;
use yard_common::limits::CHECKPOINT_NOTE_PREFIX;
use yard_common::spec::JobSpec;
use yard_common::spec::policy::CheckpointMode;
use yard_common::spec::run::Command;
use yard_core::job::{CompiledJob, IsolationClass};
use yard_core::state::{Job, State, TaskPhase, TaskStatus};
use yard_proto::v1::{Explanation, Warning};

/// A note for a task that has never reported a checkpoint. `None` unless the missing checkpoint
/// matters now: a stop is waiting for one, or the next attempt will have none to resume from. Also
/// `None` with `checkpoint.format`, since the shim then finds the checkpoints itself.
pub(super) fn no_checkpoint_note(
    state: &State,
    job: &Job,
    (task, status): (TaskIndex, &TaskStatus),
    explanation: &Explanation,
) -> Option<String> {
    // `Job::checkpoint_of` has a managed checkpoint only once it is safe, so also check the status
    // for one that was reported and is not safe yet. A warning counts too, since it is about a
    // reported checkpoint.
    let managed_status = explanation.managed_checkpoints.as_ref();
    let has_reported = job.checkpoint_of(task).is_some()
        || managed_status
            .is_some_and(|status| !status.checkpoints.is_empty() || !status.warnings.is_empty());
    if job.compiled.checkpoint.is_none() || status.attempt.0 == 0 || has_reported {
        return None;
    }
    let spec = JobSpec::from_json(&job.spec).ok()?;
    let checkpoint = spec.checkpoint.as_ref().filter(|checkpoint| checkpoint.format.is_none())?;
    let is_stop_awaiting_checkpoint = explanation
        .progress
        .as_ref()
        .is_some_and(|progress| progress.checkpoint_until_cluster_ms.is_some());
    let is_pending =
        matches!(status.phase, TaskPhase::Blocked | TaskPhase::Queued | TaskPhase::Backoff(_));
    let text = if is_stop_awaiting_checkpoint {
        if checkpoint.has_snapshots() {
            return None;
        }
        "the job has not reported a checkpoint yet. If it never calls `yard report`, this \
         wait is useless: set checkpoint.format, or checkpoint.notice: 0s"
    } else if is_pending && checkpoint.is_managed() {
        "the next attempt starts from the beginning, because no checkpoint has been copied"
    } else if is_pending && checkpoint.mode == CheckpointMode::Published {
        // The incarnation is 1 until a restore sets it to the current Unix time, in seconds.
        let restored_at_s = Some(u64::from(state.incarnation.0)).filter(|number| *number > 1);
        if restored_at_s.is_some_and(|at_s| job.submitted_at.wall_ms / 1_000 <= at_s) {
            "the cluster was restored from a backup that has no checkpoint of this task; the next \
             attempt resumes from the last report that is recorded in checkpoint.dir, if any"
        } else {
            "the next attempt starts from the beginning, because the job has reported no checkpoint"
        }
    } else {
        return None;
    };
    Some(format!("{CHECKPOINT_NOTE_PREFIX}{text}"))
}

/// The warning for a job that is being submitted, if its checkpoints may be overwritten.
pub(crate) fn overlapping_attempts_warning(
    spec: &JobSpec,
    compiled: &CompiledJob,
) -> Option<Warning> {
    let checkpoint = spec.checkpoint.as_ref()?;
    let may_overlap = checkpoint.mode == CheckpointMode::Simple
        && compiled.isolation.class == IsolationClass::Fenced;
    // With `checkpoint.format`, no warning is needed: all attempts must share one directory, and
    // the shim verifies its files before each attempt.
    (may_overlap && checkpoint.format.is_none() && !checkpoint.has_snapshots()).then(|| {
        let message = format!(
            "all attempts write to {}, so an attempt may load a partly written checkpoint",
            checkpoint.dir
        );
        let fix = "set checkpoint.format (huggingface, lightning or a pattern), or use \
                   checkpoint.mode: published and call `yard report`";
        warning("checkpoint.dir", message, fix)
    })
}

/// The warning for a `checkpoint.dir` below the job's `workdir`, if the ranks start in the
/// `WORKDIR` of an image instead. `has_explicit_workdir` is true if the job sets `workdir` or
/// `code`.
pub(crate) fn image_workdir_warning(
    spec: &JobSpec,
    has_image: bool,
    has_explicit_workdir: bool,
) -> Option<Warning> {
    let use_image_workdir = spec.container_image().and_then(|image| image.use_workdir);
    let starts_in_image_workdir = has_image && use_image_workdir.unwrap_or(!has_explicit_workdir);
    // Only `simple` mode is affected. In `published` mode, a program has to read
    // `YARD_CHECKPOINT_DIR` anyway, so it finds the directory.
    let checkpoint = spec.checkpoint.as_ref().filter(|checkpoint| {
        checkpoint.mode == CheckpointMode::Simple && !checkpoint.is_managed()
    })?;
    let dir = checkpoint.dir.as_str();
    let command = command_text(spec);
    let relative_dir = Path::new(dir).strip_prefix(spec.workdir.as_ref()?.as_str()).ok()?;
    let command_names_dir = command.contains("YARD_CHECKPOINT_DIR") || command.contains(dir);
    (starts_in_image_workdir && !command_names_dir).then(|| {
        let message = format!(
            "the directory is {dir}, but ranks start in the image's WORKDIR if it has one: \
             checkpoints that they save to ./{} are deleted with the attempt",
            relative_dir.display()
        );
        let fix = "save to $YARD_CHECKPOINT_DIR or to that absolute path, or set `workdir`";
        warning("checkpoint.dir", message, fix)
    })
}

pub(super) fn warning(field: &str, message: String, fix: &str) -> Warning {
    Warning { field: field.into(), message, fix: fix.into() }
}

/// The job's command, the commands of its roles, and its `args`, joined with spaces.
pub(crate) fn command_text(spec: &JobSpec) -> String {
    let commands = spec.command.iter().chain(spec.roles.iter().map(|role| &role.command));
    let words = commands.flat_map(|command| match command {
        Command::Shell(line) => vec![line.as_str()],
        Command::Exec(words) => words.iter().map(|word| word.as_str()).collect(),
    });
    words.chain(spec.args.iter().map(|word| word.as_str())).collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use yard_core::compile::{CompileContext, compile};

    fn suggested_fixes(yaml: &str) -> String {
        let spec = JobSpec::from_yaml(yaml).unwrap_or_else(|problems| panic!("{problems}"));
        let compiled = compile(&spec, &CompileContext::EMPTY);
        let refusals = super::super::submit::wrong_results::problems(&spec, &compiled);
        let refusals = refusals.into_iter().map(|(_, problem)| problem);
        let findings = overlapping_attempts_warning(&spec, &compiled).into_iter().chain(refusals);
        findings.map(|finding| finding.fix).collect()
    }

    #[test]
    fn warns_if_ranks_start_in_image_workdir_and_would_save_outside_checkpoint_dir() {
        let message_for = |yaml: &str, has_image, has_explicit_workdir| {
            let spec = JobSpec::from_yaml(&format!("workdir: /w\n{yaml}")).unwrap();
            image_workdir_warning(&spec, has_image, has_explicit_workdir)
                .map(|warning| warning.message)
        };
        let in_image = |yaml: &str| message_for(yaml, true, false);
        let without_image = |yaml: &str| message_for(yaml, false, false);
        let with_explicit_workdir = |yaml: &str| message_for(yaml, true, true);
        let relative_path_yaml = "checkpoint: /w/ck\ncommand: t ck";
        assert!(in_image(relative_path_yaml).unwrap().contains("save to ./ck are deleted"));
        assert_eq!(without_image(relative_path_yaml), None);
        assert_eq!(with_explicit_workdir(relative_path_yaml), None);
        for yaml in [
            "checkpoint: /w/ck\ncommand: t $YARD_CHECKPOINT_DIR",
            "checkpoint: /w/ck\ncommand: t /w/ck",
            "checkpoint: /share/ck\ncommand: t",
        ] {
            assert_eq!(in_image(yaml), None, "{yaml}");
        }
    }

    #[test]
    fn jobs_that_would_share_or_miss_checkpoints_get_a_warning() {
        let sweep_yaml = "sweep: {lr: [1, 2]}\nisolation: strict\n";
        let resume_flag_yaml = "checkpoint: {dir: /c, format: huggingface, resume_flag: --from}\n";
        let published_yaml = "checkpoint: {dir: /c, mode: published}\n";
        let option = "--resume_from_checkpoint \"$YARD_RESUME_FROM\"";
        // An empty `expected_fix` means that there must be no warning.
        for (common_yaml, case_yaml, expected_fix) in [
            (sweep_yaml, "checkpoint: /c\ncommand: t $YARD_CHECKPOINT_DIR", ""),
            (sweep_yaml, "checkpoint: {format: lightning}\ncommand: t /run/yard-checkpoint", ""),
            (sweep_yaml, "checkpoint: /c\ncommand: t --out=/c/", "instead of the path"),
            (sweep_yaml, "checkpoint: {dir: /c, per_task: false}\ncommand: t /c", ""),
            (sweep_yaml, "outputs: {m: {path: /m}}\ncommand: t", "{under: /m}"),
            ("", "outputs: {m: {path: /m}}\ncommand: t", ""),
            (sweep_yaml, "outputs: {m: {path: /m}}\ncommand: t $YARD_TASK_INDEX", "{under: /m}"),
            (sweep_yaml, "outputs: {m: {path: /m}}\ncommand: t /m/$YARD_TASK_INDEX", ""),
            (sweep_yaml, "outputs: {m: {path: m}}\ncommand: t\nworkdir: /w", "add code: ."),
            (sweep_yaml, "outputs: {m: {path: m}}\ncommand: t\nworkdir: /w\ncode: .", "relative"),
            (sweep_yaml, "outputs: {m: {path: m}}\ncommand: t\ncode: .", ""),
            (published_yaml, &*format!("command: t ${{YARD_RESUME_FROM:+{option}}}"), ""),
            (resume_flag_yaml, "command: t", ""),
            (resume_flag_yaml, "command: cd a && . env/bin/activate; t", ""),
            (resume_flag_yaml, "command: t && evaluate", "\"$@\""),
            (resume_flag_yaml, "command: 't # note'", "\"$@\""),
            (resume_flag_yaml, "command: [bash, -c, t]", "\"$@\""),
            (resume_flag_yaml, "command: [bash, -c, 't \"$@\"', name]", ""),
            (resume_flag_yaml, "command: t | tee log", "\"$@\""),
            (resume_flag_yaml, "command: |\n  cd a\n  t", "\"$@\""),
            (resume_flag_yaml, "command: |\n  cd a\n  t \"$@\"", ""),
        ] {
            let actual_fixes = suggested_fixes(&format!("{common_yaml}{case_yaml}"));
            assert!(
                actual_fixes.contains(expected_fix)
                    && actual_fixes.is_empty() == expected_fix.is_empty(),
                "{case_yaml}: {actual_fixes}"
            );
        }
    }
}
