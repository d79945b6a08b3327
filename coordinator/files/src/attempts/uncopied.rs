//! Finds the outputs and logs of finished attempts that have no intact copy on any coordinator.

use super::{AllocationRecord, AttemptHistory};
use crate::bundles::CopyLabel;
use crate::limits::{LOG_ARRIVAL_GRACE_MS, UNCOPIED_LOGS_MAX};
use std::collections::{BTreeMap, BTreeSet};
use yard_common::id::{AttemptNumber, JobId, NodeId, TaskIndex};
use yard_common::spec::JobSpec;
use yard_core::state::State;
use yard_proto::EVACUATED_LOGS_OUTPUT_NAME;

/// Which outputs and logs have copies, on all coordinators together.
#[derive(Debug, Default)]
pub struct CopyInventory {
    /// The outputs and evacuated logs that have an intact copy.
    pub intact: BTreeSet<CopyLabel>,
    /// The outputs and evacuated logs that have only damaged copies.
    pub damaged: BTreeSet<CopyLabel>,
    /// The attempts that have a log replica.
    pub attempts_with_log_replica: BTreeSet<(JobId, TaskIndex, AttemptNumber)>,
}

/// Selects the data that [`AttemptHistory::find_uncopied`] checks.
#[derive(Clone, Copy, Debug, Default)]
pub struct UncopiedScope {
    /// The node to check, or `None` for all nodes.
    pub node: Option<NodeId>,
    /// Whether to include logs, in addition to outputs.
    pub includes_logs: bool,
}

/// An output or the logs of one attempt on one node, without an intact copy on any coordinator.
/// Only the node knows whether the files exist.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UncopiedData {
    /// Identifies the output or the logs. For logs, the label's name is
    /// [`EVACUATED_LOGS_OUTPUT_NAME`].
    pub label: CopyLabel,
    /// Whether the data has copies, all of which are damaged.
    pub is_damaged: bool,
    /// Whether the attempt ran before the cluster was restored.
    pub predates_restore: bool,
    /// Whether the attempt succeeded.
    is_successful: bool,
    /// Whether the same output or logs have an intact copy from another node of the gang.
    has_copy_from_other_node: bool,
}

impl UncopiedData {
    /// Whether the data is an attempt's logs, and not an output.
    #[must_use]
    pub fn is_log_data(&self) -> bool {
        self.label.name == EVACUATED_LOGS_OUTPUT_NAME
    }

    /// Whether there is a reason to expect files on the node: a damaged copy shows that they
    /// existed, a successful attempt should have written its outputs, and a restore may have lost
    /// log replicas.
    #[must_use]
    pub fn is_expected_on_node(&self) -> bool {
        self.is_damaged
            || if self.is_log_data() { self.predates_restore } else { self.is_successful }
    }

    /// Like [`UncopiedData::is_expected_on_node`], but assumes that only one node of a gang writes
    /// each output, as is usual. So it is false if another node's files have a copy.
    #[must_use]
    pub fn is_expected_assuming_one_writer(&self) -> bool {
        self.is_expected_on_node() && !self.has_copy_from_other_node
    }
}

/// The outputs of a job that are stored on its nodes, and how long the nodes retain the job's
/// files.
struct JobRetention {
    output_names: Vec<String>,
    retention_ms: u64,
}

/// An allocation's record, and whether the allocation was granted before a restore.
type Candidate = (AllocationRecord, bool);

impl AttemptHistory {
    /// The outputs and logs that have no intact copy and have not expired, grouped by node. This
    /// call blocks the thread.
    pub fn find_uncopied(
        &self,
        state: &State,
        copies: &CopyInventory,
        scope: UncopiedScope,
        now_wall_ms: u64,
    ) -> BTreeMap<NodeId, Vec<UncopiedData>> {
        let retention_of = |job: JobId| {
            let spec = JobSpec::from_json(&state.jobs.get(job)?.spec).ok()?;
            let stored_outputs = spec.outputs.0.iter().filter(|(_, output)| output.is_stored());
            let output_names = stored_outputs.map(|(name, _)| name.as_str().to_string()).collect();
            Some(JobRetention { output_names, retention_ms: spec.logs.keep.ms() })
        };
        let candidates = self.map_records(|id, record| {
            let is_on_node = |node: NodeId| {
                record.assignments.iter().any(|(assignment_node, _)| *assignment_node == node)
            };
            let is_in_scope =
                (record.saves_files || scope.includes_logs) && scope.node.is_none_or(is_on_node);
            is_in_scope.then(|| {
                // Each incarnation numbers its allocations from its own `first_number`.
                let predates_restore = id.0 < state.incarnation.first_number();
                (record.clone(), predates_restore)
            })
        });
        find_uncopied_among(
            candidates.into_iter().flatten().rev(),
            retention_of,
            copies,
            scope,
            now_wall_ms,
        )
    }
}

/// Implements [`AttemptHistory::find_uncopied`]. `candidates` must be ordered newest first, so that
/// the per-node limit on logs drops the oldest ones.
fn find_uncopied_among(
    candidates: impl Iterator<Item = Candidate>,
    retention_of: impl Fn(JobId) -> Option<JobRetention>,
    copies: &CopyInventory,
    scope: UncopiedScope,
    now_wall_ms: u64,
) -> BTreeMap<NodeId, Vec<UncopiedData>> {
    let mut retention_by_job: BTreeMap<JobId, Option<JobRetention>> = BTreeMap::new();
    let mut uncopied_by_node: BTreeMap<NodeId, Vec<UncopiedData>> = BTreeMap::new();
    let mut log_count_by_node: BTreeMap<NodeId, usize> = BTreeMap::new();
    for (record, predates_restore) in candidates {
        let job = record.job;
        let Some(retention) =
            retention_by_job.entry(job).or_insert_with(|| retention_of(job)).as_ref()
        else {
            continue;
        };
        let nodes: BTreeSet<NodeId> = record.assignments.iter().map(|(node, _)| *node).collect();
        let attempt_ends_and_ages = record
            .attempt_ends
            .iter()
            .map(|end| (end, now_wall_ms.saturating_sub(end.ended_at.wall_ms)));
        for (end, age_ms) in
            attempt_ends_and_ages.filter(|(_, age_ms)| *age_ms <= retention.retention_ms)
        {
            let attempt = end.attempt;
            let is_successful = end.cause.is_success();
            let should_check_logs =
                scope.includes_logs && (predates_restore || age_ms >= LOG_ARRIVAL_GRACE_MS);
            for task in end.tasks.indices() {
                let lacks_logs = should_check_logs
                    && !copies.attempts_with_log_replica.contains(&(job, task, attempt));
                let output_names = retention.output_names.iter().map(String::as_str);
                for name in output_names.chain(lacks_logs.then_some(EVACUATED_LOGS_OUTPUT_NAME)) {
                    let label_on_node = |node: &NodeId| CopyLabel {
                        job,
                        task,
                        attempt,
                        node: *node,
                        name: name.into(),
                    };
                    let mut labels: Vec<CopyLabel> = nodes.iter().map(label_on_node).collect();
                    labels.retain(|label| !copies.intact.contains(label));
                    let has_copy_from_other_node = labels.len() < nodes.len();
                    labels.retain(|label| scope.node.is_none_or(|node| node == label.node));
                    for label in labels {
                        if name == EVACUATED_LOGS_OUTPUT_NAME {
                            let log_count = log_count_by_node.entry(label.node).or_default();
                            *log_count += 1;
                            if *log_count > UNCOPIED_LOGS_MAX {
                                continue;
                            }
                        }
                        let is_damaged = copies.damaged.contains(&label);
                        uncopied_by_node.entry(label.node).or_default().push(UncopiedData {
                            label,
                            is_damaged,
                            predates_restore,
                            is_successful,
                            has_copy_from_other_node,
                        });
                    }
                }
            }
        }
    }
    uncopied_by_node
}

#[cfg(test)]
mod tests {
    use super::super::{AttemptEnd, NodeNames};
    use super::*;
    use yard_common::ExitCause;
    use yard_common::id::TaskRange;
    use yard_core::command::Stamp;

    const RETENTION_MS: u64 = 10 * LOG_ARRIVAL_GRACE_MS;
    const ATTEMPT: AttemptNumber = AttemptNumber(1);
    const OUTPUT_NAME: &str = "m";

    /// A task of job 7 that ran on nodes 0 and 1, and finished at time 0.
    fn candidate(task: TaskIndex, exit_code: i32, predates_restore: bool) -> Candidate {
        let time_zero = Stamp { cluster_ms: 0, wall_ms: 0 };
        let cause = ExitCause::Exited(exit_code);
        let record = AllocationRecord {
            job: JobId(7),
            links: Vec::new(),
            assignments: vec![(NodeId(0), 0), (NodeId(1), 0), (NodeId(1), 1)],
            granted_at: time_zero,
            attempt_starts: Vec::new(),
            attempt_ends: vec![AttemptEnd {
                tasks: TaskRange::one(task),
                attempt: ATTEMPT,
                cause,
                ended_at: time_zero,
            }],
            failures: Vec::new(),
            activity: None,
            saves_files: true,
            node_names: NodeNames::default(),
            network: None,
            findings: BTreeMap::new(),
        };
        (record, predates_restore)
    }

    fn label(task: TaskIndex, node: u32, name: &str) -> CopyLabel {
        CopyLabel { job: JobId(7), task, attempt: ATTEMPT, node: NodeId(node), name: name.into() }
    }

    /// The label of each uncopied output or log on node 1, with the results of
    /// `is_expected_on_node` and `is_expected_assuming_one_writer`.
    fn uncopied_on_node_1(
        candidates: &[Candidate],
        copies: &CopyInventory,
        now_wall_ms: u64,
    ) -> Vec<(CopyLabel, bool, bool)> {
        let retention_of = |_| {
            Some(JobRetention {
                output_names: vec![OUTPUT_NAME.into()],
                retention_ms: RETENTION_MS,
            })
        };
        let scope = UncopiedScope { node: Some(NodeId(1)), includes_logs: true };
        let uncopied_by_node = find_uncopied_among(
            candidates.iter().cloned(),
            retention_of,
            copies,
            scope,
            now_wall_ms,
        );
        let to_row = |uncopied: UncopiedData| {
            (
                uncopied.label.clone(),
                uncopied.is_expected_on_node(),
                uncopied.is_expected_assuming_one_writer(),
            )
        };
        uncopied_by_node.into_values().flatten().map(to_row).collect()
    }

    #[test]
    fn each_task_of_an_array_needs_a_copy_from_each_node_of_its_gang() {
        let predates_restore = false;
        let candidates = [(0, 0), (1, 0), (2, 0), (3, 1), (4, 1)]
            .map(|(task, exit_code)| candidate(task, exit_code, predates_restore));
        let intact_copies =
            [label(0, 0, OUTPUT_NAME), label(0, 1, OUTPUT_NAME), label(1, 0, OUTPUT_NAME)].into();
        let copies = CopyInventory {
            intact: intact_copies,
            damaged: [label(4, 1, OUTPUT_NAME)].into(),
            ..CopyInventory::default()
        };
        let expected = [(1, true, false), (2, true, true), (3, false, false), (4, true, true)];
        let expected = expected.map(|(task, is_expected, is_expected_with_one_writer)| {
            (label(task, 1, OUTPUT_NAME), is_expected, is_expected_with_one_writer)
        });
        assert_eq!(uncopied_on_node_1(&candidates, &copies, 0), expected);
        assert!(
            uncopied_on_node_1(&candidates, &copies, RETENTION_MS + 1).is_empty(),
            "the files have expired"
        );
    }

    #[test]
    fn missing_logs_are_reported_after_the_grace_period_or_a_restore() {
        let candidates = [(0, false), (1, true), (2, true)]
            .map(|(task, predates_restore)| candidate(task, 0, predates_restore));
        let intact_copies = (0..3).map(|task| label(task, 1, OUTPUT_NAME)).collect();
        let copies = CopyInventory {
            intact: intact_copies,
            attempts_with_log_replica: [(JobId(7), 2, ATTEMPT)].into(),
            ..CopyInventory::default()
        };
        let log_row = |task, is_expected| {
            (label(task, 1, EVACUATED_LOGS_OUTPUT_NAME), is_expected, is_expected)
        };
        assert_eq!(uncopied_on_node_1(&candidates, &copies, 0), [log_row(1, true)]);
        assert_eq!(
            uncopied_on_node_1(&candidates, &copies, LOG_ARRIVAL_GRACE_MS),
            [log_row(0, false), log_row(1, true)]
        );
    }
}
