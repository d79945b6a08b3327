//! Builds the evacuation requests that the leader sends to managed machines (docs/adr/storage.md).
//! Other nodes receive the same message, but only to learn whether the cluster has a bucket.

use crate::limits::NEEDED_CHECKPOINTS_MAX;
use std::time::Duration;
use tokio::time::Instant;
use yard_common::id::NodeId;
use yard_core::provision::{CapacityType, Machine, MachinePhase};
use yard_core::state::{State, TaskPhase};
use yard_proto::internal::{Evacuate, NeededCheckpoint};

/// How often the list of needed checkpoints is recomputed, as long as that list is not empty.
const RESCAN_INTERVAL: Duration = Duration::from_secs(5);

/// The last request that one control stream has sent, and when it was computed.
#[derive(Default)]
pub(super) struct SentEvacuation(Option<(Evacuate, Instant)>);

impl SentEvacuation {
    /// Returns the current request, and records it as sent. `None` if the agent already has it. A
    /// node that is not a managed machine gets a request only when it gains or loses a bucket.
    pub(super) fn next_request_to_send(
        &mut self,
        state: &State,
        node_id: NodeId,
        has_bucket: bool,
    ) -> Option<Evacuate> {
        let node = state.nodes.get(node_id)?;
        let Some(machine) = state.machine_of(node) else {
            let request = Evacuate { has_bucket, ..Evacuate::default() };
            let previous = self.0.replace((request.clone(), Instant::now()));
            let had_bucket = previous.is_some_and(|(sent_request, _)| sent_request.has_bucket);
            return (has_bucket != had_bucket).then_some(request);
        };
        let has_unsaved_data = machine.unsaved_data.is_some();
        // The number identifies the evacuation. `None` means that none is due now.
        let evacuation_number = must_evacuate(machine.phase, has_unsaved_data, node.is_idle())
            .then_some(machine.evacuation_number);
        if let Some((sent_request, computed_at)) = &self.0
            && sent_request.evacuation_number == evacuation_number
            && sent_request.has_bucket == has_bucket
            && (sent_request.checkpoints.is_empty() || computed_at.elapsed() < RESCAN_INTERVAL)
        {
            return None;
        }
        let checkpoints = evacuation_number
            .map(|_| needed_checkpoints(state, node_id, machine))
            .unwrap_or_default();
        let is_spot = machine.capacity_type == CapacityType::Spot;
        let request = Evacuate {
            evacuation_number,
            copy_after_each_attempt: is_spot,
            checkpoints,
            has_bucket,
        };
        let previous = self.0.replace((request.clone(), Instant::now()));
        previous.is_none_or(|(sent_request, _)| sent_request != request).then_some(request)
    }
}

/// Whether a machine must evacuate now. Only idle machines do.
///
/// A machine in the phase `Joined` has unsaved data if its drain was cancelled because the
/// evacuation was incomplete. It keeps evacuating, so that the autoscaler learns when it can be
/// drained again. A machine that is being deleted by force evacuates in the time that remains.
fn must_evacuate(phase: MachinePhase, has_unsaved_data: bool, is_idle: bool) -> bool {
    match phase {
        MachinePhase::Draining | MachinePhase::Deleting => is_idle,
        MachinePhase::Joined => is_idle && has_unsaved_data,
        MachinePhase::Requested | MachinePhase::Booting | MachinePhase::Deleted => false,
    }
}

/// The checkpoints from which waiting tasks would resume. Includes only those that `node` has
/// reported, and whose location is a file path.
fn needed_checkpoints(state: &State, node: NodeId, machine: &Machine) -> Vec<NeededCheckpoint> {
    // The `local` driver's machines are processes on one host, whose disk outlives them.
    let provider_instance =
        state.services.get(&machine.provider).and_then(|service| service.active_instance.as_ref());
    if provider_instance.is_some_and(|instance| &*instance.driver_or_issuer == "local") {
        return Vec::new();
    }
    let unfinished_jobs = state.jobs.iter().filter(|(_, job)| !job.state.is_terminal());
    let needed_checkpoints = unfinished_jobs.flat_map(|(id, job)| {
        let checkpoints = job.checkpoints.iter().flat_map(|checkpoints| checkpoints.iter());
        let needed_on_node = checkpoints.filter(move |(task, checkpoint)| {
            let phase = job.tasks.get(**task).map(|task| task.phase);
            let is_waiting = matches!(
                phase,
                Some(TaskPhase::Blocked | TaskPhase::Queued | TaskPhase::Backoff(_))
            );
            checkpoint.node == Some(node) && checkpoint.uri.starts_with('/') && is_waiting
        });
        needed_on_node.map(move |(_, checkpoint)| NeededCheckpoint {
            job_id: id.0,
            path: checkpoint.uri.to_string(),
        })
    });
    needed_checkpoints.take(NEEDED_CHECKPOINTS_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const HAS_UNSAVED_DATA: bool = true;
    const ALL_SAVED: bool = false;

    #[test]
    fn a_machine_that_drains_or_has_unsaved_data_evacuates_only_when_idle() {
        let evacuates_when_idle = |phase, has_unsaved_data| {
            let is_idle = true;
            must_evacuate(phase, has_unsaved_data, is_idle)
        };
        let evacuates_when_busy = |phase, has_unsaved_data| {
            let is_idle = false;
            must_evacuate(phase, has_unsaved_data, is_idle)
        };
        assert!(evacuates_when_idle(MachinePhase::Draining, ALL_SAVED));
        assert!(!evacuates_when_busy(MachinePhase::Draining, ALL_SAVED), "a job may still write");
        assert!(!evacuates_when_idle(MachinePhase::Joined, ALL_SAVED), "all data is saved");
        assert!(evacuates_when_idle(MachinePhase::Joined, HAS_UNSAVED_DATA));
        assert!(!evacuates_when_busy(MachinePhase::Joined, HAS_UNSAVED_DATA));
    }
}
