//! Reconciles the Raft membership with the coordinators that the state lists. The leader adds
//! joined coordinators as learners, promotes those that have caught up, and removes those that are
//! leaving. It takes one step at a time, so the next leader can continue after any step.

use super::Ticker;
use crate::member::LocalCoordinator;
use crate::raft::MembershipError;
use crate::replication::PromotionChecks;
use crate::storage::Peer;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use yard_common::id::MemberId;
use yard_core::command::{Actor, ClusterCommand, Command};
use yard_core::voters::MembershipStep;

/// How often the membership is compared with the state.
const RECONCILE_INTERVAL: Duration = Duration::from_millis(100);
/// How long a step may take. After that, it is abandoned and the next step is computed again.
const STEP_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs until `stop` is cancelled.
pub(super) async fn run(coordinator: Arc<LocalCoordinator>, stop: CancellationToken) {
    let mut ticker = Ticker::every(RECONCILE_INTERVAL, stop);
    let mut promotion_checks = PromotionChecks::default();
    while ticker.tick().await {
        let step = execute_next_step(&coordinator, &mut promotion_checks);
        let is_stop_requested = !ticker.run_unless_stopped(step).await;
        if is_stop_requested {
            break;
        }
    }
}

/// Deletes the record of a coordinator that has left the Raft membership.
async fn commit_coordinator_left(
    coordinator: &LocalCoordinator,
    departed_id: MemberId,
) -> Result<(), MembershipError> {
    let command = Command::Cluster(ClusterCommand::CoordinatorLeft(departed_id));
    match coordinator.raft.propose(Actor::Leader, None, &command).await {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(rejection)) => Err(MembershipError::Refused(rejection.to_string())),
        Err(error) => Err(MembershipError::Refused(error.to_string())),
    }
}

/// Executes the next step, if there is one.
async fn execute_next_step(
    coordinator: &Arc<LocalCoordinator>,
    promotion_checks: &mut PromotionChecks,
) {
    let (_, state) = coordinator.raft.state();
    let Some(leader_view) = coordinator.raft.leader_view() else { return };
    let mut membership = leader_view.membership;
    let mut next_step = membership.next_step(&state.members);
    while let MembershipStep::ChangeVoters(voters) = &next_step {
        let added_voters = voters.difference(&membership.voters).copied();
        let unready_learners: Vec<MemberId> =
            added_voters.filter(|id| !promotion_checks.poll_may_vote(coordinator, *id)).collect();
        if unready_learners.is_empty() {
            break;
        }
        // These learners do not yet have the stored items that jobs need to start (sealing keys and
        // job code). Promote only the other learners.
        membership.caught_up_members.retain(|id| !unready_learners.contains(id));
        next_step = membership.next_step(&state.members);
    }
    if next_step != MembershipStep::NoChange {
        tracing::info!(next = ?next_step, "changing Raft membership");
    }
    let address_of = |id| {
        let record = state.members.get(id);
        record.map_or_else(String::new, |record| record.address.to_string())
    };
    let execute_step = async {
        match &next_step {
            MembershipStep::NoChange => Ok(()),
            MembershipStep::AddLearner(id) => {
                coordinator
                    .raft
                    .add_learner_without_waiting(*id, Peer { address: address_of(id) })
                    .await
            }
            MembershipStep::RemoveLearner(id) => coordinator.raft.remove_learner(*id).await,
            MembershipStep::ChangeVoters(voters) => {
                coordinator.raft.change_voters(voters.clone()).await
            }
            MembershipStep::TransferLeadership(successor) => {
                coordinator.raft.transfer_leadership(*successor).await
            }
            MembershipStep::DeleteRecord(id) => commit_coordinator_left(coordinator, *id).await,
        }
    };
    match timeout(STEP_TIMEOUT, execute_step).await {
        Ok(Ok(())) => {}
        // The next leader continues the change.
        Ok(Err(MembershipError::NotLeader { .. } | MembershipError::Stopped)) => {}
        Ok(Err(error)) => {
            tracing::debug!(%error, next = ?next_step, "cannot change Raft membership yet")
        }
        Err(_) => tracing::warn!(next = ?next_step, "timed out changing Raft membership"),
    }
}
