//! The directories in which a task saves its results. If the cluster does not store the files of
//! such a directory, the node records its path, so that an idle VM does not power itself off while
//! it has those files: see [`yard_agent_base::result_paths`].

use super::sandbox::Sandbox;
use std::path::{Path, PathBuf};
use yard_agent_base::prepare_error::PrepareError;
use yard_agent_base::result_paths;
use yard_agent_base::shim_dir::log;
use yard_common::id::{AttemptNumber, TaskIndex};
use yard_core::launch::{OutputDestination, OutputSpec};

impl Sandbox {
    /// The directory of an output. If the cluster stores the output, each attempt has its own.
    /// Otherwise all attempts share one, so that the next attempt finds the files of the previous
    /// one.
    pub(crate) fn output_directory(&self, output: &OutputSpec) -> Result<PathBuf, PrepareError> {
        let (task, attempt) = self.first_task()?;
        let assignment = &self.shim_input.assignment;
        Ok(match &output.destination {
            OutputDestination::Cluster => {
                self.stored_outputs_directory(task, attempt).join(&*output.id)
            }
            OutputDestination::ExactPath(path) => PathBuf::from(&**path),
            OutputDestination::UnderPrefix { prefix, suffix } => {
                let experiment = assignment.experiment.as_deref().unwrap_or("_");
                let job_directory = format!("{}-{}", assignment.job_name, assignment.job);
                let mut path = PathBuf::from(&**prefix);
                path.extend([assignment.workspace.as_str(), experiment, job_directory.as_str()]);
                if assignment.task_count > 1 {
                    path.push(assignment.array_index(task).to_string());
                }
                path.push(&*output.id);
                path.extend(suffix.as_deref());
                path
            }
        })
    }

    /// Records the result paths that the launch spec names: checkpoints, outputs that the cluster
    /// does not store, and the scores of a batch scoring job.
    pub(super) fn record_result_paths(&self, task: TaskIndex, attempt: AttemptNumber) {
        let checkpoint_directories = self.launch.checkpoint.iter();
        let checkpoint_directories = checkpoint_directories
            .filter(|checkpoint| checkpoint.managed.is_none())
            .map(|checkpoint| self.checkpoint_directory(checkpoint, task, attempt));
        let output_directories = self
            .launch
            .outputs
            .iter()
            .filter(|output| output.destination != OutputDestination::Cluster);
        let output_directories =
            output_directories.filter_map(|output| self.output_directory(output).ok());
        let batch_worker = self.launch.worker.iter();
        let score_directories =
            batch_worker.filter_map(|worker| worker.shared_dir()).map(PathBuf::from);
        for path in checkpoint_directories.chain(output_directories).chain(score_directories) {
            self.record_result_path(task, attempt, &path);
        }
    }

    /// Records one path, unless it is on a volume. An error, such as a full disk, is only logged,
    /// and does not fail the task.
    pub(crate) fn record_result_path(&self, task: TaskIndex, attempt: AttemptNumber, path: &Path) {
        if !self.is_on_volume(path)
            && let Err(error) = result_paths::add(&self.log_directory(task, attempt), path)
        {
            log(format_args!("cannot record the result path {}: {error}", path.display()));
        }
    }
}
