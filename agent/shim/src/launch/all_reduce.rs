//! The all-reduce across all nodes that is part of a job's `preflight` check. It uses the PyTorch
//! of the job's own `python3`.
//!
//! Beforehand, the nodes exchange *offers*: each says whether it has PyTorch, and which ports it
//! has reserved for the check.

use super::sandbox::Sandbox;
use super::task::{Process, new_process};
use yard_agent_base::prepare_error::PrepareError;

/// The Python program that runs on each node.
const ALL_REDUCE_SCRIPT: &str = include_str!("../prepare/all_reduce.py");
/// A Python program that exits with 0 if PyTorch is installed. It does not import PyTorch, which
/// takes seconds. `has_location` rules out a directory that is merely called `torch`.
const TORCH_PROBE_SCRIPT: &str = "import importlib.util as u, sys; s = u.find_spec('torch'); \
                     sys.exit(0 if s and s.has_location else 1)";
/// The maximum number of nodes that a message names.
const MESSAGE_NODES_MAX: usize = 8;

impl Sandbox {
    fn has_multi_node_preflight(&self) -> bool {
        self.launch.has_preflight_check && self.shim_input.assignment.nodes.len() > 1
    }

    /// The process that checks whether `python3` has PyTorch; `None` unless the job has a preflight
    /// check and several nodes.
    pub(crate) fn torch_probe_process(&self) -> Result<Option<Process>, PrepareError> {
        self.has_multi_node_preflight()
            .then(|| self.python_process(&["-c", TORCH_PROBE_SCRIPT]))
            .transpose()
    }

    /// A note for the first node's log that names the nodes without PyTorch. Returns `None` on
    /// other nodes, without a multi-node preflight check, or if all nodes have PyTorch.
    pub(crate) fn all_reduce_skipped_note(&self) -> Option<String> {
        let assignment = &self.shim_input.assignment;
        let nodes_without_torch = assignment
            .nodes
            .iter()
            .zip(&self.gang_offers)
            .filter(|(_, offer)| !offer.can_all_reduce);
        let names: Vec<&str> = nodes_without_torch.map(|(node, _)| node.name.as_str()).collect();
        let suffix = if names.len() > MESSAGE_NODES_MAX { " and others" } else { "" };
        let is_first_node = assignment.node_rank == 0;
        (self.has_multi_node_preflight() && is_first_node && !names.is_empty()).then(|| {
            format!(
                "the preflight skipped the all-reduce: the job's PATH has no python3 with PyTorch \
                 on {}{suffix}",
                names[..names.len().min(MESSAGE_NODES_MAX)].join(", ")
            )
        })
    }

    /// This node's all-reduce process; `None` unless all nodes can take part.
    pub(crate) fn all_reduce_process(&self) -> Result<Option<Process>, PrepareError> {
        let nodes = &self.shim_input.assignment.nodes;
        let all_have_torch =
            self.gang_offers.len() > 1 && self.gang_offers.iter().all(|offer| offer.can_all_reduce);
        // Reuse the first node's preflight port, which the network check no longer needs.
        let port = self.gang_offers.first().and_then(|offer| offer.preflight_ports.first());
        let (Some(port), Some(first_node)) = (port, nodes.first()) else { return Ok(None) };
        if !all_have_torch {
            return Ok(None);
        }
        let node_rank = self.shim_input.assignment.node_rank.to_string();
        let node_count = nodes.len().to_string();
        self.python_process(&[
            "-c",
            ALL_REDUCE_SCRIPT,
            &node_rank,
            &node_count,
            &first_node.address,
            &port.to_string(),
        ])
        .map(Some)
    }

    fn python_process(&self, arguments: &[&str]) -> Result<Process, PrepareError> {
        let argv: Vec<String> =
            ["python3"].iter().chain(arguments).map(|argument| (*argument).into()).collect();
        let context = self.create_first_task_context()?;
        let local_rank = None;
        new_process(
            local_rank,
            &argv,
            &self.environment(&context, local_rank),
            context.log_files.stream_paths("prepare"),
        )
    }
}
