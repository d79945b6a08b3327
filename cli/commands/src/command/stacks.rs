//! `yard stacks`, and the check in `yard why` for a *straggler*: a rank that slows its gang down.

use crate::args::StacksArgs;
use crate::download_progress::show_progress_line;
use crate::failure::{Failure, exit};
use crate::session::Session;
use std::pin::pin;
use std::time::Duration;
use tokio::time::timeout;
use yard_present::view::stacks::{self, Detail};
use yard_proto::v1;
use yard_sdk::select::resolve_one;

/// How long a call may take before a progress line appears.
const PROGRESS_DELAY: Duration = Duration::from_millis(300);

/// Runs `yard stacks`.
pub(crate) async fn stacks(session: &Session, args: &StacksArgs) -> Result<u8, Failure> {
    let selected = resolve_one(session, &args.job).await?;
    let current_or_newest_attempt = 0;
    let request = v1::GetStacksRequest {
        job_id: selected.job,
        task: selected.only_task()?,
        attempt: args.attempt.unwrap_or(current_or_newest_attempt),
        rank: args.rank,
        // Sample a running attempt now, instead of returning only stacks that were stored earlier.
        kept_only: false,
    };
    let fetch = yard_sdk::stacks::fetch(session, request);
    let response = with_progress_line("sampling the ranks' stacks ...", fetch).await?;
    let detail = if args.full { Detail::Full } else { Detail::Compact };
    session.print_item(&stacks::item(&response, detail))?;
    // Having no stacks is a failure. It needs no message, because the printed item gives the cause.
    Ok(if response.groups.is_empty() { exit::FAILED } else { 0 })
}

/// Adds the straggler to the explanation of a running gang.
pub(super) async fn add_straggler(session: &Session, response: &mut v1::ExplainResponse) {
    let check = yard_sdk::stacks::add_straggler(session, response);
    with_progress_line("checking for a straggler ...", check).await;
}

/// Awaits `call`. If that takes longer than [`PROGRESS_DELAY`], shows `line` until it returns.
async fn with_progress_line<T>(line: &str, call: impl Future<Output = T>) -> T {
    let mut call = pin!(call);
    if let Ok(result) = timeout(PROGRESS_DELAY, &mut call).await {
        return result;
    }
    show_progress_line(line);
    let result = call.await;
    // An empty line erases the progress line.
    show_progress_line("");
    result
}
