//! The versions of a job's Python packages (docs/adr/software.md). Only nodes read the text.

use crate::command::{Object, Rejection, Reply};
use crate::limits::PACKAGE_PINS_BYTES_MAX;
use crate::state::State;
use yard_common::id::{AllocationId, JobId, NodeId};

impl State {
    /// The job of an allocation, if `node` runs it or is one of its spares.
    #[must_use]
    pub fn job_prepared_on(&self, id: AllocationId, node: NodeId) -> Option<JobId> {
        let allocation = self.allocations.get(id)?;
        let mut nodes = allocation.assignments.iter().map(|assignment| assignment.node);
        let is_spare = allocation.spares().iter().any(|spare| spare.node == node);
        (is_spare || nodes.any(|other| other == node)).then_some(allocation.job)
    }

    pub(super) fn pin_packages(
        &mut self,
        node: NodeId,
        allocation: AllocationId,
        pins: &str,
    ) -> Result<Reply, Rejection> {
        let job = self.job_prepared_on(allocation, node);
        let job = job.ok_or(Rejection::NotFound(Object::Allocation(allocation)))?;
        if pins.len() > PACKAGE_PINS_BYTES_MAX {
            return Err(Rejection::invalid("pins", "the list is too long".to_string().into()));
        }
        self.jobs[job].package_pins.get_or_insert_with(|| Box::<str>::from(pins).into());
        Ok(Reply::Done)
    }
}
