//! Quotas of workspaces, users and queues, and their current use.
//!
//! In the API, `HolderLimit` has the quotas of one workspace, user or queue, and `Holding` has its
//! current use.

use crate::text::{self, NONE};
use yard_proto::v1::{HolderLimit, Holding};

/// The quota and the current use of one resource, formatted for people.
struct ResourceQuota {
    /// The name in sentences.
    name: &'static str,
    /// The name in table cells, as in the flag that sets the quota.
    key: &'static str,
    used: String,
    quota: Option<String>,
}

fn resource_quotas(limit: Option<&HolderLimit>, usage: Option<&Holding>) -> [ResourceQuota; 7] {
    let limit = limit.copied().unwrap_or_default();
    let usage = usage.copied().unwrap_or_default();
    let allowed = limit.amounts.unwrap_or_default();
    let used = usage.amounts.unwrap_or_default();
    // For CPUs, memory and disk, 0 means no quota. The other quotas are optional, and 0 allows
    // nothing.
    let nonzero_quota = |amount: u64| (amount > 0).then_some(amount);
    let format_count: fn(u64) -> String = |count| count.to_string();
    let resource = |name, key, used, quota: Option<u64>, format_amount: fn(u64) -> String| {
        ResourceQuota { name, key, used: format_amount(used), quota: quota.map(format_amount) }
    };
    [
        resource("unfinished jobs", "jobs", usage.jobs, limit.jobs, format_count),
        resource("job specs", "job-bytes", usage.job_bytes, limit.job_bytes, text::bytes),
        resource("running tasks", "tasks", usage.tasks, limit.tasks, format_count),
        resource("GPUs", "gpus", usage.gpu_parts, limit.gpu_parts, text::gpus),
        resource("CPUs", "cpus", used.cpu_milli, nonzero_quota(allowed.cpu_milli), text::cpus),
        resource(
            "memory",
            "memory",
            used.memory_bytes,
            nonzero_quota(allowed.memory_bytes),
            text::bytes,
        ),
        resource("disk", "disk", used.disk_bytes, nonzero_quota(allowed.disk_bytes), text::bytes),
    ]
}

/// The quotas that are set, as a line such as `quota: unfinished jobs 5, GPUs 8`; empty if none.
pub fn quota_line(label: &str, limit: Option<&HolderLimit>) -> String {
    let describe_quota =
        |resource: ResourceQuota| Some(format!("{} {}", resource.name, resource.quota?));
    let quotas: Vec<String> =
        resource_quotas(limit, None).into_iter().filter_map(describe_quota).collect();
    if quotas.is_empty() { String::new() } else { format!("{label}: {}\n", quotas.join(", ")) }
}

/// The lines of a `show` command: the quotas, and the current use of every resource.
pub fn quota_and_usage_lines(limit: Option<&HolderLimit>, usage: Option<&Holding>) -> String {
    let quotas = Some(quota_line("quota", limit)).filter(|line| !line.is_empty());
    let used = resource_quotas(limit, usage)
        .map(|resource| format!("{} {}", resource.name, resource.used));
    format!("{}in use: {}\n", quotas.as_deref().unwrap_or("quota: none\n"), used.join(", "))
}

/// The quotas that are set, as a table cell such as `jobs=1/5,gpus=0/8`. Without `usage`, the cell
/// omits the current use.
pub fn cell(limit: Option<&HolderLimit>, usage: Option<&Holding>) -> String {
    let describe_quota = |ResourceQuota { key, used, quota, .. }: ResourceQuota| match usage {
        Some(_) => Some(format!("{key}={used}/{}", quota?)),
        None => Some(format!("{key}={}", quota?)),
    };
    let quotas: Vec<String> =
        resource_quotas(limit, usage).into_iter().filter_map(describe_quota).collect();
    if quotas.is_empty() { NONE.into() } else { quotas.join(",") }
}

// Former names, which released programs use.
#[doc(hidden)]
pub use self::{quota_and_usage_lines as details, quota_line as line};

#[cfg(test)]
mod tests {
    use super::*;
    use yard_proto::v1::ResourceAmounts;

    #[test]
    fn only_quotas_that_are_set_are_shown() {
        let limit = HolderLimit {
            jobs: Some(5),
            job_bytes: Some(1 << 30),
            tasks: None,
            gpu_parts: Some(0),
            amounts: Some(ResourceAmounts { cpu_milli: 1_500, ..Default::default() }),
        };
        let expected = "quota: unfinished jobs 5, job specs 1GiB, GPUs 0, CPUs 1.5\n";
        assert_eq!(quota_line("quota", Some(&limit)), expected);
        assert_eq!(quota_line("quota", Some(&HolderLimit::default())), "");
        assert_eq!(quota_line("quota", None), "");
    }

    #[test]
    fn the_current_use_is_shown_with_each_quota() {
        let limit = HolderLimit { jobs: Some(5), gpu_parts: Some(80_000), ..Default::default() };
        let usage = Holding { jobs: 2, tasks: 1, gpu_parts: 15_000, ..Default::default() };
        assert_eq!(cell(Some(&limit), Some(&usage)), "jobs=2/5,gpus=1.5/8");
        assert_eq!(cell(Some(&limit), None), "jobs=5,gpus=8");
        assert_eq!(cell(None, Some(&usage)), "-");
        assert!(
            quota_and_usage_lines(None, Some(&usage))
                .starts_with("quota: none\nin use: unfinished jobs 2, ")
        );
    }
}
