//! Fetches and prints the warnings about a finished job's outputs and undeclared files.

use super::run::listen_for_interrupts;
use crate::failure::Failure;
use crate::output::print_message;
use crate::session::Session;
use std::time::Duration;
use tokio::time::timeout;
use yard_common::spec::JobSpec;
use yard_present::view;
use yard_proto::v1;

/// How long to wait for nodes that are still collecting the files of a finished job.
pub(super) const COLLECTION_TIMEOUT: Duration = Duration::from_secs(10);
/// The additional time that is allowed for the requests to the coordinators.
const REQUESTS_TIMEOUT: Duration = Duration::from_secs(10);

/// Prints the warnings about the files of a finished job. They do not change the exit code.
pub(super) async fn print_warnings(session: &Session, job_id: u64) -> Result<(), Failure> {
    let mut interrupts = listen_for_interrupts()?;
    let total_timeout = COLLECTION_TIMEOUT + REQUESTS_TIMEOUT;
    let text = tokio::select! {
        result = timeout(total_timeout, fetch_warnings(session, job_id)) => result.ok().flatten(),
        _ = interrupts.recv() => None,
    };
    match text {
        Some(text) => text.lines().for_each(print_message),
        None => print_message(&format!(
            "note: the job's files were not checked; run yard show {job_id}"
        )),
    }
    Ok(())
}

/// Returns the text of the warnings about a job's files, or `None` if the job cannot be fetched.
pub(super) async fn fetch_warnings(session: &Session, job_id: u64) -> Option<String> {
    let response = session.client.job(v1::GetJobRequest { job_id }).await.ok()?;
    let job = response.job?;
    let outputs =
        yard_sdk::inspect::outputs(session, &job, &response.spec, COLLECTION_TIMEOUT).await;
    let spec = JobSpec::from_json(&response.spec);
    Some(spec.map_or(String::new(), |spec| view::output_warnings::render(&job, &spec, &outputs)))
}
