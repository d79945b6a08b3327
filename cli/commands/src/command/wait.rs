//! `yard wait`: waits for jobs to finish, and exits with their exit code.

use super::job_warnings;
use crate::args::WaitArgs;
use crate::failure::{Failure, exit};
use crate::outcome::exit_code;
use crate::session::Session;
use std::time::Duration;
use yard_proto::v1;
use yard_sdk::select::resolve;

/// Runs `yard wait`.
pub(crate) async fn wait(session: &Session, args: &WaitArgs) -> Result<u8, Failure> {
    let selected_jobs = resolve(session, &args.jobs).await?;
    let job_ids: Result<Vec<u64>, _> =
        selected_jobs.iter().map(|selected| selected.whole_job_id("wait")).collect();
    let job_ids = job_ids?;
    let timeout = args.timeout.map(|timeout| Duration::from_millis(timeout.ms()));
    wait_and_warn(session, &job_ids, args.any, timeout).await
}

/// Waits until all jobs have finished, or with `wait_for_any` until one has, and prints their
/// warnings. Returns their [`combined_exit_code`], or [`exit::TIMED_OUT`].
pub(crate) async fn wait_and_warn(
    session: &Session,
    job_ids: &[u64],
    wait_for_any: bool,
    timeout: Option<Duration>,
) -> Result<u8, Failure> {
    let Some(finished_jobs) = wait_for_jobs(session, job_ids, wait_for_any, timeout).await? else {
        return Ok(exit::TIMED_OUT);
    };
    let has_several_jobs = job_ids.len() > 1;
    job_warnings::print_for_jobs(session, &finished_jobs, has_several_jobs).await;
    Ok(combined_exit_code(finished_jobs.iter().map(exit_code), wait_for_any))
}

/// Like [`wait_and_warn`], but prints no warnings.
pub(crate) async fn wait_for_exit_code(
    session: &Session,
    job_ids: &[u64],
    wait_for_any: bool,
    timeout: Option<Duration>,
) -> Result<u8, Failure> {
    let finished_jobs = wait_for_jobs(session, job_ids, wait_for_any, timeout).await?;
    Ok(finished_jobs.map_or(exit::TIMED_OUT, |finished_jobs| {
        combined_exit_code(finished_jobs.iter().map(exit_code), wait_for_any)
    }))
}

/// Waits for the jobs, and returns those that have finished; `None` if `timeout` expired first.
async fn wait_for_jobs(
    session: &Session,
    job_ids: &[u64],
    wait_for_any: bool,
    timeout: Option<Duration>,
) -> Result<Option<Vec<v1::Job>>, Failure> {
    let wait_future = yard_sdk::wait::until_finished(session, job_ids, wait_for_any);
    let result = match timeout {
        None => Some(wait_future.await),
        Some(timeout) => tokio::time::timeout(timeout, wait_future).await.ok(),
    };
    Ok(result.transpose()?)
}

/// Combines the exit codes of finished jobs, given in the order of the command line. Returns the
/// first nonzero code, or 0 if there is none. With `wait_for_any`, returns the first code.
fn combined_exit_code(codes: impl IntoIterator<Item = u8>, wait_for_any: bool) -> u8 {
    codes.into_iter().find(|code| wait_for_any || *code != 0).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exit_code_is_the_first_failure_or_with_any_the_first_code() {
        let wait_for_any = false;
        assert_eq!(combined_exit_code([0, 9, 7], wait_for_any), 9);
        assert_eq!(combined_exit_code([0], wait_for_any), 0);
        let wait_for_any = true;
        assert_eq!(combined_exit_code([7], wait_for_any), 7);
        assert_eq!(combined_exit_code([0, 7], wait_for_any), 0);
    }
}
