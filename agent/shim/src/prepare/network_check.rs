//! The prepare steps for the job field `preflight`. They check for PyTorch on this node, wait until
//! all nodes are prepared, check that the nodes reach each other, and measure an all-reduce. If a
//! step makes the assignment fail, the reported cause is `PrepareStep::Barrier`: the gang did not
//! become ready to start.

use super::{Step, StepProgram};
use crate::launch::{GangNode, Sandbox};
use crate::network_check::{NodeEndpoint, format_node_table};
use std::fs;
use yard_agent_base::prepare_error::PrepareError;
use yard_common::cause::PrepareStep;

/// The timeout of the network check, well above its longest possible duration.
const NETWORK_CHECK_TIMEOUT_MS: u64 = 60_000;

/// Checks whether the job's Python has PyTorch. The result is sent to the gang's other nodes at the
/// barrier before the network check.
pub(super) struct ProbeTorch;

/// Waits for all nodes of the gang, and checks that they can connect to each other.
pub(super) struct CheckNetwork;

/// Measures an all-reduce with PyTorch, after the network check. A failed all-reduce is only
/// reported and does not fail the job, which may use another communication library.
pub(super) struct MeasureAllReduce;

impl Step for ProbeTorch {
    fn name(&self) -> &'static str {
        "check for PyTorch"
    }

    fn build_program(&self, sandbox: &Sandbox) -> Result<Option<StepProgram>, PrepareError> {
        Ok(sandbox.torch_probe_process()?.map(|process| StepProgram {
            process,
            name: "the check for PyTorch",
            timeout_ms: NETWORK_CHECK_TIMEOUT_MS / 2,
            // Unused: a probe that times out only yields `false`.
            timeout_message: String::new(),
            failure_kind: PrepareStep::Barrier,
            prints_own_error: true,
        }))
    }

    /// The field that receives whether the probe has succeeded.
    fn probe_result_slot<'a>(&self, sandbox: &'a mut Sandbox) -> Option<&'a mut bool> {
        Some(&mut sandbox.has_torch)
    }
}

impl Step for MeasureAllReduce {
    fn name(&self) -> &'static str {
        "all-reduce"
    }

    fn prepare(&self, sandbox: &mut Sandbox) -> Result<(), PrepareError> {
        sandbox.notes.extend(sandbox.all_reduce_skipped_note());
        Ok(())
    }

    fn build_program(&self, sandbox: &Sandbox) -> Result<Option<StepProgram>, PrepareError> {
        let process = sandbox.all_reduce_process()?;
        Ok(process.map(|process| StepProgram {
            process,
            name: "the all-reduce",
            // The program has its own shorter timeout, but importing PyTorch can be slow.
            timeout_ms: 5 * NETWORK_CHECK_TIMEOUT_MS,
            timeout_message: "the all-reduce took longer than five minutes".into(),
            failure_kind: PrepareStep::Barrier,
            prints_own_error: false,
        }))
    }
}

impl Step for CheckNetwork {
    fn name(&self) -> &'static str {
        "network check"
    }

    fn needs_gang_barrier(&self) -> bool {
        true
    }

    fn build_program(&self, sandbox: &Sandbox) -> Result<Option<StepProgram>, PrepareError> {
        // At the barrier, each node has sent all others an *offer*, which includes the port that it
        // has reserved for the check.
        let ports = sandbox.gang_offers.iter().map(|offer| offer.preflight_ports.first().copied());
        // If a node has no port, its version of yard is too old for the check, so no node runs it.
        let Some(ports) = ports.collect::<Option<Vec<u16>>>() else { return Ok(None) };
        if !sandbox.launch.has_preflight_check || ports.len() < 2 {
            return Ok(None);
        }
        let nodes_with_ports = sandbox.shim_input.assignment.nodes.iter().zip(ports);
        let to_endpoint = |(node, port): (&GangNode, u16)| NodeEndpoint {
            name: node.name.clone(),
            address: node.address.clone(),
            port,
        };
        let table_path = sandbox.shim_dir.join("network");
        let endpoints: Vec<NodeEndpoint> = nodes_with_ports.map(to_endpoint).collect();
        fs::write(&table_path, format_node_table(&endpoints))
            .map_err(|source| PrepareError::FileAccess { path: table_path.clone(), source })?;
        Ok(Some(StepProgram {
            process: sandbox.network_check_process(&table_path)?,
            name: "the network check",
            timeout_ms: NETWORK_CHECK_TIMEOUT_MS,
            timeout_message: "the network check took longer than a minute".into(),
            failure_kind: PrepareStep::Barrier,
            prints_own_error: true,
        }))
    }
}
