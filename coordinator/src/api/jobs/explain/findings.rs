//! Reads the findings files of an attempt's nodes, and derives warnings from their findings
//! ([`yard_core::launch::Finding`]).

use crate::api::Api;
use crate::api::shared::log_replicas::may_have_evacuated_copies;
use crate::env::run_blocking;
use crate::limits::FAILURE_TAIL_BYTES_MAX;
use crate::lost_nodes::is_lost_or_removed;
use futures_util::future::join_all;
use std::io;
use yard_common::id::{AttemptNumber, JobId, TaskIndex};
use yard_common::limits::NODE_EVENTS_BYTES_MAX;
use yard_common::spec::JobSpec;
use yard_common::spec::run::Launch;
use yard_core::launch::Finding;
use yard_core::state::{Job, State, TaskPhase, TaskStatus};
use yard_present::view::remark;
use yard_proto::v1;

/// An explanation reads the findings of this many of an attempt's first nodes.
const NODES_MAX: usize = 8;

const _: () = assert!(NODE_EVENTS_BYTES_MAX <= FAILURE_TAIL_BYTES_MAX, "every event is read");

/// The findings file of one assignment.
pub(super) struct NodeFindings {
    /// The assignment's position in the gang.
    pub(super) position: usize,
    pub(super) node_name: String,
    /// Empty if the file is missing, or did not arrive in time.
    pub(super) text: String,
}

impl Api {
    /// The findings files of an attempt's first nodes, and of the node that caused its failure.
    pub(super) async fn read_findings(
        &self,
        state: &State,
        attempt_key @ (job, task, attempt): (JobId, TaskIndex, AttemptNumber),
    ) -> Vec<NodeFindings> {
        // Exclude the attempt number 0, for which `find_attempt` would return any attempt.
        let entry = self.attempts.find_attempt(job, task, attempt).filter(|_| attempt.0 > 0);
        let Some((allocation, record)) = &entry else { return Vec::new() };
        let failed_node = record.most_relevant_failure_of(task).map(|failure| failure.node);
        let assignments = record.assignments.iter().copied().enumerate();
        let assignments = assignments.filter(|&(position, (node, _))| {
            (position < NODES_MAX || Some(node) == failed_node)
                && (!is_lost_or_removed(self, node) || may_have_evacuated_copies(state, node))
        });
        let reads = assignments.map(|(position, assignment @ (node, _))| async move {
            // A request for the prepare log with this reserved rank returns the findings file.
            let (rank, is_prepare_log) = (Finding::FINDINGS_FILE_LOCAL_RANK, true);
            let bytes = self
                .read_log_tail(attempt_key, *allocation, assignment, rank, is_prepare_log)
                .await;
            let node_name = record.node_names.name_of(state, node);
            NodeFindings { position, node_name, text: String::from_utf8_lossy(&bytes).into() }
        });
        join_all(reads).await
    }

    /// The warnings about a task's last attempt. They come from the first node, and the second node
    /// may have to confirm one.
    pub(super) async fn warnings_from_findings(
        &self,
        (id, job): (JobId, &Job),
        (task, status): (TaskIndex, &TaskStatus),
        findings: &[NodeFindings],
    ) -> Vec<v1::Remark> {
        let active_line = |finding: Finding, position: usize| {
            finding.active_line_in(&findings.iter().find(|node| node.position == position)?.text)
        };
        let mut warnings = Vec::new();
        // The first node may report that the nodes have not connected. With `launch: custom` or
        // `launch: steps`, that node starts all processes, so its finding is enough. Otherwise the
        // second node must confirm the finding.
        let spec_json = job.spec.clone();
        let parse = move || {
            JobSpec::from_json(&spec_json).map_err(|error| io::Error::other(error.to_string()))
        };
        if active_line(Finding::NODES_NOT_CONNECTED, 0).is_some()
            && let Some((_, record)) = self.attempts.find_attempt(id, task, status.attempt)
            && let node_count @ 2.. = record.assignments.len()
            && let Ok(spec) = run_blocking(&*self.env, parse).await
            && (spec.launch.runs_command_once()
                || active_line(Finding::NODES_NOT_CONNECTED, 1).is_some())
        {
            let is_running = matches!(status.phase, TaskPhase::Running(_));
            warnings.push(unconnected_nodes_warning(spec.launch, node_count, is_running));
        }
        warnings.extend(active_line(Finding::UNHANDLED_SIGNAL, 0).map(String::from));
        warnings.into_iter().map(remark::warning).collect()
    }
}

/// The warning for nodes that have not connected to each other.
fn unconnected_nodes_warning(launch: Launch, node_count: usize, is_running: bool) -> String {
    let problem = match (launch, is_running) {
        (Launch::Custom | Launch::Steps, true) => {
            format!("only the first of {node_count} nodes has run anything so far")
        }
        (Launch::Custom | Launch::Steps, false) => {
            format!("only the first of {node_count} nodes ran anything")
        }
        (_, true) => format!("the {node_count} nodes have not connected to each other so far"),
        (_, false) => {
            format!(
                "the {node_count} nodes never connected to each other, so they did not train \
                 together"
            )
        }
    };
    let fix = match launch {
        Launch::Custom => {
            "A script, or launch: custom, runs once: set the launcher of your framework, such as \
             launch: torch, or start the ranks with mpirun"
        }
        Launch::Steps => {
            "The command runs once: start programs on the nodes with `yard step` or srun"
        }
        Launch::Torch => {
            "The program must call torch.distributed.init_process_group(); Lightning needs \
             Trainer(num_nodes=int(os.environ[\"YARD_NUM_NODES\"]), strategy=\"ddp\")"
        }
        Launch::Torchrun => "The command must call torchrun, without --standalone or --nnodes 1",
        Launch::Accelerate => {
            "The command must call `accelerate launch`, without --cpu; a path, `python -m` and \
             `uv run` bypass the wrapper that passes the nodes to it"
        }
        Launch::Deepspeed => {
            "The command must call `deepspeed`; a path, `python -m` and `uv run` bypass the \
             wrapper that passes the nodes to it"
        }
        Launch::Jax => "The program must call jax.distributed.initialize()",
        _ => "The program must use the framework's distributed mode",
    };
    format!("{problem}. {fix}")
}
