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
    /// Those that have only damaged ones.
    pub damaged: BTreeSet<Label>,
    /// The attempts that have a log replica.
    pub logs: BTreeSet<(JobId, TaskIndex, AttemptNumber)>,
}

/// What is searched.
#[derive(Clone, Copy, Debug, Default)]
pub struct Search {
    /// None: all nodes.
    pub node: Option<NodeId>,
    /// Whether logs count, in addition to outputs.
    pub with_logs: bool,
}

/// An output, or the logs of an attempt, on one node. Only the node knows whether it has any files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Uncopied {
    /// The name of logs is [`EVACUATED_LOGS`].
    pub label: Label,
    /// Its copies are damaged.
    pub is_damaged: bool,
    /// Its attempt ran before the cluster was restored.
    pub is_restored: bool,
    is_successful: bool,
    /// Another node of the gang has copied its part of the output.
    is_partly_copied: bool,
}

impl Uncopied {
    /// Whether it stands for logs.
    #[must_use]
    pub fn is_logs(&self) -> bool {
        self.label.name == EVACUATED_LOGS
    }

    /// Whether there is a reason to expect files on the node.
    #[must_use]
    pub fn is_possible(&self) -> bool {
        self.is_damaged || if self.is_logs() { self.is_restored } else { self.is_successful }
    }

    /// The same, but assuming that only one node of a gang writes each output, as is usual.
    #[must_use]
    pub fn is_likely(&self) -> bool {
        self.is_possible() && !self.is_partly_copied
    }
}

/// What the nodes keep of a job's attempts.
struct Declared {
    outputs: Vec<String>,
    keep_ms: u64,
}

/// An allocation, and whether it was granted before a restore.
type Record = (Kept, bool);

impl Attempts {
    /// What lacks a copy and has not expired, by node. Blocks.
    pub fn uncopied(
        &self,
        state: &State,
        copies: &Copies,
        search: Search,
        wall_ms: u64,
    ) -> BTreeMap<NodeId, Vec<Uncopied>> {
        let declared = |job: JobId| {
            let spec = JobSpec::from_json(&state.jobs.get(job)?.spec).ok()?;
            let stored = spec.outputs.0.iter().filter(|(_, output)| output.is_stored());
            let outputs = stored.map(|(name, _)| name.as_str().to_string()).collect();
            Some(Declared { outputs, keep_ms: spec.logs.keep.ms() })
        };
        let records = self.map(|id, kept| {
            let is_on_node = |node: NodeId| kept.shares.iter().any(|(at, _)| *at == node);
            let is_wanted = (kept.saves || search.with_logs) && search.node.is_none_or(is_on_node);
            is_wanted.then(|| (kept.clone(), id.0 < state.incarnation.first_number()))
        });
        uncopied(records.into_iter().flatten().rev(), declared, copies, search, wall_ms)
    }
}

fn uncopied(
    records: impl Iterator<Item = Record>,
    declared: impl Fn(JobId) -> Option<Declared>,
    copies: &Copies,
    search: Search,
    wall_ms: u64,
) -> BTreeMap<NodeId, Vec<Uncopied>> {
    let mut jobs: BTreeMap<JobId, Option<Declared>> = BTreeMap::new();
    let mut found: BTreeMap<NodeId, Vec<Uncopied>> = BTreeMap::new();
    let mut logs_found: BTreeMap<NodeId, usize> = BTreeMap::new();
    for (kept, is_restored) in records {
        let job = kept.job;
        let Some(spec) = jobs.entry(job).or_insert_with(|| declared(job)).as_ref() else {
            continue;
        };
        let nodes: BTreeSet<NodeId> = kept.shares.iter().map(|(node, _)| *node).collect();
        let ends = kept.ends.iter().map(|end| (end, wall_ms.saturating_sub(end.at.wall_ms)));
        for (end, age_ms) in ends.filter(|(_, age_ms)| *age_ms <= spec.keep_ms) {
            let attempt = end.attempt;
            let is_successful = end.cause.is_success();
            let checks_logs = search.with_logs && (is_restored || age_ms >= LOG_ARRIVAL_MS);
            for task in end.tasks.indices() {
                let lacks_logs = checks_logs && !copies.logs.contains(&(job, task, attempt));
                let outputs = spec.outputs.iter().map(String::as_str);
                for name in outputs.chain(lacks_logs.then_some(EVACUATED_LOGS)) {
                    let label = |node: &NodeId| Label {
                        job,
                        task,
                        attempt,
                        node: *node,
                        name: name.into(),
                    };
                    let mut labels: Vec<Label> = nodes.iter().map(label).collect();
                    labels.retain(|label| !copies.outputs.contains(label));
                    let is_partly_copied = labels.len() < nodes.len();
                    labels.retain(|label| search.node.is_none_or(|node| node == label.node));
                    for label in labels {
                        if name == EVACUATED_LOGS {
                            let count = logs_found.entry(label.node).or_default();
                            *count += 1;
                            if *count > UNCOPIED_LOGS_MAX {
                                continue;
                            }
                        }
                        let is_damaged = copies.damaged.contains(&label);
                        found.entry(label.node).or_default().push(Uncopied {
                            label,
                            is_damaged,
                            is_restored,
                            is_successful,
                            is_partly_copied,
                        });
                    }
                }
            }
        }
    }
    found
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
    fn record(task: TaskIndex, status: i32, is_restored: bool) -> Record {
        let at = Stamp { cluster_ms: 0, wall_ms: 0 };
        let cause = ExitCause::Exited(status);
        let kept = Kept {
            job: JobId(7),
            links: Vec::new(),
            shares: vec![(NodeId(0), 0), (NodeId(1), 0), (NodeId(1), 1)],
            granted: at,
            starts: Vec::new(),
            ends: vec![End { tasks: TaskRange::one(task), attempt: ATTEMPT, cause, at }],
            faults: Vec::new(),
            saves: true,
            names: NodeNames::default(),
            network: None,
        };
        (kept, is_restored)
    }

    fn label(task: TaskIndex, node: u32, name: &str) -> Label {
        Label { job: JobId(7), task, attempt: ATTEMPT, node: NodeId(node), name: name.into() }
    }

    /// The label of each item on node 1, and whether it is possible and likely.
    fn on_node(records: &[Record], copies: &Copies, wall_ms: u64) -> Vec<(Label, bool, bool)> {
        let declared = |_| Some(Declared { outputs: vec!["m".into()], keep_ms: KEEP_MS });
        let search = Search { node: Some(NodeId(1)), with_logs: true };
        let found = uncopied(records.iter().cloned(), declared, copies, search, wall_ms);
        let row = |item: Uncopied| (item.label.clone(), item.is_possible(), item.is_likely());
        found.into_values().flatten().map(row).collect()
    }

    #[test]
    fn each_task_of_an_array_needs_a_copy_from_each_node_of_its_gang() {
        let records =
            [(0, 0), (1, 0), (2, 0), (3, 1), (4, 1)].map(|(at, it)| record(at, it, false));
        let outputs = [label(0, 0, "m"), label(0, 1, "m"), label(1, 0, "m")].into();
        let copies = Copies { outputs, damaged: [label(4, 1, "m")].into(), ..Copies::default() };
        let expected = [(1, true, false), (2, true, true), (3, false, false), (4, true, true)];
        let expected =
            expected.map(|(task, possible, likely)| (label(task, 1, "m"), possible, likely));
        assert_eq!(on_node(&records, &copies, 0), expected);
        assert!(on_node(&records, &copies, KEEP_MS + 1).is_empty(), "the files have expired");
    }

    #[test]
    fn logs_count_once_they_should_have_arrived() {
        let records = [record(0, 0, false), record(1, 0, true), record(2, 0, true)];
        let outputs = (0..3).map(|task| label(task, 1, "m")).collect();
        let copies = Copies { outputs, logs: [(JobId(7), 2, ATTEMPT)].into(), ..Copies::default() };
        let logs = |task, is_expected| (label(task, 1, EVACUATED_LOGS), is_expected, is_expected);
        assert_eq!(on_node(&records, &copies, 0), [logs(1, true)]);
        assert_eq!(on_node(&records, &copies, LOG_ARRIVAL_MS), [logs(0, false), logs(1, true)]);
    }
}
