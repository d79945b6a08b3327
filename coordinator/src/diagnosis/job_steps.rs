//! Diagnoses a job with `launch: steps`, such as a Slurm job, from the ranks of its failed step.
//!
//! The log of the job's script has the output of all steps, merged on the first node, or none of
//! it. So each node keeps the last output of its own ranks: see [`yard_steps::tails`].

use super::logs::read_file;
use super::{DiagnosisContext, GANG_READ_TIMEOUT, last_lines};
use crate::assignment_location::AssignmentLocation;
use crate::env::run_blocking;
use crate::limits::{DIAGNOSIS_NODES_MAX, DIAGNOSIS_READS_MAX};
use crate::member::LocalCoordinator;
use futures_util::{StreamExt, stream};
use std::collections::{BTreeMap, BTreeSet};
use tokio::time::{Instant, timeout_at};
use yard_common::id::NodeId;
use yard_steps::limits::RECORDS_BYTES_MAX;
use yard_steps::protocol;
use yard_steps::record::{RECORDS_LOCAL_RANK, StepRecord, parse_records};
use yard_steps::tails::{RankTail, StepTail, TAILS_FILE_BYTES_MAX, TAILS_LOCAL_RANK};
use yard_watchdog::errors::{self, Exit, LogTail, Postmortem};

/// The number of lines that are read from the end of the records of steps.
const RECORD_LINES: u32 = 200;

/// The ranks of the step whose failure has ended an attempt.
pub(super) struct StepRanks {
    /// The node of each rank whose output was read.
    pub(super) nodes: BTreeMap<u32, NodeId>,
    pub(super) count: u32,
}

impl DiagnosisContext<'_> {
    /// Reads the output of the ranks of the last step, if that has failed.
    pub(super) async fn read_failed_step(&self) -> Option<(Postmortem, StepRanks)> {
        let file = (RECORDS_LOCAL_RANK, RECORDS_BYTES_MAX);
        let records = read_file(self.coordinator, self.assignments.first()?, file, RECORD_LINES);
        let step = last_step_if_failed(parse_records(&records.await?))?;
        let names: BTreeSet<&String> = step.nodes.iter().collect();
        let indexes: Vec<usize> = (0..self.assignments.len())
            .filter(|index| names.contains(&self.name_of(self.assignments[*index].node)))
            .take(DIAGNOSIS_NODES_MAX)
            .collect();
        let reads = stream::iter(indexes).map(|index| async move {
            let assignment = &self.assignments[index];
            (assignment.node, read_tails(self.coordinator, assignment).await)
        });
        let mut reads = reads.buffered(DIAGNOSIS_READS_MAX);
        let deadline = Instant::now() + GANG_READ_TIMEOUT;
        let mut postmortem = Postmortem::unordered();
        let mut nodes = BTreeMap::new();
        while let Ok(Some((node, tails))) = timeout_at(deadline, reads.next()).await {
            let Some(tail) = tails.into_iter().find(|tail| Some(tail.number) == step.number) else {
                continue;
            };
            nodes.extend(tail.ranks.iter().map(|rank| (rank.rank, node)));
            let parse = move || -> std::io::Result<Postmortem> {
                tail.ranks.iter().for_each(|rank| add_rank(&mut postmortem, rank));
                Ok(postmortem)
            };
            postmortem = run_blocking(&*self.coordinator.env, parse).await.ok()?;
        }
        let ranks = StepRanks { nodes, count: step.ranks };
        postmortem.root_cause().is_some().then_some((postmortem, ranks))
    }
}

/// The last lines of stderr of a rank of the last failed step that had it on this node. Under a
/// launcher such as `torchrun`, `rank` is that of a worker.
pub(crate) async fn step_stderr_tail(
    coordinator: &LocalCoordinator,
    assignment: &AssignmentLocation,
    rank: u32,
) -> Option<Vec<u8>> {
    let tails = read_tails(coordinator, assignment).await;
    // A step that was only stopped may have outlived the one that failed.
    let has_own_failure = |tail: &&StepTail| tail.ranks.iter().any(|it| it.own_failure.is_some());
    let tail = tails.iter().rfind(has_own_failure).or(tails.last())?;
    tail.ranks.iter().find_map(|task| {
        let stderr = String::from_utf8_lossy(&task.stderr);
        let lines = if errors::has_launcher_summary(&stderr) {
            errors::worker_lines(&stderr, rank).filter(|(worker, _)| *worker == rank)?.1
        } else {
            (task.rank == rank).then(|| stderr.lines().collect())?
        };
        (!lines.is_empty()).then(|| last_lines(&lines))
    })
}

/// Empty if the node has no failed steps, or does not answer.
async fn read_tails(coordinator: &LocalCoordinator, node: &AssignmentLocation) -> Vec<StepTail> {
    let file = (TAILS_LOCAL_RANK, TAILS_FILE_BYTES_MAX);
    let bytes = read_file(coordinator, node, file, /* tail_lines */ 0).await;
    bytes.and_then(|bytes| minicbor::decode(&bytes).ok()).unwrap_or_default()
}

/// The step that finished last, apart from canceled ones, if it failed. If a later step succeeded,
/// the script has survived the failure.
fn last_step_if_failed(records: Vec<StepRecord>) -> Option<StepRecord> {
    let finished =
        records.into_iter().filter(|step| step.outcome.is_some_and(|it| !it.is_canceled));
    let last = finished.max_by_key(|step| step.finished_wall_ms)?;
    last.outcome?.exit.is_some_and(|exit| !exit.is_success()).then_some(last)
}

fn add_rank(postmortem: &mut Postmortem, tail: &RankTail) {
    postmortem.add(&LogTail {
        log_rank: tail.rank,
        stdout: &String::from_utf8_lossy(&tail.stdout),
        stderr: &String::from_utf8_lossy(&tail.stderr),
        has_outlived_stderr: false,
        exit: tail.own_failure.map(|exit| match exit {
            protocol::Exit::Code(code) | protocol::Exit::NotStarted(code) => Exit::Code(code),
            protocol::Exit::Signal(signal) => Exit::Signal(signal),
        }),
    });
    if tail.is_out_of_memory {
        postmortem.add_out_of_memory(tail.rank);
    }
}
