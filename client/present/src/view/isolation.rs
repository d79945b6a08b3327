//! Describes the isolation of jobs and pools: what happens to ranks on a partitioned node. Also
//! describes an attempt's unreachable nodes (`UnheardNodes` in the API).

use super::report::{self, Block};
use crate::json::{self, to_value};
use crate::text;
use serde_json::Value;
use yard_common::egress::Policy;
use yard_proto::v1;

/// Describes an isolation class (`fenced`, `strict` or `tolerant`) with its time limit. `class` is
/// its number in the API. `partition_time_limit_ms` is how long ranks may keep running on a
/// partitioned node. Returns `None` if that is 0, which means that the cluster did not report a
/// limit.
pub fn describe_class(class: i32, partition_time_limit_ms: u64) -> Option<String> {
    let class_name = text::isolation(class).to_lowercase();
    let time_limit = text::duration(partition_time_limit_ms);
    (partition_time_limit_ms > 0).then(|| {
        format!("{class_name}; on a partitioned node, ranks are killed within {time_limit}")
    })
}

/// A line for each isolation setting that a pool has: the default class, the fence time and the
/// network restrictions.
pub fn pool_lines(pool: &v1::Pool) -> String {
    let Some(settings) = &pool.settings else { return String::new() };
    let has_default_class = settings.isolation != 0;
    let class_name = has_default_class.then(|| text::isolation(settings.isolation));
    let class_line = class_name
        .map(|name| format!("jobs that do not set isolation are {}\n", name.to_lowercase()));
    let fence_line = settings.fence_ms.map(|configured_ms| {
        let description =
            describe_extended_fence_time(pool).unwrap_or_else(|| text::duration(configured_ms));
        format!("fenced ranks on a partitioned node are killed within {description}\n")
    });
    let network_policy = settings
        .networks
        .clone()
        .map(|networks| Policy { allow: networks.allow, deny: networks.deny });
    let network_line = network_policy.map(|policy| format!("jobs {policy}\n"));
    class_line.into_iter().chain(fence_line).chain(network_line).collect()
}

/// A warning for each pool whose fence time is longer than its setting, followed by a note that
/// names the cause: the pool with the longest lease.
pub fn fence_time_messages(pools: &[v1::Pool]) -> Vec<String> {
    let longest_lease =
        pools.iter().filter_map(|pool| Some((pool.effective_lease_ms?, &pool.name))).max();
    let Some((lease_ms, pool_name)) = longest_lease else {
        return Vec::new();
    };
    let mut messages: Vec<String> = pools.iter().filter_map(extended_fence_warning).collect();
    if !messages.is_empty() {
        let lease = text::duration(lease_ms);
        messages.push(format!("note: pool {pool_name} has the longest lease, {lease}"));
    }
    messages
}

/// A warning if a pool's fence time is longer than its setting.
pub fn extended_fence_warning(pool: &v1::Pool) -> Option<String> {
    let description = describe_extended_fence_time(pool)?;
    Some(format!(
        "warning: the fence time of pool {} is {description}\n  \
         fix: raise --fence, or shorten the longest --lease",
        pool.name
    ))
}

/// A phrase such as "1m, not 10s: ..." with the effective fence time, the pool's setting, and why
/// they differ. `None` unless the effective time is the longer one.
fn describe_extended_fence_time(pool: &v1::Pool) -> Option<String> {
    let configured_ms = pool.settings.as_ref()?.fence_ms?;
    let effective_ms = pool.effective_fence_ms?;
    (effective_ms > configured_ms).then(|| {
        format!(
            "{}, not {}: the longest lease of any pool extends it",
            text::duration(effective_ms),
            text::duration(configured_ms)
        )
    })
}

/// The unreachable nodes of an attempt, as lines of `yard why`.
pub fn unreachable_node_lines(unreachable_nodes: &v1::UnheardNodes) -> String {
    report::render(&unreachable_node_blocks(unreachable_nodes))
}

pub(super) fn unreachable_node_blocks(unreachable_nodes: &v1::UnheardNodes) -> [Block; 3] {
    let names: Vec<String> =
        unreachable_nodes.nodes.iter().map(|name| text::sanitize(name)).collect();
    let unlisted_count = (unreachable_nodes.count as usize).saturating_sub(names.len());
    let unlisted_suffix =
        if unlisted_count > 0 { format!(" and {unlisted_count} more") } else { String::new() };
    let name_list = names.join(", ");
    let explanation = text::sanitize(&unreachable_nodes.text);
    let hint = format!(
        "if you are sure that they are powered off: yard node confirm-dead {}",
        names.join(" ")
    );
    [
        Block::Detail(format!("unreachable: {name_list}{unlisted_suffix}")),
        Block::Subdetail(explanation),
        Block::Subdetail(hint),
    ]
}

/// The unreachable nodes of an attempt, as JSON.
pub fn unreachable_nodes_value(unreachable_nodes: &v1::UnheardNodes) -> Value {
    to_value(json::UnreachableNodes::from(unreachable_nodes))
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
}
