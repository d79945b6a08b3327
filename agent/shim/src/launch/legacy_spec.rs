//! Compatibility with assignments that carry a job file instead of a launch spec. They come from an
//! older coordinator, or from files that an older agent wrote for this shim.
//!
//! No other part of the agent parses job files. This module is to be removed in the next release.

use super::assignment::Assignment;
use yard_agent_base::prepare_error::PrepareError;
use yard_common::spec::JobSpec;
use yard_core::launch::{Gang, GangNode, LaunchSpec, Sources, compile};

impl Assignment {
    /// The launch spec, compiled from the job file if the assignment has none.
    ///
    /// # Errors
    /// If this version cannot parse or compile the job file.
    pub fn launch_spec(&self) -> Result<LaunchSpec, PrepareError> {
        if let Some(launch) = &self.launch {
            return Ok(launch.clone());
        }
        let spec = JobSpec::from_json(&self.spec)
            .map_err(|problems| PrepareError::Spec(problems.to_string()))?;
        let nodes: Vec<GangNode<'_>> = self
            .nodes
            .iter()
            .map(|node| GangNode { group: node.group, address: &node.address, ranks: node.ranks })
            .collect();
        let gang = Gang::new(&nodes, self.node_rank as usize, self.amounts);
        compile(&spec, &gang, &Sources::NONE).map_err(|error| PrepareError::Spec(error.to_string()))
    }
}
