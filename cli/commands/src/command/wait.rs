//! `wait`: ends as the jobs ended.

use crate::args::WaitArgs;
use crate::failure::{Failure, exit};
use crate::outcome::exit_code;
use crate::session::Session;
use std::time::Duration;
use yard_sdk::select::resolve;

/// Waits as the command line says.
pub(crate) async fn wait(session: &Session, args: &WaitArgs) -> Result<u8, Failure> {
    let chosen = resolve(session, &args.jobs).await?;
    let jobs: Result<Vec<u64>, _> = chosen.iter().map(|one| one.whole("wait")).collect();
    let jobs = jobs?;
    let limit = args.timeout.map(|timeout| Duration::from_millis(timeout.ms()));
    until_ended(session, &jobs, args.any, limit).await
}

/// Waits until all jobs have ended, or any; the exit code is that of the first in the order of
/// the list that did not succeed.
pub(crate) async fn until_ended(
    session: &Session,
    jobs: &[u64],
    any: bool,
    limit: Option<Duration>,
) -> Result<u8, Failure> {
    let ended = async {
        let ended = yard_sdk::wait::until_ended(session, jobs, any).await?;
        Ok(verdict(ended.iter().map(exit_code), any))
    };
    match limit {
        None => ended.await,
        Some(limit) => match tokio::time::timeout(limit, ended).await {
            Ok(code) => code,
            Err(_) => Ok(exit::TIMED_OUT),
        },
    }
}

/// The exit code for those of the ended jobs, in the order of the command line.
fn verdict(codes: impl IntoIterator<Item = u8>, any: bool) -> u8 {
    codes.into_iter().find(|code| any || *code != 0).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_failure_in_order_decides() {
        assert_eq!(verdict([0, 9, 7], false), 9);
        assert_eq!(verdict([0], false), 0);
        assert_eq!(verdict([7], true), 7);
        assert_eq!(verdict([0, 7], true), 0);
    }
}
