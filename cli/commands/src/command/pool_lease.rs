//! Warns if a pool's lease or fence time does not take effect as it was set.

use super::pools::list_pools;
use crate::args::PoolArgs;
use crate::output::print_message;
use crate::session::Session;
use yard_present::text;
use yard_present::view::isolation::extended_fence_warning;
use yard_present::view::lease::excessive_lease_finding;
use yard_proto::v1;

const OLD_COORDINATOR_NOTE: &str = "note: cannot check whether a long lease extends a fence time: \
                                    the coordinator is too old to report it";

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

/// Warns about each pool whose fence time is extended. One pool's lease affects all of them.
async fn warn_about_extended_fence_times(session: &Session) {
    let messages = match list_pools(&session.client).await {
        Ok(pools) => fence_time_messages(&pools),
        Err(failure) => vec![format!("note: cannot check the fence times: {}", failure.message)],
    };
    for message in messages {
        print_message(&message);
    }
}

/// A warning for each extended fence time, and then the pool that causes them.
fn fence_time_messages(pools: &[v1::Pool]) -> Vec<String> {
    let longest_lease =
        pools.iter().filter_map(|pool| Some((pool.effective_lease_ms?, &pool.name))).max();
    let Some((lease_ms, pool_name)) = longest_lease else {
        return vec![OLD_COORDINATOR_NOTE.to_string()];
    };
    let mut messages: Vec<String> = pools.iter().filter_map(extended_fence_warning).collect();
    if !messages.is_empty() {
        let lease = text::duration(lease_ms);
        messages.push(format!("note: pool {pool_name} has the longest lease, {lease}"));
    }
    messages
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pool(name: &str, lease_ms: Option<u64>, effective_fence_ms: Option<u64>) -> v1::Pool {
        v1::Pool {
            name: name.into(),
            settings: Some(v1::PoolSettings { fence_ms: Some(10_000), ..Default::default() }),
            effective_lease_ms: lease_ms,
            effective_fence_ms,
            ..Default::default()
        }
    }

    #[test]
    fn extended_fence_times_name_the_pool_with_the_longest_lease() {
        let pools =
            [pool("far", Some(20_000), Some(60_000)), pool("near", Some(3_000), Some(60_000))];
        let messages = fence_time_messages(&pools);
        assert_eq!(messages.len(), 3, "{messages:?}");
        assert_eq!(messages[2], "note: pool far has the longest lease, 20s");
    }

    #[test]
    fn fence_times_that_apply_as_set_give_no_message() {
        assert!(fence_time_messages(&[pool("near", Some(3_000), Some(10_000))]).is_empty());
    }

    #[test]
    fn coordinator_that_reports_no_effective_times_gets_a_note() {
        assert_eq!(fence_time_messages(&[pool("near", None, None)]), [OLD_COORDINATOR_NOTE]);
    }
}
