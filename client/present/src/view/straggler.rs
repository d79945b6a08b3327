//! Describes the straggler of a gang: its slowest rank, which spends the least time waiting for the
//! others.

use super::hang::{describe_culprit, single_line};
use super::report::Block;
use crate::text;
use yard_proto::v1;

/// At most this many other jobs on the straggler's node are listed.
const OTHER_JOBS_NAMED_MAX: usize = 5;

/// The part of an explanation that names the straggler.
pub(super) fn blocks(straggler: &v1::Straggler, now: v1::Stamp) -> Vec<Block> {
    let culprit = straggler.culprit.clone().unwrap_or_default();
    let node = single_line(&culprit.node);
    let age = text::duration(now.wall_ms.saturating_sub(straggler.at_wall_ms));
    let mut blocks = vec![
        Block::Statement(format!("straggler: {}", describe_culprit(&culprit))),
        Block::Detail(format!(
            "it waits for other ranks {}% of the time, and they wait {}% (measured {age} ago)",
            straggler.waiting_percent, straggler.others_waiting_percent
        )),
    ];
    let describe_fact = |fact: &String| Block::Detail(format!("{node}: {}", single_line(fact)));
    blocks.extend(straggler.node_facts.iter().map(describe_fact));
    blocks.push(Block::Detail("nothing is evicted or restarted for slowness".into()));
    blocks
}

/// Describes the possible causes of a slow rank of job `job_id` on a node: the node's health
/// conditions, and its other jobs.
pub fn node_facts(details: &v1::GetNodeResponse, job_id: u64) -> Vec<String> {
    let Some(node) = &details.node else { return Vec::new() };
    let describe_condition = |condition: &v1::HealthCondition| {
        format!("{}: {}", text::condition_kind(condition.kind), condition.why)
    };
    let mut facts: Vec<String> = node.health.iter().map(describe_condition).collect();
    if facts.is_empty() {
        facts.push("reports no health problem".into());
    }
    let other_jobs: Vec<String> =
        node.job_ids.iter().filter(|id| **id != job_id).map(u64::to_string).collect();
    if !other_jobs.is_empty() {
        let named_jobs = other_jobs[..other_jobs.len().min(OTHER_JOBS_NAMED_MAX)].join(", ");
        let ellipsis = if other_jobs.len() > OTHER_JOBS_NAMED_MAX { ", ..." } else { "" };
        let job_count = text::count(other_jobs.len() as u64, "other job");
        facts.push(format!("also runs {job_count}: {named_jobs}{ellipsis}"));
    }
    facts
}

/// Compares a job's CPU use on one node with its allocation, and adds advice if it uses at least
/// 90%. Both amounts are in thousandths of a CPU.
pub fn describe_cpu_use(used_milli: u64, allocated_milli: u64) -> String {
    let is_saturated = used_milli >= allocated_milli - allocated_milli / 10;
    let advice = if is_saturated { ", and may be throttled; raise resources.cpus" } else { "" };
    format!(
        "the job uses {} of its {} CPUs{advice}",
        text::cpus(used_milli),
        text::cpus(allocated_milli)
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::view::hang::tests::sample_culprit;
    use crate::view::report;

    #[test]
    fn job_that_uses_nearly_all_its_cpus_may_be_throttled() {
        assert_eq!(describe_cpu_use(3_500, 4_000), "the job uses 3.5 of its 4 CPUs");
        assert!(describe_cpu_use(3_600, 4_000).contains("throttled"));
    }

    #[test]
    fn straggler_is_shown_with_the_conditions_and_other_jobs_of_its_node() {
        let condition = v1::HealthCondition {
            kind: v1::ConditionKind::GpuSlow.into(),
            why: "throttled by heat".into(),
            ..Default::default()
        };
        let node =
            v1::Node { health: vec![condition], job_ids: vec![7, 812], ..Default::default() };
        let details = v1::GetNodeResponse { node: Some(node), ..Default::default() };
        let straggler = v1::Straggler {
            culprit: Some(sample_culprit()),
            waiting_percent: 3,
            others_waiting_percent: 61,
            node_facts: node_facts(&details, 812),
            at_wall_ms: 1_000,
        };
        let now = v1::Stamp { wall_ms: 13_000, ..Default::default() };
        let expected = "\
straggler: rank 17 on n5 in load_batch at data.py:88
  it waits for other ranks 3% of the time, and they wait 61% (measured 12s ago)
  n5: GpuSlow: throttled by heat
  n5: also runs 1 other job: 7
  nothing is evicted or restarted for slowness
";
        assert_eq!(report::render(&blocks(&straggler, now)), expected);
    }
}
