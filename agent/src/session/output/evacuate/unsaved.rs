//! The data that could not be copied, and its summary for the leader.

use std::collections::BTreeSet;
use yard_common::id::JobId;
use yard_core::limits::{REASON_BYTES_MAX, UNSAVED_JOBS_MAX};
use yard_core::provision::UnsavedData;

/// The value of `unsaved_bytes` if the size of the data is unknown.
pub(super) const UNKNOWN_SIZE: u64 = 0;

/// One reason not to delete the machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct EvacuationProblem {
    pub(super) job: Option<JobId>,
    /// The size of the unsaved data, or `UNKNOWN_SIZE`.
    pub(super) unsaved_bytes: u64,
    pub(super) reason: String,
    /// Whether a retry within seconds may succeed.
    pub(super) is_temporary: bool,
    /// Whether the files could not be read on this node.
    pub(super) is_unreadable: bool,
}

impl EvacuationProblem {
    pub(super) fn temporary(
        job: Option<JobId>,
        unsaved_bytes: u64,
        reason: String,
    ) -> EvacuationProblem {
        EvacuationProblem { job, unsaved_bytes, reason, is_temporary: true, is_unreadable: false }
    }

    pub(super) fn permanent(
        job: Option<JobId>,
        unsaved_bytes: u64,
        reason: String,
    ) -> EvacuationProblem {
        EvacuationProblem { job, unsaved_bytes, reason, is_temporary: false, is_unreadable: false }
    }
}

/// Summarizes the problems; `None` if there are none. The problem with the most unsaved bytes
/// supplies the reason, and its job is listed first.
pub(super) fn summarize(problems: &[EvacuationProblem]) -> Option<UnsavedData> {
    let mut problems_largest_first: Vec<&EvacuationProblem> = problems.iter().collect();
    problems_largest_first.sort_by_key(|problem| std::cmp::Reverse(problem.unsaved_bytes));
    let mut reason = problems_largest_first.first()?.reason.clone();
    let mut seen_jobs = BTreeSet::new();
    let jobs = problems_largest_first
        .iter()
        .filter_map(|problem| problem.job)
        .filter(|job| seen_jobs.insert(*job));
    let jobs: Vec<JobId> = jobs.collect();
    if jobs.len() > UNSAVED_JOBS_MAX {
        reason = format!("{} jobs are affected, and only some are listed; {reason}", jobs.len());
    }
    Some(UnsavedData {
        bytes: problems.iter().fold(0, |sum, problem| sum.saturating_add(problem.unsaved_bytes)),
        jobs: jobs.into_iter().take(UNSAVED_JOBS_MAX).collect(),
        // The summary is sent in the node's inventory, which the coordinators would reject if this
        // text were longer.
        reason: reason[..reason.floor_char_boundary(REASON_BYTES_MAX)].into(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_summary_names_the_largest_problem_within_the_limits() {
        assert_eq!(summarize(&[]), None);
        let problem = |job, bytes, reason: &str| {
            EvacuationProblem::permanent(Some(JobId(job)), bytes, reason.into())
        };
        let mut problems: Vec<_> = (1..=40).map(|job| problem(job, 1, "small")).collect();
        problems.push(problem(7, 100, &"é".repeat(REASON_BYTES_MAX)));
        let summary = summarize(&problems).unwrap();
        assert_eq!((summary.bytes, summary.jobs.len()), (140, UNSAVED_JOBS_MAX));
        assert_eq!(summary.jobs[..2], [JobId(7), JobId(1)]);
        assert_eq!(summary.jobs.iter().filter(|job| **job == JobId(7)).count(), 1);
        assert!(summary.reason.starts_with("40 jobs are affected, and only some are listed; é"));
        assert!(summary.reason.len() <= REASON_BYTES_MAX);
    }
}
