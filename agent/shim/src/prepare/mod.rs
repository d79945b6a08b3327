//! Prepare steps: they set up a node for an assignment, and clean up afterwards. If the assignment
//! runs a chain of tasks, they run once for the whole chain.
//!
//! **A step** is a type in this directory with an entry in `PREPARE_STEPS`. The shim completes each
//! step in order: first the step's `prepare` method, then its program. The first failure fails the
//! attempt. The agent undoes all steps in reverse order once all of the assignment's processes have
//! exited. The shim's directory is deleted last: as long as it exists, a restarted agent finds the
//! assignment and repeats the cleanup.
//!
//! Everything except `undo` runs in the shim: looking up a user or creating a cgroup can be slow,
//! and must not block the agent.

mod batch;
mod checkpoints;
mod code;
mod command;
mod egress;
mod gang;
mod image;
mod inputs;
mod library_cache;
mod library_state;
mod limits;
mod log_directory;
mod metrics;
mod metrics_link;
mod mounts;
mod namespaces;
mod network_check;
mod outputs;
mod packages;
mod path_outputs;
mod python_overlay;
mod scratch;
mod scripts;
mod secrets;
mod shared_temp;
mod snapshots;
mod undeclared;
mod vm_disk;
mod workdir;
mod wrappers;

pub(crate) use image::build_job_step_root_fs_request;
pub use namespaces::can_create_job_mount_namespace;
pub(crate) use outputs::{create_outputs_of_later_task, move_outputs_of_previous_task};
pub(crate) use path_outputs::discard_needless_collection_plan;

use crate::launch::{Process, Sandbox, ShimInput};
use crate::limits::JOB_DIRECTORY_TIMEOUT_MS;
use std::path::Path;
use yard_agent_base::cache;
use yard_agent_base::paths::Paths;
use yard_agent_base::prepare_error::{EXIT_JOB_ERROR, PrepareError};
use yard_agent_base::shim_dir::log;
use yard_common::cause::PrepareStep;
use yard_common::format_duration;
use yard_core::locality::LocalityKey;

/// The steps, in execution order.
///
/// The cgroup is first, so that the programs of all other steps run in it. Root owns the scratch
/// directory until `CreateNamespaces` has finished its mounts, so the job cannot replace any path
/// that root creates or mounts there. After that, root opens nothing that the job can write.
pub(crate) const PREPARE_STEPS: &[&dyn Step] = &[
    &limits::ApplyLimits,
    &scratch::CreateScratch,
    &metrics_link::LinkMetricsSocket,
    &workdir::ChooseWorkdir,
    &namespaces::CreateNamespaces,
    &mounts::MountVolumes,
    &vm_disk::CheckResultPaths,
    &code::UnpackCode,
    &secrets::PassSecrets,
    &outputs::CreateOutputDirectories,
    &gang::SetUpGangFiles,
    &scripts::WriteScripts,
    &wrappers::WriteWrappers,
    &log_directory::CreateLogExportDirectory,
    &checkpoints::SetUpCheckpoints,
    &batch::CreateBatchOutputDirectory,
    &shared_temp::CreateSharedTemp,
    &inputs::CheckInputs,
    &inputs::CopyToSharedCache,
    &inputs::CopyToAccountCache,
    &inputs::UseCachedCopies,
    &packages::InstallPackages,
    &packages::ActivateEnvironment,
    &packages::IsolateEnvironment,
    &library_cache::OpenLibraryCache,
    &image::MountImage,
    &image::ReceiveImageNamespace,
    &path_outputs::SetOutputVariables,
    &command::RunPrepareCommand,
    &packages::BlockOtherPython,
    &checkpoints::ChooseResumeCheckpoint,
    &checkpoints::PassResumeCheckpoint,
    &snapshots::RestoreSnapshot,
    &metrics::RecordMetricBaseline,
    &network_check::ProbeTorch,
    &network_check::CheckNetwork,
    &network_check::MeasureAllReduce,
    &checkpoints::CheckCheckpointMount,
    &library_state::SetUpLibraryState,
    &path_outputs::WriteCollectionPlan,
];

/// The steps with which a spare node fills its cache of Python packages. They are a subset of
/// `PREPARE_STEPS`, in the same order.
pub(crate) const PACKAGE_PREFETCH_STEPS: &[&dyn Step] = &[
    &limits::ApplyLimits,
    &scratch::CreateScratch,
    &namespaces::CreateNamespaces,
    &code::UnpackCode,
    &secrets::PassSecrets,
    &packages::InstallPackages,
    &packages::ActivateEnvironment,
];

/// One step in preparing a node for an assignment.
pub(crate) trait Step: Sync {
    /// The name in status messages, such as "preparing: mounts, 4 s".
    fn name(&self) -> &'static str;

    /// Whether all nodes of the gang must have completed the earlier steps first.
    fn needs_gang_barrier(&self) -> bool {
        false
    }

    /// Does the step's immediate work, and records the result in the sandbox. It must not block:
    /// slow work belongs in the step's program.
    fn prepare(&self, _: &mut Sandbox) -> Result<(), PrepareError> {
        Ok(())
    }

    /// Builds the step's program, if it has one, which must succeed before the next step. The
    /// program runs like a rank: in the job's cgroup, under the lease and, unless its `Process` is
    /// privileged, as the job's user. Processes that it leaves behind are killed when it exits.
    fn build_program(&self, _: &Sandbox) -> Result<Option<StepProgram>, PrepareError> {
        Ok(None)
    }

    /// If the step's program is only a probe, returns the sandbox field in which to store whether
    /// the probe succeeded. If a probe fails, times out or is not installed, the result is `false`,
    /// and the preparation continues.
    fn probe_result_slot<'a>(&self, _: &'a mut Sandbox) -> Option<&'a mut bool> {
        None
    }

    /// Removes everything that the step created, even if it failed halfway. Must be idempotent.
    fn undo(&self, _: &FinishedAssignment<'_>) {}
}

/// A program that a step runs.
#[derive(Debug)]
pub(crate) struct StepProgram {
    pub(crate) process: Process,
    /// The name in messages, such as "the prepare command".
    pub(crate) name: &'static str,
    pub(crate) timeout_ms: u64,
    /// The error message for a timeout.
    pub(crate) timeout_message: String,
    /// The category of preparation failure that the attempt's exit cause reports if the program
    /// fails. Several steps may share one category.
    pub(crate) failure_kind: PrepareStep,
    /// Whether the program prints its own error message.
    pub(crate) prints_own_error: bool,
}

/// An assignment whose processes have all exited.
pub struct FinishedAssignment<'a> {
    /// The input that the assignment's shim received.
    pub input: &'a ShimInput,
    /// The paths in the agent's data directory.
    pub paths: &'a Paths,
    /// Removes a directory in the background.
    pub remove_directory: &'a dyn Fn(&Path),
}

/// Records the locality key of a cache entry, so that the scheduler prefers this node for jobs that
/// need the entry. An error is only logged, since it affects only that preference.
fn record_cache_locality(sandbox: &Sandbox, key: Option<LocalityKey>, entry: &Path) {
    let paths = Paths::new(&sandbox.shim_input.settings.data_directory);
    let result = key.map_or(Ok(()), |key| cache::record_locality_key(&paths, key, entry));
    if let Err(error) = result {
        log(format_args!(
            "shim: cannot record cache entry {} for locality scheduling: {error}",
            entry.display()
        ));
    }
}

/// Undoes all steps, in reverse order.
pub fn undo_all_steps(finished_assignment: &FinishedAssignment<'_>) {
    PREPARE_STEPS.iter().rev().for_each(|step| step.undo(finished_assignment));
}

/// Builds a program that creates the directory `path`, as the job's user and with the job's volumes
/// mounted. `field` names the job field that sets the path, for error messages.
fn mkdir_program(sandbox: &Sandbox, field: &str, path: &str) -> Result<StepProgram, PrepareError> {
    // A path that `mkdir` refuses is the job's error. A timeout is not, so the task is retried.
    let hint = format!("yard: {field} must be writable by the user who runs the job");
    let script = format!("mkdir -p -- \"$0\" || {{ echo '{hint}' >&2; exit {EXIT_JOB_ERROR}; }}");
    Ok(StepProgram {
        process: sandbox.process_outside_image(&["/bin/sh", "-c", &script, path])?,
        name: "mkdir",
        timeout_ms: JOB_DIRECTORY_TIMEOUT_MS,
        timeout_message: format!(
            "{field} did not respond within {}",
            format_duration(JOB_DIRECTORY_TIMEOUT_MS)
        ),
        failure_kind: PrepareStep::Mount,
        prints_own_error: true,
    })
}
