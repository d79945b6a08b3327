//! Reports pools whose lease is longer than the maximum that a coordinator grants. Each problem is
//! returned with its fix, as a [`Finding`] of `yard doctor`.

use super::doctor::{Finding, finding};
use crate::text;
use yard_common::format_duration;
use yard_proto::v1;

/// A finding if the lease of a pool is longer than the `longest_lease_ms` setting of at least one
/// coordinator.
pub fn excessive_lease_finding(
    pool_name: &str,
    lease_ms: u64,
    coordinators: &[v1::Member],
) -> Option<Finding> {
    let (coordinator_id, lease_ms_max) =
        lease_limits(coordinators).min_by_key(|(_, lease_ms_max)| *lease_ms_max)?;
    if lease_ms <= lease_ms_max {
        return None;
    }
    let lease_max = text::duration(lease_ms_max);
    let problem = format!(
        "pool {pool_name} has a lease of {}, but coordinator {coordinator_id} grants at most \
         {lease_max}, so its nodes may be marked Lost sooner",
        text::duration(lease_ms)
    );
    let fix = format!(
        "set longest_lease_ms = {lease_ms} or more on every coordinator and restart them in turn, \
         or run `yard pool set {pool_name} --lease {}`",
        format_duration(lease_ms_max)
    );
    Some(finding(problem, fix))
}

/// The findings of `yard doctor`: one for each pool whose lease is too long. If no lease is too
/// long, but the coordinators' `longest_lease_ms` settings differ, that difference is the only
/// finding.
pub fn findings(pools: &[v1::Pool], coordinators: &[v1::Member]) -> Vec<Finding> {
    let check_pool = |pool: &v1::Pool| {
        excessive_lease_finding(&pool.name, pool.settings.as_ref()?.lease_ms, coordinators)
    };
    let mut findings: Vec<Finding> = pools.iter().filter_map(check_pool).collect();
    let limits_ms = || lease_limits(coordinators).map(|(_, longest_ms)| longest_ms);
    if findings.is_empty() && limits_ms().min() != limits_ms().max() {
        let descriptions = lease_limits(coordinators).map(|(coordinator_id, longest_ms)| {
            format!("{longest_ms} on coordinator {coordinator_id}")
        });
        findings.push(finding(
            format!("longest_lease_ms differs: {}", descriptions.collect::<Vec<_>>().join(", ")),
            "set the same value on every coordinator, and restart them in turn",
        ));
    }
    findings
}

/// The id and the `longest_lease_ms` of each coordinator that has reported it.
fn lease_limits(coordinators: &[v1::Member]) -> impl Iterator<Item = (u64, u64)> {
    coordinators
        .iter()
        .filter_map(|coordinator| Some((coordinator.id, coordinator.longest_lease_ms?)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pool_lease_is_checked_against_the_lowest_coordinator_limit() {
        let coordinator =
            |id, longest_lease_ms| v1::Member { id, longest_lease_ms, ..Default::default() };
        let coordinators =
            [coordinator(1, Some(20_000)), coordinator(2, Some(3_000)), coordinator(3, None)];
        let pool_with_lease_ms = |lease_ms| v1::Pool {
            name: "cloud".into(),
            settings: Some(v1::PoolSettings { lease_ms, ..Default::default() }),
            ..Default::default()
        };
        let pool_findings =
            findings(&[pool_with_lease_ms(0), pool_with_lease_ms(10_000)], &coordinators);
        let [pool_finding] = &pool_findings[..] else { panic!("{pool_findings:?}") };
        assert!(
            pool_finding.problem.contains("10s, but coordinator 2 grants at most 3s"),
            "{pool_finding:?}"
        );
        let mismatch_problem =
            "longest_lease_ms differs: 20000 on coordinator 1, 3000 on coordinator 2";
        assert_eq!(
            findings(&[pool_with_lease_ms(3_000)], &coordinators)[0].problem,
            mismatch_problem
        );
        assert_eq!(findings(&[pool_with_lease_ms(3_000)], &coordinators[1..]), []);
    }
}
