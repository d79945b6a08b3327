//! Compatibility with assignments that carry a job file instead of a launch spec. Such assignments
//! come from an older coordinator, or from a shim input file that an older agent wrote.
//!
//! No other part of the shim parses job files. This module is to be removed in the next release.

use super::assignment::AssignmentDetails;
use yard_agent_base::prepare_error::PrepareError;
use yard_common::spec::JobSpec;
use yard_core::launch::{DataSources, Gang, GangNode, LaunchSpec, compile};

impl AssignmentDetails {
    /// The launch spec, compiled from the job file if the assignment has none.
    ///
    /// # Errors
    /// If this version cannot parse or compile the job file.
    pub fn launch_spec(&self) -> Result<LaunchSpec, PrepareError> {
        if let Some(launch) = &self.launch {
            return Ok(launch.clone());
        }
        let job_spec = JobSpec::from_json(&self.job_file_json)
            .map_err(|problems| PrepareError::UnsupportedSpec(problems.to_string()))?;
        let nodes: Vec<GangNode<'_>> = self
            .nodes
            .iter()
            .map(|node| GangNode {
                group_index: node.group_index,
                address: &node.address,
                rank_count: node.rank_count,
            })
            .collect();
        let gang = Gang::new(&nodes, self.node_rank as usize, self.amounts);
        compile(&job_spec, &gang, &DataSources::NONE)
            .map_err(|error| PrepareError::UnsupportedSpec(error.to_string()))
    }
}
