//! `report`: a job's metrics and checkpoints. They go to the sockets of its own attempt, so a job
//! needs no credentials.

use yard_agent_base::helper::call::{self, Report, ReportError};
use yard_agent_base::helper::metrics;
use yard_cli::args::ReportArgs;
use yard_cli::failure::Failure;

pub(crate) fn report(args: &ReportArgs) -> Result<u8, Failure> {
    let mut reported = Ok(());
    if !args.values.is_empty() || args.total_steps.is_some() {
        reported = metrics::report(&args.values, args.step, args.total_steps);
    }
    // A rejected value must not cost the job its checkpoint.
    if args.checkpoint.is_some() || args.progress {
        let checkpoint = args.checkpoint.as_deref().zip(args.step);
        reported = call::report(Report {
            checkpoint,
            progress: args.progress,
            wait_for_publish: args.wait,
        })
        .and(reported);
    }
    let failure = |ReportError { exit, message, hint }| Failure::new(exit, message, hint);
    reported.map(|()| 0).map_err(failure)
}
