//! Finds the outputs and logs of finished attempts of which no coordinator has an intact copy.

use super::{Attempts, Kept};
use crate::limits::{LOG_ARRIVAL_MS, UNCOPIED_LOGS_MAX};
use crate::packs::Label;
use std::collections::{BTreeMap, BTreeSet};
use yard_common::id::{AttemptNumber, JobId, NodeId, TaskIndex};
use yard_common::spec::JobSpec;
use yard_core::state::State;
use yard_proto::EVACUATED_LOGS;

/// The copies on all coordinators.
#[derive(Debug, Default)]
pub struct Copies {
    /// The outputs and evacuated logs that have an intact copy.
    pub outputs: BTreeSet<Label>,
    /// The outputs and evacuated logs that have only damaged copies.
    pub damaged: BTreeSet<Label>,
    /// The attempts that have a log replica.
    pub logs: BTreeSet<(JobId, TaskIndex, AttemptNumber)>,
}

/// The scope of a search for uncopied data.
#[derive(Clone, Copy, Debug, Default)]
pub struct Search {
    /// The node to search, or `None` for all nodes.
    pub node: Option<NodeId>,
    /// Whether to include logs, in addition to outputs.
    pub with_logs: bool,
}

/// An output, or the logs of an attempt, on one node and without an intact copy. Only the node
/// knows whether the files exist.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Uncopied {
    /// Identifies the item. For logs, the label's name is [`EVACUATED_LOGS`].
    pub label: Label,
    /// Whether the item has copies, all of which are damaged.
    pub is_damaged: bool,
    /// Whether the attempt ran before the cluster was restored.
    pub is_restored: bool,
    /// Whether the attempt succeeded.
    is_successful: bool,
    /// Whether another node of the gang has copied its part of the output.
    is_partly_copied: bool,
}

impl Uncopied {
    /// Whether the item is an attempt's logs, and not an output.
    #[must_use]
    pub fn is_logs(&self) -> bool {
        self.label.name == EVACUATED_LOGS
    }

    /// Whether there is a reason to expect files on the node.
    #[must_use]
    pub fn is_possible(&self) -> bool {
        self.is_damaged || if self.is_logs() { self.is_restored } else { self.is_successful }
    }

    /// Like [`UncopiedData::may_have_files`], but assumes that only one node of a gang writes each
    /// output, as is usual.
    #[must_use]
    pub fn is_likely(&self) -> bool {
        self.is_possible() && !self.is_partly_copied
    }
}

/// The stored outputs that a job declares, and how long nodes retain its files.
struct Declared {
    outputs: Vec<String>,
    keep_ms: u64,
}

/// An allocation's record, and whether the allocation was granted before a restore.
type Record = (Kept, bool);

impl Attempts {
    /// The items, grouped by node, that have no intact copy and have not expired. Blocks.
    pub fn uncopied(
        &self,
        state: &State,
        copies: &Copies,
        scope: Search,
        now_wall_ms: u64,
    ) -> BTreeMap<NodeId, Vec<Uncopied>> {
        let retention_of = |job: JobId| {
            let spec = JobSpec::from_json(&state.jobs.get(job)?.spec).ok()?;
            let stored_outputs = spec.outputs.0.iter().filter(|(_, output)| output.is_stored());
            let output_names = stored_outputs.map(|(name, _)| name.as_str().to_string()).collect();
            Some(Declared { outputs: output_names, keep_ms: spec.logs.keep.ms() })
        };
        let candidates = self.map(|id, record| {
            let is_on_node = |node: NodeId| {
                record.shares.iter().any(|(assignment_node, _)| *assignment_node == node)
            };
            let is_in_scope =
                (record.saves || scope.with_logs) && scope.node.is_none_or(is_on_node);
            is_in_scope.then(|| {
                let predates_restore = id.0 < state.incarnation.first_number();
                (record.clone(), predates_restore)
            })
        });
        uncopied(candidates.into_iter().flatten().rev(), retention_of, copies, scope, now_wall_ms)
    }
}

/// `candidates` must be ordered newest first, so that the per-node limit on logs drops the oldest.
fn uncopied(
    candidates: impl Iterator<Item = Record>,
    retention_of: impl Fn(JobId) -> Option<Declared>,
    copies: &Copies,
    scope: Search,
    now_wall_ms: u64,
) -> BTreeMap<NodeId, Vec<Uncopied>> {
    let mut retention_by_job: BTreeMap<JobId, Option<Declared>> = BTreeMap::new();
    let mut items_by_node: BTreeMap<NodeId, Vec<Uncopied>> = BTreeMap::new();
    let mut log_count_by_node: BTreeMap<NodeId, usize> = BTreeMap::new();
    for (record, predates_restore) in candidates {
        let job = record.job;
        let Some(retention) =
            retention_by_job.entry(job).or_insert_with(|| retention_of(job)).as_ref()
        else {
            continue;
        };
        let nodes: BTreeSet<NodeId> = record.shares.iter().map(|(node, _)| *node).collect();
        let ends_with_age =
            record.ends.iter().map(|end| (end, now_wall_ms.saturating_sub(end.at.wall_ms)));
        for (end, age_ms) in ends_with_age.filter(|(_, age_ms)| *age_ms <= retention.keep_ms) {
            let attempt = end.attempt;
            let is_successful = end.cause.is_success();
            let should_check_logs =
                scope.with_logs && (predates_restore || age_ms >= LOG_ARRIVAL_MS);
            for task in end.tasks.indices() {
                let lacks_logs = should_check_logs && !copies.logs.contains(&(job, task, attempt));
                let output_names = retention.outputs.iter().map(String::as_str);
                for name in output_names.chain(lacks_logs.then_some(EVACUATED_LOGS)) {
                    let label_on_node = |node: &NodeId| Label {
                        job,
                        task,
                        attempt,
                        node: *node,
                        name: name.into(),
                    };
                    let mut labels: Vec<Label> = nodes.iter().map(label_on_node).collect();
                    labels.retain(|label| !copies.outputs.contains(label));
                    let is_partly_copied = labels.len() < nodes.len();
                    labels.retain(|label| scope.node.is_none_or(|node| node == label.node));
                    for label in labels {
                        if name == EVACUATED_LOGS {
                            let count = log_count_by_node.entry(label.node).or_default();
                            *count += 1;
                            if *count > UNCOPIED_LOGS_MAX {
                                continue;
                            }
                        }
                        let is_damaged = copies.damaged.contains(&label);
                        items_by_node.entry(label.node).or_default().push(Uncopied {
                            label,
                            is_damaged,
                            is_restored: predates_restore,
                            is_successful,
                            is_partly_copied,
                        });
                    }
                }
            }
        }
    }
    items_by_node
}

#[cfg(test)]
mod tests {
    use super::super::{End, NodeNames};
    use super::*;
    use yard_common::ExitCause;
    use yard_common::id::TaskRange;
    use yard_core::command::Stamp;

    const KEEP_MS: u64 = 10 * LOG_ARRIVAL_MS;
    const ATTEMPT: AttemptNumber = AttemptNumber(1);

    /// A task of job 7 that ran on nodes 0 and 1, and finished at time 0.
    fn record(task: TaskIndex, exit_code: i32, predates_restore: bool) -> Record {
        let time_zero = Stamp { cluster_ms: 0, wall_ms: 0 };
        let cause = ExitCause::Exited(exit_code);
        let record = Kept {
            job: JobId(7),
            links: Vec::new(),
            shares: vec![(NodeId(0), 0), (NodeId(1), 0), (NodeId(1), 1)],
            granted: time_zero,
            starts: Vec::new(),
            ends: vec![End { tasks: TaskRange::one(task), attempt: ATTEMPT, cause, at: time_zero }],
            faults: Vec::new(),
            saves: true,
            names: NodeNames::default(),
            network: None,
        };
        (record, predates_restore)
    }

    fn label(task: TaskIndex, node: u32, name: &str) -> Label {
        Label { job: JobId(7), task, attempt: ATTEMPT, node: NodeId(node), name: name.into() }
    }

    /// The label of each uncopied item on node 1, whether it may have files, and whether it likely
    /// has.
    fn on_node(
        candidates: &[Record],
        copies: &Copies,
        now_wall_ms: u64,
    ) -> Vec<(Label, bool, bool)> {
        let retention_of = |_| Some(Declared { outputs: vec!["m".into()], keep_ms: KEEP_MS });
        let scope = Search { node: Some(NodeId(1)), with_logs: true };
        let items_by_node =
            uncopied(candidates.iter().cloned(), retention_of, copies, scope, now_wall_ms);
        let row = |item: Uncopied| (item.label.clone(), item.is_possible(), item.is_likely());
        items_by_node.into_values().flatten().map(row).collect()
    }

    #[test]
    fn each_task_of_an_array_needs_a_copy_from_each_node_of_its_gang() {
        let predates_restore = false;
        let candidates = [(0, 0), (1, 0), (2, 0), (3, 1), (4, 1)]
            .map(|(task, exit_code)| record(task, exit_code, predates_restore));
        let outputs = [label(0, 0, "m"), label(0, 1, "m"), label(1, 0, "m")].into();
        let copies = Copies { outputs, damaged: [label(4, 1, "m")].into(), ..Copies::default() };
        let expected = [(1, true, false), (2, true, true), (3, false, false), (4, true, true)];
        let expected = expected.map(|(task, may_have_files, likely_has_files)| {
            (label(task, 1, "m"), may_have_files, likely_has_files)
        });
        assert_eq!(on_node(&candidates, &copies, 0), expected);
        assert!(on_node(&candidates, &copies, KEEP_MS + 1).is_empty(), "the files have expired");
    }

    #[test]
    fn logs_count_once_they_should_have_arrived() {
        let candidates = [(0, false), (1, true), (2, true)]
            .map(|(task, predates_restore)| record(task, 0, predates_restore));
        let outputs = (0..3).map(|task| label(task, 1, "m")).collect();
        let copies = Copies { outputs, logs: [(JobId(7), 2, ATTEMPT)].into(), ..Copies::default() };
        let log_row =
            |task, expects_files| (label(task, 1, EVACUATED_LOGS), expects_files, expects_files);
        assert_eq!(on_node(&candidates, &copies, 0), [log_row(1, true)]);
        assert_eq!(
            on_node(&candidates, &copies, LOG_ARRIVAL_MS),
            [log_row(0, false), log_row(1, true)]
        );
    }
}
