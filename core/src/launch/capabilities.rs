//! The capabilities that nodes need for a job's fields. An older agent skips the unknown fields of
//! a launch spec, so it would start the ranks without those features.

use super::data::{DataSources, MountSpec, compile_mounts};
use crate::command::capability;
use yard_common::image::{Format, Reference};
use yard_common::spec::JobSpec;
use yard_common::spec::batch::Batch;
use yard_common::spec::policy::{Checkpoint, CheckpointMode};
use yard_common::spec::python::{PackageFileFormat, Python};
use yard_common::spec::run::Command;
use yard_common::spec::search::RankBy;
use yard_common::spec::storage::Output;

/// The capabilities that a job's fields require, in no particular order. If one of the job's
/// volumes is unknown, all of its volumes are ignored, since submission rejects such a job.
pub(crate) fn capabilities_for_fields(spec: &JobSpec, sources: &DataSources<'_>) -> Vec<Box<str>> {
    let volumes = compile_mounts(spec, sources).unwrap_or_default();
    // A writable volume with a server needs the capability `SAVE`: the agent must flush pending
    // writes to the server after the last rank exits.
    let has_server = |kind: &str| !["local", "tmpfs"].contains(&kind);
    let writes_to_server =
        volumes.iter().any(|volume| !volume.read_only && has_server(&volume.kind));
    let python = spec.python.as_ref();
    let package_format = python.map(Python::format);
    let image = spec.container_image();
    let runs_as_root_in_image = image.is_some_and(|image| image.root);
    let reference = image.and_then(|image| image.reference.as_str().parse().ok());
    let is_squashfs =
        matches!(reference, Some(Reference::File(file)) if file.format == Format::Squashfs);
    let is_workdir_output = |output: &Output| matches!(output, Output::Workdir(_));
    let outputs = &spec.outputs.0;
    let has_managed_checkpoints = spec.checkpoint.as_ref().is_some_and(Checkpoint::is_managed);
    let restores_own_part = spec.checkpoint.as_ref().is_some_and(Checkpoint::restores_own_part);
    let batch = spec.batch.as_ref();
    let has_items_variable = batch.is_some_and(|batch| batch.split_items_variable().is_some());
    // Each rule has a condition, and the capability that it requires.
    let rules = [
        (image.is_some(), capability::IMAGE),
        // The files of a squashfs image all belong to the user, so running as root in it needs no
        // subordinate user ids.
        (runs_as_root_in_image && !is_squashfs, capability::IMAGE_ROOT),
        (is_squashfs, capability::IMAGE_SQUASHFS),
        (spec.code.is_some(), capability::CODE),
        (
            package_format.is_some_and(|format| format != PackageFileFormat::Conda),
            capability::PACKAGES,
        ),
        (package_format == Some(PackageFileFormat::Lock), capability::PACKAGES_LOCKED),
        (package_format == Some(PackageFileFormat::Conda), capability::PACKAGES_CONDA),
        (python.and_then(Python::options).is_some(), capability::PACKAGES_OPTIONS),
        (!spec.secrets.is_empty(), capability::SECRETS),
        (spec.metrics.is_some() || spec.tracker.is_some(), capability::METRICS),
        (spec.search.is_some(), capability::SEARCH),
        (needs_params_variable(spec), capability::PARAMS_VARIABLE),
        (
            spec.search.as_ref().is_some_and(|search| search.rank_by == RankBy::Best),
            capability::SEARCH_BEST_VALUE,
        ),
        (spec.batch.is_some(), capability::BATCH),
        (spec.has_managed_batch() || has_items_variable, capability::MANAGED_BATCH),
        (batch.is_some_and(Batch::has_newer_manifest_format), capability::BATCH_MANIFESTS),
        (batch.is_some_and(Batch::is_continuation), capability::BATCH_RETRY),
        (!spec.inputs.is_empty(), capability::INPUTS),
        (spec.inputs.values().any(|input| input.job.is_some()), capability::JOB_INPUTS),
        (
            spec.checkpoint.as_ref().is_some_and(Checkpoint::needs_resume_support),
            capability::CHECKPOINT_RESUME,
        ),
        (has_task_directories(spec), capability::CHECKPOINT_DIR_PER_TASK),
        (spec.checkpoint.as_ref().is_some_and(Checkpoint::needs_reports), capability::CHECKPOINT),
        (volumes.iter().any(MountSpec::has_tuning_options), capability::BUCKET_OPTIONS),
        (has_managed_checkpoints, capability::MANAGED_CHECKPOINTS),
        (spec.checkpoint.as_ref().is_some_and(Checkpoint::has_snapshots), capability::SNAPSHOTS),
        (spec.checkpoint.as_ref().is_some_and(has_resume_options), capability::RESUME_ARGUMENTS),
        (restores_own_part, capability::RESTORE_OWN_PART),
        (writes_to_server || !outputs.is_empty() || has_managed_checkpoints, capability::SAVE),
        (outputs.values().any(is_workdir_output), capability::PATH_OUTPUTS),
    ];
    let field_capabilities =
        rules.into_iter().filter(|(is_needed, _)| *is_needed).map(|(_, name)| name.into());
    field_capabilities
        .chain(volumes.iter().map(|volume| capability::for_mount_kind(&volume.kind)))
        .collect()
}

fn has_resume_options(checkpoint: &Checkpoint) -> bool {
    !checkpoint.resume_args.is_empty() || checkpoint.from_step.is_some()
}

/// Whether the agent must set `YARD_PARAMS`, because the job has parameters and its command or
/// `args` mention that variable. A search is exempt, since the coordinator puts the variable into
/// the launch spec of each trial.
fn needs_params_variable(spec: &JobSpec) -> bool {
    let command_texts = spec.command.iter().flat_map(super::old_agents::command_texts);
    let mut texts = command_texts.chain(spec.args.iter().map(|argument| argument.as_str()));
    spec.has_parameters()
        && spec.search.is_none()
        && texts.any(|text| text.contains(yard_common::spec::parameter::PARAMS_VARIABLE))
}

/// Whether an array with `checkpoint.mode: simple` gives each task its own directory below
/// `checkpoint.dir`. The other modes do not need this capability, so the result is false for them.
/// The field `checkpoint.per_task` decides. Its default is true, unless the command builds a
/// per-task path itself: such a job must keep finding its existing checkpoints.
fn has_task_directories(spec: &JobSpec) -> bool {
    let is_array = spec.is_array();
    let contains_task_path = |text: &str| {
        let mut paths = text.split_whitespace().filter(|word| word.contains("YARD_CHECKPOINT_DIR"));
        paths.any(|path| path.contains("YARD_TASK_INDEX"))
    };
    let command_builds_task_path = || match &spec.command {
        Some(Command::Shell(line)) => contains_task_path(line.as_str()),
        Some(Command::Exec(arguments)) => {
            arguments.iter().any(|argument| contains_task_path(argument.as_str()))
        }
        None => false,
    };
    let simple_checkpoint =
        spec.checkpoint.as_ref().filter(|checkpoint| checkpoint.mode == CheckpointMode::Simple);
    is_array
        && simple_checkpoint.is_some_and(|checkpoint| {
            checkpoint.per_task.unwrap_or_else(|| !command_builds_task_path())
        })
}
