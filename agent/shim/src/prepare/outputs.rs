//! A directory for each output, which outlives the attempt. Outputs that the cluster keeps are
//! stored next to the attempt's logs. Those below the working directory are moved there at the end.

use super::{Step, StepProgram};
use crate::launch::Sandbox;
use std::path::{Path, PathBuf};
use yard_agent_base::prepare_error::PrepareError;
use yard_agent_base::task_files::make_dir;
use yard_common::cause::PrepareStep;
use yard_core::launch::{OutputPlace, OutputSpec};

/// How long a volume may take to make directories, in milliseconds.
const TIMEOUT_MS: u64 = 60_000;

pub(super) struct Outputs;

impl Step for Outputs {
    fn name(&self) -> &'static str {
        "outputs"
    }

    /// All but the last directory is root's: the job can put nothing in the place of what root
    /// opens.
    fn prepare(&self, sandbox: &mut Sandbox) -> Result<(), PrepareError> {
        for output in sandbox.launch.outputs.clone() {
            let path = directory(sandbox, &output)?;
            if output.to == OutputPlace::Kept {
                path.parent().map_or(Ok(()), |above| make_dir(above, 0o711))?;
                make_dir(&path, 0o700)?;
                sandbox.account.give(&path)?;
            }
            if output.from.is_none() {
                set_variables(sandbox, &output.id, &path);
            }
        }
        Ok(())
    }

    fn program(&self, sandbox: &Sandbox) -> Result<Option<StepProgram>, PrepareError> {
        let outputs = sandbox.launch.outputs.iter();
        let elsewhere = outputs.filter(|output| output.to != OutputPlace::Kept);
        let paths: Result<Vec<String>, PrepareError> = elsewhere
            .map(|output| Ok(directory(sandbox, output)?.to_string_lossy().into_owned()))
            .collect();
        let paths = paths?;
        if paths.is_empty() {
            return Ok(None);
        }
        let words = ["/bin/mkdir", "-p", "--"].into_iter().chain(paths.iter().map(String::as_str));
        Ok(Some(StepProgram {
            process: sandbox.tool(&words.collect::<Vec<_>>())?,
            name: "mkdir for the output directories",
            timeout_ms: TIMEOUT_MS,
            late: format!(
                "creating the output directories timed out after {} s",
                TIMEOUT_MS / 1_000
            ),
            step: PrepareStep::Mount,
            explains: true,
        }))
    }
}

/// Sets the variables by which the job finds an output.
pub(super) fn set_variables(sandbox: &mut Sandbox, id: &str, path: &Path) {
    let name = id.to_ascii_uppercase();
    sandbox.set(&format!("YARD_OUTPUT_{name}"), path.display());
    sandbox.set(&format!("AZ_BATCHAI_OUTPUT_{name}"), path.display());
}

/// Where an output goes. Without the attempt in its name, where it is on a volume: what an attempt
/// left is found by the next one.
fn directory(sandbox: &Sandbox, output: &OutputSpec) -> Result<PathBuf, PrepareError> {
    let (task, attempt) = sandbox.first_task()?;
    let assignment = &sandbox.orders.assignment;
    Ok(match &output.to {
        OutputPlace::Kept => sandbox.outputs(task, attempt).join(&*output.id),
        OutputPlace::At(path) => PathBuf::from(&**path),
        OutputPlace::Below { prefix, suffix } => {
            let experiment = assignment.experiment.as_deref().unwrap_or("_");
            let job = format!("{}-{}", assignment.job_name, assignment.job);
            let mut path = PathBuf::from(&**prefix);
            path.extend([assignment.workspace.as_str(), experiment, job.as_str()]);
            if assignment.task_count > 1 {
                path.push(assignment.shown(task).to_string());
            }
            path.push(&*output.id);
            path.extend(suffix.as_deref());
            path
        }
    })
}
