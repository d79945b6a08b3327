//! Prepares the two sources of *library state*, the diagnostic files for analyzing hangs: NCCL's
//! status server (RAS) and PyTorch's flight recorder. After the assignment, keeps the flight
//! recorder's dumps with the logs. PyTorch writes a dump when a collective times out.

use super::{FinishedAssignment, Step};
use crate::launch::Sandbox;
use yard_agent_base::library_state::FlightRecorders;
use yard_agent_base::prepare_error::PrepareError;

pub(super) struct SetUpLibraryState;

impl Step for SetUpLibraryState {
    fn name(&self) -> &'static str {
        "flight recorder"
    }

    fn prepare(&self, sandbox: &mut Sandbox) -> Result<(), PrepareError> {
        sandbox.prepare_library_state()
    }

    fn undo(&self, finished_assignment: &FinishedAssignment<'_>) {
        let FinishedAssignment { input, paths, .. } = finished_assignment;
        let Some(recorders) = FlightRecorders::open(&paths.shim_dir(input.id)) else { return };
        for (task, attempt) in input.chain.tasks() {
            let log_directory = paths.attempt_logs(input.assignment.job, task, attempt);
            for problem in recorders.keep(task, attempt, &log_directory).problems {
                tracing::warn!(assignment = %input.id, problem, "a flight recorder dump is lost");
            }
        }
    }
}
