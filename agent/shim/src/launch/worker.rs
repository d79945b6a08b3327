//! Wraps the command of a batch scoring job in `yard run-batches`, which runs that command for the
//! batches of items that the worker is granted.

use super::Sandbox;
use std::path::PathBuf;
use yard_agent_base::helper::batch::{FROM_FLAG, MANAGED_FLAG};
use yard_agent_base::shim_dir::{BATCH_OUTBOX_DIR, BATCH_STORAGE_SOCKET, WORK_SOCKET};
use yard_common::spec::batch::Batch;

/// The directory below the scratch directory in which a worker without `batch.output` keeps its
/// files.
pub(crate) const LOCAL_STORE_DIR: &str = ".yard-batch";

impl Sandbox {
    /// The arguments that precede a worker's command; empty unless this is a batch scoring job.
    pub(super) fn worker_wrapper_arguments(&self) -> Vec<String> {
        let Some(worker) = &self.launch.worker else { return Vec::new() };
        let to_argument = |path: PathBuf| path.to_string_lossy().into_owned();
        let mut arguments =
            vec![self.yard_program_path().to_string_lossy().into(), "run-batches".into()];
        if worker.is_managed() {
            let results_output =
                self.launch.outputs.iter().find(|output| *output.id == *Batch::RESULTS_OUTPUT);
            let results_dir = results_output.and_then(|output| self.output_directory(output).ok());
            arguments.extend([
                MANAGED_FLAG.into(),
                to_argument(self.shim_dir.join(BATCH_STORAGE_SOCKET)),
                to_argument(self.shim_dir.join(BATCH_OUTBOX_DIR)),
                to_argument(results_dir.expect("the directory of each output has been created")),
            ]);
        }
        if let Some(continuation) = &worker.continuation {
            let jobs: Vec<_> = continuation.earlier_jobs.iter().map(ToString::to_string).collect();
            let rescores_failed_items = continuation.rescores_failed_items.to_string();
            arguments.extend([FROM_FLAG.into(), jobs.join(","), rescores_failed_items]);
            arguments.push(continuation.oldest_wall_ms.unwrap_or(u64::MAX).to_string());
            arguments.push(continuation.has_other_code.unwrap_or(false).to_string());
        }
        let local_store_dir = || self.scratch_dir.join(LOCAL_STORE_DIR);
        arguments.extend([
            to_argument(self.shim_dir.join(WORK_SOCKET)),
            self.shim_input.assignment.job.to_string(),
            worker.items.clone(),
            to_argument(worker.shared_dir().map_or_else(local_store_dir, PathBuf::from)),
            worker.batch_size.to_string(),
            worker.retries_per_item.to_string(),
            worker.timeout_ms.to_string(),
        ]);
        arguments
    }
}
