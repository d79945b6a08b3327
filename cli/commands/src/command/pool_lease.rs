//! Warns if a pool's lease or fence time does not take effect as it was set.

use super::pools::list_pools;
use crate::args::PoolArgs;
use crate::output::print_message;
use crate::session::Session;
use yard_present::view::isolation::fence_time_messages;
use yard_present::view::lease::excessive_lease_finding;
use yard_proto::v1;

/// Warns about the effects of `--lease` and `--fence` that differ from what the flags ask for.
pub(super) async fn warn_about_ineffective_times(session: &Session, args: &PoolArgs) {
    warn_if_lease_not_allowed(session, args).await;
    if args.lease.is_some() || args.fence.is_some() {
        warn_about_extended_fence_times(session).await;
    }
}

/// Warns if any coordinator's settings do not allow the duration of `--lease`. The coordinator that
/// accepted the change checked only its own settings.
async fn warn_if_lease_not_allowed(session: &Session, args: &PoolArgs) {
    let Some(lease) = args.lease else { return };
    match session.client.status(v1::StatusRequest::default()).await {
        Ok(status) => {
            if let Some(finding) = excessive_lease_finding(&args.pool, lease.ms(), &status.members)
            {
                print_message(&format!("warning: {}\n  fix: {}", finding.problem, finding.fix));
            }
        }
        Err(error) => {
            print_message(&format!("note: cannot check the lease on all coordinators: {error}"))
        }
    }
}

/// Warns about each pool whose fence time is longer than its setting. All pools are checked,
/// because the longest lease of any pool can extend the fence times of the others.
async fn warn_about_extended_fence_times(session: &Session) {
    let messages = match list_pools(&session.client).await {
        Ok(pools) => fence_time_messages(&pools),
        Err(failure) => vec![format!("note: cannot check the fence times: {}", failure.message)],
    };
    for message in messages {
        print_message(&message);
    }
}
