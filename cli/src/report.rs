//! `report`: what a job says of itself. It speaks to the socket of its own attempt, and to no
//! coordinator: a job needs no token.

use yard_agent_base::helper::call::{self, Refusal, Report};
use yard_cli::args::ReportArgs;
use yard_cli::failure::Failure;

pub(crate) fn report(args: &ReportArgs) -> Result<u8, Failure> {
    let checkpoint = args.checkpoint.as_deref().zip(args.step);
    let reported = call::report(Report { checkpoint, progress: args.progress, waits: args.wait });
    let failure = |Refusal { exit, message, hint }| Failure::new(exit, message, hint);
    reported.map(|()| 0).map_err(failure)
}
