//! `retry`: submits a finished job again.

use crate::args::RetryArgs;
use crate::failure::Failure;
use crate::output::say;
use crate::session::Session;
use yard_present::view::submission;
use yard_sdk::retry::{self, Retried, Retry};

pub(crate) async fn retry(session: &Session, args: &RetryArgs) -> Result<u8, Failure> {
    let request = Retry {
        job: args.job.clone(),
        failed: args.failed,
        after: args.after.clone(),
        code: args.code.clone(),
        trials: args.trials,
    };
    let mut printed = Ok(());
    let print = |new: Retried| {
        say(&new.summary);
        printed = session.show(&submission::retried(&new.response, new.of));
    };
    retry::retry(session, &request, print).await?;
    printed.map(|()| 0)
}
