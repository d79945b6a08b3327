//! Gives all nodes of a job the same versions of its Python packages (docs/adr/software.md).

use crate::api::Api;
use crate::api::shared::refusal::Refusal;
use yard_common::id::{AllocationId, NodeId};
use yard_core::command::{Actor, Command, NodeCommand};
use yard_core::feature;
use yard_core::state::{Job, State};
use yard_proto::internal::{PinPackagesRequest, PinPackagesResponse};

impl Api {
    /// Returns a job's pins to one of its nodes. If it has none yet, a proposal becomes them.
    pub(super) async fn pin_job_packages(
        &self,
        node: NodeId,
        PinPackagesRequest { allocation_id, proposal }: PinPackagesRequest,
    ) -> Result<PinPackagesResponse, Refusal> {
        let allocation = AllocationId(allocation_id);
        let is_known = |state: &State| state.job_prepared_on(allocation, node).is_some();
        let mut state = self.local_or_fresh_state(is_known).await?;
        let id = state.job_prepared_on(allocation, node);
        let id = id.ok_or_else(|| Refusal::not_found("assignment", allocation))?;
        let may_pin = state.feature_level >= feature::VERIFIED_RESULTS;
        if may_pin && !proposal.is_empty() && state.jobs[id].package_pins.is_none() {
            let command = NodeCommand::PinPackages { node, allocation, pins: proposal.into() };
            self.write(Actor::Node(node), &self.random_request_id(), Command::Node(command))
                .await?;
            let is_pinned = |state: &State| !pins_of(state.jobs.get(id)).is_empty();
            state = self.local_or_fresh_state(is_pinned).await?;
        }
        let job = state.jobs.get(id);
        let retried_job = job.filter(|job| job.package_pins.is_none()).and_then(|job| {
            state.jobs.get(job.compiled.retried_job?).filter(|it| it.owner == job.owner)
        });
        Ok(PinPackagesResponse { pinned: pins_of(job), inherited: pins_of(retried_job) })
    }
}

fn pins_of(job: Option<&Job>) -> String {
    job.and_then(|job| job.package_pins.as_ref()).map(|pins| pins.to_string()).unwrap_or_default()
}
