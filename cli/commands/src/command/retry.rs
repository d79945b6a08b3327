//! `yard retry`: submits a finished job again.

use crate::args::RetryArgs;
use crate::failure::Failure;
use crate::output::print_message;
use crate::session::Session;
use yard_present::view::submission;
use yard_sdk::retry::{self, RetryOptions, SubmittedRetry};

/// Runs `yard retry`, and prints each job that it submits.
pub(crate) async fn retry(session: &Session, args: &RetryArgs) -> Result<u8, Failure> {
    let request = RetryOptions {
        job: args.job.clone(),
        failed: args.failed,
        after: args.after.clone(),
        code: args.code.clone(),
        trials: args.trials,
    };
    let mut print_result = Ok(());
    let on_retried = |retried: SubmittedRetry| {
        print_message(&retried.summary);
        let original_job_id = retried.of;
        print_result = session.print_item(&submission::retried(&retried.response, original_job_id));
    };
    retry::retry(session, &request, on_retried).await?;
    print_result.map(|()| 0)
}
