//! Reports the replication status of stored data, and *drains* a coordinator before its removal:
//! moves its stored data to the others.

use crate::api::Api;
use crate::api::auth::ApiCaller;
use crate::api::shared::refusal::Refusal;
use crate::replication::{
    self, DrainOutcome, DrainStatus, ReplicationError, summarize_affected_jobs,
};
use tonic::Code;
use yard_common::ErrorCode;
use yard_common::id::MemberId;
use yard_core::command::{ClusterCommand, Role};
use yard_core::state::State;
use yard_proto::v1;

impl Api {
    /// The replication status as this coordinator sees it. Works even without a leader. If the
    /// request names a node, lists that node's outputs, logs and checkpoints that have no copy.
    pub(crate) async fn get_replication_status(
        &self,
        caller: &ApiCaller,
        request: v1::ReplicationStatusRequest,
    ) -> Result<v1::ReplicationStatusResponse, Refusal> {
        let user = caller.user()?;
        if !request.node.is_empty() {
            let has_node = |state: &State| yard_convert::node_id(state, &request.node).is_ok();
            let state = self.local_or_fresh_state(has_node).await?;
            let node = yard_convert::node_id(&state, &request.node)?;
            let jobs_with_checkpoints = yard_convert::jobs_with_checkpoint_only_on(&state, node);
            drop(state);
            let uncopied = replication::uncopied_on_node(self, node).await?;
            return Ok(v1::ReplicationStatusResponse {
                uncopied: Some(summarize_affected_jobs(&uncopied.jobs_with_outputs)),
                uncopied_logs: Some(summarize_affected_jobs(&uncopied.jobs_with_logs)),
                uncopied_checkpoints: Some(summarize_affected_jobs(&jobs_with_checkpoints)),
                is_confirmed_by_node: uncopied.is_confirmed,
                ..v1::ReplicationStatusResponse::default()
            });
        }
        let mut status = replication::replication_status(self).await?;
        let (_, state) = self.raft.state();
        if !state.principals.get(user).is_some_and(|user| user.has_role(Role::User, None)) {
            hide_secret_names(&mut status);
        }
        Ok(status)
    }

    /// Advances the removal of a coordinator: waits briefly while its data is moved to the others,
    /// and removes the coordinator once that is done. The client repeats the call until the
    /// response has `is_removed`.
    pub(crate) async fn decommission(
        &self,
        caller: &ApiCaller,
        request: v1::DecommissionMemberRequest,
    ) -> Result<v1::DecommissionMemberResponse, Refusal> {
        let id = MemberId(request.member_id);
        let mut response = v1::DecommissionMemberResponse::default();
        let mut removal_guard = self.replication.removal.lock().await;
        let must_move_data = self.prepare_removal(id).await?;
        if must_move_data {
            match removal_guard.advance_drain(self, id).await? {
                DrainStatus::InProgress { copy_count, bytes } => {
                    response.copies_left = copy_count;
                    response.bytes_left = bytes;
                    return Ok(response);
                }
                DrainStatus::OtherDrainInProgress(other_id) => {
                    let message = format!(
                        "cannot remove coordinator {id} while coordinator {other_id} is being \
                         removed"
                    );
                    return Err(Refusal::unavailable(message));
                }
                DrainStatus::Done(outcome) if !outcome.losses.is_empty() && !request.force => {
                    return Err(data_loss_error(id, &outcome));
                }
                DrainStatus::Done(DrainOutcome { losses, warnings }) => {
                    // Moving the data took time, and a voter may have failed meanwhile. So check
                    // again that the cluster keeps a quorum without this coordinator.
                    self.prepare_removal(id).await?;
                    if !losses.is_empty() {
                        let lost = losses.join("; ");
                        tracing::warn!(%id, lost, "removing a coordinator with last copies");
                    }
                    response.lost = losses;
                    response.warnings = warnings;
                }
            }
        }
        if !self.was_removed(id) {
            self.propose_member_change(caller, ClusterCommand::RemoveCoordinator(id)).await?;
        }
        drop(removal_guard);
        self.wait_until_removed(id).await?;
        response.is_removed = true;
        Ok(response)
    }
}

/// Removes the names of secrets from `status`, for a caller whose cluster-wide role is only
/// `Viewer`. That role may see all jobs, but may not list secrets.
fn hide_secret_names(status: &mut v1::ReplicationStatusResponse) {
    let affected_by_kind = status
        .kinds
        .iter_mut()
        .flat_map(|kind| [&mut kind.under_replicated, &mut kind.unavailable, &mut kind.lost]);
    let missing_by_member = status.members.iter_mut().map(|member| &mut member.lacks_required);
    for affected in affected_by_kind.chain(missing_by_member).flatten() {
        affected.secret_names.clear();
    }
}

/// The error for a removal that would lose the last copies of some data.
fn data_loss_error(id: MemberId, outcome: &DrainOutcome) -> Refusal {
    let mut message = format!("cannot remove coordinator {id}, because this would lose:");
    for loss in &outcome.losses {
        message.push_str(&format!("\n  - {loss}"));
    }
    // The warnings of a drain include the reasons why data was not moved.
    for cause in &outcome.warnings {
        message.push_str(&format!("\n  cause: {cause}"));
    }
    message.push_str(&format!(
        "\n  fix the cause and try again, or accept the loss: yard cluster remove {id} --force"
    ));
    Refusal::new(Code::FailedPrecondition, ErrorCode::WrongState, message)
}

impl From<ReplicationError> for Refusal {
    fn from(error: ReplicationError) -> Refusal {
        Refusal::unavailable(format!("cannot check the replication of stored data: {error}"))
    }
}
