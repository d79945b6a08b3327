//! Creates the output directory of a batch scoring job (the field `batch.output`) before the job's
//! image is mounted. Only paths that already exist on the node are bind-mounted into the image, and
//! results in the image's writable layer would be deleted with the attempt.

use super::{Step, StepProgram, mkdir_program};
use crate::launch::Sandbox;
use yard_agent_base::prepare_error::PrepareError;

pub(super) struct CreateBatchOutputDirectory;

impl Step for CreateBatchOutputDirectory {
    fn name(&self) -> &'static str {
        "batch.output"
    }

    fn build_program(&self, sandbox: &Sandbox) -> Result<Option<StepProgram>, PrepareError> {
        if sandbox.launch.image.is_none() {
            // The worker creates the directory when it first writes to it.
            return Ok(None);
        }
        // This is `batch.output`; `None` if the cluster stores the results instead.
        let directory = sandbox.launch.worker.as_ref().and_then(|worker| worker.shared_dir());
        directory.map(|directory| mkdir_program(sandbox, self.name(), directory)).transpose()
    }
}
