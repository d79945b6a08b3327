//! Warnings about a task that runs or has run, from the findings of its nodes
//! ([`yard_core::launch::Finding`]).

use crate::api::Api;
use crate::env::run_blocking;
use std::io;
use yard_common::id::{JobId, TaskIndex};
use yard_common::spec::JobSpec;
use yard_common::spec::run::Launch;
use yard_core::launch::Finding;
use yard_core::state::{Job, Phase, TaskStatus};

impl Api {
    /// The warnings of a task's last attempt, as remarks. Nodes are asked only if the job can have
    /// any.
    pub(crate) async fn warnings(
        &self,
        (id, job): (JobId, &Job),
        task: TaskIndex,
        status: &TaskStatus,
    ) -> Vec<String> {
        let found = self.attempts.find(id, task, status.attempt);
        let Some((allocation, shares)) = found.map(|(id, kept)| (id, kept.shares.clone())) else {
            return Vec::new();
        };
        let text = job.spec.clone();
        let read =
            move || JobSpec::from_json(&text).map_err(|error| io::Error::other(error.to_string()));
        let Ok(spec) = run_blocking(&*self.env, read).await else { return Vec::new() };
        if shares.len() < 2 && spec.checkpoint.as_ref().is_none_or(|it| it.signal.is_none()) {
            return Vec::new();
        }
        let location = (id, task, status.attempt);
        let log = |share| async move {
            let lines = self.lines_of(location, allocation, share, Finding::LOG_SOURCE, true).await;
            String::from_utf8_lossy(&lines).into_owned()
        };
        let Some(first) = shares.first().copied() else { return Vec::new() };
        let first = log(first).await;
        let mut warnings = Vec::new();
        // With `custom` the first node starts all processes, so its finding is enough.
        let is_unconnected = |log: &str| Finding::UNCONNECTED.open_in(log).is_some();
        if let Some(second) = shares.get(1).copied().filter(|_| is_unconnected(&first))
            && (spec.launch == Launch::Custom || is_unconnected(&log(second).await))
        {
            let is_running = matches!(status.phase, Phase::Running(_));
            warnings.push(unconnected(spec.launch, shares.len(), is_running));
        }
        warnings.extend(Finding::UNHANDLED_SIGNAL.open_in(&first).map(String::from));
        warnings.iter().map(|warning| format!("warning: {warning}")).collect()
    }
}

/// The warning for nodes that have not connected to each other.
fn unconnected(launch: Launch, nodes: usize, is_running: bool) -> String {
    let fact = match (launch, is_running) {
        (Launch::Custom, true) => {
            format!("only the first of {nodes} nodes has run anything so far")
        }
        (Launch::Custom, false) => format!("only the first of {nodes} nodes ran anything"),
        (_, true) => format!("the {nodes} nodes have not connected to each other so far"),
        (_, false) => {
            format!(
                "the {nodes} nodes never connected to each other, so they did not train together"
            )
        }
    };
    let fix = match launch {
        Launch::Custom => {
            "A script, or launch: custom, runs once: set the launcher of your framework, such as \
             launch: torch, or start the ranks with mpirun"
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
    format!("{fact}. {fix}")
}
