//! `yard retry`: submits a finished job again.

use crate::args::RetryArgs;
use crate::failure::Failure;
use crate::output::print_message;
use crate::session::Session;
use yard_present::view::submission;
use yard_sdk::retry::{self, RetryOptions, SubmittedRetry};

/// Runs `yard retry`, and prints each job that it submits.
pub(crate) async fn retry(session: &Session, args: &RetryArgs) -> Result<u8, Failure> {
    let options = RetryOptions {
        job: args.job.clone(),
        failed: args.failed,
        after: args.after.clone(),
        code: args.code.clone(),
        trials: args.trials,
    };
    let mut print_result = Ok(());
    let on_submitted = |SubmittedRetry { response, of: original_job_id, summary }| {
        print_message(&summary);
        print_result =
            session.print_item(&submission::resubmitted_item(&response, original_job_id));
    };
    retry::retry(session, &options, on_submitted).await?;
    print_result.map(|()| 0)
}
