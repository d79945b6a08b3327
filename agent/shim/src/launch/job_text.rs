//! Assignments that came as the text of a job file: from a coordinator of the version before, or in
//! files that an agent of that version wrote for a shim of this one.
//!
//! Nothing else in the agent knows job files. It goes with the release after this one.

use super::assignment::Assignment;
use yard_agent_base::prepare_error::PrepareError;
use yard_common::spec::JobSpec;
use yard_core::launch::{Gang, GangNode, LaunchSpec, Sources, compile};

impl Assignment {
    /// What to carry out.
    ///
    /// # Errors
    /// If the job file is none that this version understands.
    pub fn launch(&self) -> Result<LaunchSpec, PrepareError> {
        if let Some(launch) = &self.launch {
            return Ok(launch.clone());
        }
        let spec = JobSpec::from_json(&self.spec)
            .map_err(|problems| PrepareError::Spec(problems.to_string()))?;
        let nodes = self.nodes.iter();
        let nodes = nodes.map(|node| GangNode {
            group: node.group,
            address: &node.address,
            ranks: node.ranks,
        });
        let nodes: Vec<GangNode<'_>> = nodes.collect();
        let gang = Gang::new(&nodes, self.node_rank as usize, self.amounts);
        compile(&spec, &gang, &Sources::NONE).map_err(|error| PrepareError::Spec(error.to_string()))
    }
}
