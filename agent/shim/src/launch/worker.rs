//! Wraps the command of a batch scoring job in `yard run-batches`, which runs that command for the
//! batches of items that the worker is granted.

use super::Sandbox;
use yard_agent_base::shim_dir::WORK_SOCKET;

impl Sandbox {
    /// The arguments that precede a worker's command; empty unless this is a batch scoring job.
    pub(super) fn worker_wrapper_arguments(&self) -> impl Iterator<Item = String> {
        self.launch.worker.iter().flat_map(|worker| {
            [
                self.yard_program_path().to_string_lossy().into(),
                "run-batches".into(),
                self.shim_dir.join(WORK_SOCKET).to_string_lossy().into(),
                self.shim_input.assignment.job.to_string(),
                worker.items.clone(),
                worker.output_dir.clone(),
                worker.batch_size.to_string(),
                worker.retries_per_item.to_string(),
                worker.timeout_ms.to_string(),
            ]
        })
    }
}
