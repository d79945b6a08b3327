//! `yard report`: sends metrics, progress and checkpoints from inside a job. It uses the sockets of
//! the job's own attempt, so it needs no credentials.

use yard_agent_base::helper::call::{self as shim_client, Report, ReportError};
use yard_agent_base::helper::metrics;
use yard_cli::args::ReportArgs;
use yard_cli::failure::Failure;

/// Runs `yard report`.
pub(crate) fn report(args: &ReportArgs) -> Result<u8, Failure> {
    let mut result = Ok(());
    if !args.values.is_empty() || args.total_steps.is_some() {
        result = metrics::report(&args.values, args.step, args.total_steps);
    }
    // Report the checkpoint even if a metric value was rejected.
    if args.checkpoint.is_some() || args.progress {
        let checkpoint_and_step = args.checkpoint.as_deref().zip(args.step);
        result = shim_client::report(Report {
            checkpoint: checkpoint_and_step,
            is_making_progress: args.progress,
            // A checkpoint is *published* once it is committed to the cluster's state.
            wait_for_publish: args.wait,
        })
        .and(result);
    }
    let to_failure =
        |ReportError { exit_code, message, hint }| Failure::new(exit_code, message, hint);
    result.map(|()| 0).map_err(to_failure)
}
