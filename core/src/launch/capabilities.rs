//! The capabilities that a job requires of its nodes.

use super::data::{DataSources, MountSpec, compile_mounts};
use super::program::command_texts;
use super::shared_temp::needs_shared_directory;
use crate::command::capability;
use std::collections::BTreeSet;
use yard_common::image::{Format, Reference};
use yard_common::spec::JobSpec;
use yard_common::spec::policy::{Checkpoint, CheckpointMode};
use yard_common::spec::python::{PackageFileFormat, Python};
use yard_common::spec::run::Launch;

/// The capabilities that a job requires, sorted; `None` if there are none. If one of the job's
/// volumes is unknown, all of its volumes are ignored, since submission rejects such a job.
pub(crate) fn required_capabilities(
    spec: &JobSpec,
    sources: &DataSources<'_>,
) -> Option<Vec<Box<str>>> {
    let volumes = compile_mounts(spec, sources).unwrap_or_default();
    let rules = host_rules(spec).into_iter().chain(behavior_rules(spec, &volumes));
    let mut names: BTreeSet<Box<str>> =
        rules.filter(|(is_needed, _)| *is_needed).map(|(_, name)| name.into()).collect();
    for volume in volumes {
        names.insert(capability::for_mount_kind(&volume.kind));
        names.extend(volume.reachability_capability);
    }
    (!names.is_empty()).then(|| names.into_iter().collect())
}

/// The capabilities that a host may lack, each with whether the job needs it.
fn host_rules(spec: &JobSpec) -> [(bool, &'static str); 10] {
    let python = spec.python.as_ref();
    let package_format = python.map(Python::format);
    let image = spec.container_image();
    let runs_as_root_in_image = image.is_some_and(|image| image.root);
    let reference = image.and_then(|image| image.reference.as_str().parse().ok());
    let is_squashfs =
        matches!(reference, Some(Reference::File(file)) if file.format == Format::Squashfs);
    [
        (spec.preflight, capability::GANG_CONNECTIONS),
        (needs_shared_directory(spec), capability::SHARED_DIRECTORY),
        (image.is_some(), capability::IMAGE),
        // The files of a squashfs image all belong to the user, so running as root in it needs no
        // subordinate user ids.
        (runs_as_root_in_image && !is_squashfs, capability::IMAGE_ROOT),
        (is_squashfs, capability::IMAGE_SQUASHFS),
        (
            package_format.is_some_and(|format| format != PackageFileFormat::Conda),
            capability::PACKAGES,
        ),
        (package_format == Some(PackageFileFormat::Lock), capability::PACKAGES_LOCKED),
        (package_format == Some(PackageFileFormat::Conda), capability::PACKAGES_CONDA),
        (python.and_then(Python::options).is_some(), capability::PACKAGES_OPTIONS),
        (!spec.secrets.is_empty(), capability::SECRETS),
    ]
}

/// The names that select a behavior of the job, each with whether the job has it. Every agent
/// reports them. They are how a [`crate::job::CompiledJob`] stores these facts, which apply and the
/// leaders of 0.26.0 read. A new fact gets a field there instead.
fn behavior_rules(spec: &JobSpec, volumes: &[MountSpec]) -> [(bool, &'static str); 11] {
    let has_checkpoint = |test: fn(&Checkpoint) -> bool| spec.checkpoint.as_ref().is_some_and(test);
    let is_managed = has_checkpoint(Checkpoint::is_managed);
    // The agent must flush pending writes to a server after the last rank exits.
    let writes_to_server = volumes.iter().any(|volume| !volume.read_only && volume.is_remote());
    [
        (writes_to_server || !spec.outputs.0.is_empty() || is_managed, capability::SAVE),
        (spec.inputs.values().any(|input| input.data.is_some()), capability::NAMED_DATA),
        (spec.launch == Launch::Steps, capability::STEPS),
        (spec.metrics.is_some() || spec.tracker.is_some(), capability::METRICS),
        (spec.checkpoint.is_some(), capability::CHECKPOINT),
        (has_checkpoint(Checkpoint::needs_resume_support), capability::CHECKPOINT_RESUME),
        (has_task_directories(spec), capability::CHECKPOINT_DIR_PER_TASK),
        (is_managed, capability::MANAGED_CHECKPOINTS),
        (is_managed, capability::CHECKPOINT_CHUNKS),
        (has_checkpoint(Checkpoint::has_snapshots), capability::SNAPSHOTS),
        (has_checkpoint(Checkpoint::restores_own_part), capability::RESTORE_OWN_PART),
    ]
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
    let command_builds_task_path =
        || spec.command.iter().flat_map(command_texts).any(contains_task_path);
    let simple_checkpoint =
        spec.checkpoint.as_ref().filter(|checkpoint| checkpoint.mode == CheckpointMode::Simple);
    is_array
        && simple_checkpoint.is_some_and(|checkpoint| {
            checkpoint.per_task.unwrap_or_else(|| !command_builds_task_path())
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_job_requires_only_what_a_host_may_lack_and_what_selects_its_behavior() {
        let managed = "checkpoint checkpoint.chunks checkpoint.managed";
        for (fields, expected) in [
            ("nodes: 2\nlaunch: horovod\ncode: .\ninputs: {a: /a}\nspares: 1", ""),
            ("nodes: 2\npreflight: true\nimage: debian\nsecrets: {A: a}", "gang images secrets"),
            ("code: .\npython: uv.lock", "packages packages.locked"),
            ("outputs: [a]\nlaunch: steps", "save steps"),
            ("tracker: wandb", "metrics"),
            ("checkpoint: {dir: /c}\narray: 0-3", "checkpoint checkpoint.tasks"),
            ("checkpoint: {dir: /c, resume_flag: --from}", "checkpoint checkpoint.resume"),
            ("checkpoint: {path: out}\ncode: .", &format!("{managed} checkpoint.path save")),
            (
                "checkpoint: {restore: own, mode: published}",
                &format!("{managed} checkpoint.own save"),
            ),
        ] {
            let spec = JobSpec::from_yaml(&format!("command: a\n{fields}"))
                .unwrap_or_else(|problems| panic!("{problems}"));
            let names = required_capabilities(&spec, &DataSources::NONE).unwrap_or_default();
            assert_eq!(names.join(" "), expected, "{fields}");
        }
    }
}
