//! Warns if a pool's lease or fence time does not take effect as it was set.

use super::pools::list_pools;
use crate::args::PoolArgs;
use crate::output::print_message;
use crate::session::Session;
use yard_common::limits::LEASE_MS_DEFAULT;
use yard_common::{format_duration, heartbeat};
use yard_present::view::lease::excessive_lease_finding;
use yard_proto::v1;

/// The coordinators extend a fence time to this multiple of the longest lease of any pool.
const LEASES_PER_FENCE_MIN: u64 = 3;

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

/// Warns about each pool whose fence time the coordinators extend.
pub(super) async fn warn_about_extended_fence_times(session: &Session) {
    match list_pools(&session.client).await {
        Ok(pools) => {
            for warning in extended_fence_warnings(&pools) {
                print_message(&warning);
            }
        }
        Err(_) => print_message("note: cannot check the fence times against the pools' leases"),
    }
}

fn extended_fence_warnings(pools: &[v1::Pool]) -> Vec<String> {
    let node_count = pools.iter().map(|pool| pool.nodes as usize).sum();
    let default_lease_ms = heartbeat::recommended_lease_ms(node_count).unwrap_or(LEASE_MS_DEFAULT);
    let lease_ms_of = |pool: &v1::Pool| match &pool.settings {
        Some(settings) if settings.lease_ms > 0 => settings.lease_ms,
        Some(_) | None => default_lease_ms,
    };
    let Some(longest_lease_pool) = pools.iter().max_by_key(|pool| lease_ms_of(pool)) else {
        return Vec::new();
    };
    let fence_ms_min = LEASES_PER_FENCE_MIN * lease_ms_of(longest_lease_pool);
    let warning_for = |pool: &v1::Pool| {
        let fence_ms = pool.settings.as_ref()?.fence_ms?;
        // 0 selects the default fence time.
        if fence_ms == 0 || fence_ms >= fence_ms_min {
            return None;
        }
        Some(format!(
            "warning: the fence time of pool {} is {}, not {}: it is at least \
             {LEASES_PER_FENCE_MIN} times the longest lease of any pool\n  \
             fix: shorten the --lease of pool {}, or raise --fence",
            pool.name,
            format_duration(fence_ms_min),
            format_duration(fence_ms),
            longest_lease_pool.name
        ))
    };
    pools.iter().filter_map(warning_for).collect()
}
