//! Quotas of workspaces, users and queues, and their current use.
//!
//! In the API, `HolderLimit` has the quotas of one workspace, user or queue, and `Holding` has its
//! current use.

use crate::text::{self, NONE};
use yard_proto::v1::{self, HolderLimit, Holding, ModelLimit};

/// All quotas of a workspace, a user or a queue, and their current use.
#[derive(Clone, Copy, Debug)]
pub struct Quotas<'a> {
    limit: Option<&'a HolderLimit>,
    usage: Option<&'a Holding>,
    model_limits: &'a [ModelLimit],
}

impl<'a> Quotas<'a> {
    /// The quotas of a whole queue.
    pub fn of_queue(queue: &'a v1::Queue) -> Self {
        let model_limits = &queue.model_limits;
        Quotas { limit: queue.limit.as_ref(), usage: queue.held.as_ref(), model_limits }
    }

    /// The quotas of each user in a queue, without their use.
    pub fn of_each_user(queue: &'a v1::Queue) -> Self {
        let model_limits = &queue.model_limits_each_owner;
        Quotas { limit: queue.limit_each_owner.as_ref(), usage: None, model_limits }
    }

    /// The quotas of a workspace.
    pub fn of_workspace(workspace: &'a v1::Workspace) -> Self {
        let model_limits = &workspace.model_limits;
        Quotas { limit: workspace.limit.as_ref(), usage: workspace.held.as_ref(), model_limits }
    }

    /// The quotas of a user.
    pub fn of_user(user: &'a v1::User) -> Self {
        let model_limits = &user.model_limits;
        Quotas { limit: user.limit.as_ref(), usage: user.held.as_ref(), model_limits }
    }

    /// The quotas that are set, as a line such as `quota: unfinished jobs 5, GPUs 8`; empty if
    /// none.
    pub fn line(self, label: &str) -> String {
        let describe_quota =
            |resource: ResourceQuota| Some(format!("{} {}", resource.name, resource.quota?));
        let quotas: Vec<String> = self.resources().into_iter().filter_map(describe_quota).collect();
        if quotas.is_empty() { String::new() } else { format!("{label}: {}\n", quotas.join(", ")) }
    }

    /// The lines of a `show` command: the quotas, and the current use of every resource.
    pub fn lines_with_usage(self) -> String {
        let quotas = Some(self.line("quota")).filter(|line| !line.is_empty());
        let describe_use = |resource: ResourceQuota| format!("{} {}", resource.name, resource.used);
        let used: Vec<String> = self.resources().into_iter().map(describe_use).collect();
        format!("{}in use: {}\n", quotas.as_deref().unwrap_or("quota: none\n"), used.join(", "))
    }

    /// The quotas that are set, as a table cell such as `jobs=1/5,gpus=0/8`, or `jobs=5,gpus=8` if
    /// their use is not known.
    pub fn cell(self) -> String {
        let describe_quota =
            |ResourceQuota { key, used, quota, .. }: ResourceQuota| match self.usage {
                Some(_) => Some(format!("{key}={used}/{}", quota?)),
                None => Some(format!("{key}={}", quota?)),
            };
        let quotas: Vec<String> = self.resources().into_iter().filter_map(describe_quota).collect();
        if quotas.is_empty() { NONE.into() } else { quotas.join(",") }
    }

    fn resources(self) -> Vec<ResourceQuota> {
        let models = self.model_limits.iter().map(|limit| {
            let model = text::sanitize(&limit.gpu_model);
            ResourceQuota {
                name: format!("{model} GPUs"),
                key: format!("gpus:{model}"),
                used: text::gpus(limit.held_gpu_parts),
                quota: Some(text::gpus(limit.gpu_parts)),
            }
        });
        resource_quotas(self.limit, self.usage).into_iter().chain(models).collect()
    }
}

/// The quota and the current use of one resource, formatted for people.
struct ResourceQuota {
    /// The name in sentences.
    name: String,
    /// The name in table cells, as in the flag that sets the quota.
    key: String,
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
    let resource = |name: &str, key: &str, used, quota: Option<u64>, format: fn(u64) -> String| {
        let quota = quota.map(format);
        ResourceQuota { name: name.into(), key: key.into(), used: format(used), quota }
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

/// Like [`Quotas::line`], without quotas on GPU models.
pub fn quota_line(label: &str, limit: Option<&HolderLimit>) -> String {
    Quotas { limit, usage: None, model_limits: &[] }.line(label)
}

/// Like [`Quotas::lines_with_usage`], without quotas on GPU models.
pub fn quota_and_usage_lines(limit: Option<&HolderLimit>, usage: Option<&Holding>) -> String {
    Quotas { limit, usage, model_limits: &[] }.lines_with_usage()
}

/// Like [`Quotas::cell`], without quotas on GPU models.
pub fn cell(limit: Option<&HolderLimit>, usage: Option<&Holding>) -> String {
    Quotas { limit, usage, model_limits: &[] }.cell()
}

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
    fn quotas_on_gpu_models_follow_the_others() {
        let h100 =
            ModelLimit { gpu_model: "h100".into(), gpu_parts: 40_000, held_gpu_parts: 5_000 };
        let workspace = v1::Workspace {
            held: Some(Holding::default()),
            model_limits: vec![h100],
            ..Default::default()
        };
        let quotas = Quotas::of_workspace(&workspace);
        assert_eq!(quotas.cell(), "gpus:h100=0.5/4");
        let lines = quotas.lines_with_usage();
        assert!(lines.starts_with("quota: h100 GPUs 4\n"), "{lines}");
        assert!(lines.ends_with(", h100 GPUs 0.5\n"), "{lines}");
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
