//! Reconciles the Raft membership with the state. The leader adds joined coordinators as learners,
//! promotes those that have caught up, and removes those that are leaving. It takes one step at a
//! time, so the next leader can continue after any of them.

use super::Beat;
use crate::member::Member;
use crate::raft::MembersError;
use crate::replication::Promotions;
use crate::storage::Peer;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use yard_common::id::MemberId;
use yard_core::command::{Actor, Cluster, Command};
use yard_core::voters::Step;

/// How often the membership is compared with the state.
const PERIOD: Duration = Duration::from_millis(100);
/// How long a step may take before the next step is computed again.
const STEP: Duration = Duration::from_secs(5);

/// Runs until `stop` is cancelled.
pub(super) async fn run(member: Arc<Member>, stop: CancellationToken) {
    let mut ticker = Beat::every(PERIOD, stop);
    let mut promotions = Promotions::default();
    while ticker.next().await && ticker.work(step(&member, &mut promotions)).await {}
}

/// Deletes the record of a coordinator that has left the Raft membership.
async fn left(member: &Member, id: MemberId) -> Result<(), MembersError> {
    let command = Command::Cluster(Cluster::MemberLeft(id));
    match member.raft.propose(Actor::Leader, None, &command).await {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(rejection)) => Err(MembersError::Refused(rejection.to_string())),
        Err(error) => Err(MembersError::Refused(error.to_string())),
    }
}

/// Takes the next step, if there is one.
async fn step(member: &Arc<Member>, promotions: &mut Promotions) {
    let (_, state) = member.raft.state();
    let Some(view) = member.raft.view() else { return };
    let mut membership = view.standing;
    let mut next_step = membership.next(&state.members);
    while let Step::Vote(voters) = &next_step {
        let new_voters = voters.difference(&membership.voters).copied();
        let unready_learners: Vec<MemberId> =
            new_voters.filter(|id| !promotions.may_vote(member, *id)).collect();
        if unready_learners.is_empty() {
            break;
        }
        // These learners do not have the required stored items yet. Promote the others without
        // them.
        membership.caught_up.retain(|id| !unready_learners.contains(id));
        next_step = membership.next(&state.members);
    }
    if next_step != Step::Nothing {
        tracing::info!(next = ?next_step, "changing Raft membership");
    }
    let address_of = |id| {
        let record = state.members.get(id);
        record.map_or_else(String::new, |record| record.address.to_string())
    };
    let execution = async {
        match &next_step {
            Step::Nothing => Ok(()),
            Step::Listen(id) => member.raft.listen(*id, Peer { address: address_of(id) }).await,
            Step::Forget(id) => member.raft.forget(*id).await,
            Step::Vote(voters) => member.raft.change_membership(voters.clone()).await,
            Step::HandOver(successor) => member.raft.transfer_leadership(*successor).await,
            Step::Left(id) => left(member, *id).await,
        }
    };
    match timeout(STEP, execution).await {
        Ok(Ok(())) => {}
        // The next leader continues the change.
        Ok(Err(MembersError::NotLeader { .. } | MembersError::Stopped)) => {}
        Ok(Err(error)) => {
            tracing::debug!(%error, next = ?next_step, "cannot change Raft membership yet")
        }
        Err(_) => tracing::warn!(next = ?next_step, "timed out changing Raft membership"),
    }
}
