//! `yard retry`: submits a finished job again.

use crate::args::RetryArgs;
use crate::failure::Failure;
use crate::input::read_stdin_text;
use crate::output::print_message;
use crate::session::Session;
use yard_present::view::submission;
use yard_sdk::retry::{self, RetryOptions, SubmittedRetry};
use yard_sdk::{Error, JobFields};

/// Runs `yard retry`, and prints each job that it submits.
pub(crate) async fn retry(session: &Session, args: &RetryArgs) -> Result<u8, Failure> {
    let mut set = args.set.clone();
    if args.set_from_stdin {
        let json = read_stdin_text()?;
        let settings: Vec<String> = serde_json::from_str(&json).map_err(|error| {
            Error::invalid(format!("--set-from-stdin: {error}"), "pass a JSON list of strings")
        })?;
        set.extend(settings);
    }
    let fields = JobFields {
        memory: args.memory.clone(),
        time_limit: args.time_limit.clone(),
        env: args.env.clone(),
        ..JobFields::default()
    };
    let options = RetryOptions {
        job: args.job.clone(),
        failed: args.failed,
        after: args.after.clone(),
        code: args.code.clone(),
        attach: args.attach.clone(),
        fields,
        set,
        trials: args.trials,
        start: None,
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
