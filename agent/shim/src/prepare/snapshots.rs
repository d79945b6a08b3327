//! The prepare step for a job with managed checkpoints: finds its `checkpoint.path` and its outputs
//! on the node, and moves the files that the agent has unpacked into them.

use super::path_outputs::{absolute_job_path, locate_directory};
use super::{Step, StepProgram};
use crate::checkpoints::{Directories, HIDDEN_OUTPUTS_NAME, OUTPUTS_NAME, Plan, Root, name_of};
use crate::launch::{Process, Sandbox};
use crate::limits::JOB_DIRECTORY_TIMEOUT_MS;
use std::path::Path;
use yard_agent_base::account::encode_account_argument;
use yard_agent_base::prepare_error::PrepareError;
use yard_agent_base::shim_dir::SNAPSHOT_PLAN_FILE;
use yard_agent_base::subprogram::Subprogram;
use yard_agent_data::outputs::{BaseDirectory, OutputSource, PathInBase, cluster_stored_outputs};
use yard_common::cause::PrepareStep;
use yard_common::format_duration;
use yard_common::node_event::EventKind;
use yard_core::launch::{OutputSpec, SnapshotSettings};

/// This step follows the job's `prepare` command, whose files are made again in each attempt and so
/// belong to no snapshot.
pub(super) struct RestoreSnapshot;

impl Step for RestoreSnapshot {
    fn name(&self) -> &'static str {
        "checkpoint"
    }

    fn prepare(&self, sandbox: &mut Sandbox) -> Result<(), PrepareError> {
        if sandbox.launch.managed_checkpoints().is_none() {
            return Ok(());
        }
        let plan = match sandbox.launch.snapshots() {
            Some(settings) => build_plan(sandbox, settings)?,
            None => build_reported_plan(sandbox)?,
        };
        let path = sandbox.shim_dir.join(SNAPSHOT_PLAN_FILE);
        plan.write(&sandbox.shim_dir)
            .map_err(|source| PrepareError::FileAccess { path, source })?;
        let checkpoint = sandbox.launch.checkpoint.as_mut();
        let Some(checkpoint) = checkpoint.filter(|it| it.snapshots.is_some()) else {
            return Ok(());
        };
        checkpoint.dir = plan.roots[0].in_job.to_string_lossy().into();
        for (name, _) in checkpoint.last_checkpoint.iter_mut() {
            *name = plan.locate(name).unwrap_or_default().in_job.to_string_lossy().into();
        }
        let mut arguments = checkpoint.resume_args.iter().flatten();
        if arguments.any(|argument| argument.contains("YARD_RESUME_STEP"))
            && sandbox.resume_step().is_none()
        {
            sandbox.add_checkpoint_event(EventKind::Checkpoint.warning(
                "$YARD_RESUME_STEP in checkpoint.resume_args is 0, because the name of \
                 the restored save has no number; set checkpoint.format to its pattern",
            ));
        }
        Ok(())
    }

    fn build_program(&self, sandbox: &Sandbox) -> Result<Option<StepProgram>, PrepareError> {
        if sandbox.launch.managed_checkpoints().is_none() {
            return Ok(None);
        }
        let shim_dir = sandbox.shim_dir.clone();
        let login = sandbox.shim_input.assignment.login.as_deref().unwrap_or_default();
        let account = encode_account_argument(login, &sandbox.shim_input.settings.dropped_groups);
        // Only root can enter the writable layer. The program then switches to the job's user.
        let process = if sandbox.container.is_some() {
            sandbox
                .root_process(&Subprogram::RestoreSnapshot { shim_dir, account: Some(account) })?
        } else {
            sandbox
                .yard_program_process(&Subprogram::RestoreSnapshot { shim_dir, account: None })?
        };
        // In an image, the files are copied instead of moved.
        let timeout_ms = sandbox.remaining_prepare_ms().max(JOB_DIRECTORY_TIMEOUT_MS);
        Ok(Some(StepProgram {
            process: Process { workdir: Some(c"/".into()), gets_image_root: true, ..process },
            name: "the restore of the checkpoint",
            timeout_ms,
            timeout_message: format!(
                "restoring the checkpoint timed out after {}; raise prepare_timeout",
                format_duration(timeout_ms)
            ),
            failure_kind: PrepareStep::Mount,
            prints_own_error: true,
        }))
    }
}

fn is_resumed(sandbox: &Sandbox) -> bool {
    sandbox.launch.checkpoint.as_ref().is_some_and(|settings| settings.last_checkpoint.is_some())
}

/// The plan of a job without `checkpoint.path`. A scoring job records its results itself.
fn build_reported_plan(sandbox: &Sandbox) -> Result<Plan, PrepareError> {
    let (launch, (_, attempt)) = (&sandbox.launch, sandbox.first_task()?);
    let mut plan = Plan { is_reported: true, ..common_plan(sandbox) };
    if let Some(settings) = &launch.checkpoint {
        let below = |root: &Path| Directories::below(root, settings, attempt);
        let on_node = below(&Directories::root_on_node(&sandbox.shim_dir));
        plan.roots = on_node.roots(&below(Path::new(&*settings.dir)));
        plan.keep_count = settings.managed.and_then(|managed| managed.keep_count);
    }
    for output in cluster_stored_outputs(launch).filter(|_| launch.worker.is_none()) {
        let name = format!("{HIDDEN_OUTPUTS_NAME}/{}", output.id);
        plan.roots.extend(output_root(sandbox, output).map(|root| Root { name, ..root }));
    }
    Ok(plan)
}

fn common_plan(sandbox: &Sandbox) -> Plan {
    let assignment = &sandbox.shim_input.assignment;
    Plan {
        position: assignment.node_rank,
        node_count: assignment.nodes.len() as u32,
        format: sandbox.launch.checkpoint.as_ref().and_then(|it| it.format.clone()),
        is_resumed: is_resumed(sandbox),
        has_new_outputs: sandbox.has_other_job_succeeded,
        ..Plan::default()
    }
}

/// Locates an output; `None` unless it is deleted with the attempt.
fn output_root(sandbox: &Sandbox, output: &OutputSpec) -> Option<Root> {
    let root = match &output.workdir_path {
        Some(path) => private_root(sandbox, path)?,
        None => {
            let directory = sandbox.output_directory(output).ok()?;
            let name = format!("{OUTPUTS_NAME}/{}", output.id);
            Root { name, in_job: directory.clone(), on_node: directory, ..Root::default() }
        }
    };
    Some(Root { is_output: true, ..root })
}

fn build_plan(sandbox: &Sandbox, settings: &SnapshotSettings) -> Result<Plan, PrepareError> {
    let mut roots = Vec::new();
    for path in &settings.paths {
        let not_private =
            || PrepareError::CheckpointPathNotPrivate(absolute_job_path(sandbox, path));
        roots.push(private_root(sandbox, path).ok_or_else(not_private)?);
    }
    for output in cluster_stored_outputs(&sandbox.launch) {
        // An output inside a checkpoint path needs no root of its own.
        let is_covered =
            |output: &Root| roots.iter().any(|root: &Root| output.in_job.starts_with(&root.in_job));
        let root = output_root(sandbox, output).filter(|root| !is_covered(root));
        roots.extend(root);
    }
    let checkpoint = sandbox.launch.checkpoint.as_ref();
    let resume_name = checkpoint.and_then(|checkpoint| checkpoint.last_checkpoint.as_ref());
    Ok(Plan {
        roots,
        workdir: private_root(sandbox, "."),
        keep_count: settings.keep_count,
        output_names: cluster_stored_outputs(&sandbox.launch)
            .filter_map(|output| output.workdir_path.as_deref().map(name_of))
            .collect(),
        own_resume_name: resume_name
            .filter(|_| !sandbox.resumes_from_other_job)
            .map(|(name, _)| name.to_string()),
        needs_step: checkpoint
            .iter()
            .flat_map(|it| it.resume_args.iter().flatten())
            .any(|it| it.contains("YARD_RESUME_STEP")),
        has_resume_arguments: sandbox.resume_arguments().is_some(),
        // A job that is told what to load may have the database of an experiment tracker instead.
        saves_databases: checkpoint.is_some_and(|it| {
            it.format.is_none() && it.resume_args.is_none() && it.resume_flag.is_none()
        }),
        ..common_plan(sandbox)
    })
}

/// Locates a path of the job, which need not exist yet; `None` unless it is deleted with the
/// attempt.
fn private_root(sandbox: &Sandbox, declared_path: &str) -> Option<Root> {
    let in_job = absolute_job_path(sandbox, declared_path);
    if sandbox.is_on_volume(&in_job) {
        return None;
    }
    // Only an existing directory of an image can be located, so start from the nearest one.
    let exists =
        |path: &&Path| sandbox.container.as_ref().is_none_or(|image| image.has_directory(path));
    let directory = in_job.ancestors().find(exists)?;
    let rest = in_job.strip_prefix(directory).ok()?.to_string_lossy();
    let OutputSource::BaseDirectory(PathInBase { base, path }) =
        locate_directory(sandbox, directory).join(&rest)
    else {
        return None;
    };
    let (base_directory, in_image) = match base {
        BaseDirectory::Scratch => (sandbox.scratch_dir.clone(), None),
        BaseDirectory::WritableLayer => (".".into(), Some(path.clone().into())),
        BaseDirectory::Inputs | BaseDirectory::StepLayer(_) => return None,
    };
    let on_node = base_directory.join(path).components().collect();
    Some(Root { name: name_of(declared_path), in_job, on_node, in_image, is_output: false })
}
