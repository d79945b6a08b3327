//! Warnings about a running or finished task, from the findings of its first node
//! ([`yard_core::launch::Finding`]).

use crate::api::Api;
use crate::env::run_blocking;
use std::io;
use yard_common::id::{JobId, TaskIndex};
use yard_common::spec::JobSpec;
use yard_common::spec::run::Launch;
use yard_core::launch::Finding;
use yard_core::state::{Job, TaskPhase, TaskStatus};
use yard_present::view::remark;
use yard_proto::v1;

impl Api {
    /// The warnings about a task's last attempt. They come from the first node, and the second node
    /// may be asked to confirm one. Nodes are queried only if the job can have findings, that is,
    /// if it has several assignments or a checkpoint signal.
    pub(crate) async fn warnings_from_findings(
        &self,
        (id, job): (JobId, &Job),
        task: TaskIndex,
        status: &TaskStatus,
    ) -> Vec<v1::Remark> {
        let journal_entry = self.attempts.find_attempt(id, task, status.attempt);
        let Some((allocation, assignments)) =
            journal_entry.map(|(allocation, record)| (allocation, record.assignments.clone()))
        else {
            return Vec::new();
        };
        let spec_json = job.spec.clone();
        let parse = move || {
            JobSpec::from_json(&spec_json).map_err(|error| io::Error::other(error.to_string()))
        };
        let Ok(spec) = run_blocking(&*self.env, parse).await else { return Vec::new() };
        if assignments.len() < 2
            && spec.checkpoint.as_ref().is_none_or(|checkpoint| checkpoint.signal.is_none())
        {
            return Vec::new();
        }
        let attempt_key = (id, task, status.attempt);
        let read_findings = |assignment| async move {
            // A request for the prepare log with the reserved rank `FINDINGS_FILE_LOCAL_RANK`
            // returns the findings file instead.
            let is_prepare_log = true;
            let lines = self
                .read_log_tail(
                    attempt_key,
                    allocation,
                    assignment,
                    Finding::FINDINGS_FILE_LOCAL_RANK,
                    is_prepare_log,
                )
                .await;
            String::from_utf8_lossy(&lines).into_owned()
        };
        let Some(first_assignment) = assignments.first().copied() else { return Vec::new() };
        let first_node_findings = read_findings(first_assignment).await;
        let mut warnings = Vec::new();
        // The first node may report that the nodes have not connected. With `launch: custom` or
        // `launch: steps`, that node starts all processes, so its finding is enough. Otherwise the
        // second node must confirm the finding.
        let reports_unconnected =
            |findings: &str| Finding::NODES_NOT_CONNECTED.active_line_in(findings).is_some();
        if let Some(second_assignment) =
            assignments.get(1).copied().filter(|_| reports_unconnected(&first_node_findings))
            && (spec.launch.runs_command_once()
                || reports_unconnected(&read_findings(second_assignment).await))
        {
            let is_running = matches!(status.phase, TaskPhase::Running(_));
            warnings.push(unconnected_nodes_warning(spec.launch, assignments.len(), is_running));
        }
        warnings.extend(
            Finding::UNHANDLED_SIGNAL.active_line_in(&first_node_findings).map(String::from),
        );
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
