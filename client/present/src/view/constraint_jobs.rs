//! The other jobs that a pending task waits for, as a list whose ids a client can turn into links.

use crate::text;
use std::fmt;
use yard_proto::v1;

/// The jobs that one constraint names. A constraint is a reason why a task cannot start.
#[derive(Clone, Debug, PartialEq)]
pub struct JobList {
    /// The words before the list.
    introduction: &'static str,
    /// Each job's id, and the resources that it holds. For a dependency, the amounts are 0.
    visible_jobs: Vec<v1::Holder>,
    /// The totals of the jobs that the caller may not see.
    hidden_jobs: v1::HiddenJobs,
}

impl JobList {
    /// The ids of the jobs that the caller may see.
    pub fn job_ids(&self) -> Vec<u64> {
        self.visible_jobs.iter().map(|job| job.job_id).collect()
    }

    /// The number of jobs that the caller may not see.
    pub fn hidden_count(&self) -> u32 {
        self.hidden_jobs.jobs
    }

    /// The list as a line of text, in which `format_id` formats each job's id.
    pub fn format_with(&self, format_id: impl Fn(u64) -> String) -> String {
        let describe_job =
            |job: &v1::Holder| format_id(job.job_id) + &usage_suffix(job.nodes, job.gpu_parts);
        let visible_jobs: Vec<String> = self.visible_jobs.iter().map(describe_job).collect();
        let mut parts = Vec::new();
        if !visible_jobs.is_empty() {
            parts.push(format!("job {}", visible_jobs.join(", ")));
        }
        if self.hidden_count() > 0 {
            let noun = if visible_jobs.is_empty() { "job" } else { "other job" };
            let jobs = text::count(self.hidden_count().into(), noun);
            let usage = usage_suffix(self.hidden_jobs.nodes, self.hidden_jobs.gpu_parts);
            parts.push(format!("{jobs} that you may not see{usage}"));
        }
        format!("{} {}", self.introduction, parts.join(" and "))
    }
}

impl fmt::Display for JobList {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.format_with(|job_id| job_id.to_string()))
    }
}

impl From<&v1::JobIds> for JobList {
    fn from(dependencies: &v1::JobIds) -> JobList {
        let to_job = |&job_id: &u64| v1::Holder { job_id, nodes: 0, gpu_parts: 0 };
        JobList {
            introduction: "waits for",
            visible_jobs: dependencies.job_ids.iter().map(to_job).collect(),
            hidden_jobs: v1::HiddenJobs { jobs: dependencies.hidden, nodes: 0, gpu_parts: 0 },
        }
    }
}

impl From<&v1::Claims> for JobList {
    fn from(claims: &v1::Claims) -> JobList {
        let to_job = |claim: &v1::Claim| v1::Holder {
            job_id: claim.job_id,
            nodes: claim.nodes,
            gpu_parts: 0,
        };
        JobList {
            introduction: "reserved for jobs ahead in the queue:",
            visible_jobs: claims.claims.iter().map(to_job).collect(),
            hidden_jobs: claims.hidden.unwrap_or_default(),
        }
    }
}

impl From<&v1::Holders> for JobList {
    fn from(occupants: &v1::Holders) -> JobList {
        JobList {
            introduction: "nodes in use by",
            visible_jobs: occupants.holders.clone(),
            hidden_jobs: occupants.hidden.unwrap_or_default(),
        }
    }
}

/// The numbers of nodes and GPUs, such as ` (2 nodes, 16 GPUs)`; empty if `node_count` is 0.
fn usage_suffix(node_count: u32, gpu_parts: u64) -> String {
    let nodes = text::count(node_count.into(), "node");
    match (node_count, gpu_parts) {
        (0, _) => String::new(),
        (_, 0) => format!(" ({nodes})"),
        _ => format!(" ({nodes}, {})", text::gpus_with_unit(gpu_parts)),
    }
}
